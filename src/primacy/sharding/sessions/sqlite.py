"""A shard session on the SQLite engine, whose server implements the fence and PREPARE itself.

The driver follows failovers and classifies errors, so little is left to do here.

The server's commands for this are special statements, defined in `sqlwire/shards.py`. The session
uses the driver's I/O-free `Core` with a blocking runner, so that it can send the check of the fence
in the same request as the statement. `base.py` describes the methods.

The *fence* makes the shard refuse a statement that was routed with an outdated map. A `version`
argument is the map version of the statement, or 0 for no check. `in_transaction` means that the
caller has opened a transaction, and `has_begun` that the server has too. A `Branch` is this shard's
part of a two-phase commit.
"""

import re
from collections.abc import Sequence
from functools import partial
from typing import Any

from msgspec.structs import replace

from primacy.driver.channel import Lost
from primacy.driver.connection import monotonic_s, nonce
from primacy.driver.core import Core, RunRequest
from primacy.driver.exceptions import Conflict, Error, StatementRefused, Unavailable, raised_by
from primacy.driver.parameters import parameters_of
from primacy.driver.sockets import BlockingRunner
from primacy.driver.target import target_of
from primacy.sharding.sessions.base import ID_PATTERN, Branch, ShardSession
from primacy.sharding.sessions.errors import (
    Disconnected,
    LockTimeout,
    StaleMap,
    TransactionConflict,
    different_time_zones,
)
from primacy.sharding.sessions.results import Description, Parameters, Result, Row
from primacy.sqlwire import shards
from primacy.sqlwire.protocol import (
    SQL_BYTES_MAX,
    Access,
    Cancel,
    Done,
    Run,
    Statement,
    frame_of,
    raised_limit_s,
)

_NONE = Access.NONE
_WRITE = Access.WRITE
_ZONE_MODIFIER = re.compile("(?i)'(?:localtime|utc)'")
_LOCAL_TIMES = "SELECT datetime('2026-01-01', 'localtime'), datetime('2026-07-01', 'localtime')"


class _Core(Core):
    def query(self, runner: BlockingRunner, statements: list[Statement]) -> Done | None:
        """Send a query without the driver's retry loop, which the session has itself.

        Returns None if the connection first needs something that only `run` does.
        """
        channel = self._channel
        now_s = self._now_s()
        # The server knows the connection's state, and no move to a direct connection is due.
        is_ready = self._state_generation == self.generation and now_s < self._shortcut.due_s
        if channel is None or not is_ready or self.abandoned.must_settle:
            return None
        self.outstanding = self._last_number = self._last_number + 1
        request = Run(self.outstanding, statements, is_read=True)
        deadline_s = now_s + raised_limit_s(self.state, self.target.timeout_s)
        try:
            answer = runner.run(channel.ask(request, deadline_s=deadline_s))
        except Lost as lost:
            if self._now_s() < deadline_s:
                raise Disconnected(str(lost), may_have_run=True) from lost
            runner.run(self._drop())
            raise Unavailable(f"no answer came in time: {lost}", hint="Try again.") from lost
        finally:
            self.outstanding = 0
        if isinstance(answer, Done):
            return answer
        raise raised_by(answer)


