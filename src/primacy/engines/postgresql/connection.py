"""Opens primacy's own connections, with settings that the owner of a database cannot override.

The agent's pools survive what an administrator does to roles and databases, and their deadlines
hold even if the server is frozen.

- `Pool` keeps a few connections to one server.
- `AgentPool` also falls back to another role or database if the usual one is refused, and repeats a
  statement that was interrupted. `local_pool` and `peer_pool` make one.
- `connect_blocking` opens a single connection, for work in threads.

`DATABASES` are those in which the agent may log in, in order of preference. The *shared catalogs*,
such as the roles, belong to no single database. A connection that `is_for_shared` reads them, and
gets their names without a conversion of the encoding.
"""

import asyncio
import os
import socket
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import Any

import psycopg

from primacy.engines.postgresql import driver
from primacy.engines.postgresql.driver import BlockingConnection as BlockingConnection
from primacy.engines.postgresql.driver import Connection as Connection
from primacy.engines.postgresql.settings import (
    AGENT_ROLE,
    APPLICATION,
    DATABASES,
    PASSWORD_VERSIONS,
    PostgresSettings,
)
from primacy.engines.postgresql.text import encoded
from primacy.errors import Unavailable
from primacy.model import NodeId
from primacy.net.names import is_literal
from primacy.net.threads import resolve
from primacy.sqlwire.shards import ONE_SHARD_OPTION

IDLE_MAX = 3
QUERY_S = 10.0
PINNED_NAMES = "-c search_path=pg_catalog,pg_temp -c role=none"
"""Without these, the owner of a database could put its functions in the place of built-in ones."""
_COMMON_OPTIONS = (
    f"{PINNED_NAMES} -c synchronous_commit=local -c statement_timeout=0 -c idle_session_timeout=0"
    " -c default_transaction_read_only=off -c jit=off -c local_preload_libraries="
    " -c post_auth_delay=0 -c standard_conforming_strings=on -c exit_on_error=off"
    r" -c idle_in_transaction_session_timeout=0 -c default_transaction_isolation=read\ committed"
    f" {ONE_SHARD_OPTION}"
)
"""The options that any role may set. `SESSION` adds those that need a superuser."""
SESSION = {
    "application_name": APPLICATION,
    "client_encoding": "UTF8",
    "target_session_attrs": "any",
    "options": f"{_COMMON_OPTIONS} -c session_preload_libraries= -c lc_messages=C",
}
"""Options at login take precedence over the defaults of roles and databases."""

LOGIN_TRIGGERS_VERSION = 17
_COMMON_OPTIONS_17 = " -c transaction_timeout=0"
_SUPERUSER_OPTIONS_17 = f"{_COMMON_OPTIONS_17} -c event_triggers=off"
"""A server before version 17 does not know these settings, and would refuse the login."""
_AGENT_OPTIONS = (
    " -c lock_timeout=500ms -c client_connection_check_interval=1s -c track_activities=on"
    " -c session_replication_role=replica"
)
"""The agent never queues behind a user's lock, and fires no ordinary trigger."""
# Undoes in this session whatever ALTER ROLE and ALTER DATABASE have set as defaults.
_RESET_DEFAULTS = (
    "SELECT count(set_config(name, boot_val, false)) FROM pg_show_all_settings()"
    " WHERE source IN ('database', 'user', 'database user', 'global')"
    " AND context IN ('user', 'superuser')"
)
_NO_SLOT = ("too many clients", "connection slots are reserved")
_WRONG_PASSWORD = "password authentication failed"
_NO_DATABASE = ('FATAL:  database "', "invalid database")
_NO_ROLE = ('FATAL:  role "', "permission denied", "must be superuser", "too many connections")

Login = Callable[[], AbstractContextManager[Mapping[str, str]]]
"""Supplies the libpq parameters for a connection, which are valid only within its context."""


class LockedOut(Unavailable):
    """The server answers, but accepts none of the agent's roles in any of its databases."""


@contextmanager
def socket_login(settings: PostgresSettings) -> Iterator[dict[str, str]]:
    """Yield libpq parameters for a superuser on this node's Unix socket.

    The role and the database are those that last worked for the agent. The directory is named by a
    descriptor, because its path may be too long for a socket.
    """
    user = settings.superuser
    database = DATABASES[0]
    with suppress(OSError, ValueError):
        user, database = settings.layout.login_file.read_text().split()
    fd = os.open(settings.layout.sockets, os.O_PATH | os.O_CLOEXEC)
    try:
        yield {
            "host": f"/proc/self/fd/{fd}",
            "port": str(settings.peer(settings.node).port),
            "user": user,
            "dbname": database,
        }
    finally:
        os.close(fd)


def connect_blocking(
    login: Mapping[str, str],
    version: int = 0,
    *,
    database: str = "",
    role: str = "",
    options: str = "",
) -> BlockingConnection:
    """Log in as the superuser of `login`, or else as the ordinary `role`.

    `version` is the server's, if it is known. `options` are added to those of `SESSION`.
    Without a `database`, the connection is for the shared catalogs.
    """
    base_options = _login_options(version, is_superuser=not role)
    overrides = {"user": role or login["user"], "options": f"{base_options} {options}"}
    overrides["dbname"] = database or login["dbname"]
    parameters = {"connect_timeout": "10", **login, **SESSION, **overrides}
    connection = driver.connect_blocking(parameters, is_for_shared=not database)
    connection.prepare_threshold = None
    return connection


