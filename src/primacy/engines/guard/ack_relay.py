"""Holds a MariaDB or MySQL replica's acknowledgements back until its relay log is on disk.

A replica must not acknowledge a commit that a power cut could take from it. The server's own
remedy, `sync_relay_log = 1`, costs five syncs for a transaction of one row, and commits never share
a sync. Replicas therefore run with 0, and connect to their upstream through this process:

1. Bytes from the upstream are passed on at once.
2. Bytes from the replica are read and held.
3. The relay log is synced, and the held bytes are passed on.

The server writes an event before it acknowledges it, so a sync that begins after step 2 covers
whatever those bytes acknowledge. All commits that arrive during one sync share the next. Nothing is
parsed, so TLS stays between the two servers. The applier does not wait for the sync, but
`EARLY_SYNC_MS` is normally less than it needs for a schema change.

The guard forks this process beside the server. Failures are handled as follows:

- If the relay exits, the guard kills the server, because nobody would repeat a held
  acknowledgement.
- If a sync by the relay or the agent fails, or the receiver cannot write, the server is killed too.
  The kernel reports a write error only once, so a second sync could succeed without the data.
  MariaDB's receiver ignores a failure of its own sync, so it acknowledges only through the relay.
- If the relay hangs, the replica counts as hung, and its agent restarts both
  (`mariadb/relay_watch`).
- If an administrator points the receiver elsewhere, the agent sets `sync_relay_log = 1` at its next
  check, within 0.2 s (`mariadb/drift`).

The process uses only the standard library, and imports nothing after the fork, since the server's
user may be unable to read Python's files.
"""

import os
import select
import signal
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple, NoReturn, cast

from primacy.engines.guard.child import GuardSpec, account_of, become_user, bind_to_parent
from primacy.runtime.processes import ProcessName, process_start_time

HOST = "127.0.0.1"
TARGET_NAME = "ack-relay.target"
"""The file in the guard's directory that names the upstream, as `HOST PORT TIMEOUT_S`."""
TARGET_BYTES = 512
CHUNK_BYTES = 1 << 18
CONNECTIONS_MAX = 32
UNDELIVERED_MS = 60_000
"""A connection ends if the upstream's host takes nothing for this long."""
RELEASE_EVERY_S = 10.0
EARLY_SYNC_MS = 2
QUIET_ROUNDS = 10
"""Events that are not acknowledged at once are synced after `EARLY_SYNC_MS` all the same, until the
log has not grown for this many rounds. MariaDB begins to apply a transaction that is incomplete,
and the agent needs those events to clean up after it."""


class RunningRelay(NamedTuple):
    process: ProcessName
    port: int


class RelayLog:
    """The files of the relay log. All connections share it, so none syncs old files again.

    The files are named `base`, followed by a dot and a rising number.
    """

    def __init__(self, base: Path) -> None:
        self._base = base
        self._lock = threading.Lock()
        self._fd: int | None = None
        self._number = 0
        self._next_path = ""
        self._synced_bytes = -1

    def sync(self) -> bool:
        """Make durable all that was written before this call. Return whether that was anything."""
        with self._lock:
            try:
                return self._sync()
            except OSError as error:  # A second sync could succeed although the data is gone.
                _say(f"cannot sync the relay log: {error}")
                os._exit(1)

    def _sync(self) -> bool:
        """Sync the open file if it has grown, and newer files if the log has rotated.

        If no file is open, or the open one has been purged, all files are synced.
        """
        # Look for the next file before checking that this one is still linked. If the next file has
        # already been purged too, this one was purged before it, and the second check sees that.
        has_rotated = os.access(self._next_path, os.F_OK)
        # A file without links has been deleted.
        if self._fd is None or not (status := os.fstat(self._fd)).st_nlink:
            return self._sync_files_from(0)
        if has_rotated:
            return self._sync_files_from(self._number + 1)
        if status.st_size == self._synced_bytes:
            return False
        os.fdatasync(self._fd)
        self._synced_bytes = status.st_size
        return True

    def _sync_files_from(self, first: int) -> bool:
        """Sync the open file, the files numbered `first` or higher, and their directory.

        The newest file stays open. Returns whether there was any such file.
        """
        endings = (
            name.removeprefix(f"{self._base.name}.")
            for name in os.listdir(self._base.parent)  # noqa: PTH208 - `glob` imports modules.
            if name.startswith(f"{self._base.name}.")
        )
        numbers = sorted(int(each) for each in endings if each.isdecimal() and int(each) >= first)
        if self._fd is not None:
            os.fdatasync(self._fd)  # Only a descriptor that was open is sure to see a write error.
        for number in numbers:
            with suppress(FileNotFoundError):  # It has been applied and purged.
                fd = os.open(f"{self._base}.{number:06}", os.O_RDONLY)
                self.close()
                self._fd, self._number = fd, number
                self._next_path = f"{self._base}.{number + 1:06}"
                self._synced_bytes = os.fstat(fd).st_size
                os.fdatasync(fd)
        directory = os.open(self._base.parent, os.O_RDONLY)  # The server syncs only its index.
        try:
            os.fsync(directory)
        finally:
            os.close(directory)
        return bool(numbers)

    def release_purged(self) -> None:
        """Close a file that the server has deleted, to free its space."""
        with self._lock:
            if self._fd is not None and not os.fstat(self._fd).st_nlink:
                self.close()

    def close(self) -> None:
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None


