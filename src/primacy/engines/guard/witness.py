"""Tells a command's guard which processes have already been asked to stop by someone else.

The command is the user's, run by `primacy lock` or the like, and its *guard* is the process that
stops it when the lease ends.

Ctrl-C, `kill %1`, `timeout` and systemd signal primacy together with its command. A further SIGTERM
from the guard would interrupt the cleanup that the first signal began. No process can see what
another has received, so the guard keeps an idle process in the command's process group. It blocks
all signals, and /proc lists those that were sent to it.

That process, the *witness*, is a `cat`. A signal that has reached it was sent to the group. If it
has reached the guard as well, it was sent to every process, as systemd does. A process gets no
SIGTERM from the guard if SIGTERM, SIGINT or SIGQUIT has reached it in the last two seconds, unless
it ignores that signal.

Without a terminal, a second witness stays in primacy's process group, and the guard passes a signal
that this group has received on to the command's group. The guard of a nested primacy, and the
command below it, are left to that primacy until it is time for SIGKILL.

This module is part of the guard. It needs Linux and uses only the standard library.
"""

import os
import signal
import time
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from primacy.runtime.process_tree import descendants
from primacy.runtime.processes import ProcessName, arguments_of, family

GUARD_MODULE = "primacy.engines.guardcommand"
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT)
OBSERVED_SIGNALS = (*STOP_SIGNALS, signal.SIGHUP)
RECENT_S = 2.0
"""An older signal was not the one that stops primacy now."""


class Witness:
    """An idle child process. Create it while all signals are blocked."""

    def __init__(self, *, leads_group: bool, outer: Witness | None = None) -> None:
        """With `leads_group` it founds a process group, and otherwise it stays in the caller's.

        `outer` is in primacy's group, if the command is not.
        """
        self._outer = outer
        reader, writer = os.pipe()
        self.pid = os.fork()
        if self.pid == 0:
            _wait_for_end_of(reader, leads_group=leads_group)
        os.close(reader)
        if leads_group:
            with suppress(PermissionError):  # It has done so itself and executed its program.
                os.setpgid(self.pid, self.pid)
        self.group = self.pid if leads_group else os.getpgrp()
        # The witness reads this pipe, and so exits when the guard closes it or dies.
        self._writer: int | None = writer
        # By signal number, when the witness and when the guard itself received it.
        self._group_signalled_s: dict[int, float] = {}
        self._guard_signalled_s: dict[int, float] = {}

    def observe(self) -> None:
        """Note when each signal is first seen. Call this several times a second."""
        self._observe_group()
        while received := signal.sigtimedwait(STOP_SIGNALS, 0):
            self._guard_signalled_s[received.si_signo] = time.monotonic()  # noqa: TID251 - the guard has no Clock.

    def _observe_group(self) -> None:
        if self._outer is not None:
            self._outer._observe_group()  # noqa: SLF001 - the same class.
        # ShdPnd lists the pending signals. A witness without `_writer` has been dismissed.
        for number in _signals_of(self.pid, b"ShdPnd") if self._writer is not None else ():
            self._group_signalled_s.setdefault(number, time.monotonic())  # noqa: TID251 - as above.

    @property
    def recent_signals(self) -> set[int]:
        return _recent(self._group_signalled_s)

    def has_seen_stop(self) -> bool:
        """Whether the witness's group has just been sent SIGTERM, SIGINT or SIGQUIT."""
        return not self.recent_signals.isdisjoint(STOP_SIGNALS)

    def pass_on_group_signals(self) -> None:
        """Send the command's group what primacy's has got, as it would get it on a terminal."""
        self.observe()
        for number in (self._outer.recent_signals - self.recent_signals) if self._outer else ():
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self.group, number)

    def dismiss(self) -> None:
        """End the process, which may have been suspended together with its group."""
        if self._outer is not None:
            self._outer.dismiss()
        if self._writer is not None:
            with suppress(ChildProcessError):
                if os.waitpid(self.pid, os.WNOHANG)[0] == 0:
                    os.kill(self.pid, signal.SIGKILL)
            os.close(self._writer)
            self._writer = None

    def others(self) -> list[ProcessName]:
        """All other descendants of the guard, the oldest first."""
        witness_pids = (self.pid, self._outer and self._outer.pid)
        running = (each for each in descendants() if each.pid not in witness_pids)
        return sorted(running, key=lambda name: (name.started, name.pid))

    def not_yet_asked(self) -> list[ProcessName]:
        """The descendants that need SIGTERM. A nested primacy passes it on to its own command."""
        self.observe()
        sent_to_group = self.recent_signals & {*STOP_SIGNALS}
        # Only a signal to every process, such as systemd's, reaches both the witness and the guard.
        sent_to_all = sent_to_group & _recent(self._guard_signalled_s)
        processes = self.others()
        # A guard's command line is `python -S -P -m GUARD_MODULE FD`.
        nested_guards = [
            each for each in processes if arguments_of(each.pid)[4:5] == [GUARD_MODULE]
        ]
        nested = {name for each in nested_guards for name in family(each, with_session=False)}
        unasked = []
        for process in processes:
            with suppress(ProcessLookupError):
                sent = sent_to_group if os.getpgid(process.pid) == self.group else sent_to_all
                # A signal that the process ignores does not count as a request to stop.
                if process not in nested and not sent - _signals_of(process.pid, b"SigIgn"):
                    unasked.append(process)
        return unasked


def _recent(signalled_s: dict[int, float]) -> set[int]:
    since_s = time.monotonic() - RECENT_S  # noqa: TID251 - as above.
    return {number for number, at_s in signalled_s.items() if at_s > since_s}


def _signals_of(pid: int, field: bytes) -> set[int]:
    """The observed signals in one of the masks of /proc/PID/status."""
    with suppress(OSError, IndexError):
        status = Path(f"/proc/{pid}/status").read_bytes()
        mask = int(status.partition(b"\n%s:" % field)[2].split()[0], 16)
        return {number for number in OBSERVED_SIGNALS if mask >> (number - 1) & 1}
    return set()


def _wait_for_end_of(pipe: int, *, leads_group: bool) -> NoReturn:
    """Become `cat`, so that a search for primacy's processes by name does not find this one."""
    try:
        if leads_group:
            os.setpgid(0, 0)
        os.dup2(pipe, 0)
        os.set_inheritable(0, True)  # noqa: FBT003 - the standard library's signature.
        for name in os.listdir("/proc/self/fd"):  # noqa: PTH208 - only the names matter.
            if name != "0":
                with suppress(OSError):  # The listing's own descriptor is closed already.
                    os.close(int(name))
        os.set_inheritable(os.open(os.devnull, os.O_WRONLY), True)  # noqa: FBT003 - as above.
        with suppress(OSError):
            os.execve("/bin/cat", ["cat"], {})
        os.read(0, 1)
    finally:
        os._exit(0)
