"""What a restore in place needs from PostgreSQL, besides `Engine.reseed`. All calls block."""

import psycopg

from primacy.engines.postgresql.connection import connect_blocking, socket_login
from primacy.engines.postgresql.settings import PostgresSettings
from primacy.errors import Unavailable

# A `datconnlimit` of -2 marks a database whose DROP was interrupted.
_DATABASES = "SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2"
_FENCE = "SELECT nspname FROM pg_namespace WHERE nspname = 'primacy_shard'"


def is_shard(settings: PostgresSettings) -> bool:
    """Whether the server is a shard, which shows in the schema `primacy_shard` of any database."""
    return any(_column(settings, _FENCE, name) for name in _column(settings, _DATABASES))


def _column(settings: PostgresSettings, query: str, database: str = "") -> list[str]:
    """Return the values of a query with one column. Without `database`, it runs in the agent's."""
    try:
        with (
            socket_login(settings) as login,
            connect_blocking(login, settings.layout.version, database=database) as connection,
        ):
            return [value for (value,) in connection.execute(query)]
    except psycopg.Error as error:
        reason = " ".join(str(error).split())
        raise Unavailable(f"PostgreSQL: {reason}", hint="Check the server log.") from error
