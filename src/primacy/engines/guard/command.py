"""The guard of a command that `primacy lock`, `elect` or `cron` runs.

Run as `python -S -P -m primacy.engines.guardcommand FD`, where FD is a socket to primacy; see
docs/contributors/protocols/guard.md. Like the database's guard, it uses one thread and the standard
library.

It is the subreaper of the command and has a session of its own, so nothing that a terminal or a
shell sends to the job reaches it. It exits once every process of the command has, unless
it is told to leave the others running when the first one exits.

The command must not outlive its lock, even if primacy hangs or dies. primacy sends the guard an
*order*, as JSON lines: the command, and the times for SIGTERM (`term_at_s`) and SIGKILL
(`kill_at_s`), which each renewal of the lease postpones. The guard is *orphaned* once that socket
closes, and then stops the command at once.

The *job* is primacy's own process group, as a shell sees it. With `joins_job`, the command stays in
that group. *Leftovers* are the processes that remain when the command's first one has exited. The
*witness* (`witness.py`) tells which processes have already had a signal from elsewhere.

The guard blocks all signals. With a terminal, the command stays in primacy's process group. Without
one, it is in a new group in the guard's session. It never leads its group, so it can call `setsid`
and `setpgrp`.

The first line on the socket also has the command's environment, its grace period and what to do
with leftovers. `term_at_s` and `kill_at_s` are the lease's deadline on CLOCK_BOOTTIME, less 35% and
5% of the TTL. SIGKILL comes sooner if the grace period ends first.

The guard reports `started`, `exited`, the processes that it has `stopped` or `killed`, any
`unreachable` ones that it may not signal, and, once no descendant is left, `exit_code`. Only then
does primacy release the lock. primacy is a subreaper too, and kills the command if the guard dies
or is late.
"""

import errno
import fcntl
import json
import math
import os
import select
import signal
import socket
import sys
import time
from contextlib import suppress
from enum import Enum
from pathlib import Path
from typing import Any, NoReturn

from primacy.engines.guard.child import become_subreaper, bind_to_parent
from primacy.engines.guard.witness import Witness
from primacy.runtime.process_tree import descendants, kill_together, reap_children, signal_each
from primacy.runtime.processes import ProcessName

IS_LINUX = sys.platform == "linux"
"""Elsewhere, only the command's process group can be found."""
POLL_S = 0.1
"""The longest sleep, because timeouts do not count the time for which a host is suspended."""
SETTLE_S = 0.05
"""The delay of SIGTERM when primacy is stopped, since the same signal may be on its way to all."""
NAMED_PROCESSES_MAX = 20
EXIT_NOT_EXECUTABLE = 126
EXIT_NOT_FOUND = 127

_BOOTTIME = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


class Leftovers(Enum):
    """What happens to the command's other processes when its first one exits."""

    STOP = "stop"
    AWAIT = "await"
    """They are stopped if they still run after the grace period."""
    LEAVE = "leave"


