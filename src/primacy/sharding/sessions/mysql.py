"""A shard session on MariaDB or MySQL, through PyMySQL.

The fence is a row. Its check is a statement that overflows if the map is outdated. It travels in
the same packet as the client's statement, and the server stops at the first error. A write checks
first and keeps a shared lock on the row. A query checks afterwards and needs no lock.
The schema fence is a second row, which is read without a lock and before the transaction begins.

`base.py` explains the two fences. In the check, `~0` is the largest unsigned integer, so adding a
true comparison to it is an error. Outside a transaction, a write or a streamed query is *wrapped*
in one, which holds the lock until it ends.

The *fence* (row 1) is the lowest map version that the shard serves, and raising it waits for open
transactions. Raising the *schema fence* (row 2) waits for nothing. A `version` argument is the map
version by which a statement was routed, or 0 for no check.

A `Branch` is this shard's part of a two-phase commit, and runs as an XA transaction. The servers'
crash recovery mishandles ONE PHASE and IDs with different format numbers, so neither is used.
`in_transaction` means that the caller has opened a transaction, and `has_begun` that the server has
been told, which happens with the first statement.
"""

import math
import re
import socket
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any
from urllib.parse import parse_qsl, unquote, urlsplit

import pymysql
from pymysql.constants import CLIENT
from pymysql.cursors import Cursor, SSCursor

from primacy.driver.connection import monotonic_s
from primacy.driver.exceptions import Conflict, Error, InterfaceError, ProgrammingError, Unavailable
from primacy.engines.mariadb.server_text import accept_any_text
from primacy.model import Address
from primacy.net import names
from primacy.net.keepalive import Keepalive, set_keepalive
from primacy.runtime.features import Level
from primacy.sharding.sessions.base import (
    CONNECT_TIMEOUT_S,
    EVICT_AFTER_S,
    ID_PATTERN,
    Branch,
    is_readable,
    pause,
)
from primacy.sharding.sessions.errors import (
    Disconnected,
    LockTimeout,
    StaleMap,
    TransactionConflict,
    different_time_zones,
    rejection,
    resolver_came_first,
)
from primacy.sharding.sessions.results import (
    BATCH_ROWS,
    FOR_WRITE,
    Description,
    Parameters,
    Result,
    Row,
)
from primacy.sharding.sessions.server import ServerSession
from primacy.sqlwire.lexer import tokens
from primacy.sqlwire.shards import DECISIONS_TABLE, ONE_SHARD_VARIABLE

_OVERFLOW = 1690
_TABLE_NEWER_THAN_SNAPSHOT = 1412
_UNKNOWN_XID = 1397
_ROLLED_BACK = 1402
_UNKNOWN_THREAD = 1094
_LOGIN_REFUSED = {1044, 1045, 1049, 1698, 3159}
_READ_ONLY = {1290, 1836}
_CONNECTION_LOST = {1053, 1927, 2006, 2013, 4031}
_LOCK_FAILED = {1205, 1213, 1613, 1614}
_TIMED_OUT = {1969, 3024}
_ROUTER_LOCK = "primacy_router_"
"""The prefix of the user locks by which eviction and the resolver find a client's connection."""
_SCHEMA_LOCK = "primacy_schema_"
SCHEMA_LOCK_WAIT_S = 15
_XID_PART_BYTES = 64
_TICK = "DO UUID_SHORT()"
"""Shows readers that there has been a commit. See `transactions/gates/mysql.py`."""
_TIME_ZONE = (
    "SELECT @@time_zone, TIMESTAMPDIFF(MINUTE, '2026-01-01', FROM_UNIXTIME(1767225600)),"
    " TIMESTAMPDIFF(MINUTE, '2026-07-01', FROM_UNIXTIME(1782864000))"
)
"""The session's time zone, and its offsets from UTC in winter and in summer."""


class Field(tuple[Any, ...]):
    """An item of a PEP 249 description, with the protocol's flags such as UNSIGNED and ENUM."""

    flags = 0


def _described(fields: Sequence[Any]) -> Description | None:
    items = tuple(Field(each.description()) for each in fields)
    for item, each in zip(items, fields, strict=True):
        item.flags = each.flags
    return items or None


