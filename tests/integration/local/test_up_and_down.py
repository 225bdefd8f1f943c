"""`primacy up`, `down` and `stop`, run in an empty directory as a new user would run them."""

import json
import shutil
import socket
import subprocess
import sys
import urllib.request
from pathlib import Path
from urllib.parse import urljoin

import pytest

from primacy.cli.main import exit_code_of
from primacy.runtime.processes import find_processes

pytestmark = pytest.mark.integration

BIN = Path(sys.executable).parent
LONG_LEASE = ("--set", "cluster.lease_ttl_s=6")


class Shell:
    def __init__(self, directory):
        self.directory = directory

    def run(self, *arguments, code=0):
        line = [BIN / "primacy", *arguments]
        done = subprocess.run(line, cwd=self.directory, capture_output=True, text=True, timeout=300)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stderr if code else done.stdout

    def json(self, *arguments):
        return json.loads(self.run(*arguments, "--json"))

    def processes(self):
        return find_processes(lambda line: f"{self.directory}/.primacy" in " ".join(line))


@pytest.fixture
def shell(tmp_path):
    yield Shell(tmp_path)
    exit_code_of(["down", "--kill", "--dir", str(tmp_path / ".primacy")])


def crash_and_restart(shell):
    first = shell.json("up", *LONG_LEASE)
    shell.run("sql", "-c", "CREATE TABLE t (word TEXT); INSERT INTO t VALUES ('kept')")
    assert shell.json("down", "--node", first["primary"], "--kill")["stopped"] == [first["primary"]]
    assert "kept" in shell.run(
        "sql", f"{first['url']}?connect_timeout_s=90", "-c", "SELECT * FROM t"
    )
    second = shell.json("up")
    assert second["primary"] != first["primary"]
    assert all(second[key] == first[key] for key in ("url", "read_url", "config"))
    with urllib.request.urlopen(urljoin(second["dashboard_url"], "/metrics"), timeout=60) as page:
        assert b"primacy_epoch" in page.read()
    return second["primary"]


def test_cluster_survives_a_crash_and_stops_without_leaving_a_process(shell):
    primary = crash_and_restart(shell)
    assert "several nodes" in shell.run("stop", code=2)
    successor = shell.json("stop", "--node", primary)["new_primary"]
    (replica,) = {"a", "b", "c"} - {primary, successor}
    assert shell.json("down")["stopped"] == sorted([successor, replica])
    assert shell.processes() == []
    shell.run("up")
    epochs = shell.json("history")
    assert [each["kind"] for each in epochs[-3:]] == ["failover", "switchover", "start"]
    assert epochs[-3]["cause_code"] == "primary-vanished"


@pytest.mark.soak
def test_cluster_recreated_in_the_same_directory_starts_at_epoch_one(shell):
    shell.run("up", "--nodes", "1", *LONG_LEASE)
    assert "cluster.engine = 'sqlite'" in shell.run("up", "--engine", "mariadb", code=2)
    shutil.rmtree(shell.directory / ".primacy", ignore_errors=True)
    assert "primacy down" in shell.run("up", code=2)
    shell.run("down")
    assert shell.processes() == []
    shutil.rmtree(shell.directory / ".primacy", ignore_errors=True)
    shell.run("up", "--nodes", "1", *LONG_LEASE)
    assert shell.json("status")["epoch"] == 1
    (shell.directory / ".primacy/primacy.toml").write_text("not TOML")
    shell.run("down")
    assert shell.processes() == []


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("up --nodes 0", "Choose 1 to 9"),
        ("up --engine oracle", "unknown engine"),
        ("up --set acks", "SECTION.KEY=VALUE"),
        ("up --set durability.acks=7", "durability.acks = 7"),
        ("up --set nodes.a.base_port=65530", "base_port"),
        ("up --set nodes.a.base_port=9000 --set nodes.b.base_port=9001", "9001"),
        ("down", "no local cluster"),
    ],
)
def test_bad_input_is_refused_and_writes_nothing(line, message, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert exit_code_of(line.split()) == 2
    assert message in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []


@pytest.mark.soak
def test_taken_port_is_reported_without_old_log_lines(shell):
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        shell.run("up", "--nodes", "1", "--set", f"nodes.a.rw_port={port}", code=1)
        with (shell.directory / ".primacy/a/agent.log").open("a") as log:
            log.write("1700000000.000 a peer-disconnected peer=b\n")
        message = shell.run("up", code=1)
    assert message.count(f"127.0.0.1:{port}: address already in use") == 1
    assert "peer-disconnected" not in message
    assert shell.processes() == []


def test_up_and_down_leave_a_real_deployment_alone(tmp_path):
    (tmp_path / "primacy.toml").write_text("# production")
    assert [exit_code_of([verb, "--dir", str(tmp_path)]) for verb in ("up", "down")] == [2, 2]
    assert (tmp_path / "primacy.toml").read_text() == "# production"


def test_up_ends_with_the_error_of_a_server_that_cannot_start(shell):
    """The module loads in the check of the configuration, and fails only in the server."""
    (module := shell.directory / "functions.py").write_text(
        "import sys\n"
        "def register(connection):\n"
        "    if 'server' in sys.argv[0]:\n"
        "        raise SystemExit('the \"licence\" has expired')\n"
    )
    settings = ("--set", f"sqlite.functions=['{module}']", "--timeout", "280")
    message = shell.run("up", "--nodes", "1", *settings, code=2)
    assert "the database server of a cannot start" in message.splitlines()[-1]
    assert 'the "licence" has expired' in message.splitlines()[-1]
    assert shell.processes() == []
