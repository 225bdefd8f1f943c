"""Runs short queries in the application's process, on the database file of a node on this host.

The node's status file says how current the database is. It is checked before a query, for
staleness and read-your-writes, and after it, in case the file was rewound meanwhile. Whenever a
check fails the query goes to the server instead.

The status file is mapped into memory, so the usual check only compares its bytes with those seen
last. It has the token of the last applied transaction, the time at which the copy was known to be
current, and a *generation*, whose change tells readers to open the database again.

A *token* names a place in the log. The connection's token is the newest place that it has seen, so
the file may be read only if it has reached that. A *miss* is a read that finds the file behind.
"""

import math
import mmap
import os
import threading
import weakref
from contextlib import ExitStack, suppress
from pathlib import Path
from time import monotonic  # noqa: TID251 - compared with another process's reading of it.

lazy import apsw

from primacy.driver.core import Core
from primacy.driver.effects import Pause, Steps
from primacy.driver.exceptions import InterfaceError
from primacy.driver.results import Results
from primacy.runtime.systems import is_linux
from primacy.sqlwire.local_status import STATUS_BYTES, STATUS_FILE, WAITING_FILE, decode_status
from primacy.sqlwire.protocol import Greeting, Parameters
from primacy.sqlwire.tokens import Token, token_in
lazy from primacy.engines.sqlite.quick_reads import QuickReader
lazy from primacy.runtime.processes import boot_id

STALE_AFTER_MS = 5000
"""Without `fresh_ms`. It is the default of `router.lag_max_s`."""

REOPEN_EVERY_S = 0.25
BUDGET_S = 0.01
"""How long a local query may run before it is left to the server."""
CATCH_UP_AFTER_READS = 16
"""After this many misses in a row, the connection pauses for the copy to catch up."""
CATCH_UP_PAUSES = 15
CATCH_UP_PAUSE_S = 0.003
CATCH_UP_EVERY_S = 0.5
HURRY_EVERY_S = 0.2

_all: weakref.WeakSet[LocalReads] = weakref.WeakSet()


