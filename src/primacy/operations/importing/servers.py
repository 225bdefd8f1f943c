"""Connections to the source and to the cluster's primary. All calls block.

The source is not trusted. Whatever can run its code does so as the *loader*, a temporary role that
is a member of the database's owners. The superuser runs only statements that call no such code.

The *source* is the PostgreSQL database that `primacy import` copies into the cluster.
"""

import ssl
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import psycopg
from psycopg.conninfo import conninfo_to_dict
from psycopg.sql import SQL, Composable, Composed, Identifier

from primacy.engines.postgresql import connection, driver
from primacy.errors import Conflict, PrimacyError, Rejected, Unavailable
from primacy.net.keepalive import libpq_keepalive

Connection = driver.BlockingConnection

NAME = "primacy_import"
"""The name of the loader, and of the schema, triggers, publication and subscription."""
URL_CHARS_MAX = 4096
LOCK_CLASS = 1886546285
"""The first key of the import's advisory locks. The second is 1 to pause writers, and 2 to keep
other commands out."""
OTHER_COMMAND_WAIT_MS = 5000
PROGRESS_EVERY_S = 5.0
POOLER_PROBES = 5
SNAPSHOT = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1"
"""A transaction takes its snapshot only with its first query."""
AGAIN = "Remove the cause, and run the command again. `primacy import --cancel` gives up."

_EXAMPLE = "Write it as postgresql://USER@HOST:PORT/DATABASE?sslmode=require."
_URL_OPTIONS = frozenset(
    (
        *("host", "port", "user", "password", "dbname"),
        *("sslmode", "sslrootcert", "sslcert", "sslkey", "channel_binding"),
    )
)
_SETTINGS = {
    "search_path": "pg_catalog, pg_temp",
    "row_security": "off",
    "synchronous_commit": "on",
    "extra_float_digits": "3",
    "DateStyle": "ISO, MDY",
    "IntervalStyle": "postgres",
    "TimeZone": "UTC",
    "bytea_output": "hex",
    "lc_monetary": "C",
    "quote_all_identifiers": "off",
    "array_nulls": "on",
    "xmloption": "content",
    "jit": "off",
    "default_transaction_read_only": "off",
    "default_transaction_isolation": "read committed",
    **{f"{each}_timeout": "0" for each in ("statement", "lock", "transaction", "idle_session")},
    "idle_in_transaction_session_timeout": "0",
}
"""Both sides must print values alike, and no default of a role may end a long step."""
_SET = """
SELECT pg_catalog.set_config(name, value, false)
FROM ROWS FROM (pg_catalog.unnest(%s::pg_catalog.text[]), pg_catalog.unnest(%s::pg_catalog.text[]))
  AS wanted (name, value)
WHERE pg_catalog.current_setting(name, true) IS NOT NULL"""


class PooledSource(Rejected):
    """The URL leads to a pooler that shares the server's sessions between its clients."""


def parse_source(url: str) -> dict[str, str]:
    """Return libpq's parameters. Errors do not quote the URL, which may have a password."""
    if len(url) > URL_CHARS_MAX or not url.startswith(("postgresql://", "postgres://")):
        raise Rejected("only a PostgreSQL database can be imported, by its URL", hint=_EXAMPLE)
    try:
        found = {name: str(text) for name, text in conninfo_to_dict(url).items()}
    except psycopg.Error, UnicodeError:
        raise Rejected("the URL is invalid", hint=_EXAMPLE) from None
    if unknown := sorted(found.keys() - _URL_OPTIONS):
        hint = "It can have sslmode, sslrootcert, sslcert, sslkey and channel_binding."
        raise Rejected(f"the URL has the option {unknown[0]}", hint=hint)
    if not {"host", "user", "dbname"} <= found.keys() or "," in found["host"]:
        raise Rejected("the URL must name a user, one host and a database", hint=_EXAMPLE)
    return found


def with_local_authorities(login: Mapping[str, str]) -> dict[str, str]:
    """Replace `sslrootcert=system`, because psycopg's own OpenSSL looks in the wrong place."""
    bundle = ssl.get_default_verify_paths().cafile
    if login.get("sslrootcert") == "system" and bundle:
        return {**login, "sslrootcert": bundle, "sslmode": "verify-full"}
    return dict(login)


def connect_source(login: Mapping[str, str], **more: str) -> Connection:
    """Connect to the source, and apply `_SETTINGS` unless the connection is for replication.

    `PooledSource` is raised before any setting is changed, since other clients would inherit it.
    """
    source = _open_source({**login, **more})
    if "replication" in more:
        return source
    if _is_pooled(source, login):
        source.close()
        raise PooledSource(
            "the URL leads to a pooler that shares sessions between its clients",
            hint="Give the direct URL. At Neon, its host has no -pooler. At Supabase, it is called"
            " the direct connection.",
        )
    return _pinned(source)