def _login_options(version: int, *, is_superuser: bool) -> str:
    options = SESSION["options"] if is_superuser else _COMMON_OPTIONS
    if version >= LOGIN_TRIGGERS_VERSION:
        options += _SUPERUSER_OPTIONS_17 if is_superuser else _COMMON_OPTIONS_17
    return options


class Pool:
    """Connections to one server, opened on demand. Commits do not wait for standbys."""

    def __init__(self, login: Login) -> None:
        self._login = login
        self._idle: list[Connection] = []
        self._generation = 0
        """Counts the calls of `close`. A connection that was busy during one is not reused."""

    async def value(self, statement: str, *values: object, within_s: float | None = QUERY_S) -> Any:
        """Run statements and return the first value of the last. Failures raise `Unavailable`."""
        try:
            async with asyncio.timeout(within_s):
                return await self._run(statement, values)
        except TimeoutError as error:
            raise Unavailable(
                f"PostgreSQL did not answer within {within_s} s", hint="Check the server log."
            ) from error
        except (psycopg.Error, OSError) as error:
            raise Unavailable(_describe(error), hint="Check the server log.") from error

    async def _run(self, statement: str, values: tuple[object, ...]) -> Any:
        generation = self._generation
        connection = self._idle.pop() if self._idle else await self._connect()
        result, error = await _interruptible(connection, statement, values)
        if connection.broken:
            self.close()
        if generation == self._generation and len(self._idle) < IDLE_MAX:
            self._idle.append(connection)
        else:
            connection.pgconn.finish()
        if error is not None:
            raise error
        return result

    def close(self) -> None:
        """Close each connection once it is idle. The pool remains usable."""
        self._generation += 1
        while self._idle:
            connection = self._idle.pop()  # It must outlive the call, or it warns of a leak.
            connection.pgconn.finish()

    async def _connect(self) -> Connection:
        with self._login() as login:
            return await _connect({**SESSION, **login}, is_for_shared=False)


class AgentPool(Pool):
    """A superuser's pool for repeatable statements, which tries other roles and databases."""

    def __init__(self, login: Login, users: tuple[str, ...], version: Callable[[], int]) -> None:
        super().__init__(login)
        self._users = users
        self._version = version
        self.databases: tuple[str, ...] = DATABASES
        """In the order in which they are tried. A pool for the shared catalogs has several."""
        # The user and database of the newest connection.
        self.user = users[0]
        self.database = DATABASES[0]

    def prefer(self, database: str) -> None:
        """Make later connections try `database` first."""
        self.databases = (database, *(each for each in DATABASES if each != database))
        self.close()

    async def _run(self, statement: str, values: tuple[object, ...]) -> Any:
        """Run the statement, and once more after a failure that an administrator may have caused.

        That is a lost privilege, a cancellation or recovery conflict, or a reused connection that
        turns out to be broken.
        """
        had_idle = bool(self._idle)
        generation = self._generation
        try:
            return await super()._run(statement, values)
        except psycopg.errors.InsufficientPrivilege:
            self.close()
        except psycopg.Error as error:
            # A broken connection makes `Pool._run` call `close`, which changes the generation.
            was_stale_connection = had_idle and generation != self._generation
            is_cancelled = isinstance(
                error, psycopg.errors.QueryCanceled | psycopg.errors.SerializationFailure
            )
            if not (was_stale_connection or is_cancelled) or self._waits_for_standbys(statement):
                raise
        return await super()._run(statement, values)

    @staticmethod
    def _waits_for_standbys(statement: str) -> bool:
        """Whether the statement overrides the pool's `synchronous_commit=local`.

        Only the marker commits of `catalog.py` and `primary.py` do. Their wait is ended on purpose,
        when they may have committed locally, so they are not repeated.
        """
        return "synchronous_commit" in statement and "set_config" in statement

    async def _connect(self) -> Connection:
        options = SESSION["options"] + _AGENT_OPTIONS
        if self._version() >= LOGIN_TRIGGERS_VERSION:
            try:
                return await self._log_in(options + _SUPERUSER_OPTIONS_17)
            except psycopg.OperationalError as error:
                # After a rollback of an upgrade, the donor is older than this node's data.
                if "unrecognized configuration parameter" not in str(error):
                    raise
        return await self._log_in(options)

    async def _log_in(self, options: str) -> Connection:
        """Try each role in each database. Raises `LockedOut` if the server refuses them all."""
        refusals = []
        with self._login() as login:
            for database in self.databases:
                for user in self._users:
                    overrides = {"user": user, "dbname": database, "options": options}
                    try:
                        connection = await _connect_superuser(
                            {**login, **SESSION, **overrides}, is_for_shared=len(self.databases) > 1
                        )
                    except psycopg.OperationalError as error:
                        if not any(text in str(error) for text in _NO_DATABASE + _NO_ROLE):
                            raise
                        refusals.append(" ".join(str(error).rpartition("FATAL:")[2].split()))
                    else:
                        self.user = user
                        self.database = database
                        return connection
        raise LockedOut(
            f"PostgreSQL refuses the agent: {'; '.join(dict.fromkeys(refusals))}",
            hint="The next primary repairs this before it accepts writes.",
        )