class CommandGuard:
    """Sends SIGTERM and then SIGKILL to all of the command's processes, at the times it is given.

    It also stops them when primacy dies, and deals with those that the command leaves behind.
    """

    def __init__(self, channel: socket.socket) -> None:
        self._channel = channel
        self._buffer = b""
        self._is_orphaned = False
        self._order: dict[str, Any] = {}
        """The fields of all messages so far. Later ones replace the two times."""
        self._pid = 0
        self._exit_codes: dict[int, int] = {}
        self._witness: Witness | None = None
        self._kill_switch: tuple[int, ...] = ()
        """The pipe from `_kill_group_at_exit`, which kills the command if this guard dies."""
        # When leftovers get SIGTERM, and when SIGKILL follows a SIGTERM. Infinite until known.
        self._leftovers_end_s = self._grace_ends_s = math.inf
        # The command is *interrupted* if the guard stops it before it has finished by itself.
        self._is_interrupted = self._has_warned = self._has_killed = False
        self._wakeup, writer = os.pipe()
        os.set_blocking(writer, False)
        signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.pthread_sigmask(signal.SIG_SETMASK, signal.valid_signals() - {signal.SIGCHLD})

    def run(self) -> None:
        """Start the command and guard it until its processes have ended.

        The reported exit code is None if the command was not started, or was interrupted.
        """
        while not (self._order or self._is_orphaned):
            self._receive(POLL_S)
        if self._is_orphaned or not self._start():
            self._report(exit_code=None)
            return
        while reap_children(self._exit_codes, of=self._pid) or self._has_group():
            if self._witness is not None:
                self._witness.observe()
            if self._pid in self._exit_codes and not self._follow_leftovers():
                break
            self._receive(min(POLL_S, self._send_due_signals()))
        self._report(exit_code=None if self._is_interrupted else self._exit_codes[self._pid])

    def _start(self) -> bool:
        """Leave the job and start the command. Return False if its time is up or primacy is gone.

        A command that joins the job is forked before the guard leaves, so that it stays behind.
        """
        joins_job = self._order["joins_job"]
        job_witness = Witness(leads_group=False) if IS_LINUX and not joins_job else None
        if not joins_job:
            os.setsid()
        if IS_LINUX:
            become_subreaper()
            self._witness = Witness(leads_group=not joins_job, outer=job_witness)
        group = 0 if self._witness is None else self._witness.group
        # The child waits on this pipe. A byte lets it run the command, and closing makes it exit.
        gate_reader, gate_writer = os.pipe()
        guard_pid = os.getpid()
        self._pid = os.fork()
        if self._pid == 0:
            os.close(gate_writer)
            _become_command(self._order, gate_reader, guard_pid, group)
        if joins_job:
            os.setsid()
        elif IS_LINUX:
            self._kill_switch = _kill_group_at_exit(group)
        self._receive(0)
        if self._is_orphaned or _now_s() >= self._order["term_at_s"]:
            os.close(gate_writer)
            os.waitpid(self._pid, 0)
            return False
        os.write(gate_writer, b"!")
        self._report(started=self._pid)
        return True

    def _follow_leftovers(self) -> bool:
        """Called after the first process has exited. Return whether to go on guarding the rest."""
        policy = Leftovers(self._order["leftovers"])
        if self._leftovers_end_s == math.inf:
            self._report(exited=self._pid)
            was_stopped = self._witness is not None and self._witness.has_seen_stop()
            waits = policy is Leftovers.AWAIT and not was_stopped
            self._leftovers_end_s = _now_s() + (self._order["grace_s"] if waits else 0)
            if policy is Leftovers.LEAVE and not self._is_interrupted:
                # Disarm the kill switch, so that the leftovers outlive the guard.
                for fd in self._kill_switch:
                    fcntl.fcntl(fd, fcntl.F_SETFL, 0)
                return False
        if self._witness is not None and not self._witness.others():
            self._witness.dismiss()
        return True

    def _receive(self, within_s: float) -> None:
        """Wait for a message or the exit of a child, and read everything that is pending."""
        poll = select.poll()
        poll.register(self._wakeup, select.POLLIN)
        if not self._is_orphaned:
            poll.register(self._channel, select.POLLIN)
        if self._wakeup in dict(poll.poll(math.ceil(1000 * within_s))):
            os.read(self._wakeup, 4096)
        while not self._is_orphaned:
            try:
                chunk = self._channel.recv(1 << 16)
            except BlockingIOError:
                return
            except OSError:
                chunk = b""
            self._is_orphaned = not chunk
            *lines, self._buffer = (self._buffer + chunk).split(b"\n")
            for line in lines:
                self._order |= json.loads(line)

    def _send_due_signals(self) -> float:
        """Send the signals that are due, and return the time until the next one.

        SIGTERM is due when the lease is about to end, primacy has died, or the leftovers' time is
        up. SIGKILL follows after the grace period, and no later than `kill_at_s`.
        """
        now_s = _now_s()
        is_stopping = self._grace_ends_s < math.inf
        if not is_stopping:
            interrupt_at_s = 0 if self._is_orphaned else self._order["term_at_s"]
            if now_s < (term_at_s := min(interrupt_at_s, self._leftovers_end_s)):
                return float(term_at_s - now_s)
            self._is_interrupted = now_s < self._leftovers_end_s and self._has_running_process()
            self._grace_ends_s = now_s + self._order["grace_s"]
            if self._pid in self._exit_codes:
                self._report(stopped=self._process_names())
        left_s = float(min(self._grace_ends_s, self._order["kill_at_s"]) - now_s)
        if left_s <= 0:
            self._kill()
            return POLL_S
        if not is_stopping:
            self._terminate(within_s=left_s)
        return max(0.0, left_s - (_now_s() - now_s))

    def _has_running_process(self) -> bool:
        """Whether any process of the command may still be running."""
        is_over = self._pid in self._exit_codes
        return not is_over or self._witness is None or bool(self._witness.others())

    def _terminate(self, *, within_s: float) -> None:
        """Send SIGTERM once. Processes that the cleanup itself starts do not get it."""
        if self._witness is None:
            self._signal_group(signal.SIGTERM)
            self._signal_group(signal.SIGCONT)
            return
        if self._is_interrupted:
            time.sleep(min(SETTLE_S, within_s / 10))  # noqa: TID251 - the guard has no event loop.
        self._witness.pass_on_group_signals()
        signal_each(self._witness.not_yet_asked(), signal.SIGTERM)
        signal_each(descendants(), signal.SIGCONT)

    def _kill(self) -> None:
        if not IS_LINUX:
            self._signal_group(signal.SIGKILL)
            return
        names = [] if self._has_killed else self._process_names()
        # Signal 0 only tests for permission, and so finds the processes that could not be killed.
        refused = signal_each(kill_together(descendants), 0)
        if names:
            self._report(killed=names)
        self._has_killed = True
        if refused and not self._has_warned:
            self._has_warned = True
            self._report(unreachable=[name.pid for name in refused])

    def _process_names(self) -> list[str]:
        """The running processes by program and id. Their arguments could contain secrets."""
        processes = [] if self._witness is None else self._witness.others()
        names = [_described(each) for each in processes[:NAMED_PROCESSES_MAX]]
        unnamed_count = len(processes) - len(names)
        return [*names, f"and {unnamed_count} more"] if unnamed_count else names

    def _has_group(self) -> bool:
        """Whether the command's process group still exists, on systems without subreapers."""
        return not IS_LINUX and self._signal_group(0)

    def _signal_group(self, number: int) -> bool:
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(self._pid, number)
            return True
        return False

    def _report(self, **fields: object) -> None:
        with suppress(OSError):  # primacy has died.
            self._channel.send(json.dumps(fields).encode() + b"\n")