class LocalReads:
    """The local file of one connection. Raises `InterfaceError` if the directory is wrong."""

    is_forbidden = False
    """Set in a process that was forked during a query, whose SQLite locks cannot be trusted."""

    def __init__(self, core: Core, greeting: Greeting) -> None:
        if not is_linux():
            raise InterfaceError("the option local needs Linux", hint="Remove it from the URL.")
        self._core = core
        self._identity = (greeting.cluster, boot_id())
        self._directory = Path(core.target.local).absolute() / "data"
        self._path = self._directory / f"{greeting.database}.sqlite"
        fresh_ms = core.target.fresh_ms
        self._stale_after_s = (STALE_AFTER_MS if fresh_ms is None else fresh_ms) / 1000
        self._lock = threading.Lock()
        self._resources = ExitStack()
        self._reader: QuickReader | None = None
        self._map: mmap.mmap | bytes = b""
        self._seen = b""
        """The status file's bytes at the last check, and `_token` the connection's token then."""
        self._token = ""
        self._generation = 0
        self._until_s = self._reopen_s = self._catch_up_s = self._hurry_s = -math.inf
        """When the last check expires, and the earliest times to repeat the other three actions."""
        self._misses = 0
        self._check_directory()
        _all.add(self)

    def read(self, results: Results, sql: str, parameters: Parameters) -> bool:
        """Fill `results`, or return False if the server has to answer."""
        with self._lock:
            is_same = self._map[:] == self._seen and self._core.token is self._token
            if not ((is_same and monotonic() < self._until_s) or self._is_usable()):
                return False
            if (reader := self._reader) is None or (rows := reader.rows(sql, parameters)) is None:
                return False
            # The status has changed during the query. Only a new generation invalidates the rows.
            if self._map[:] != self._seen:
                status = decode_status(self._map[:])
                if status is None or status.generation != self._generation:
                    return False
            # The token is raised only when a server is next asked, which saves a query here.
            self._core.update_token = self._update_token
            results.reset()
            results.columns = reader.query.columns
            results.types = reader.query.types
            results.rows.extend(rows)
            return True

    def catch_up(self, *, is_read: bool) -> Steps[bool]:
        """Wait briefly for the local copy after many misses. Returns True if it has caught up.

        Each remote read raises the connection's token. Under steady writes by others, a busy reader
        would otherwise stay ahead of the replica for ever.
        """
        if not is_read:
            self._misses = 0
        if self._misses < CATCH_UP_AFTER_READS or monotonic() < self._catch_up_s:
            return False
        self._catch_up_s = monotonic() + CATCH_UP_EVERY_S
        for _ in range(CATCH_UP_PAUSES):
            yield Pause(CATCH_UP_PAUSE_S)
            with self._lock:
                if self._is_usable():
                    return True
        return False

    def close(self) -> None:
        """Close the files. The next read may open them again."""
        self._reader = None
        self._map = b""
        self._until_s = -math.inf
        self._misses = 0
        self._resources.close()

    def after_fork(self) -> None:
        """A child does not inherit SQLite's file locks, so it has to open the file again."""
        if self._lock.locked():
            LocalReads.is_forbidden = True
            self._lock = threading.Lock()
            self._reader = None
            self._until_s = -math.inf
        else:
            self.close()

    def _is_usable(self) -> bool:
        """Whether the file is fresh enough, and contains all that the connection has seen.

        A positive answer holds until `_until_s`, while the status and the token stay the same.
        """
        now_s = monotonic()
        self._until_s = -math.inf
        if self._reader is None and not self._open(now_s):
            return False
        self._seen = self._map[:]
        if (status := decode_status(self._seen)) is None:
            return False
        until_s = status.as_of_s + self._stale_after_s
        if status.generation != self._generation or now_s >= until_s:
            self.close()  # The directory may have been replaced by a clone.
            return False
        # A token's `place` is its index in the log, and is 0 if the connection has seen nothing.
        needed = token_in(self._core.token)
        applied = token_in(status.token)
        # Only a server can tell whether a transaction of an earlier epoch survived.
        if not needed.place or (needed.epoch == applied.epoch and needed.place <= applied.place):
            self._core.token = status.token
        else:
            self._hurry_replica(now_s)
            if needed.epoch != applied.epoch or not self._file_contains(needed):
                self._misses += 1
                return False
        self._token = self._core.token
        self._until_s = until_s
        self._misses = 0
        return True

    def _hurry_replica(self, now_s: float) -> None:
        """A replica applies records in batches, unless it knows that a reader needs them sooner."""
        if now_s >= self._hurry_s:
            self._hurry_s = now_s + HURRY_EVERY_S
            with suppress(OSError):
                os.utime(self._directory / WAITING_FILE)

    def _update_token(self) -> None:
        """Keep later reads on a server from going back behind the local ones."""
        with self._lock:
            token = token_in(self._core.token)
            epoch, index = self._reader.position() if self._reader else (0, 0)
            if epoch == token.epoch and index > token.place:
                self._core.token = str(token._replace(place=index))

    def _file_contains(self, token: Token) -> bool:
        """The status follows a commit by some milliseconds, so ask the database itself."""
        epoch, index = self._reader.position() if self._reader else (0, 0)
        return epoch == token.epoch and index >= token.place

    def _open(self, now_s: float) -> bool:
        """Open the status and the database. Returns False if they cannot be used at present."""
        if now_s < self._reopen_s or self.is_forbidden:
            return False
        self._reopen_s = now_s + REOPEN_EVERY_S
        path = self._directory / STATUS_FILE
        try:
            with ExitStack() as stack, path.open("rb") as file:
                mapped = mmap.mmap(file.fileno(), STATUS_BYTES, access=mmap.ACCESS_READ)
                status = decode_status(stack.enter_context(mapped)[:])
                if status is None or (status.cluster, status.boot) != self._identity:
                    return False
                if not 0 <= monotonic() - status.as_of_s < self._stale_after_s:
                    return False
                connection = apsw.Connection(str(self._path), flags=apsw.SQLITE_OPEN_READONLY)
                stack.callback(connection.close, force=True)
                connection.execute(
                    "PRAGMA cache_size = -16384; SELECT 1 FROM sqlite_schema LIMIT 0"
                )
                # The directory may have been replaced between opening the two files.
                if not os.path.samestat(os.fstat(file.fileno()), path.stat()):
                    return False
                self._reader = QuickReader(
                    connection, budget_s=BUDGET_S, value_bytes_max=64 << 10, values_max=4000
                )
                self._map = mapped
                self._generation = status.generation
                self._resources = stack.pop_all()
        except OSError, ValueError, apsw.Error:
            return False
        return True

    def _check_directory(self) -> None:
        """A node that has no data yet is no mistake; its clients use the network meanwhile."""
        root, problem = self._directory.parent, ""
        try:
            status = decode_status((self._directory / STATUS_FILE).read_bytes())
            if status is not None and status.cluster != self._identity[0]:
                problem = f"it belongs to cluster {status.cluster}"
        except FileNotFoundError:
            if not (self._directory.is_dir() or (root / "run").is_dir()):
                problem = "it is not the state directory of a node"
        except (OSError, ValueError) as error:
            problem = str(error)
        if problem:
            raise InterfaceError(
                f"local = {str(root)!r} cannot be used: {problem}",
                hint="Give the state_dir of a node on this host, and run as its database's user.",
            )


def _after_fork() -> None:
    for each in _all:
        each.after_fork()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
