"""Killing the guard kills the database within 200 ms, as root and as an ordinary user."""

import ctypes
import json
import os
import select
import shutil
import signal
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

import primacy
from primacy.engines.guard.child import GuardSpec, StartRefused, fork_database
from primacy.engines.guard.supervisor import guard_spec
from primacy.runtime.page import PageState, close_page
from primacy.runtime.processes import ProcessName, Watched, watch

pytestmark = pytest.mark.integration

WITHIN_S = 20.0
PLAIN_UID = 65534
CAP_IPC_LOCK = struct.pack("<5I", 0x02000001, 1 << 14, 0, 0, 0)
"""The attribute that `setcap cap_ipc_lock=ep` writes for a server that locks its memory."""
GUARD_AS_PLAIN_USER = f"""
import ctypes, os, sys
import encodings.ascii  # Loaded before the drop: the interpreter may lie where only root reads.
from primacy.engines.guard.__main__ import main
os.setgroups([])
os.setresgid({PLAIN_UID}, {PLAIN_UID}, {PLAIN_UID})
os.setresuid({PLAIN_UID}, {PLAIN_UID}, {PLAIN_UID})
ctypes.CDLL(None).prctl(4, 1, 0, 0, 0)  # PR_SET_DUMPABLE, as after a login and an exec.
main(sys.argv[1:])
"""


@pytest.fixture
def open_directory() -> Iterator[Path]:
    """A directory on tmpfs, owned by the unprivileged user when the tests run as root."""
    with tempfile.TemporaryDirectory(prefix="primacy-test-", dir="/dev/shm") as name:
        directory = Path(name)
        if os.geteuid() == 0:
            os.chown(directory, PLAIN_UID, PLAIN_UID)
        yield directory


def start(spec: GuardSpec, directory: Path, *, as_plain_user: bool) -> tuple[Watched, Watched]:
    """Start a guard and return handles for it and its database."""
    spec_path = directory / "spec.json"
    spec_path.write_bytes(spec.encode())
    spec_path.chmod(0o644)
    program = ["-c", GUARD_AS_PLAIN_USER] if as_plain_user else ["-m", "primacy.engines.guard"]
    process = subprocess.Popen(
        [sys.executable, "-S", *program, str(spec_path)],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        env={"PYTHONPATH": str(Path(primacy.__file__).parent.parent)},
        start_new_session=True,
    )
    assert process.stdout is not None
    answer = json.loads(process.stdout.readline())
    process.stdout.close()
    process.returncode = 0  # From here on, the test monitors and reaps the process.
    assert answer["ok"], answer
    guard = watch(answer["guard"][0], started=answer["guard"][1])
    database = watch(answer["database"][0], started=answer["database"][1])
    assert guard is not None
    assert database is not None
    return guard, database


def uid_of(name: ProcessName) -> int:
    return Path(f"/proc/{name.pid}").stat().st_uid


def exits(process: Watched, *, within_s: float) -> bool:
    poll = select.poll()
    poll.register(process.fileno(), select.POLLIN)
    poll.poll(within_s * 1000)
    return process.has_exited()


def is_doomed(name: ProcessName) -> bool:
    """Return whether SIGKILL is pending.

    The process then runs no more of its own code, even if a busy machine delays its exit.
    """
    try:
        status = Path(f"/proc/{name.pid}/status").read_text()
    except FileNotFoundError, ProcessLookupError:
        return True
    pending = [int(line.split()[1], 16) for line in status.splitlines() if "Pnd:" in line]
    return any(each >> (signal.SIGKILL - 1) & 1 for each in pending)


def kill_guard_and_look(guard: Watched, database: Watched) -> float:
    """Kill the guard and assert that the database dies within 200 ms. Return the time in ms."""
    killed_at = time.monotonic()
    guard.kill(signal.SIGKILL)
    assert exits(guard, within_s=WITHIN_S)
    is_gone = exits(database, within_s=0.2) or (
        is_doomed(database.name) and exits(database, within_s=WITHIN_S)
    )
    took_ms = (time.monotonic() - killed_at) * 1000
    database.kill()  # Clean up even if the test fails.
    os.waitpid(guard.name.pid, 0)
    guard.close()
    database.close()
    assert is_gone
    return took_ms


def spec_of(directory: Path, *, user: str | None) -> GuardSpec:
    return guard_spec(
        ("/bin/sh", "-c", "trap '' TERM HUP; exec sleep 100000"),
        state_dir=directory,
        page_path=directory / "page",
        log_path=directory / "database.log",
        user=user,
        environment={"PATH": "/usr/bin:/bin"},
    )


@pytest.mark.skipif(os.geteuid() != 0, reason="unavailable: needs root")
@pytest.mark.parametrize("user", ["nobody", None], ids=["drops-its-uid", "stays-root"])
def test_when_a_root_guard_is_killed_its_database_is_gone(
    open_directory: Path, user: str | None, record_testsuite_property: Callable[[str, object], None]
) -> None:
    guard, database = start(spec_of(open_directory, user=user), open_directory, as_plain_user=False)
    assert uid_of(guard.name) == 0
    assert uid_of(database.name) == (PLAIN_UID if user else 0)
    took_ms = kill_guard_and_look(guard, database)
    record_testsuite_property("database_gone_after_ms", took_ms)
    assert close_page(open_directory / "page").state is PageState.CLOSED


def test_when_a_plain_users_guard_is_killed_its_database_is_gone(
    open_directory: Path, record_testsuite_property: Callable[[str, object], None]
) -> None:
    is_root = os.geteuid() == 0
    guard, database = start(
        spec_of(open_directory, user=None), open_directory, as_plain_user=is_root
    )
    assert uid_of(guard.name) == (PLAIN_UID if is_root else os.geteuid())
    assert uid_of(database.name) == uid_of(guard.name)
    took_ms = kill_guard_and_look(guard, database)
    record_testsuite_property("database_gone_after_ms", took_ms)


@pytest.mark.skipif(os.geteuid() != 0, reason="unavailable: only root can give a program rights")
@pytest.mark.parametrize("right", ["capabilities", "set-user-ID"])
def test_a_program_that_would_outlive_its_guard_is_not_started(tmp_path: Path, right: str) -> None:
    """The kernel also clears the death signal when an executable grants privileges."""
    program = Path(shutil.copy(shutil.which("sleep") or "", tmp_path / "server"))
    if right == "capabilities":
        os.setxattr(program, "security.capability", CAP_IPC_LOCK)
    else:
        program.chmod(0o4755)
    spec = replace(spec_of(tmp_path, user="nobody"), argv=(str(program), "100"))
    with pytest.raises(StartRefused, match=right):
        os.kill(fork_database(spec).name.pid, signal.SIGKILL)


@pytest.mark.skipif(os.geteuid() != 0, reason="unavailable: only root can drop a uid")
def test_the_kernel_clears_the_death_signal_at_a_change_of_uid_so_the_order_matters() -> None:
    """Demonstrates the kernel behaviour that dictates the guard's order of calls."""
    reader, writer = os.pipe()
    pid = os.fork()
    if pid == 0:
        libc = ctypes.CDLL(None)
        libc.prctl(1, signal.SIGKILL, 0, 0, 0)
        os.setresuid(PLAIN_UID, PLAIN_UID, PLAIN_UID)
        wish = ctypes.c_int(-1)
        libc.prctl(2, ctypes.byref(wish), 0, 0, 0)
        os.write(writer, bytes([wish.value & 0xFF]))
        os._exit(0)
    os.waitpid(pid, 0)
    assert os.read(reader, 1) == b"\0"
    os.close(reader)
    os.close(writer)
