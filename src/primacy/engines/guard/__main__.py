"""The guard: the parent process of a database server, which kills it when the lease expires.

Run as `python -S -P -m primacy.engines.guard SPEC.json`; see docs/contributors/protocols/guard.md
and docs/contributors/formats/page.md. It uses one thread, poll() and only the standard library.

The agent *arms* an epoch by giving it a deadline, extends that with each renewal of the lease, and
*opens* the epoch once the primary may serve clients. When the deadline passes, the guard closes the
deadline page and kills all of the database's processes together, without waiting for any disk. It
reads pending messages before it checks the deadline, and never restarts the database. If the guard
dies, its watchdog kills the database.

The guard must share its time and PID namespaces with the readers of the page. When it runs the
database as another user it needs CAP_KILL, or the parent-death signal is not delivered.

The *trap* kills a primary's database that begins to shut down by itself. The agent removes it with
`allow_shutdown` before a planned stop.
"""

import ctypes
import json
import os
import select
import signal
import socket
import struct
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn

from primacy.engines.guard.ack_relay import RunningRelay, fork_relay
from primacy.engines.guard.child import (
    Forked,
    GuardSpec,
    StartRefused,
    become_subreaper,
    fork_database,
    read_spec,
)
from primacy.engines.guard.shutdown_trap import NOT_SET, ShutdownTrap
from primacy.errors import Conflict, PrimacyError
from primacy.runtime.page import PageWriter, boottime_ns
from primacy.runtime.pidfd import pidfd_open
from primacy.runtime.process_tree import reap_children
from primacy.runtime.processes import boot_id, own_name

MESSAGE_BYTES_MAX = 4096
CONNECTIONS_MAX = 8
READS_PER_ROUND_MAX = 64
"""Messages are read before the deadline is checked; this stops a peer from delaying the check."""
REAP_EVERY_MS = 5
"""The polling interval while killed orphans of the database exit.

The guard has no pidfd for them.
"""

Answer = dict[str, Any]  # A flat JSON object.

_LIBC = ctypes.CDLL(None, use_errno=True)
_MCL_CURRENT_AND_FUTURE = 3
_TFD_FLAGS = os.O_CLOEXEC | os.O_NONBLOCK
_TFD_TIMER_ABSTIME = 1
_CLOCK_BOOTTIME = 7


