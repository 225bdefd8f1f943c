"""Connections to the source and to the cluster's primary. All calls block.

The source is not trusted. Whatever can run its code does so as the *loader*, a temporary role that
is a member of the database's owners. The superuser runs only statements that call no such code.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import psycopg
from psycopg.conninfo import conninfo_to_dict
from psycopg.sql import SQL, Composable, Composed, Identifier

from primacy.engines.postgresql import connection, driver
from primacy.errors import Rejected, Unavailable
from primacy.net.keepalive import libpq_keepalive

Connection = driver.BlockingConnection

NAME = "primacy_import"
"""The name of the loader, and of the schema, triggers, publication and subscription."""
URL_CHARS_MAX = 4096
AGAIN = "Remove the cause, and run the command again. `primacy import --cancel` gives up."

_EXAMPLE = "Write it as postgresql://USER@HOST:PORT/DATABASE?sslmode=require."
_URL_OPTIONS = frozenset(
    (
        *("host", "port", "user", "password", "dbname"),
        *("sslmode", "sslrootcert", "channel_binding"),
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


def parse_source(url: str, password: str = "") -> dict[str, str]:
    """Return libpq's parameters. Errors do not quote the URL, which may have a password."""
    if len(url) > URL_CHARS_MAX or not url.startswith(("postgresql://", "postgres://")):
        raise Rejected("only a PostgreSQL database can be imported, by its URL", hint=_EXAMPLE)
    try:
        found = {name: str(text) for name, text in conninfo_to_dict(url).items()}
    except (psycopg.Error, UnicodeError):
        raise Rejected("the URL is invalid", hint=_EXAMPLE) from None
    if unknown := sorted(found.keys() - _URL_OPTIONS):
        hint = "It can have sslmode, sslrootcert and channel_binding."
        raise Rejected(f"the URL has the option {unknown[0]}", hint=hint)
    if not {"host", "user", "dbname"} <= found.keys() or "," in found["host"]:
        raise Rejected("the URL must name a user, one host and a database", hint=_EXAMPLE)
    return found | ({"password": password} if password else {})


def connect_source(source: Mapping[str, str], **more: str) -> Connection:
    own = {"application_name": "primacy import", "client_encoding": "UTF8", "connect_timeout": "15"}
    parameters = {**own, **libpq_keepalive(is_bulk=True), **source, **more}
    opened = driver.connect_blocking(parameters, is_for_shared=False)
    opened.prepare_threshold = None
    return opened if "replication" in more else _pinned(opened)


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
        """Statements can have passwords, so none is logged."""
        quiet = (
            "-c log_statement=none -c log_min_error_statement=panic -c track_activities=off"
            " -c log_min_duration_statement=-1 -c pg_stat_statements.track=none"
        )
        options = {"database": database, "options": quiet}
        return _pinned(connection.connect_blocking(self.login, self.version, **options))

    def loader(self) -> Connection:
        options = {"database": self.database, "role": NAME}
        return _pinned(connection.connect_blocking(self.login, self.version, **options))


def _pinned(opened: Connection) -> Connection:
    opened.execute(_SET, (list(_SETTINGS), list(_SETTINGS.values())))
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


def reason_of(error: psycopg.Error) -> str:
    return " ".join((error.diag.message_primary or str(error)).split())[:500]


@contextmanager
def translating_errors(hint: str = AGAIN) -> Iterator[None]:
    try:
        yield
    except psycopg.Error as error:
        raise Unavailable(f"a server failed: {reason_of(error)}", hint=hint) from None
