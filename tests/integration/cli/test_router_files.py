"""A router that starts with a low open-file limit or a full disk."""

import os
import resource
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from tests.ports import free_ports

pytestmark = pytest.mark.integration

WITHIN_S = 60.0
FILES = 128
CLIENTS = 150

CONFIG = """
[cluster]
name = "shop"
engine = "mariadb"
state_dir = "state"
[durability]
acks = 0
[router]
hold_s = 0.5
max_connections = {connections}
[nodes.a]
host = "127.0.0.1"
rw_port = {0}
ro_port = {1}
peer_router_port = {2}
peer_port = {3}
store_port = {4}
"""


def answers_of(port: int) -> list[bytes]:
    """Connect many clients at once and return the response to each."""
    with ExitStack() as stack:
        clients = [
            stack.enter_context(socket.create_connection(("127.0.0.1", port), WITHIN_S))
            for _ in range(CLIENTS)
        ]
        return [each.recv(1024) for each in clients]


@contextmanager
def routing(folder: Path, *, hard: int) -> Iterator[int]:
    """Run a router process and yield its read-write port."""
    ports = free_ports(5)
    folder.mkdir(exist_ok=True)
    config = folder / "primacy.toml"
    config.write_text(CONFIG.format(*ports, connections=CLIENTS))
    secret = folder / "primacy.secret"
    secret.touch(0o600)
    secret.write_text("0f" * 32)
    command = ["-m", "primacy.cli.main", "router", "--node", "a", "--config", str(config)]
    with subprocess.Popen(
        [sys.executable, *command],
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_NOFILE, (FILES, hard)),
    ) as router:
        try:
            wait_for(ports[0], router)
            yield ports[0]
        finally:
            router.terminate()


@pytest.mark.parametrize(
    ("hard", "expected", "fewest"),
    [(4096, b"no database for 0.5 s", CLIENTS), (FILES, b"32 connections are open", 1)],
    ids=["the system allows more", "it does not"],
)
def test_every_rejected_client_receives_a_reason(
    tmp_path: Path, hard: int, expected: bytes, fewest: int
) -> None:
    """Queued clients time out after half a second, so the number rejected varies."""
    with routing(tmp_path, hard=hard) as port:
        assert sum(expected in each for each in answers_of(port)) >= fewest


def test_its_folders_can_be_entered_by_a_server_of_another_user(tmp_path: Path) -> None:
    """This must hold even if root has a restrictive umask."""
    before = os.umask(0o077)
    try:
        with routing(tmp_path / "new", hard=4096):
            made = [tmp_path / "new" / place for place in ("state", "state/a", "state/a/run")]
            assert [each.stat().st_mode & 0o777 for each in made] == [0o755] * 3
    finally:
        os.umask(before)


@pytest.fixture
def full_disk(tmp_path: Path) -> Iterator[Path]:
    """Put the router's run directory on a full disk."""
    run = tmp_path / "state/a/run"
    run.mkdir(parents=True)
    made = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=4k", "tmpfs", str(run)], capture_output=True, text=True
    )
    if made.returncode != 0:
        pytest.skip(f"unavailable: needs a small disk: {made.stderr.strip()}")
    (run / "filler").write_bytes(b"x" * 4096)
    yield run
    subprocess.run(["umount", str(run)], check=True)


def test_router_serves_with_full_disk(tmp_path: Path, full_disk: Path) -> None:
    with routing(tmp_path, hard=4096) as port, socket.create_connection(("127.0.0.1", port)) as one:
        assert b"no database" in one.recv(1024)
        assert not (full_disk / "router.pid").exists()
        (full_disk / "filler").unlink()
        deadline_s = time.monotonic() + WITHIN_S
        while not (full_disk / "router.pid").exists() and time.monotonic() < deadline_s:
            time.sleep(0.05)
        assert (full_disk / "router.pid").read_text().split()[0].isdigit()


def wait_for(port: int, router: subprocess.Popen[bytes]) -> None:
    deadline_s = time.monotonic() + WITHIN_S
    while router.poll() is None and time.monotonic() < deadline_s:
        try:
            socket.create_connection(("127.0.0.1", port)).close()
        except OSError:
            time.sleep(0.05)
        else:
            return
    raise AssertionError("the router does not listen")
