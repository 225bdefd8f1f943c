"""A shard session on PostgreSQL, through psycopg. `postgresql_fence.py` has its fences.

`base.py` describes the methods. The *fence* makes the shard refuse a statement that was routed with
an outdated map. `_fenced` checks it in one of three ways:

- A transaction checks it once, in the request that has its BEGIN.
- A single statement gets the check as a WITH query, which saves a round trip.
- A statement that cannot have a WITH clause is wrapped in a transaction.

A `version` argument is the map version by which a statement was routed, or 0 for no check.
`in_transaction` means that the caller has opened a transaction, and `has_begun` that the server has
been sent its BEGIN. A `Branch` is this shard's part of a two-phase commit.
"""

import math
import os
import re
import struct
import zlib
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any

import psycopg
from psycopg.conninfo import conninfo_to_dict
from psycopg.pq import TransactionStatus

from primacy.driver.exceptions import Error, InterfaceError, ProgrammingError
from primacy.errors import Rejected
from primacy.model import Address
from primacy.net import names
from primacy.net.keepalive import sending_in_bulk
from primacy.sharding.sessions import postgresql_fence as fence_sql
from primacy.sharding.sessions.base import (
    CONNECT_TIMEOUT_S,
    ID_PATTERN,
    Branch,
    is_readable,
)
from primacy.sharding.sessions.errors import (
    Disconnected,
    LockRefused,
    LockTimeout,
    StaleMap,
    TransactionConflict,
    rejection,
)
from primacy.sharding.sessions.postgresql_fence import SCHEMA as SCHEMA
from primacy.sharding.sessions.postgresql_fence import Fences, with_fence, with_fence_cached
from primacy.sharding.sessions.qualified import qualified
from primacy.sharding.sessions.request_watch import RequestWatch
from primacy.sharding.sessions.results import (
    BATCH_ROWS,
    CopyInput,
    Description,
    Parameters,
    Result,
    Row,
    copy_input,
)
from primacy.sharding.sessions.server import ServerSession
from primacy.sqlwire.lexer import REMEMBERED_CHARS_MAX
from primacy.sqlwire.shards import ONE_SHARD_OPTION, ONE_SHARD_SETTING

_DEFAULTS = {
    "connect_timeout": CONNECT_TIMEOUT_S,
    "keepalives_idle": 5,
    "keepalives_interval": 2,
    "keepalives_count": 3,
    "tcp_user_timeout": 15_000,
}
_LOGIN_REFUSED = re.compile("authentication failed|no password|does not exist|certificate|pg_hba")
_WAITED = qualified("""
SELECT count(*), coalesce(extract(epoch FROM max(clock_timestamp() - waitstart)), 0)::float8
FROM pg_locks WHERE pid = {:d}""")
"""How many locks a server process holds or awaits, and how long it has been waiting."""
_DEFAULTS_AT_LOGIN = qualified("""
SELECT name, setting, 0 FROM pg_settings WHERE context = 'user'
UNION ALL SELECT split_part(item, '=', 1), substr(item, strpos(item, '=') + 1),
  1 + (setdatabase <> 0)::int + (2 * (setrole <> 0)::int)
FROM pg_db_role_setting, unnest(setconfig) item
WHERE (setrole = 0 OR setrole IN (SELECT oid FROM pg_roles WHERE rolname = SESSION_USER))
  AND (setdatabase = 0
    OR setdatabase IN (SELECT oid FROM pg_database WHERE datname = current_database()))
ORDER BY 3""")
"""The user's settings with rank 0, and then those of ALTER ROLE and DATABASE, weakest first."""
_ALWAYS_MATCHED = {"TimeZone", "DateStyle", "IntervalStyle"}


def _on_one_shard(options: dict[str, Any]) -> dict[str, Any]:
    """Add the setting that passes the guards. It is given at login, so that no RESET undoes it."""
    given = options.get("options", os.environ.get("PGOPTIONS", ""))  # noqa: TID251 - as libpq does.
    return options | {"options": f"{given} {ONE_SHARD_OPTION}"}


