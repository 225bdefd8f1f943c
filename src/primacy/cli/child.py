"""Runs the user's command for `primacy lock`, `elect` and `cron`, under a guard process.

The guard stops the command in time even if this process is killed or suspended. If the guard is
killed or suspended instead, this process does. See docs/contributors/protocols/guard.md.

The two processes exchange lines of JSON over a socket pair. This one sends an *order* with the
command, and then new times for SIGTERM and SIGKILL whenever the lease is extended. The guard
reports the command's start and its exit code. *Leftovers* are the processes that are still running
when the command's first one has exited.

On Linux, this process is a *subreaper* while a command runs: the command's processes become its
children if the guard dies, so that it can find and kill them.

A `ProcessName` is a PID with its start time, which stays unique when PIDs are reused. A process's
`family` is itself and its descendants.
"""

import asyncio
import io
import json
import math
import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Mapping
from contextlib import redirect_stderr, suppress
from pathlib import Path
from signal import SIGCONT, SIGKILL
from typing import Any

import primacy
from primacy.cli.format import Json, complain, complain_json, printable
from primacy.cli.terminal import has_terminal, save_terminal
from primacy.clock import SystemClock
from primacy.engines.guard.child import become_subreaper, resign_as_subreaper
from primacy.engines.guard.command import IS_LINUX, POLL_S, Leftovers
from primacy.engines.guard.witness import GUARD_MODULE
from primacy.errors import Rejected
from primacy.runtime.process_tree import descendants, kill_together, signal_each
from primacy.runtime.processes import ProcessName, children, family, process_start_time
from primacy.runtime.stderr import print_error

TOKEN_VARIABLE = "PRIMACY_TOKEN"
GRACE_S = 10.0
GUARD_LATE_S = 0.02
"""How long after the time for SIGKILL this process steps in for a guard that has not acted."""

_CLOCK = SystemClock()
_RUNNING: set[Command] = set()