class BoottimeTimer:
    """A timer on CLOCK_BOOTTIME. Unlike a poll() timeout, it counts time spent suspended."""

    def __init__(self) -> None:
        self.fd = int(_LIBC.timerfd_create(_CLOCK_BOOTTIME, _TFD_FLAGS))
        if self.fd < 0:
            raise OSError(ctypes.get_errno(), "timerfd_create on CLOCK_BOOTTIME")

    def set(self, at_ns: int) -> None:
        """Make `fd` readable from `at_ns` on. 0 disarms the timer."""
        # A `struct itimerspec`: no interval, and then the time of expiry.
        when = struct.pack("@4l", 0, 0, at_ns // 1_000_000_000, at_ns % 1_000_000_000)
        if _LIBC.timerfd_settime(self.fd, _TFD_TIMER_ABSTIME, when, None) < 0:
            raise OSError(ctypes.get_errno(), "timerfd_settime")


class Connection:
    """A client connection. Only the last one to send `hello` may issue commands."""

    def __init__(self, sock: socket.socket) -> None:
        self._socket = sock
        self._buffer = b""
        self.is_open = True

    def fileno(self) -> int:
        return self._socket.fileno()

    def lines(self) -> Iterator[bytes]:
        """Yield the complete lines received so far, stopping if the connection is closed."""
        for _ in range(READS_PER_ROUND_MAX):
            try:
                chunk = self._socket.recv(MESSAGE_BYTES_MAX)
            except BlockingIOError:
                return
            except OSError:
                chunk = b""  # Treat a reset as end of file.
            if not chunk:
                self.close()
                return
            *complete_lines, self._buffer = (self._buffer + chunk).split(b"\n")
            for line in complete_lines:
                if not self.is_open:
                    return
                yield line
            if len(self._buffer) > MESSAGE_BYTES_MAX:
                self.close()
                return

    def answer(self, answer: Answer) -> None:
        """Send a reply without blocking. A peer that does not read its replies is dropped."""
        try:
            self._socket.send(json.dumps(answer).encode() + b"\n")
        except OSError:
            self.close()

    def close(self) -> None:
        self.is_open = False
        self._socket.close()


class Guard:
    """Serves the agent's requests and enforces the deadline on the page."""

    def __init__(self, spec: GuardSpec) -> None:
        self._spec = spec
        self._name = own_name()
        self._agent: Connection | None = None
        self._agent_pid = 0
        self._connections: list[Connection] = []
        self._kill_reason = ""
        self._notes: list[str] = []
        """The precautions that could not be taken. Every answer to the agent repeats them."""
        self._trap: ShutdownTrap | None = None
        self._wakeup, wakeup_writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.set_wakeup_fd(wakeup_writer)
        self._is_terminated = False
        signal.signal(signal.SIGTERM, self._on_sigterm)
        for ignored in (signal.SIGHUP, signal.SIGINT, signal.SIGPIPE):
            signal.signal(ignored, signal.SIG_IGN)
        self._page = PageWriter(spec.page_path, guard=self._name)
        self._listener = _listen(spec.socket_path)
        self._timer = BoottimeTimer()
        become_subreaper()
        self._database: Forked = fork_database(spec, after_fork=self._page.release)
        self._death_pipe: list[int] | None = None if spec.has_death_pipe else []
        """The descriptors from `Forked.hold_death_pipe`, or None while that call is still due."""
        self._relay = self._start_relay()
        self._relay_pidfds = [pidfd_open(self._relay.process.pid)] if self._relay else []
        self._harden()
        self._write_status("running", exit_code=None)

    # -- the loop

    def run(self) -> int:
        """Serve requests until the database exits or is killed, and return its exit code."""
        poll = select.poll()
        for fd in (self._wakeup, self._timer.fd, self._listener.fileno(), self._database.pidfd):
            poll.register(fd, select.POLLIN)
        watched_fds: set[int] = set()
        while True:
            current_fds = {*self._relay_pidfds, *(each.fileno() for each in self._connections)}
            for fd in watched_fds - current_fds:
                poll.unregister(fd)
            for fd in current_fds:
                poll.register(fd, select.POLLIN)
            watched_fds = current_fds
            poll.poll()
            self._drain_wakeup_pipe()
            self._read_inbox()
            self._judge()
            if _has_exited(self._database.pidfd):
                return self._reap()

    def _drain_wakeup_pipe(self) -> None:
        """Discard the bytes by which signals have ended the poll. Their handlers have run."""
        try:
            os.read(self._wakeup, 64)
        except BlockingIOError:
            return

    def _read_inbox(self) -> None:
        """Read the newest connection first: its `hello` discards earlier agents' messages."""
        self._accept()
        for connection in reversed(self._connections):
            for line in connection.lines():
                self._handle(connection, line)
        self._connections = [c for c in self._connections if c.is_open]

    def _accept(self) -> None:
        while True:
            try:
                sock, _ = self._listener.accept()
            except BlockingIOError:
                return
            sock.setblocking(False)  # noqa: FBT003 -- the standard library's signature
            self._connections.append(Connection(sock))
            if len(self._connections) > CONNECTIONS_MAX:
                next(c for c in self._connections if c is not self._agent).close()
                self._connections = [c for c in self._connections if c.is_open]

    def _judge(self) -> None:
        """Kill the database if there is a reason to, or else set the timer to the deadline."""
        deadline_ns = self._page.page.deadline_ns
        # A deadline of 0 means that there is none, as on a replica.
        if deadline_ns and boottime_ns() >= deadline_ns:
            self._kill(f"the deadline of epoch {self._page.page.epoch} passed")
        elif self._is_terminated:
            self._kill("SIGTERM")
        elif any(map(_has_exited, self._relay_pidfds)):
            self._kill("its acknowledgement relay exited")
            os.close(self._relay_pidfds.pop())
        else:
            self._timer.set(deadline_ns)

    def _kill(self, reason: str) -> None:
        """Close the deadline page, then kill the database."""
        self._page.close_for_good()
        self._timer.set(0)
        if not self._kill_reason:
            self._kill_reason = reason
            self._database.kill()

    def _reap(self) -> int:
        """Reap the exited database, kill its orphans, then record and return its exit code."""
        self._page.close_for_good()
        if self._trap is not None and self._trap.has_fired:
            self._kill_reason = self._kill_reason or "it began to shut down as the primary"
        pid = self._database.name.pid
        pause = select.poll()  # It watches nothing, so polling it only sleeps.
        exit_codes: dict[int, int] = {}
        while reap_children(exit_codes, of=pid):
            self._database.kill()
            pause.poll(REAP_EVERY_MS)
        self._write_status("exited", exit_code=exit_codes[pid])
        if self._kill_reason:  # The next start replaces the status file, but not the log.
            now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
            with suppress(OSError):
                os.write(2, f"{now} guard: killed the database: {self._kill_reason}\n".encode())
        return exit_codes[pid]

    # -- messages

    def _handle(self, connection: Connection, line: bytes) -> None:
        answer: Answer = {"id": 0, "ok": False}
        try:
            message = json.loads(line)
            answer["id"] = message.get("id", 0)
            self._execute(connection, message)
            answer["ok"] = True
        except Conflict as refusal:
            answer["reason"] = str(refusal)
        except (ValueError, AttributeError, KeyError, TypeError) as error:
            answer["reason"] = f"not a message: {type(error).__name__} {error}"
        if connection.is_open:
            connection.answer(answer | self.guard_state())

    def _execute(self, connection: Connection, message: dict[str, Any]) -> None:
        """Carry out a request, or raise `Conflict`. Anyone may send `hello` or `status`."""
        operation = str(message["op"])
        if operation == "hello":
            self._attach_agent(connection, int(message["pid"]))
            self._set_trap()  # The previous agent may have died after `allow_shutdown`.
            return
        if operation == "status":
            return
        if connection is not self._agent:
            raise Conflict("this connection has not said hello", hint="Say hello first.")
        if operation == "kill":
            self._kill(f"agent {self._agent_pid} said kill")
            return
        if operation == "allow_shutdown":
            self._remove_trap()
            return
        self._page_operation(operation, message)

    def _page_operation(self, operation: str, message: dict[str, Any]) -> None:
        """Arm, extend, open or close an epoch on the deadline page."""
        epoch = int(message["epoch"])
        if self._kill_reason:
            raise Conflict(f"the database is being killed: {self._kill_reason}", hint="Wait.")
        match operation:
            case "arm":
                self._page.arm(epoch, int(message["deadline_ns"]), now_ns=boottime_ns())
                self._hold_death_pipe()
                self._set_trap()
            case "extend":
                self._page.extend(epoch, int(message["deadline_ns"]))
            case "open":
                self._page.open(epoch, now_ns=boottime_ns())
            case "close":
                self._page.close(epoch, keep_deadline=bool(message.get("keep_deadline")))
                # Without a deadline, no commit can be waiting for replicas.
                if not self._page.page.deadline_ns:
                    self._remove_trap()
            case _:
                raise Conflict(f"unknown operation {operation!r}", hint="See the protocol.")

    def _attach_agent(self, connection: Connection, agent_pid: int) -> None:
        for other in self._connections:
            if other is not connection:
                other.close()
        self._agent = connection
        self._agent_pid = agent_pid

    def guard_state(self) -> Answer:
        page = self._page.page
        return {
            "state": page.state.name.lower(),
            "epoch": page.epoch,
            "deadline_ns": page.deadline_ns,
            "guard": self._name,
            "database": self._database.name,
            "agent_pid": self._agent_pid,
            "notes": self._notes,
        }

    # -- process setup and status

    def _on_sigterm(self, _number: int, _frame: object) -> None:
        self._is_terminated = True

    def _start_relay(self) -> RunningRelay | None:
        """Start the acknowledgement relay (`ack_relay.py`) if the database needs one.

        A failure is only noted, because a primary needs no relay. See `mariadb/relay_watch`.
        """
        try:
            return fork_relay(self._spec, self._page.release) if self._spec.relay_log else None
        except OSError as error:
            self._notes.append(f"the acknowledgement relay is not running: {error}")
            return None

    def _harden(self) -> None:
        """Protect the guard from swapping and the OOM killer. `status` reports any failure."""
        if _LIBC.mlockall(_MCL_CURRENT_AND_FUTURE) != 0:
            self._notes.append(f"memory is not locked: {os.strerror(ctypes.get_errno())}")
        try:
            Path("/proc/self/oom_score_adj").write_text("-1000", encoding="ascii")
        except OSError as error:
            self._notes.append(f"oom_score_adj is not lowered: {error.strerror}")

    def _hold_death_pipe(self) -> None:
        """Hold open the pipe from which the database's children would learn of its death.

        They then cannot react before the guard kills them. This is called when an epoch is armed,
        by which time the database has created the pipe.
        """
        if self._death_pipe is None:
            try:
                self._death_pipe = self._database.hold_death_pipe()
            except OSError as error:
                self._death_pipe = []
                self._notes.append(f"the database's children can notice its death: {error}")

    def _set_trap(self) -> None:
        """Have the database killed if it begins to shut down by itself (`shutdown_trap.py`).

        Commits can wait for replicas only while the database has a deadline.
        """
        path = self._spec.deleted_at_shutdown
        if path and self._trap is None and self._page.page.deadline_ns:
            try:
                self._trap = ShutdownTrap(path, self._database.name.pid)
            except OSError as error:
                if (note := f"{NOT_SET} {path}: {error.strerror}") not in self._notes:
                    self._notes.append(note)

    def _remove_trap(self) -> None:
        if self._trap is not None:
            self._trap.remove()
            self._trap = None

    def _write_status(self, state: str, *, exit_code: int | None) -> None:
        """Write the status file for operators and later agents. A write error is not fatal."""
        status = self.guard_state() | {
            "process": state,
            "relay": self._relay,
            "exit_code": exit_code,
            "why_killed": self._kill_reason,
            "boot": boot_id().hex(),
            "page_path": str(self._spec.page_path),
        }
        temporary = self._spec.status_path.with_suffix(".new")
        try:
            temporary.write_text(json.dumps(status) + "\n", encoding="utf-8")
            temporary.replace(self._spec.status_path)
        except OSError as error:
            sys.stderr.write(f"guard: {self._spec.status_path} was not written: {error}\n")


def _has_exited(pidfd: int) -> bool:
    poll = select.poll()
    poll.register(pidfd, select.POLLIN)
    return bool(poll.poll(0))


def _listen(path: Path) -> socket.socket:
    """Create the socket with mode 0600, binding through /proc to avoid the path length limit."""
    path.unlink(missing_ok=True)  # We hold the page's lock, so no other guard listens here.
    directory_fd = os.open(path.parent, os.O_PATH | os.O_CLOEXEC)
    mask = os.umask(0o177)
    try:
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        listener.bind(f"/proc/self/fd/{directory_fd}/{path.name}")
        listener.listen(CONNECTIONS_MAX)
        return listener
    finally:
        os.umask(mask)
        os.close(directory_fd)


def _report(line: Answer) -> None:
    """Send one line to the process that started the guard, then detach standard output."""
    try:
        os.write(1, json.dumps(line).encode() + b"\n")
    except OSError as error:
        sys.stderr.write(f"guard: could not report that it started: {error}\n")
    null_fd = os.open(os.devnull, os.O_WRONLY)
    os.dup2(null_fd, 1)
    os.close(null_fd)


def main(arguments: list[str], leave: Callable[[int], NoReturn] = os._exit) -> NoReturn:
    """Exit with 0 once the database has exited and the page is closed, or 1 if it never started."""
    os.closerange(3, os.sysconf("SC_OPEN_MAX"))
    signal.signal(signal.SIGPIPE, signal.SIG_IGN)
    try:
        guard = Guard(read_spec(Path(arguments[0])))
    except StartRefused as error:
        _report({"ok": False, "kind": "rejected", "reason": str(error)})
        leave(1)
    except (PrimacyError, OSError) as error:
        kind = "conflict" if isinstance(error, Conflict) else "unavailable"
        _report({"ok": False, "kind": kind, "reason": str(error)})
        leave(1)
    _report({"ok": True} | guard.guard_state())
    guard.run()
    leave(0)


if __name__ == "__main__":
    main(sys.argv[1:])
