"""The launcher's children outlive the process that requested them and stop with its unit."""

import json
import os
import signal
import socket
from contextlib import suppress
from pathlib import Path

import pytest
from tests.integration.runtime.launching import WITHIN_S, launcher
from tests.polling import until

from primacy.errors import Conflict, Unavailable
from primacy.runtime.processes import children, process_start_time, watch
from primacy.runtime.spawn import Launch, connected, launch

pytestmark = pytest.mark.integration
SLEEP = ["/bin/sleep", "600"]


def is_gone(pid: int) -> bool:
    found = watch(pid)
    if found is None:
        return True
    try:
        return found.has_exited()
    finally:
        found.close()


def sleeping(path: Path) -> int:
    return launch(Launch(argv=SLEEP, environment={}), launcher=path)


def test_launched_process_is_child_in_its_own_session(tmp_path: Path) -> None:
    path = tmp_path / "launcher.sock"
    with launcher(path) as process:
        pid = sleeping(path)
        assert [each.pid for each in children(process.pid)] == [pid]
        assert os.getsid(pid) == pid
        assert path.stat().st_mode & 0o777 == 0o600
    assert is_gone(pid)
    assert process.returncode == 0


def test_child_gets_requested_environment_and_output(
    tmp_path: Path,
) -> None:
    path = tmp_path / "launcher.sock"
    reader, writer = os.pipe()
    with launcher(path):
        what = Launch(argv=["/usr/bin/env"], environment={"ONLY": "this"}, stdout=writer)
        launch(what, launcher=path)
        os.close(writer)
        with os.fdopen(reader, "rb") as output:
            assert output.read() == b"ONLY=this\n"  # EOF shows that the pipe did not leak.


def test_children_survive_killed_launcher_and_successor_adopts_them(tmp_path: Path) -> None:
    path = tmp_path / "launcher.sock"
    with launcher(path) as first:
        pid = sleeping(path)
        first.kill()
        first.wait(WITHIN_S)
        assert not is_gone(pid)
        with launcher(path) as second:
            other = sleeping(path)
            assert not is_gone(pid)
        assert second.returncode == 0
        assert is_gone(pid)
        assert is_gone(other)


def test_a_child_that_exits_is_reaped_and_forgotten(tmp_path: Path) -> None:
    path = tmp_path / "launcher.sock"
    with launcher(path):
        pid = sleeping(path)
        os.kill(pid, signal.SIGKILL)
        until(lambda: process_start_time(pid) is None)
        until(lambda: json.loads((tmp_path / "launched.json").read_text())["launched"] == [])


def test_launcher_survives_child_that_exits_immediately(tmp_path: Path) -> None:
    """The child may exit before the launcher starts waiting for it."""
    path = tmp_path / "launcher.sock"
    with launcher(path):
        for _ in range(30):
            with suppress(Conflict):  # The launcher may report the immediate exit.
                launch(Launch(argv=["/bin/true"], environment={}), launcher=path)
        assert not is_gone(sleeping(path))


def test_launcher_reports_start_failure(tmp_path: Path) -> None:
    path = tmp_path / "launcher.sock"
    with launcher(path):
        with pytest.raises(Conflict, match="/no/such/program cannot be started"):
            launch(Launch(argv=["/no/such/program"], environment={}), launcher=path)
        assert not is_gone(sleeping(path))


@pytest.mark.parametrize(
    "message",
    [b"not json", b"{}", b"[]", b'{"argv": [], "environment": {}}', b'{"argv": 3}'],
)
def test_malformed_request_gets_error_and_launcher_continues(
    tmp_path: Path, message: bytes
) -> None:
    path = tmp_path / "launcher.sock"
    with launcher(path):
        with connected(path) as sock:
            sock.send(message)
            assert b"not a request of this version" in sock.recv(4096)
        assert not is_gone(sleeping(path))


def test_silent_client_does_not_block_launcher_for_long(tmp_path: Path) -> None:
    path = tmp_path / "launcher.sock"
    with launcher(path), connected(path):
        assert not is_gone(sleeping(path))


def test_missing_launcher_error_names_its_unit(tmp_path: Path) -> None:
    with pytest.raises(Unavailable, match=r"guard\.service"):
        sleeping(tmp_path / "launcher.sock")
    abandoned = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    abandoned.bind(str(tmp_path / "launcher.sock"))
    with abandoned, pytest.raises(Unavailable):
        sleeping(tmp_path / "launcher.sock")


def test_caller_starts_child_directly_without_launcher() -> None:
    pid = launch(Launch(argv=SLEEP, environment={}), launcher=None)
    assert pid in [each.pid for each in children(os.getpid())]
    os.kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)