class SqliteSession(ShardSession):
    engine = "sqlite"
    placeholder = "?"
    _now = "unixepoch()"

    def __init__(self, url: str, timeout_s: float) -> None:
        super().__init__(timeout_s)
        self._target = target_of(url, timeout_s=timeout_s, connect_timeout_s=timeout_s)
        self._cursor = 0
        """The server's cursor for the rest of the current result, or 0 if there is none."""

    def _connect(self) -> None:
        self._runner = BlockingRunner()
        self._core = _Core(self._target, now_s=monotonic_s, nonce=nonce)
        self._core.abandoned.join_pool()
        self._core.set_pragmas({shards.ONE_SHARD: 1})
        self._zone: Row | None = None

    def _disconnect(self) -> None:
        self._runner.close()

    def _was_closed(self) -> bool:
        return False  # The driver checks before it sends.

    def _translate(self, error: Exception) -> Exception:
        """Convert the driver's error, and note whether the transaction has survived it."""
        self.is_aborted |= self.has_begun and not self._core.is_in_transaction
        self.has_begun = self._core.is_in_transaction
        self._core.forget_abort()
        if isinstance(error, Error) and error.sqlite_errorname == shards.STALE_MAP:
            return StaleMap()
        if isinstance(error, Error) and error.sqlite_errorname == shards.LOCK_TIMEOUT:
            return LockTimeout(error.what)
        return TransactionConflict(error.what) if isinstance(error, Conflict) else error

    def _execute(
        self,
        sql: str,
        parameters: Any,
        version: int,
        *,
        write: bool,
        stream: bool,  # noqa: ARG002 - the server always sends pages.
    ) -> Result:
        if self.first_login is not None and _ZONE_MODIFIER.search(sql):
            self._check_zone(self.first_login, version)
        if write and self.last_rowid is not None:
            self._core.adopt_state(replace(self._core.state, last_rowid=self.last_rowid))
        row = [] if parameters is None else parameters_of(parameters, sql)
        return self._run(Statement(sql, [row]), version, write=write)

    def _check_zone(self, first: dict[str, Any], version: int) -> None:
        """Refuse a statement that uses the host's time zone if another shard has used another."""
        if self._zone is None:
            self._zone = next(self._run(Statement(_LOCAL_TIMES, [[]]), version, write=False).rows)
        if first.setdefault("zone", self._zone) != self._zone:
            raise different_time_zones("use an offset such as '+2 hours'")

    def _execute_many(self, sql: str, rows: list[Any], version: int) -> Result:
        statement = Statement(sql, [parameters_of(row, sql) for row in rows])
        return self._run(statement, version, write=True)

    def _run(self, statement: Statement, version: int, *, write: bool) -> Result:
        """Send a statement. The first of a transaction carries the fence check and begins it."""
        statements = [statement]
        begin = _NONE  # The kind of transaction that the request begins.
        core = self._core
        if not self.has_begun:
            if version or self.lock_timeout_s:
                fence = Statement(shards.FENCE, [[version, int(self.lock_timeout_s * 1000)]])
                statements = [fence, statement]
            if self.in_transaction:
                begin = _WRITE
        # A routed query outside a transaction can take the shorter path of `_Core.query`.
        is_plain = version and not (
            write or self.in_transaction or len(statement.sql) > SQL_BYTES_MAX
        )
        if not is_plain or (done := core.query(self._runner, statements)) is None:
            core.token = ""  # The primary has every commit, so there is nothing to wait for.
            done = self._runner.run(core.run(RunRequest(statements, begin, not write)))
        self.has_begun = done.is_in_transaction
        self._cursor = done.cursor
        rows = self._streamed(done.rows, self._fetch) if done.cursor else iter(done.rows)
        count = done.rows_affected if write else -1
        return Result(rows, partial(_description, done), count, core.state.last_rowid)

    def _fetch(self) -> Sequence[Row]:
        if not self._cursor:
            return []
        done = self._runner.run(self._core.fetch(self._cursor, generation=self._core.generation))
        self._cursor = done.cursor
        return done.rows

    def _abandon(self, fetch: object) -> None:
        """The server closes its cursor at the next request."""

    def _commit(self, last_statement: str) -> Result:
        if last_statement:
            self._run(Statement(last_statement, [[]]), 0, write=True)
        self._runner.run(self._core.end(is_commit=True))
        return Result(iter(()))

    def _prepare(self, branch: Branch) -> Result:
        return self._run(Statement(shards.PREPARE, [[":".join(branch)]]), 0, write=True)

    def _rollback(self) -> None:
        self._runner.run(self._core.end(is_commit=False))

    def _raise_fence(self, version: int) -> None:
        self.execute(f"UPDATE {self._fence_table} SET version = max(version, ?)", (version,))

    def _evict(self) -> None:
        """The server rolls back idle transactions by itself."""

    def install(self) -> None:
        self.is_synchronous()  # Fails unless all nodes support sharding.
        with self.transaction():
            self.execute(
                f"CREATE TABLE IF NOT EXISTS {self._fence_table}"
                " (id INTEGER PRIMARY KEY, version INTEGER NOT NULL)"
            )
            self.execute(f"INSERT OR IGNORE INTO {self._fence_table} VALUES (1, 0)")
            self.execute(
                f"CREATE TABLE IF NOT EXISTS {self.decisions_table} (id TEXT PRIMARY KEY,"
                " committed INTEGER NOT NULL, decided_s INTEGER NOT NULL) WITHOUT ROWID"
            )

    def is_synchronous(self) -> bool:
        """Whether commits currently wait for a replica."""
        return bool(self.query(shards.ACKS)[0][0])

    def prepared(self) -> list[Branch]:
        try:
            rows = self.query(f"SELECT DISTINCT id FROM {shards.PREPARED_TABLE}")
        except StatementRefused as error:
            if "no such table" not in error.what:
                raise
            return []
        matches = (re.fullmatch(f"({ID_PATTERN}):(.+)", name) for (name,) in rows)
        return [Branch(*each.groups()) for each in matches if each]

    def decide(self, transaction: str) -> bool:
        """Record an abort unless there is a decision. Returns True if the decision is to commit."""
        return bool(self.query(shards.ABORT, (transaction,))[0][0])

    def resolve(self, branch: Branch, *, commit: bool) -> None:
        """Commit or roll back a prepared branch."""
        name: Parameters = (":".join(branch),)
        self.query(shards.COMMIT if commit else shards.ROLLBACK, name)

    def _interrupt(self) -> None:
        if self._is_connected and (number := self._core.outstanding):
            self._runner.send_urgent(frame_of(Cancel(number)))


def _description(done: Done) -> Description | None:
    if done.columns is None:
        return None
    return tuple((name, None, None, None, None, None, None) for name in done.columns)