def _now_s() -> float:
    return time.clock_gettime(_BOOTTIME)


def _described(process: ProcessName) -> str:
    with suppress(OSError):
        program = Path(f"/proc/{process.pid}/comm").read_text(errors="replace").strip()
        return f"{program} (pid {process.pid})"
    return f"pid {process.pid}"


def _kill_group_at_exit(group: int) -> tuple[int, int]:
    """Have the kernel kill a process group when this process exits, however it does.

    Closing one end of a pipe sends the chosen signal to the owner of the other end. Clearing the
    flags of both ends, which are returned, withdraws the request.
    """
    pipe = os.pipe()
    for fd in pipe:
        fcntl.fcntl(fd, fcntl.F_SETOWN, -group)
        fcntl.fcntl(fd, fcntl.F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(fd, fcntl.F_SETFL, os.O_ASYNC)
    return pipe


def _become_command(order: dict[str, Any], gate: int, guard_pid: int, group: int) -> NoReturn:
    """Wait for the guard's permission, and execute the command as `execvp` does.

    As under a shell script, it does not lead its process group. A leader cannot call `setsid`.
    """
    code = EXIT_NOT_FOUND
    # The order carries bytes as Latin-1 text, because JSON has no other way to hold them.
    program, *argv = (word.encode("latin-1") for word in (order["program"], *order["argv"]))
    try:
        if not order["joins_job"]:
            os.setpgid(0, group)
        if IS_LINUX:
            bind_to_parent(guard_pid, signal.SIGKILL)
        if os.read(gate, 1):
            _restore_signals()
            environment = {k.encode("latin-1"): v.encode("latin-1") for k, v in order["variables"]}
            try:
                os.execve(program, argv, environment)
            except OSError as error:
                if error.errno != errno.ENOEXEC:
                    raise
            os.execve("/bin/sh", [b"/bin/sh", program, *argv[1:]], environment)  # It has no `#!`.
    except OSError as error:
        code = EXIT_NOT_FOUND if error.errno == errno.ENOENT else EXIT_NOT_EXECUTABLE
        os.write(2, b"primacy: cannot run %s: %s\n" % (program, str(error.strerror).encode()))
    finally:
        os._exit(code)


def _restore_signals() -> None:
    """Undo what Python and the guard have changed. Signals that the caller ignored stay so."""
    signal.set_wakeup_fd(-1)
    for number in (signal.SIGPIPE, signal.SIGXFSZ, signal.SIGCHLD):
        signal.signal(number, signal.SIG_DFL)
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, [])


def main(arguments: list[str]) -> NoReturn:
    channel = socket.socket(fileno=int(arguments[0]))
    channel.set_inheritable(False)
    channel.setblocking(False)  # noqa: FBT003 - as above.
    CommandGuard(channel).run()
    os._exit(0)
