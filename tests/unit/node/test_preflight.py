"""Preflight checks report problems on the host before anything is started or written."""

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from tests.ports import free_ports

from primacy.cli.init_file import InitOptions, base_ports, checked, rendered
from primacy.config import Config, ConfigRejected
from primacy.node.preflight import check_router, check_run
from primacy.runtime.processes import process_start_time

NODES = (("a", "127.0.0.1"), ("b", "127.0.0.1"), ("c", "127.0.0.1"))


@pytest.fixture
def config(tmp_path: Path) -> Config:
    tmp_path.chmod(0o755)
    text = rendered(InitOptions(name="shop", engine="mariadb", nodes=NODES, state_dir="state"))
    keys = [line for line in text.splitlines() if "_port = " in line]
    ports = iter(free_ports(len(keys) + len(base_ports("mariadb"))))
    for key in keys:
        text = text.replace(key, f"{key.split(' = ')[0]} = {next(ports)}", 1)
    own = "".join(f"{name} = {next(ports)}\n" for name in base_ports("mariadb"))
    return checked(text.replace("[nodes.b]", f"{own}\n[nodes.b]"), tmp_path)


def mistakes(config: Config, node: str) -> dict[str, str]:
    with pytest.raises(ConfigRejected) as caught:
        check_run(config, node)
    return {each.key: each.rule for each in caught.value.problems}


@pytest.fixture
def taken(config: Config) -> Iterator[int]:
    with socket.socket() as listener:
        port = config.node("a").store_port
        listener.bind(("127.0.0.1", port))
        listener.listen(1)
        yield port


def test_a_port_that_is_taken_is_named(config: Config, taken: int) -> None:
    assert (
        f"127.0.0.1:{taken}: address already in use" in mistakes(config, "a")["nodes.a.store_port"]
    )


def test_ports_that_are_taken_are_named_in_the_order_of_the_file(config: Config) -> None:
    ports = config.ports("a")
    with ExitStack() as stack:
        for port in ports.values():
            listener = stack.enter_context(socket.socket())
            listener.bind(("127.0.0.1", port))
            listener.listen(1)
        keys = [key for key in ports if key != "api_port"]
        assert [key for key in mistakes(config, "a") if key.endswith("_port")] == [
            f"nodes.a.{key}" for key in (*keys, "api_port")
        ]


def test_a_foreign_data_directory_is_never_touched(config: Config, tmp_path: Path) -> None:
    data = tmp_path / "state/a/data"
    data.mkdir(parents=True)
    (data / "ibdata1").write_text("somebody's")
    assert "no mark of primacy" in mistakes(config, "a")["nodes.a.state_dir"]
    assert [each.name for each in tmp_path.rglob("*") if each.is_file()] == ["ibdata1"]


def test_a_node_that_has_run_before_starts_without_its_mark(config: Config, tmp_path: Path) -> None:
    for name in ("data/ibdata1", "data/primacy.json", "notes/replication.json"):
        (tmp_path / "state/a" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "state/a" / name).touch()
    rules = ""
    try:
        check_run(config, "a")
    except ConfigRejected as error:  # Under root, the server's user cannot enter `tmp_path`.
        rules = " ".join(each.rule for each in error.problems)
    assert "no mark of primacy" not in rules
    mark = '{"cluster": "other", "node": "a", "incarnation": "1"}'
    (tmp_path / "state/a/data/primacy.json").write_text(mark)
    assert "node a of cluster other" in mistakes(config, "a")["nodes.a.state_dir"]


def test_programs_that_are_missing_are_named_with_their_package(config: Config) -> None:
    odd = config.model_copy(
        update={"mariadb": config.mariadb.model_copy(update={"server": "no-such-server"})}
    )
    rule = mistakes(odd, "a")["MariaDB's programs"]
    assert "apt-get install --no-install-recommends" in rule