_NODE = "SELECT pg_catalog.current_setting('primacy.node', true)"


class _PeerPool(AgentPool):
    """A pool for another node's server, which may have either version of the passwords."""

    def __init__(self, settings: PostgresSettings, node: NodeId) -> None:
        super().__init__(self._parameters, (AGENT_ROLE,), lambda: settings.layout.version)
        self._settings = settings
        self._node = node
        self._password_version = settings.password_version(node)

    def _parameters(self) -> AbstractContextManager[Mapping[str, str]]:
        password = self._settings.password(AGENT_ROLE, self._password_version)
        return nullcontext(self._settings.login(self._node) | {"password": password})

    async def _connect(self) -> Connection:
        host = self._settings.peer(self._node).host
        await resolve(host)  # Without an address, psycopg would start a look-up of its own.
        try:
            connection = await super()._connect()
        except psycopg.OperationalError as error:
            if _WRONG_PASSWORD not in str(error):
                raise
            # There are two versions, so try the other one.
            self._password_version = min({*PASSWORD_VERSIONS} - {self._password_version})
            connection = await super()._connect()
        # A host name may by now lead to another node's server, so ask the server who it is.
        if not is_literal(host):
            node, _ = await _interruptible(connection, _NODE, ())
            if node not in (None, self._node):
                connection.pgconn.finish()
                raise ConnectionError(f"{node} answers at the address of {host}")
        self._settings.accepted_versions[self._node] = self._password_version
        return connection


def local_pool(settings: PostgresSettings, version: Callable[[], int]) -> AgentPool:
    return AgentPool(lambda: socket_login(settings), (settings.superuser, AGENT_ROLE), version)


@contextmanager
def peer_pool(settings: PostgresSettings, node: NodeId, database: str = "") -> Iterator[AgentPool]:
    """Yield a temporary pool for a node's server, in `database` or else in any of the agent's."""
    if node == settings.node:
        pool = local_pool(settings, lambda: settings.layout.version)
    else:
        pool = _PeerPool(settings, node)
    if database:
        pool.databases = (database,)
    try:
        yield pool
    finally:
        pool.close()


async def find_primary(settings: PostgresSettings) -> NodeId:
    """Ask the servers, for a process that has no access to the store."""
    for node in (settings.node, *settings.others):
        with suppress(Unavailable), peer_pool(settings, node) as sql:
            if not await sql.value("SELECT pg_is_in_recovery()"):
                return node
    raise Unavailable("no primary answers", hint="See `primacy status`.")


async def _connect(parameters: Mapping[str, str], *, is_for_shared: bool) -> Connection:
    connection = await driver.connect(parameters, is_for_shared=is_for_shared)
    connection.prepare_threshold = 2
    return connection


async def _connect_superuser(parameters: Mapping[str, str], *, is_for_shared: bool) -> Connection:
    """Connect even if `max_connections` is exhausted, and reset the defaults that users set."""
    try:
        connection = await _connect(parameters, is_for_shared=is_for_shared)
    except psycopg.OperationalError as error:
        if not any(text in str(error) for text in _NO_SLOT):
            raise
        # A WAL sender is not limited by max_connections, and runs SQL in the simple protocol.
        as_sender = {**parameters, "replication": "database"}
        connection = await driver.connect(as_sender, is_for_shared=is_for_shared)
        connection.prepare_threshold = None
        connection.cursor_factory = psycopg.AsyncClientCursor
    await _interruptible(connection, _RESET_DEFAULTS, ())
    return connection


def _describe(error: Exception) -> str:
    return f"PostgreSQL: {' '.join(str(error).split())}"


async def _interruptible(
    connection: Connection, statement: str, values: tuple[object, ...]
) -> tuple[Any, psycopg.Error | None]:
    """Run a statement, and return the first value of its last result, or else its error.

    A cancelled psycopg call would wait for the server, so its socket is shut down instead.
    """

    async def fetch() -> tuple[Any, psycopg.Error | None]:
        try:
            cursor = await connection.execute(encoded(statement), values or None)
            while cursor.nextset():
                pass
            row = await cursor.fetchone() if cursor.description else None
        except psycopg.Error as error:
            return None, error
        return row[0] if row else None, None

    def discard(done: asyncio.Task[Any]) -> None:
        if not done.cancelled():
            done.exception()
        connection.pgconn.finish()

    task = asyncio.get_running_loop().create_task(fetch())
    try:
        return await asyncio.shield(task)
    except BaseException:
        task.add_done_callback(discard)
        with (
            suppress(OSError, psycopg.Error),
            socket.socket(fileno=os.dup(connection.fileno())) as sock,
        ):
            sock.shutdown(socket.SHUT_RDWR)
        raise