class MySqlSession(ServerSession):
    engine = "mysql"
    _quote_mark = "`"
    _now = "UNIX_TIMESTAMP()"
    _pass_gate = (
        "SELECT count(*) + UUID_SHORT() INTO @_primacy"
        f" FROM {DECISIONS_TABLE} WHERE id='gate' LOCK IN SHARE MODE"
    )
    _reset = "SET timestamp = DEFAULT"

    def __init__(self, url: str, timeout_s: float) -> None:
        super().__init__(timeout_s)
        self._hosts, self._options = _parse(url)
        self._database_hash = zlib.crc32(self._options["database"].encode()) >> 1
        """Part of XA ids and the names of user locks, which are shared by the whole server."""
        self._xid = ""
        """The SQL for the XA id of the latest branch."""
        self._locks: set[str] = set()
        """The SQL for the names of the user locks that this connection has taken."""
        # The lock timeout that the server has been given, where 0 is its default.
        self._lock_timeout_set_s = 0.0
        self._time_set: str | None = ""
        """The `fixed_time` that the server has been given, or None if that is unknown."""
        self._arriving: Any = None
        """The cursor of a result that is being streamed."""
        self._ahead: tuple[Sequence[str], list[Sequence[Row]]] = (), []
        """The queries of `send_ahead`, and the list for their results."""
        self._is_for_write = False

    def change_login(self, url: str) -> None:
        self._options = _parse(url)[1]

    def identity(self) -> tuple[str, str]:
        return self._options["user"], ""

    def _open(self) -> None:
        super()._open()
        if self.lock_timeout_s:  # The application's settings may have replaced it.
            # No timeout equals -1, so the next request sets it again.
            self._lock_timeout_set_s = -1.0

    def _connect(self) -> None:
        """Connect to the first host. After a failure, the next host becomes the first."""
        try:
            self._connection = self._new_connection(*self._hosts[0])
        except Disconnected:
            self._hosts = [*self._hosts[1:], self._hosts[0]]
            raise
        self._locks = set()
        self._time_set = ""
        self._lock_timeout_set_s = 0.0

    def _match_login(self, first: dict[str, Any]) -> None:
        """Take the first session's time zone. That of another host has no name to be set by."""
        cursor = self._connection.cursor()
        cursor.execute(_TIME_ZONE)
        name, *offsets = cursor.fetchone()
        wanted, wanted_offsets = first.setdefault("zone", (name, offsets))
        if offsets == wanted_offsets:
            return
        if wanted == "SYSTEM":
            if len(set(wanted_offsets)) > 1 and not self._own_settings("time_zone"):
                raise different_time_zones("run SET time_zone first")
            hours, minutes = divmod(abs(wanted_offsets[0]), 60)
            wanted = f"{'-' if wanted_offsets[0] < 0 else '+'}{hours}:{minutes:02}"
        cursor.execute("SET time_zone = %s", (wanted,))

    def _new_connection(self, host: str, port: int) -> Any:
        try:
            connection: Any = pymysql.connect(
                host=host,
                port=port,
                autocommit=True,
                client_flag=CLIENT.MULTI_STATEMENTS
                | (CLIENT.FOUND_ROWS if self.counts_matched_rows else 0),
                connect_timeout=CONNECT_TIMEOUT_S,
                read_timeout=CONNECT_TIMEOUT_S,
                defer_connect=True,
                init_command=f"SET @{ONE_SHARD_VARIABLE} = 1",
                **self._options,
            )
            names.wait_for_first(each for each, _ in self._hosts)
            opened = names.create_connection(host, port, CONNECT_TIMEOUT_S)
            opened.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.connect(opened)
        except (pymysql.Error, OSError) as error:
            message = str(error.args[-1] if _code(error) else error)
            if isinstance(error, FileNotFoundError) or "CERTIFICATE_VERIFY_FAILED" in message:
                raise InterfaceError(message, hint="Check the URL's certificate files.") from error
            if _code(error) in _LOGIN_REFUSED:
                raise InterfaceError(message, hint="Check the URL and its login.") from error
            raise Disconnected(message, may_have_run=False) from error
        connection._read_timeout = None  # noqa: SLF001 - it was meant for the login only.
        set_keepalive(_socket(connection), Keepalive(5, 2, 3, 15_000))
        return connection

    def _descriptor(self) -> int:
        connected: socket.socket | None = _socket(self._connection)
        return -1 if connected is None else connected.fileno()

    def _peer(self) -> Address:
        return Address(*self._hosts[0])

    def _can_log_in(self) -> bool:
        """Whether one of the shard's other addresses accepts a login."""
        for host, port in self._hosts[1:]:
            with suppress(Error), self._new_connection(host, port):
                return True
        return False

    def _disconnect(self) -> None:
        if (result := self._connection._result) is not None:  # noqa: SLF001 - no accessor.
            result.unbuffered_active = False  # Or PyMySQL would read the rest from a closed socket.
        if self._arriving is not None:
            self._arriving.connection = None
        with suppress(pymysql.Error):
            self._connection.close()

    def _was_closed(self) -> bool:
        """Whether the server has closed the idle connection, which makes its socket readable."""
        return not self._connection.open or is_readable(_socket(self._connection).fileno())

    def _translate(self, error: Exception) -> Exception:
        if isinstance(error, TypeError | KeyError | ValueError):
            return ProgrammingError(str(error), hint="Check the statement's parameters.")
        if not isinstance(error, pymysql.Error):
            return error
        code = _code(error)
        message = str(error.args[-1])
        if code in _CONNECTION_LOST or not self._connection.open:
            return Disconnected(message, may_have_run=self._is_connected)
        if code in _READ_ONLY and re.search("read.only", message):
            return Disconnected(message, may_have_run=False)
        if code == _TABLE_NEWER_THAN_SNAPSHOT:
            return TransactionConflict(message)
        return LockTimeout(message) if code in _LOCK_FAILED else rejection(error, message)

    def _execute(
        self, sql: str, parameters: Parameters, version: int, *, write: bool, stream: bool
    ) -> Result:
        """Run a statement with its fence checks. Raises `StaleMap` if `version` is outdated."""
        cursor = self._connection.cursor(SSCursor if stream else Cursor)
        accept_any_text(self._connection, is_on=sql.startswith("SHOW CREATE "))
        text = without_terminator(cursor.mogrify(sql, parameters))
        self._is_for_write = sql.endswith(FOR_WRITE)
        if self._is_for_write:
            text += "\n;SHOW WARNINGS"
        is_wrapped = bool(version) and (write or stream) and not self.in_transaction
        before = self._preamble(version, begins=is_wrapped or self.in_transaction)
        if version and not self.in_transaction:
            commit = f"{self._pass_gate};COMMIT;{_TICK}" if write else "COMMIT"
            text += f"\n;{commit if is_wrapped else self._check(version)}"
        try:
            self._send(cursor, before, text)
            fields = cursor._result.fields if cursor.description else ()  # noqa: SLF001 - no accessor.
            count = cursor.rowcount
            rowid = cursor.lastrowid
            rows = cursor.fetchmany(BATCH_ROWS) if stream else cursor.fetchall()
            if stream and len(rows) == BATCH_ROWS:
                self._arriving = cursor
                return Result(self._streamed(rows, self._fetch), lambda: _described(fields))
            self._finish(cursor)
        except pymysql.Error, StaleMap:
            if is_wrapped:
                self._end_wrapper()
            elif version and not self.in_transaction and self._connection.open:
                self._run("DO 0", self._check(version))  # An outdated map may be the cause.
            raise
        return Result(
            iter(rows), lambda: _described(fields), -1 if stream and fields else count, rowid
        )

    def _fetch(self) -> Sequence[Row]:
        try:
            rows: Sequence[Row] = self._arriving.fetchmany(BATCH_ROWS)
        except pymysql.Error:
            if not self.has_begun:
                self._end_wrapper()
            raise
        if not rows:
            self._finish(self._arriving)
        return rows

    def _finish(self, cursor: Any) -> None:
        """Read what follows a statement's rows, and fail a query `FOR_WRITE` that has warnings."""
        warnings: Sequence[Row] = ()
        if self._is_for_write and cursor.nextset():
            warnings = cursor.fetchall()
        self._skip(cursor)
        for level, code, message in warnings:
            if level == "Warning" and "deprecated" not in message:
                cursor.execute("SELECT @@sql_mode LIKE '%STRICT%'")
                if cursor.fetchall()[0][0]:
                    raise pymysql.DataError(code, message)
                return

    def _end_wrapper(self) -> None:
        """Roll back the transaction around a failed statement, whose COMMIT was not run."""
        with suppress(pymysql.Error):
            self._connection.rollback()

    def _preamble(self, version: int, *, begins: bool) -> list[str]:
        """What to send before the client's statement: changed settings, BEGIN and the checks."""
        statements = self._time_change()
        if self.lock_timeout_s != self._lock_timeout_set_s:
            self._lock_timeout_set_s = self.lock_timeout_s
            limit = math.ceil(self.lock_timeout_s) or "DEFAULT"
            statements.append(f"SET innodb_lock_wait_timeout={limit}, lock_wait_timeout={limit}")
            statements += () if self.lock_timeout_s else self._own_settings("lock_wait_timeout")
        if not begins or self.has_begun:
            return statements
        # In session mode, the ID in the greeting is the router's and not the server's.
        names = {f"CONCAT('{_ROUTER_LOCK}', CONNECTION_ID())"} if version else set()
        if self._branch is not None:
            names.add(f"'{_ROUTER_LOCK}{self._branch.coordinator}_{self._database_hash}'")
            self._xid = self._new_xid(self._branch)
        statements += [f"DO GET_LOCK({name}, 0)" for name in names - self._locks]
        self._locks |= names
        if version:  # Inside the transaction, a read without a lock would fix its snapshot.
            statements.append(self._check(version))
        if self._modes:
            statements.append(f"SET TRANSACTION {self._modes}")
        statements.append(f"XA START {self._xid}" if self._branch else "BEGIN")
        if version:
            statements.append(f"{self._check(version, 'version')} WHERE id=1 LOCK IN SHARE MODE")
        return statements

    def _time_change(self) -> list[str]:
        """The statements that give the server the `fixed_time`. `_send` notes their success."""
        if (time := self.fixed_time()) == self._time_set:
            return []
        self._time_set = None
        own = [] if time else self._own_settings("timestamp")
        return [f"SET timestamp={time or 'DEFAULT'}", *own]

    def _own_settings(self, name: str) -> list[str]:
        """The application's statements that may set a variable."""
        mogrify = self._connection.cursor().mogrify
        texts = (mogrify(*each) for each in self.settings if name in each[0].lower())
        return [f"{without_terminator(each)}\n" for each in texts]

    def _check(self, version: int, fence: str = "MAX(version)") -> str:
        """Return SQL that fails if the fence, by default the higher one, exceeds `version`."""
        return f"SELECT ~0+({fence}>{version:d}) INTO @_primacy FROM {self._fence_table}"

    def send_ahead(self, queries: Sequence[str]) -> list[Sequence[Row]]:
        """Start the next request with `queries`. The returned list then gets their results."""
        self._ahead = queries, []
        return self._ahead[1]

    def _send(self, cursor: Any, before: list[str], text: str) -> None:
        """Send everything in one packet, and advance to the result of `text`."""
        had_begun, self.has_begun = self.has_begun, self.in_transaction
        (ahead, results), self._ahead = self._ahead, ((), [])
        if not (before := [*ahead, *before]):
            cursor.execute(text)
            return
        try:
            cursor.execute(";".join([*before, text]))
            for place in range(len(before)):
                if place:
                    cursor.nextset()
                if place < len(ahead):
                    results.append(cursor.fetchall())
        except pymysql.Error as error:
            if not had_begun:  # The transaction must not continue without its fence check.
                self._undo()
            if _code(error) == _OVERFLOW:
                raise StaleMap from None
            raise
        self._time_set = self.fixed_time()
        cursor.nextset()

    def _skip(self, cursor: Any) -> None:
        """Pass over the results of statements that the session has added."""
        try:
            while cursor.nextset():
                pass
        except pymysql.Error as error:
            if _code(error) == _OVERFLOW:
                raise StaleMap from None
            raise

    def _execute_many(self, sql: str, rows: list[Parameters], version: int) -> Result:
        cursor = self._connection.cursor()
        if before := self._preamble(version, begins=True):
            # `executemany` cannot carry the preamble, so a statement without effect does.
            self._send(cursor, before, "DO 0")
        cursor.executemany(sql, rows)
        return Result(iter(()), rowcount=cursor.rowcount)

    def _run(self, *statements: str) -> Result:
        cursor = self._connection.cursor()
        cursor.execute(";".join(filter(None, statements)))
        self._skip(cursor)
        return Result(iter(()))

    def _new_xid(self, branch: Branch) -> str:
        if self.feature_level() < Level.V10:  # The resolver may still be one that finds only these.
            return f"'primacy:{branch.id}:', '{branch.decider}', {self._database_hash}"
        text = f"primacy:{branch.id}:{branch.decider}:{self._database_hash}"
        return f"'{text[:_XID_PART_BYTES]}', '{text[_XID_PART_BYTES:]}', 1"

    def _commit(self, last_statement: str) -> Result:
        """Commit, after running `last_statement` unless that is empty.

        A branch gets here if no other shard has written. It needs no decision: if it is left
        prepared, the client has had no confirmation, and the resolver rolls it back.
        """
        tick = last_statement and _TICK
        if last_statement:  # A commit row must not be dated by an earlier statement's time.
            last_statement = ";".join([*self._time_change(), last_statement])
        if self._branch is None:
            return self._run(last_statement, "COMMIT", tick)
        xid = self._xid
        try:
            return self._run(
                last_statement, f"XA END {xid}", f"XA PREPARE {xid}", f"XA COMMIT {xid}", tick
            )
        except pymysql.Error as error:
            if _code(error) == _UNKNOWN_XID:
                raise resolver_came_first() from error
            raise

    def end_reading(self) -> None:
        if self._branch is None:
            self.commit()
        else:  # It has nothing to commit, and a PREPARE would wait for the disk and the replicas.
            self._end(lambda: self._run(f"XA END {self._xid}", f"XA ROLLBACK {self._xid}"))

    def _prepare(self, branch: Branch) -> Result:  # noqa: ARG002 - XA START has named it.
        return self._run(f"XA END {self._xid}", f"XA PREPARE {self._xid}")

    def _rollback(self) -> None:
        if self._branch is None:
            self._connection.rollback()
            return
        with suppress(pymysql.OperationalError):  # A deadlock has ended it already.
            self._run(f"XA END {self._xid}")
        self._run(f"XA ROLLBACK {self._xid}")

    @contextmanager
    def changing_schema(self) -> Iterator[None]:
        """Hold a user lock that keeps other clients' schema changes out of the block.

        A connection keeps the lock until its statement has ended, even if its client is dead.
        """
        name = f"'{_SCHEMA_LOCK}{self._database_hash}'"
        if not self.query(f"SELECT GET_LOCK({name}, {SCHEMA_LOCK_WAIT_S})")[0][0]:
            [(thread,)] = self.query(f"SELECT IS_USED_LOCK({name})")
            raise Conflict(
                f"connection {thread} of a shard's server is still in an earlier schema change",
                hint="Wait for its statement to end. If its client is frozen, end that process.",
            )
        try:
            yield
        finally:
            try:
                if self._is_connected:
                    self._run(f"DO RELEASE_LOCK({name})")
            except pymysql.Error, OSError:
                self.close()

    def fence(self) -> int:
        return int(self.query(f"SELECT MAX(version) FROM {self._fence_table}")[0][0])

    def raise_schema_fence(self, version: int) -> None:
        self.query(
            f"INSERT INTO {self._fence_table} VALUES (2, {version:d})"
            f" ON DUPLICATE KEY UPDATE version = GREATEST(version, {version:d})"
        )

    def _raise_fence(self, version: int) -> None:
        """Raise the fence once the transactions that have passed it have ended.

        Raises `LockTimeout` if they take longer than `lock_timeout_s`.
        """
        limit_s = self.lock_timeout_s
        table = self._fence_table
        deadline_s = monotonic_s() + limit_s
        sql = (  # Lock timeouts are whole seconds. Each server reads one of the two comments.
            f"/*M! SET STATEMENT max_statement_time={limit_s:f} FOR */"
            f" SELECT /*+ MAX_EXECUTION_TIME({math.ceil(limit_s * 1000)}) */ version"
            f" FROM {table} WHERE id = 1 FOR UPDATE;"
            f" UPDATE {table} SET version = GREATEST(version, {version:d}) WHERE id = 1"
        )
        try:
            self.query(sql if self.in_transaction else f"BEGIN; {sql}; COMMIT")
        except Error as error:
            if self._is_connected and not self.in_transaction:
                self._end_wrapper()
            if _code(error.__cause__) in _TIMED_OUT:
                raise LockTimeout(error.what) from error
            raise
        waiting = set(self.prepared())  # These can lose their shared locks, as in a failover.
        while waiting:
            if monotonic_s() > deadline_s:
                raise LockTimeout("a transaction is prepared")
            pause(0.002)
            waiting &= set(self.prepared())

    def _evict(self) -> None:
        """Disconnect the sharded clients that have been in one state for `EVICT_AFTER_S`.

        Open transactions are not visible without privileges, so idle clients have to reconnect too.
        """
        for (thread,) in self.query(
            "SELECT id FROM information_schema.processlist WHERE id <> CONNECTION_ID()"
            f" AND db = DATABASE() AND time >= {EVICT_AFTER_S}"
            " AND COALESCE(state, '') NOT REGEXP 'semi-sync|commit'"
            f" AND IS_USED_LOCK(CONCAT('{_ROUTER_LOCK}', id)) = id"
        ):
            self._kill(thread)

    def _kill(self, thread: int) -> None:
        """End a connection with a soft kill, which cannot confirm a waiting commit.

        The parentheses make a router pass the ID on. Without them, it would look the ID up at all
        other routers, and wait for any that is frozen.
        """
        try:
            self.execute(f"KILL /*M! SOFT */ ({thread:d})")
        except Error as error:
            if _code(error.__cause__) != _UNKNOWN_THREAD:
                raise

    def install(self) -> None:
        self.query(
            f"CREATE TABLE IF NOT EXISTS {self._fence_table}"
            " (id int PRIMARY KEY, version bigint NOT NULL) ENGINE=InnoDB"
        )
        self.query(f"INSERT IGNORE INTO {self._fence_table} VALUES (1, 0)")
        self.query(
            f"CREATE TABLE IF NOT EXISTS {self.decisions_table}"
            " (id char(32) CHARSET ascii PRIMARY KEY,"
            " committed tinyint NOT NULL, decided_s bigint NOT NULL) ENGINE=InnoDB"
        )
        self.prepared()  # On MySQL this needs XA_RECOVER_ADMIN.

    def refuses_reads(self) -> bool:
        """A router in session mode greets with an ID of its own."""
        return self.query("SELECT CONNECTION_ID()") != [(self._connection.thread_id(),)]

    def is_synchronous(self) -> bool:
        """Whether commits currently wait for a replica."""
        names = "'Rpl_semi_sync_master_status', 'Rpl_semi_sync_source_status'"
        rows = self.query(f"SHOW GLOBAL STATUS WHERE Variable_name IN ({names})")
        return any(value == "ON" for _, value in rows)

    def prepared(self) -> list[Branch]:
        return list(self._prepared_xids())

    def _prepared_xids(self) -> dict[Branch, str]:
        """Before feature level 10, the database is in an id's format number and not in its text."""
        xids = {}
        for number, split, _, name in self.query("XA RECOVER"):
            text = name if isinstance(name, str) else name.decode("latin-1")
            match = re.fullmatch(rf"primacy:({ID_PATTERN}):([\w-]+)(?::([0-9]+))?", text)
            if match and int(match[3] or number) == self._database_hash:
                xids[Branch(match[1], match[2])] = f"'{text[:split]}', '{text[split:]}', {number}"
        return xids

    def decide(self, transaction: str) -> bool:
        """Record an abort unless there is a decision. Returns True if the decision is to commit."""
        # It writes in either case, so its commit waits until a replica has the decision.
        self.query(
            f"INSERT INTO {self.decisions_table} VALUES (%s, 0, {self._now})"
            f" ON DUPLICATE KEY UPDATE decided_s = GREATEST(decided_s + 1, {self._now})",
            (transaction,),
        )
        if (committed := self.decision(transaction)) is None:
            raise Unavailable("the decision was removed before it was read", hint="Try again.")
        return committed

    def resolve(self, branch: Branch, *, commit: bool) -> None:
        """Commit or roll back a prepared branch. Does nothing if it is already finished."""
        xid = self._xid if branch.id in self._xid else self._prepared_xids().get(branch)
        if xid is None:
            return
        sql = f"XA {'COMMIT' if commit else 'ROLLBACK'} {xid}"
        try:
            self._call(lambda: self._run(sql), commits=False)
        except Error as error:
            code = _code(error.__cause__)
            if code not in (_UNKNOWN_XID, _ROLLED_BACK):  # The latter if it changed no rows.
                raise
            if code == _UNKNOWN_XID and branch in self.prepared():
                # MariaDB lets nobody else finish it while its coordinator is connected.
                lock = f"{_ROUTER_LOCK}{branch.coordinator}_{self._database_hash}"
                if thread := self.query("SELECT IS_USED_LOCK(%s)", (lock,))[0][0]:
                    self._kill(thread)
                raise Unavailable("its client is being disconnected", hint="Try again.") from error

    def _interrupt(self) -> None:
        """Disconnect, because KILL QUERY could end a commit's wait for replicas."""
        with suppress(OSError):
            if self._is_connected and self._connection.open:
                _socket(self._connection).shutdown(socket.SHUT_RDWR)