def test_http_port_is_checked_on_its_listen_address(config: Config, tmp_path: Path) -> None:
    port = config.node("a").api_port
    token = str(tmp_path / "no-token")
    odd = config.model_copy(update={"api": config.api.model_copy(update={"token_file": token})})
    with socket.create_server(("127.0.0.1", port)):
        found = mistakes(odd, "a")
        assert f"127.0.0.1:{port}: address already in use" in found["nodes.a.api_port"]
        assert "No such file" in found["api.token_file"]
        server = config.mariadb.model_copy(update={"server": "no-such-server"})
        off = config.api.model_copy(update={"enabled": False})
        found = mistakes(config.model_copy(update={"api": off, "mariadb": server}), "a")
        assert "MariaDB's programs" in found
        assert "nodes.a.api_port" not in found


def test_all_problems_are_reported_together(config: Config, tmp_path: Path, taken: int) -> None:
    data = tmp_path / "state/a/data"
    data.mkdir(parents=True)
    (data / "x").write_text("x")
    assert {"nodes.a.store_port", "nodes.a.state_dir"} <= set(mistakes(config, "a"))
    assert taken


@pytest.fixture
def agent(tmp_path: Path) -> Iterator[int]:
    """Yield the pid of a process whose command line looks like node a's agent."""
    (tmp_path / "state/a/run").mkdir(parents=True)
    sleeper = [sys.executable, "-c", "print(flush=True); input()", "run", "--node", "a"]
    with subprocess.Popen(sleeper, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()  # Wait until it has its own command line.
        yield process.pid
        process.communicate(b"\n")


def test_already_running_node_is_reported(config: Config, tmp_path: Path, agent: int) -> None:
    begun = process_start_time(agent)
    for text in (f"{agent}\n", f"{agent} started={begun}\n"):
        (tmp_path / "state/a/run/agent.pid").write_text(text)
        expected = {"--node": f"the node is already running, as process {agent}"}
        assert mistakes(config, "a") == expected


def test_reused_pid_is_not_mistaken_for_agent(
    config: Config, tmp_path: Path, agent: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In a container, a new agent gets the same pid as the one that was killed."""
    odd = config.model_copy(
        update={"mariadb": config.mariadb.model_copy(update={"server": "no-such-server"})}
    )
    note = tmp_path / "state/a/run/agent.pid"
    note.write_text(f"{agent} started=1\n")
    assert "--node" not in mistakes(odd, "a")
    note.write_text(f"{agent}\n")
    monkeypatch.setattr(os, "getpid", lambda: agent)
    assert "--node" not in mistakes(odd, "a")


@pytest.mark.parametrize("is_noted", [True, False], ids=["noted", "without a file"])
@pytest.mark.parametrize(
    ("key", "file", "arguments"),
    [
        ("rw_port", "router.pid", ["router", "--config", "/primacy.toml", "--node", "a"]),
        ("database_port", "db.pid", ["/state/a/guard/guard-spec.json"]),
    ],
    ids=["router", "server"],
)
def test_ports_of_processes_that_outlive_agent_are_not_conflicts(
    config: Config, tmp_path: Path, key: str, file: str, arguments: list[str], *, is_noted: bool
) -> None:
    run = tmp_path / "state/a/run"
    run.mkdir(parents=True)
    port = config.ports("a")[key]
    program = (
        "import socket,sys; s=socket.socket(); s.bind(('127.0.0.1', int(sys.argv[1])));"
        " s.listen(1); print(flush=True); input()"
    )
    placed = [f"{tmp_path}{each}" if each.startswith("/") else each for each in arguments]
    line = [sys.executable, "-c", program, str(port), *placed]
    with subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        if is_noted:
            (run / file).write_text(f"{process.pid}\n")
        if key == "rw_port":
            with pytest.raises(ConfigRejected, match=key):
                check_router(config, "a")
        problems = set()
        try:
            check_run(config, "a")
        except ConfigRejected as error:
            problems = {each.key for each in error.problems}
        process.communicate(b"\n")
    assert f"nodes.a.{key}" not in problems


@pytest.mark.servers
@pytest.mark.skipif(os.geteuid() != 0, reason="as another user the server runs as primacy does")
def test_a_directory_that_the_server_may_not_enter_is_named(config: Config, tmp_path: Path) -> None:
    tmp_path.chmod(0o700)
    assert "may not enter" in mistakes(config, "a")["nodes.a.state_dir"]