class PostgresSession(ServerSession):
    engine = "postgresql"
    decisions_table = f"{SCHEMA}.decisions"
    _probe = struct.pack("!II", 8, 80877104)  # GSSENCRequest
    _reset = "RESET ROLE; RESET search_path; RESET lock_timeout"
    _pass_gate = (
        f"SET CONSTRAINTS ALL IMMEDIATE; {fence_sql.LOCK_GATE}; SELECT {fence_sql.STAMP_GATE}"
    )
    _now = qualified("floor(extract(epoch FROM clock_timestamp()))")

    def __init__(self, url: str, timeout_s: float) -> None:
        super().__init__(timeout_s)
        try:
            self._options: dict[str, Any] = _DEFAULTS | conninfo_to_dict(url)
        except psycopg.Error:  # Its message would show the password.
            raise InterfaceError(
                "the shard's URL is not valid", hint="Write postgresql://USER@HOST:PORT/DATABASE."
            ) from None
        self._options = _on_one_shard(self._options)
        self._url = url
        self._own_options = self._options.get("options", "")
        """The settings of the login. For psycopg, they can also come from `PGOPTIONS`."""
        self._wait_limit_s = 0.0
        """The limit that `limit_lock_waits` has set, or 0 for none."""
        self._pid = 0
        """The server process, or 0 if it has to be asked. A router may report another at login."""
        self._fences = Fences(0, None)
        self._fences_read_for = 0
        """The map version that has passed `_fences`, or 0 if they have to be read again."""
        self._lock_timeout_set_s = 0.0
        """The lock timeout that the server has for this transaction, or -1 if that is unknown."""
        # The rows of a result that is being streamed.
        self._arriving: Iterator[Row] | None = None
        self._was_unreplicated = False

    def change_login(self, url: str) -> None:
        self._url = url
        self._options |= _on_one_shard(conninfo_to_dict(url))

    def close(self) -> None:
        super().close()
        self._pid = 0

    def _connect(self) -> None:
        try:
            self._connection = psycopg.connect(autocommit=True, **self._resolved_options())
        except psycopg.OperationalError as error:
            if _LOGIN_REFUSED.search(str(error)):
                raise InterfaceError(str(error), hint="Check the URL and its login.") from error
            raise Disconnected(str(error).partition("\n")[0], may_have_run=False) from error
        self._connection.add_notice_handler(self._on_notice)
        self._cursor = self._connection.cursor()
        self._own_options = self._connection.info.options
        self._was_unreplicated = False

    def _match_login(self, first: dict[str, Any]) -> None:
        """Log in again if a default differs, since RESET returns to the values of the login."""
        values, chosen = {}, set(_ALWAYS_MATCHED)
        rows = list(self._run(_DEFAULTS_AT_LOGIN).rows)
        known = {name for name, _, rank in rows if not rank}
        for name, value, rank in rows:
            # The role and custom settings are not among the `known` ones.
            if not rank or (name not in known and (name == "role" or "." in name)):
                values[name] = value
            chosen.update([name] if rank and name in values else [])
        wanted, first_chosen = first.setdefault("defaults", (values, chosen))
        options = []
        # A shard that has been made read-only stays so.
        for name in sorted((chosen | first_chosen) - {"default_transaction_read_only"}):
            unset = "none" if name == "role" else ""
            if (value := wanted.get(name, unset)) != values.get(name, unset):
                options.append(re.sub(r"[\s\\]", r"\\\g<0>", f"--{name}={value}"))
        if options:
            self._log_in_again(options)

    def _log_in_again(self, settings: list[str]) -> None:
        """The application's own options come last, and so prevail."""
        given = self._options
        self.close()
        self._options = given | {"options": " ".join([*settings, self._own_options])}
        try:
            self._connect()
        finally:
            self._options = given
        self._is_connected = self.is_configured = True

    def _resolved_options(self) -> dict[str, Any]:
        """Return the connection options with the hosts' addresses, so libpq looks up no names."""
        hosts, ports = self._options.get("host", ""), self._options.get("port", "")
        has_socket = any(each[:1] in "/@" for each in hosts.split(","))
        if has_socket or "hostaddr" in self._options:
            return self._options
        names.wait_for_first(hosts.split(","))
        return self._options | names.libpq_addresses(hosts, ports)

    def _descriptor(self) -> int:
        with suppress(psycopg.Error):
            return self._connection.fileno()
        return -1

    def _peer(self) -> Address | None:
        with suppress(OSError), self._duplicate_socket() as duplicate:
            if isinstance(peer := duplicate.getpeername(), tuple):  # It is not a Unix socket.
                return Address(*peer[:2])
        return None

    def _can_log_in(self) -> bool:
        options: dict[str, Any] = self._resolved_options() | {"connect_timeout": CONNECT_TIMEOUT_S}
        with suppress(psycopg.Error), psycopg.connect(**options):
            return True
        return False

    def _on_notice(self, notice: psycopg.errors.Diagnostic) -> None:
        """Note a commit whose wait for replicas was cancelled, which only causes a warning."""
        self._was_unreplicated |= notice.source_function == "SyncRepWaitForLSN"

    def _disconnect(self) -> None:
        self._connection.close()
        self._arriving = None  # Dropped earlier, psycopg would wait to cancel the query.

    def _was_closed(self) -> bool:
        """Whether the server has closed the idle connection, found without a round trip."""
        server = self._connection.pgconn
        try:
            while is_readable(server.socket):
                server.consume_input()
        except psycopg.Error:
            return True
        return False

    def _translate(self, error: Exception) -> Exception:
        if isinstance(error, TypeError | UnicodeEncodeError):
            return ProgrammingError(str(error), hint="Check the statement's parameters.")
        if not isinstance(error, psycopg.Error):
            return error
        state = error.sqlstate
        message = error.diag.message_primary or str(error)
        if not self._is_connected or self._connection.closed:
            return Disconnected(message.partition("\n")[0], may_have_run=self._is_connected)
        if fence_sql.is_stale(state, message):
            self._fences_read_for = 0
            return StaleMap()
        # A deadlock, or a lock that is not available.
        if state in ("40P01", "55P03"):
            is_ours = state == "40P01" or self.lock_timeout_s
            return LockTimeout(message) if is_ours else LockRefused(message)
        if state == "40001":  # A serialization failure.
            return TransactionConflict(message)
        # A write was refused as read-only because the server is now a standby.
        if state == "25006" and self._connection.info.parameter_status("in_hot_standby") == "on":
            return Disconnected(message, may_have_run=False)
        parts = (message, error.diag.message_detail, *getattr(error, "__notes__", ()))
        return rejection(error, ". ".join(each.rstrip(".") for each in parts if each))

    # Waits for locks.

    def limit_lock_waits(self, timeout_s: float) -> None:
        """Have another connection watch for long waits, and cancel the statement.

        `lock_timeout` cannot be used, because any statement or function can change it.
        """
        self._wait_limit_s = timeout_s

    def _call[T](self, run: Callable[[], T], *, commits: bool) -> T:
        """Run a request, and raise `LockTimeout` if it is cancelled for waiting too long.

        `commits` says that the request may commit something.
        """
        if not self._wait_limit_s:
            return super()._call(run, commits=commits)
        watch = RequestWatch(
            self._wait_limit_s, partial(self._waits, commits=commits), self._interrupt
        )
        try:
            with watch:
                return super()._call(run, commits=commits)
        except Rejected as error:
            if not watch.has_cancelled:
                raise
            raise self._handle(LockTimeout("a lock was not granted in time")) from error

    def _waits(self, *, commits: bool) -> Generator[float]:
        """Yield how long the statement has been waiting for a lock. It runs in another thread."""
        with self._sibling() as other:
            while True:
                locks, waited_s = 0, 0.0
                if self._pid:
                    with suppress(Error):
                        [(locks, waited_s)] = other.query(_WAITED.format(self._pid))
                    # A process without any lock may not be this session's, so its ID is asked
                    # again.
                    self._pid = self._pid if locks else 0
                # If no locks can be seen, a wait cannot be ruled out, and it might never end. The
                # request is already overdue, so report an endless wait to have it cancelled. It is
                # spared if it may commit, or if its transaction has not begun.
                yield waited_s if locks or commits or not self.has_begun else math.inf

    def _sibling(self) -> PostgresSession:
        return PostgresSession(self._url, 0)

    def _ask_for_pid(self) -> None:
        if not self._pid:
            ((self._pid,),) = self._run("SELECT pg_catalog.pg_backend_pid()").rows

    # Statements.

    def _execute(
        self, sql: str, parameters: Parameters, version: int, *, write: bool, stream: bool
    ) -> Result:
        def send(text: str, must_read_all: bool) -> Result:  # noqa: FBT001 - see `_fenced`.
            if stream and not (write or must_read_all):
                return self._start_stream(text, parameters)
            return self._run(text, parameters, prepare=None if version else False)

        return self._fenced(sql, version, send, write=write)

    def _fenced[T](
        self, sql: str, version: int, send: Callable[[str, bool], T], *, write: bool = False
    ) -> T:
        """Check the fence, and call `send` with the text and whether it must read all rows.

        A statement that cannot have a WITH clause gets a transaction of its own, inside which this
        method calls itself and takes its first branch. That transaction commits before the caller
        sees the result, so the rows must all be read at once and cannot be streamed.
        """
        if self.in_transaction:
            self._enter(version)
            if self._lock_timeout_set_s and sql[:8].upper() == "ROLLBACK":  # It may undo SET LOCAL.
                self._lock_timeout_set_s = -1.0
        elif version:
            if version != self._fences_read_for or (write and not self._fences.has_gate_entry):
                self._read_fences(version)
            rewrite = with_fence_cached if len(sql) < REMEMBERED_CHARS_MAX else with_fence
            if not (fenced := rewrite(sql, self._fences, version, write=write)):
                with self.transaction(is_gated=write):
                    again = partial(self._fenced, sql, version, lambda text, _: send(text, True))  # noqa: FBT003 - as above.
                    return self._call(again, commits=False)
            sql = fenced
        return send(sql, False)  # noqa: FBT003 - as above.

    def last_rows(self, statements: Sequence[str], version: int = 0) -> list[Row]:
        """Send statements that are safe to repeat in one request. Returns the last one's rows."""

        def run() -> list[Row]:
            if self.in_transaction:
                self._enter(version)
            return self._run_all("\n;".join(statements), len(statements) - 1)

        return self._call(run, commits=False)

    def _run_all(self, sql: str, skipped: int) -> list[Row]:
        """Run several statements, and return the rows of the one after the first `skipped`."""
        cursor = self._cursor.execute(sql, prepare=False)
        for _ in range(skipped):
            cursor.nextset()
        return cursor.fetchall()

    def _run(self, sql: str, parameters: Parameters = None, *, prepare: Any = False) -> Result:
        if parameters and (data := copy_input(parameters)):
            return self._copy(sql, data)
        cursor = self._cursor.execute(sql, parameters, prepare=prepare)
        if self._was_unreplicated:
            raise Disconnected("the wait for replicas was cancelled", may_have_run=True)
        result = cursor.pgresult
        rows = cursor.fetchall() if cursor.rownumber is not None else ()
        return Result(iter(rows), partial(_description, self._connection, result), cursor.rowcount)

    def _copy(self, sql: str, data: CopyInput) -> Result:
        try:
            with sending_in_bulk(self._connection.fileno()), self._cursor.copy(sql) as copy:
                for chunk in data.chunks():
                    copy.write(chunk)
        except psycopg.Error as error:
            error.add_note(data.located(error.diag.context or ""))
            raise
        return Result(iter(()), rowcount=self._cursor.rowcount)

    def _start_stream(self, sql: str, parameters: Parameters) -> Result:
        cursor = self._connection.cursor()
        size = BATCH_ROWS if psycopg.capabilities.has_stream_chunked() else 1
        self._arriving = arriving = cursor.stream(sql, parameters, size=size)

        def fetch() -> list[Row]:
            return list(islice(arriving, BATCH_ROWS))

        first = fetch()
        # psycopg keeps no description of a stream without rows.
        result = cursor.pgresult if first else self._connection.pgconn.describe_prepared(b"")
        rows = iter(first) if len(first) < BATCH_ROWS else self._streamed(first, fetch)
        return Result(rows, partial(_description, self._connection, result))

    def _execute_many(self, sql: str, rows: list[Any], version: int) -> Result:
        self._enter(version)
        self._cursor.executemany(sql, rows)
        return Result(iter(()), rowcount=self._cursor.rowcount)

    def _read_fences(self, version: int) -> None:
        self._fences_read_for = 0
        self._fences = Fences(*next(self._run(fence_sql.READ).rows))
        if self._fences.version > version:
            raise StaleMap
        self._fences_read_for = version

    def _enter(self, version: int) -> None:
        """Send BEGIN with the fence check, and any change of the lock timeout."""
        statements = []
        if not self.has_begun:
            self._ask_for_pid()
            if version and version != self._fences_read_for:
                self._read_fences(version)
            begin = f"BEGIN {self._modes}"
            statements = self._fences.around(begin) if version else [begin]
            self._lock_timeout_set_s = 0.0
        if self.lock_timeout_s != self._lock_timeout_set_s and not self.is_failed:
            self._lock_timeout_set_s = self.lock_timeout_s
            limit = int(self.lock_timeout_s * 1000) or "DEFAULT"
            # With a fence check, the list ends with BEGIN and LOCK TABLE. The timeout goes between
            # them, so that it also limits the wait for that lock. Otherwise the list has only BEGIN
            # or is empty, and the timeout goes last.
            checks_fence = version and not self.has_begun
            statements.insert(-1 if checks_fence else 1, f"SET LOCAL lock_timeout = {limit}")
        self.has_begun = True
        if statements:
            self._run("; ".join(statements))

    def begin_snapshot(self, sql: str, *, is_disposable: bool) -> list[Row]:
        self._lock_timeout_set_s = 0.0
        if not (self._pid and self.is_configured):
            self._call(self._ask_for_pid, commits=False)
        return super().begin_snapshot(sql, is_disposable=is_disposable)

    @property
    def is_failed(self) -> bool:
        return (
            self.has_begun
            and self._connection.pgconn.transaction_status == TransactionStatus.INERROR
        )

    def _commit(self, last_statement: str) -> Result:
        """Commit, after running `last_statement` unless that is empty."""
        durably = "" if last_statement in ("", self._pass_gate) else _DURABLY
        return self._run("; ".join(filter(None, [durably, last_statement, "COMMIT"])))

    def _prepare(self, branch: Branch) -> Result:
        return self._run(f"{_DURABLY}; PREPARE TRANSACTION {self._name(branch)}")

    def _name(self, branch: Branch) -> str:
        """Names are unique in the whole server, so they include the database."""
        return f"'primacy:{branch.id}:{branch.decider}:{zlib.crc32(self._database())}'"

    def _database(self) -> bytes:
        return self._connection.pgconn.db

    def _rollback(self) -> None:
        self._connection.rollback()

    def may_raise_fence(self) -> bool:
        return bool(self.query(fence_sql.MAY_RAISE)[0][0])

    def refuses_reads(self) -> bool:
        self.query("SELECT")
        return bool(self._connection.info.parameter_status(ONE_SHARD_SETTING))

    def obstacle_to_gateway(self) -> str:
        """Why the gateway, which passes on only a password, could not log in like this, or ""."""
        # An empty query, to log in.
        self.query("SELECT")
        if not self._connection.pgconn.used_password:
            return "it does not ask for a password"
        return "its URL has a client certificate" if "sslcert" in self._options else ""

    def identity(self) -> tuple[str, str]:
        [(user, role)] = self.query(qualified("SELECT SESSION_USER::text, CURRENT_USER::text"))
        return user, role

    def fence(self) -> int:
        return Fences(*self.query(fence_sql.READ)[0]).version

    def raise_schema_fence(self, version: int) -> None:
        self.query(fence_sql.RAISE_SCHEMA_FENCE.format(version))

    def _raise_fence(self, version: int) -> None:
        self.query(fence_sql.RAISE.format(version, int(self.lock_timeout_s * 1000)))

    def _evict(self) -> None:
        self.query(fence_sql.EVICT)

    def install(self) -> None:
        self.query(fence_sql.INSTALL)

    def is_synchronous(self) -> bool:
        return bool(self.query("SHOW synchronous_standby_names")[0][0])

    def prepared(self) -> list[Branch]:
        rows = self.query(
            qualified("SELECT gid FROM pg_prepared_xacts WHERE database = current_database()")
        )
        matches = (re.fullmatch(rf"primacy:({ID_PATTERN}):([\w-]+):\d+", name) for (name,) in rows)
        return [Branch(*each.groups()) for each in matches if each]

    def decide(self, transaction: str) -> bool:
        """Record an abort unless there is a decision. Returns True if the decision is to commit."""
        # It writes in either case, so its commit waits until replicas have the decision.
        # The lock timeout keeps connections from piling up behind a commit that lacks replicas.
        sql = (
            f"INSERT INTO {self.decisions_table} AS d SELECT %s, 0, {self._now}"
            f" FROM pg_catalog.set_config('lock_timeout', '{self.timeout_s:f}s', true)"
            " ON CONFLICT (id) DO UPDATE SET committed = d.committed"
            " RETURNING committed, pg_catalog.set_config('synchronous_commit', 'on', true)"
        )
        return bool(self.query(sql, (transaction,))[0][0])

    def resolve(self, branch: Branch, *, commit: bool) -> None:
        """Commit or roll back a prepared branch. Does nothing if it is already finished."""
        self._call(
            partial(self._resolve, branch, "COMMIT" if commit else "ROLLBACK"), commits=False
        )

    def _resolve(self, branch: Branch, verb: str) -> Result:
        name = self._name(branch)
        with suppress(psycopg.errors.UndefinedObject):
            try:
                self._run(f"{verb} PREPARED {name}")
            except psycopg.errors.InsufficientPrivilege:  # Act as the role that prepared it.
                sql = "SELECT set_config('role', owner::text, false) FROM pg_prepared_xacts"
                self._run(f"{qualified(sql)} WHERE gid OPERATOR(pg_catalog.=) {name}")
                try:
                    self._run(f"{verb} PREPARED {name}")
                finally:
                    self._run("RESET ROLE")
                    self.is_configured = False
        return Result(iter(()))

    def _interrupt(self) -> None:
        with suppress(psycopg.Error):
            if self._is_connected:
                self._connection.cancel_safe(timeout=CONNECT_TIMEOUT_S)


_DURABLY = qualified(
    "SELECT set_config('synchronous_commit', 'on', true)"
    " WHERE current_setting('synchronous_commit') <> 'remote_apply'"
)
"""Overrides a client's weaker setting, under which a failover could break atomicity."""


def _description(connection: psycopg.Connection[Row], result: Any) -> Description | None:
    cursor = psycopg.Cursor(connection)
    cursor.pgresult = result
    return cursor.description