def without_terminator(sql: str) -> str:
    """Remove a final semicolon and the comments around it, so that more statements can follow."""
    if ";" not in sql:
        return sql
    # MariaDB's syntax takes every executable comment of MySQL for one, or skips it whole.
    code = (each for each in tokens(sql, "mariadb") if each.text != ";")
    kept = (each for each in code if each.kind != "comment" or each.text.startswith("/*!"))
    return sql[: max((each.end for each in kept), default=0)]


def _code(error: BaseException | None) -> object:
    return error.args[0] if isinstance(error, pymysql.Error) and error.args else None


def _socket(connection: Any) -> socket.socket:
    found: socket.socket = connection._sock  # noqa: SLF001 - PyMySQL has no accessor.
    return found


def _parse(url: str) -> tuple[list[tuple[str, int]], dict[str, Any]]:
    """Return the hosts of a URL, and PyMySQL's other arguments."""
    invalid = InterfaceError(
        "the shard's URL is not valid",
        hint="Write mysql://USER@HOST:PORT,HOST:PORT/DATABASE; options: ssl_ca, ssl_cert, ssl_key.",
    )
    parts = re.fullmatch(r"\w+://(?:([^/:]*)(?::([^/]*))?@)?([^/]+)/([^?]+)(?:\?(.*))?", url)
    if parts is None:
        raise invalid
    user, password, places, database, query = parts.groups("")
    tls = {key.removeprefix("ssl_"): value for key, value in parse_qsl(query)}
    # `primacy deploy` prints these for applications. A shard's connection has limits of its own.
    for name in ("connect_timeout", "read_timeout", "write_timeout"):
        tls.pop(name, None)
    if tls.keys() - {"ca", "cert", "key"}:
        raise invalid
    try:
        addresses = [urlsplit(f"//{each}") for each in places.split(",")]
        hosts = [(each.hostname or "", each.port or 3306) for each in addresses]
    except ValueError:
        raise invalid from None
    login = {"user": unquote(user), "password": unquote(password).encode()}
    return hosts, {**login, "database": unquote(database), "ssl": tls or None}
