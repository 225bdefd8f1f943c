"""The router supervisor detects that the pid in a pid file has been reused."""

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

from primacy.cli.init_file import InitOptions, checked, rendered
from primacy.clock import SystemClock
from primacy.daemon.agent_tasks.router_supervisor import RouterSupervisor
from primacy.model import NodeId
from primacy.node.components import Components, router_digest, router_pid_file
from primacy.node.lifecycle import pid_file
from primacy.telemetry import Event

WITHIN_S = 20.0
NODES = (("a", "127.0.0.1"), ("b", "127.0.0.1"), ("c", "127.0.0.1"))


def first_event(folder: Path, pid: int, note: str) -> Event:
    """Return the supervisor's first event when the pid file names `pid` and no launcher runs."""
    text = rendered(InitOptions(name="shop", engine="sqlite", nodes=NODES, state_dir="state"))
    events: list[Event] = []
    config, node = checked(text, folder), NodeId("a")
    away = folder / "no-launcher.sock"
    parts = Components(config, folder / "primacy.toml", node, SystemClock(), events.append, away)
    path = router_pid_file(config, node)
    path.parent.mkdir(parents=True)
    path.write_text(f"{pid} {note}".strip() + "\n")

    async def kept() -> None:
        running = asyncio.get_running_loop().create_task(RouterSupervisor(parts).run())
        async with asyncio.timeout(WITHIN_S):
            while not events:
                await asyncio.sleep(0.005)
        running.cancel()
        await asyncio.wait([running])

    asyncio.run(kept())
    return events[0]


@pytest.mark.parametrize(
    ("arguments", "note", "expected"),
    [
        (["router", "--node", "a"], "", "router-outdated"),
        (["router", "--node", "a"], "started=1", "router-not-started"),
        (["router", "--node", "b"], "", "router-not-started"),
        (["/srv/router/shop.conf"], "", "router-not-started"),
    ],
    ids=["its own", "another start", "another node's", "somebody else's"],
)
def test_only_router_of_this_node_is_stopped_or_adopted(
    tmp_path: Path, arguments: list[str], note: str, expected: str
) -> None:
    program = [sys.executable, "-c", "print(flush=True); input()", *arguments]
    with subprocess.Popen(program, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()  # Wait until it has its own command line.
        assert first_event(tmp_path, process.pid, note).name == expected
        is_left_alone = process.poll() is None
        process.communicate(b"\n")
    assert is_left_alone or expected == "router-outdated"


@pytest.mark.parametrize(
    ("more", "is_same"),
    [
        ('priority = 5\nsite = "x"\nnever_promote = true', True),
        ("rw_port = 3307", True),
        ("rw_port = 4407", False),
        ("[router]\nhold_s = 10.0", True),
        ("[router]\nhold_s = 5.0", False),
    ],
    ids=["weights", "a default", "a port", "a default of routers", "its own setting"],
)
def test_router_is_kept_when_its_settings_are_unchanged(
    tmp_path: Path, more: str, *, is_same: bool
) -> None:
    hosts = tuple((name, f"127.0.0.{number}") for number, name in enumerate("abc", 1))
    text = rendered(InitOptions(name="shop", engine="sqlite", nodes=hosts))
    before, after = checked(text, tmp_path), checked(f"{text}{more}\n", tmp_path)
    assert (router_digest(before) == router_digest(after)) == is_same


def test_router_is_kept_when_a_delay_changes(tmp_path: Path) -> None:
    hosts = tuple((name, f"127.0.0.{number}") for number, name in enumerate("abc", 1))
    text = rendered(InitOptions(name="shop", engine="sqlite", nodes=hosts))
    before, after = (checked(f"{text}delay_s = {each}\n", tmp_path) for each in (60, 3600))
    assert router_digest(before) == router_digest(after)


def test_pid_file_begins_with_pid(tmp_path: Path) -> None:
    with pid_file(tmp_path / "router.pid", note="0123abcd") as is_written:
        assert is_written
        number, note, started = (tmp_path / "router.pid").read_text().split()
    assert number.isdigit()
    assert (note, started[:8]) == ("0123abcd", "started=")
    assert not (tmp_path / "router.pid").exists()