def _open_source(login: Mapping[str, str]) -> Connection:
    own = {"application_name": "primacy import", "client_encoding": "UTF8", "connect_timeout": "15"}
    parameters = {**own, **libpq_keepalive(is_bulk=True), **with_local_authorities(login)}
    source = driver.connect_blocking(parameters, is_for_shared=False)
    source.prepare_threshold = None
    return source


def _is_pooled(first: Connection, login: Mapping[str, str]) -> bool:
    """Whether two clients fail to keep a server process each.

    A server announces its true process ID at login. Any proxy may announce another, so that alone
    is only a reason to try.
    """
    query = "SELECT pg_catalog.pg_backend_pid()"
    process = value(first, query)
    if process == first.info.backend_pid:
        return False
    with _open_source(login) as second:
        for _ in range(POOLER_PROBES):
            if value(first, query) != process or value(second, query) == process:
                return True
    return False


def lock_out_other_commands(server: Connection) -> None:
    """Take the import's lock until the connection ends, or raise `Conflict`."""
    wait = f"SET LOCAL lock_timeout = {OTHER_COMMAND_WAIT_MS}"
    try:
        server.execute(f"{wait}; SELECT pg_advisory_lock({LOCK_CLASS}, 2)")
    except psycopg.errors.LockNotAvailable:
        raise Conflict("another `primacy import` is running", hint="Wait for it.") from None


def try_locking_out_other_commands(server: Connection) -> bool:
    return bool(value(server, f"SELECT pg_try_advisory_lock({LOCK_CLASS}, 2)"))


@dataclass(frozen=True, slots=True)
class Target:
    """The primary's server, through its Unix socket."""

    login: Mapping[str, str]
    """The parameters of the superuser."""
    database: str
    bin_dir: str = ""
    version: int = field(init=False)

    def __post_init__(self) -> None:
        with connection.connect_blocking(self.login) as admin:
            object.__setattr__(self, "version", major_version(admin))
            if value(admin, "SELECT pg_is_in_recovery()"):
                raise Unavailable("the cluster's primary is changing", hint="Try again.")

    def admin(self, database: str = "") -> Connection:
        """Connect as the superuser. Statements can have passwords, so none is logged.

        Without a `database`, the connection is for the shared catalogs, such as the roles.
        """
        quiet = (
            "-c log_statement=none -c log_min_error_statement=panic -c track_activities=off"
            " -c log_min_duration_statement=-1 -c pg_stat_statements.track=none"
        )
        options = {"database": database, "options": quiet}
        return _pinned(connection.connect_blocking(self.login, self.version, **options))

    def owner(self) -> str | None:
        """Return the owner of the database, or None if the cluster does not have it."""
        query = "SELECT pg_get_userbyid(datdba) FROM pg_database WHERE datname = %s"
        with self.admin() as admin:
            owner: str | None = value(admin, query, self.database)
        return owner

    def loader(self) -> Connection:
        """Connect to the imported database as the loader."""
        options = {"database": self.database, "role": NAME}
        return _pinned(connection.connect_blocking(self.login, self.version, **options))


def _pinned(opened: Connection) -> Connection:
    """Apply `_SETTINGS` to a new connection, and return it."""
    opened.execute(_SET, (list(_SETTINGS), list(_SETTINGS.values())))
    # The queries of `catalog.py` read the excluded schemas and extensions from these settings.
    opened.execute(f"SET {NAME}.schemas = '{{}}'; SET {NAME}.extensions = '{{}}'")
    return opened


def major_version(server: Connection) -> int:
    return server.info.server_version // 10_000


def composed(text: str, *names: str | Composable) -> Composed:
    """Fill each `{}` with an identifier, or with SQL that has already been composed."""
    return SQL(text).format(*(Identifier(it) if isinstance(it, str) else it for it in names))


def value(server: Connection, query: str | Composed, *arguments: object) -> Any:
    row = server.execute(query, arguments or None).fetchone()
    return row[0] if row else None


def column(server: Connection, query: str | Composed, *arguments: object) -> list[Any]:
    return [row[0] for row in server.execute(query, arguments or None)]


def reason_of(error: psycopg.Error | PrimacyError) -> str:
    if isinstance(error, PrimacyError):
        return error.what
    return " ".join((error.diag.message_primary or str(error)).split())[:500]


@contextmanager
def translating_errors(hint: str = AGAIN) -> Iterator[None]:
    try:
        yield
    except psycopg.Error as error:
        raise Unavailable(f"a server failed: {reason_of(error)}", hint=hint) from None