class Link:
    """One connection of the replica, with a thread for each direction."""

    def __init__(self, replica: socket.socket, upstream: socket.socket, log: RelayLog) -> None:
        self._replica = replica
        self._upstream = upstream
        self._log = log
        self._wakeup = os.eventfd(0)
        self._rounds_left = 0
        """The number of early syncs still to make if the log does not grow (`QUIET_ROUNDS`)."""

    def run(self) -> None:
        events = threading.Thread(target=self._pass_events, daemon=True)
        try:
            events.start()
            with suppress(OSError):
                self._pass_acknowledgements()
            _shut(self._upstream)
            events.join()
        finally:
            os.close(self._wakeup)

    def _pass_events(self) -> None:
        """Pass the upstream's bytes to the replica, and wake the other thread for early syncs."""
        buffer = memoryview(bytearray(CHUNK_BYTES))
        with suppress(OSError):
            while count := self._upstream.recv_into(buffer):
                self._replica.sendall(buffer[:count])
                was_idle, self._rounds_left = self._rounds_left <= 1, QUIET_ROUNDS
                if was_idle:
                    os.eventfd_write(self._wakeup, 1)
        _shut(self._replica)  # What it has already sent can still be read.

    def _pass_acknowledgements(self) -> None:
        """Pass the replica's bytes on, each time after a sync. Make the early syncs in between."""
        poll = select.poll()
        for fd in (self._replica.fileno(), self._wakeup):
            poll.register(fd, select.POLLIN)
        while True:
            ready = poll.poll(EARLY_SYNC_MS if self._rounds_left > 0 else None)
            if not ready:
                has_grown = self._log.sync()
                self._rounds_left = QUIET_ROUNDS if has_grown else self._rounds_left - 1
            for fd, _ in ready:
                if fd == self._wakeup:
                    os.eventfd_read(fd)
                    self._rounds_left = QUIET_ROUNDS
                elif held := self._replica.recv(CHUNK_BYTES >> 4):
                    self._log.sync()
                    self._upstream.sendall(held)
                else:
                    return


class Relay:
    """Accepts the replica's connections. The agent chooses their target."""

    def __init__(self, base: Path, listener: socket.socket, target_fd: int) -> None:
        self._base = base
        self._log = RelayLog(base)
        self._listener = listener
        self._target_fd = target_fd
        self._free = threading.Semaphore(CONNECTIONS_MAX)
        self._last_failure = ""

    def run(self) -> NoReturn:
        if self._base.parent.is_dir():
            self._log.sync()  # Otherwise the first login would wait for a long backlog.
        while True:
            self._free.acquire()
            while not select.select([self._listener], [], [], RELEASE_EVERY_S)[0]:
                self._log.release_purged()
            replica, _ = self._listener.accept()
            target = os.pread(self._target_fd, TARGET_BYTES, 0)
            threading.Thread(target=self._serve, args=(replica, target), daemon=True).start()

    def _serve(self, replica: socket.socket, target: bytes) -> None:
        try:
            with replica, _connect(target) as upstream:
                self._last_failure = ""
                replica.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                Link(replica, upstream, self._log).run()
        except (OSError, ValueError) as error:  # The server only sees that its connection ends.
            failure = f"cannot reach {b':'.join(target.split()[:2]).decode()}: {error}"
            if failure != self._last_failure:
                self._last_failure = failure
                _say(failure)
        finally:
            self._free.release()


def _connect(target: bytes) -> socket.socket:
    host, port, timeout_s = target.split()
    # A name in bytes needs no codec, which would have to be imported.
    upstream = socket.create_connection((cast(str, host), int(port)), float(timeout_s))
    upstream.settimeout(None)
    upstream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    upstream.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, UNDELIVERED_MS)
    return upstream


def _shut(connection: socket.socket) -> None:
    with suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)


def _say(text: str) -> None:
    with suppress(OSError):
        os.write(2, f"acknowledgement relay: {text}\n".encode())


def fork_relay(spec: GuardSpec, after_fork: Callable[[], None]) -> RunningRelay:
    """Start the relay as a child of the guard. Raises `OSError` if that is impossible."""
    account, guard_pid = account_of(spec), os.getpid()
    flags = os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW
    with (
        socket.create_server((HOST, 0)) as listener,
        os.fdopen(os.open(spec.status_path.with_name(TARGET_NAME), flags, 0o600), "rb") as target,
    ):
        if pid := os.fork():
            process = ProcessName(pid, process_start_time(pid) or 0)
            return RunningRelay(process, listener.getsockname()[1])
        try:
            after_fork()
            signal.set_wakeup_fd(-1)
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            _close_all_but(2, listener.fileno(), target.fileno())
            become_user(account)
            bind_to_parent(guard_pid, signal.SIGKILL)
            Relay(Path(spec.relay_log), listener, target.fileno()).run()
        except Exception as error:  # noqa: BLE001 - the child must never return to the guard.
            _say(repr(error))
        finally:
            os._exit(1)


def _close_all_but(*kept: int) -> None:
    bounds = [-1, *sorted(kept), os.sysconf("SC_OPEN_MAX")]
    for low, high in pairwise(bounds):
        if low + 1 < high:
            os.closerange(low + 1, high)