class Command:
    """One run of a command. Times are on CLOCK_BOOTTIME."""

    def __init__(
        self, argv: list[str], *, grace_s: float, leftovers: Leftovers = Leftovers.STOP
    ) -> None:
        """`grace_s` limits both the wait for leftovers and the time from SIGTERM to SIGKILL."""
        self._leftovers = leftovers
        self._argv = argv
        self._grace_s = grace_s
        # The first two times follow the lease. `stop` sets the third, which no extension moves.
        self._term_at_s = self._kill_at_s = self._kill_limit_s = math.inf
        self._is_stopping = self._is_running = False
        self._channel: socket.socket | None = None
        self._guard = ProcessName(0, 0)  # A placeholder until the guard has started.
        self._strangers: list[ProcessName] = []
        """Children that are not the command's, such as those of a shell that executed primacy."""

    @staticmethod
    def any_is_running() -> bool:
        """Whether the first process of any command runs."""
        return any(each._is_running for each in _RUNNING)  # noqa: SLF001 - the same class.

    def set_deadline(self, *, term_at_s: float, kill_at_s: float) -> None:
        """Set when the command gets SIGTERM and SIGKILL, unless later times are set before."""
        self._term_at_s = term_at_s
        self._kill_at_s = kill_at_s
        self._send_times()

    def stop(self, within_s: float = math.inf) -> None:
        """Send SIGTERM now, and SIGKILL after the grace period or `within_s`. Thread-safe."""
        limit_s = _CLOCK.boottime_s() + min(within_s, self._grace_s)
        self._is_stopping = True
        self._kill_limit_s = min(self._kill_limit_s, limit_s)
        self._send_times()

    async def run(self, variables: Mapping[str, str | None]) -> int | None:
        """Return the exit code as a shell reports it, or None if the command had to be stopped.

        `variables` change its environment. Unless its leftovers may stay, this returns only when
        all of its processes have exited. A cancellation stops them before it propagates.
        """
        restore_terminal = save_terminal()
        channel, guard = self._start_guard()
        _RUNNING.add(self)
        task = asyncio.get_running_loop().create_task(self._supervise(channel, guard, variables))
        cancelled = None
        try:
            while not task.done():
                try:
                    await asyncio.wait([task], timeout=self._stand_in_for_guard())
                except asyncio.CancelledError as error:
                    cancelled = error
                    self.stop()
        finally:
            _RUNNING.discard(self)
            if IS_LINUX and not _RUNNING:
                resign_as_subreaper()  # Nothing here would reap other orphans.
            self._channel = None
            channel.close()
        # A negative code is a fatal signal. A killed command cannot restore the terminal itself.
        if (code := task.result()) is None or code < 0:
            restore_terminal()
        if cancelled is not None:
            raise cancelled
        # As in a shell, death by signal N is reported as 128 + N.
        return code if code is None or code >= 0 else 128 - code

    def _start_guard(self) -> tuple[socket.socket, subprocess.Popen[bytes]]:
        if IS_LINUX:
            become_subreaper()
            self._strangers = children(os.getpid())
        ours, theirs = socket.socketpair()
        with theirs:
            theirs.set_inheritable(True)
            needed = {k: v for k, v in _environment().items() if k == "LD_LIBRARY_PATH"}
            guard = subprocess.Popen(
                [sys.executable, "-S", "-P", "-m", GUARD_MODULE, str(theirs.fileno())],
                env=needed | {"PYTHONPATH": str(Path(primacy.__file__).resolve().parent.parent)},
                close_fds=False,  # The command gets the files that its caller opened for it.
            )
        ours.setblocking(False)  # noqa: FBT003 - it takes no keywords.
        self._guard = ProcessName(guard.pid, process_start_time(guard.pid) or 0)
        return ours, guard

    async def _supervise(
        self,
        channel: socket.socket,
        guard: subprocess.Popen[bytes],
        variables: Mapping[str, str | None],
    ) -> int | None:
        """Send the order and read the guard's reports until it exits.

        Return the command's exit code, or None if the guard had to stop it. If the guard dies
        first, kill the command and return `-SIGKILL`.
        """
        loop = asyncio.get_running_loop()
        buffer = b""
        outcome: dict[str, Any] = {}
        with suppress(OSError):  # The guard has died.
            await loop.sock_sendall(channel, _line(self._order(variables)))
            self._channel = channel
            self._send_times()
        with suppress(OSError):
            while chunk := await loop.sock_recv(channel, 1 << 16):
                *lines, buffer = (buffer + chunk).split(b"\n")
                for report in map(json.loads, lines):
                    outcome |= report
                    self._note(report)
        guard.wait()
        if "exit_code" in outcome:
            return None if outcome["exit_code"] is None else int(outcome["exit_code"])
        announce("the command's guard has died, so the command is being killed")
        # `kill_together` returns whether it found anything to kill.
        while IS_LINUX and kill_together(self._orphans):
            await _CLOCK.sleep(POLL_S)
        return -SIGKILL

    def _order(self, variables: Mapping[str, str | None]) -> dict[str, object]:
        """Build the first message to the guard. A variable whose value is None is removed."""
        environment = {**_environment(), **variables}
        return self._times() | {
            "program": _as_bytes(shutil.which(self._argv[0]) or self._argv[0]),
            "argv": [*map(_as_bytes, self._argv)],
            "variables": [
                (_as_bytes(k), _as_bytes(v)) for k, v in environment.items() if v is not None
            ],
            # On a terminal, the command stays in this process group, so that Ctrl-C reaches it.
            "joins_job": IS_LINUX and has_terminal(),
            "grace_s": self._grace_s,
            "leftovers": self._leftovers.value,
        }

    def _note(self, report: dict[str, Any]) -> None:
        """Act on a report of the guard, and tell the user of processes that had to be stopped."""
        if "started" in report or "exited" in report:
            self._is_running = "started" in report
        if names := ", ".join(report.get("stopped", ())):
            announce(f"the command has exited; stopping the processes that it left behind: {names}")
        if names := ", ".join(report.get("killed", ())):
            announce(f"killed the processes that did not stop in time: {names}")
        if pids := ", ".join(map(str, report.get("unreachable", ()))):
            announce(f"this user cannot stop the command's processes {pids}. Waiting for them.")

    def _times(self) -> dict[str, object]:
        return {
            # A time of 0 has passed, and so means at once.
            "term_at_s": 0 if self._is_stopping else self._term_at_s,
            "kill_at_s": min(self._kill_at_s, self._kill_limit_s),
        }

    def _send_times(self) -> None:
        if (channel := self._channel) is not None:
            with suppress(OSError):  # The guard is dead or suspended, which `run` deals with.
                channel.send(_line(self._times()))

    def _stand_in_for_guard(self) -> float:
        """Kill the command if its guard is late. Return the time until the next check."""
        left_s = min(self._kill_at_s, self._kill_limit_s) + GUARD_LATE_S - _CLOCK.boottime_s()
        if left_s > 0 or not IS_LINUX:
            return min(left_s, 10 * POLL_S) if left_s > 0 else POLL_S
        self.stop(0)
        if running := family(self._guard, with_session=False):
            kill_together(lambda: {*family(self._guard, with_session=False)} - {self._guard})
            # The guard may be suspended. Once it continues, it reports the end and exits.
            signal_each([each for each in running if each == self._guard], SIGCONT)
        return POLL_S

    def _orphans(self) -> set[ProcessName]:
        """Return the processes that this one has inherited from the dead guard."""
        others = [*self._strangers, *(each._guard for each in _RUNNING)]  # noqa: SLF001 - the same class.
        spared = {name for each in others for name in family(each, with_session=False)}
        return {each for each in descendants() if each.started >= self._guard.started} - spared


def check_program(command: list[str]) -> None:
    """Reject a command that cannot be run, before any lock is acquired for it."""
    if not command:
        raise Rejected("no command was given", hint="Write: primacy elect NAME -- COMMAND")
    if shutil.which(command[0]) is None:
        raise Rejected(
            f"{command[0]} is not an executable program",
            hint="Check that it is on PATH or give its path, and check its permissions.",
        )


def announce(what: Json) -> None:
    """Write a status line to stderr. It is dropped if the disk or the pipe is full or closed."""
    line = io.StringIO()
    with redirect_stderr(line):
        complain(printable(what)) if isinstance(what, str) else complain_json(what)
    if sys.stderr is None:
        return
    try:
        sys.stderr.fileno()
    except io.UnsupportedOperation:  # A stream in memory cannot block.
        sys.stderr.write(line.getvalue())
    else:
        print_error(line.getvalue().removesuffix("\n"))


def _environment() -> dict[str, str]:
    """Return this process's environment, without the locale that Python may have added to it."""
    found = dict(os.environ)  # noqa: TID251 - it is passed on, not interpreted.
    with suppress(OSError):
        if b"\0LC_CTYPE=" not in b"\0" + Path("/proc/self/environ").read_bytes():
            found.pop("LC_CTYPE", None)
    return found


def _as_bytes(text: str) -> str:
    """Write each byte as one character, so that it passes through JSON in any locale."""
    return os.fsencode(text).decode("latin-1")


def _line(message: dict[str, object]) -> bytes:
    return json.dumps(message).encode() + b"\n"
