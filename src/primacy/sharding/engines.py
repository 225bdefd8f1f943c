"""The registry of sharding: one `Dialect` for each database engine.

Sharding lies below `primacy.config`, so it cannot use the registry there. Classes and functions are
named as `module:name`, so that a client imports only the driver of its own engine.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace


@dataclass(frozen=True, slots=True, kw_only=True)
class Dialect:
    """The code and the SQL rules of one engine. A rule that one planner step needs stays there."""

    url_schemes: tuple[str, ...]
    """The schemes that a shard's URL may have. The map stores the first."""

    # Code.
    session: str
    """Its `ShardSession` class."""
    load_catalog: str
    """The function that fills a `Catalog` from a shard."""
    transport: str
    """Its `Transport` class, which carries rows from one statement into another."""
    gate: str
    """Its `Gate` class, which is its part of the commit barrier."""
    rows: str
    """Its `ShardRows` class, which moves rows between shards."""
    dump: str
    """Its `Dump` class, which compares and copies a shard's catalog."""
    guards: str
    """Its `Guards` class, which makes a shard refuse the tables whose rows it does not hold."""
    sqlalchemy: str
    """The module with its SQLAlchemy dialects."""

    # Syntax.
    sqlglot: str
    """The name of the sqlglot dialect that parses its statements."""
    unreserved_words: str
    """Words that sqlglot reserves, but that are ordinary names in this engine."""
    name_quote: str
    """The character with which generated SQL quotes a name."""
    failing_condition: str
    """A condition that raises an error with `{message}`, but only for a row with `{column}`."""
    exact_form: str
    """A form of the value `{}` whose comparison depends on no collation and converts nothing."""
    time_query: str
    """Returns the transaction's time, and then the statement's if that can be another."""
    folds_unquoted_names: bool = False
    """Whether a name without quotes stands for its lower-case form."""
    ignores_table_name_case: bool = False
    uses_percent_placeholders: bool = True
    """Whether its driver takes `%s` and `%(name)s`, as opposed to `?` and `:name`."""

    # Behaviour.
    is_mysql: bool = False
    """Whether it follows MySQL's rules for names, conversions and writes, as MariaDB does."""
    has_dynamic_types: bool = False
    """Whether a value can have another type than its column declares."""
    nulls_sort_last: bool = False
    """Whether NULL follows all other values in ascending order."""
    castable_key_kinds: tuple[str, ...] = ()
    """The kinds of shard key that the server may convert if the client cannot read a value."""
    combines_in_client: bool = False
    """Whether the last step of a query runs in the client instead of on a shard."""
    locks_whole_shard: bool = False
    """Whether a transaction locks each shard that it uses, instead of rows."""
    identity_table: str = "_primacy_shard_identity"
    """The table that records which sharded database a shard belongs to."""


_SQLITE = Dialect(
    url_schemes=("primacy",),
    session="primacy.sharding.sessions.sqlite:SqliteSession",
    load_catalog="primacy.sharding.query.catalog.sqlite:load",
    transport="primacy.sharding.query.intermediate.sqlite:SqliteTransport",
    gate="primacy.sharding.transactions.gates.sqlite:SqliteGate",
    rows="primacy.sharding.moves.engines.sqlite:SqliteRows",
    dump="primacy.sharding.dumps.sqlite:SqliteDump",
    guards="primacy.sharding.guards.triggers:SqliteGuards",
    sqlalchemy="primacy.integrations.sharded.sqlite",
    sqlglot="sqlite",
    unreserved_words="ANY CUBE CURRENT_USER DESCRIBE FETCH GRANT ILIKE INTERVAL LATERAL LOCK "
    "REVOKE RLIKE ROLLUP TABLESAMPLE XOR",
    name_quote="`",  # SQLite would read an unknown name in double quotes as a string.
    failing_condition="json_extract('[]', '{message}' || typeof({column}))",
    exact_form="quote({})",
    time_query="SELECT strftime('%Y-%m-%d %H:%M:%fZ')",
    ignores_table_name_case=True,
    uses_percent_placeholders=False,
    has_dynamic_types=True,
    combines_in_client=True,
    locks_whole_shard=True,
)

_IN_UTC = "pg_catalog.to_char(pg_catalog.{}() AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI:SS.US\"Z\"')"
_POSTGRESQL = Dialect(
    url_schemes=("postgresql", "postgres"),
    session="primacy.sharding.sessions.postgresql:PostgresSession",
    load_catalog="primacy.sharding.query.catalog.postgresql:load",
    transport="primacy.sharding.query.intermediate.postgresql:PostgresTransport",
    gate="primacy.sharding.transactions.gates.postgresql:PostgresGate",
    rows="primacy.sharding.moves.engines.postgresql:PostgresRows",
    dump="primacy.sharding.dumps.postgresql:PostgresDump",
    guards="primacy.sharding.guards.postgresql:PostgresGuards",
    sqlalchemy="primacy.integrations.sharded.postgresql",
    sqlglot="postgres",
    unreserved_words="ALTER DESCRIBE DROP GLOB LOCK REGEXP REVOKE RLIKE XOR",
    name_quote='"',
    failing_condition="CAST('{message}' || pg_catalog.left(CAST({column} AS text), 0) AS int) = 0",
    exact_form="pg_catalog.textsend(CAST(({}) AS text))",
    time_query=f"SELECT {_IN_UTC.format('now')}, {_IN_UTC.format('statement_timestamp')}",
    folds_unquoted_names=True,
    nulls_sort_last=True,
    castable_key_kinds=("number", "text", "date", "time", "instant"),
    identity_table="primacy_shard.identity",
)

_MYSQL = Dialect(
    url_schemes=("mysql",),
    session="primacy.sharding.sessions.mysql:MySqlSession",
    load_catalog="primacy.sharding.query.catalog.mysql:load",
    transport="primacy.sharding.query.intermediate.mysql:MysqlTransport",
    gate="primacy.sharding.transactions.gates.mysql:MySqlGate",
    rows="primacy.sharding.moves.engines.mysql:MySqlRows",
    dump="primacy.sharding.dumps.mysql:MySqlDump",
    guards="primacy.sharding.guards.mysql:MySqlGuards",
    sqlalchemy="primacy.integrations.sharded.mysql",
    sqlglot="mysql",
    unreserved_words="GLOB ILIKE NOTNULL TABLESAMPLE",
    name_quote="`",
    failing_condition="~0 + LENGTH(CONCAT('{message}', CHAR_LENGTH({column})))",
    exact_form="CAST(({}) AS BINARY)",
    time_query="SELECT CAST(@@timestamp AS DECIMAL(20, 6))",
    is_mysql=True,
    castable_key_kinds=("date", "time"),
)

DIALECTS: Mapping[str, Dialect] = {
    "sqlite": _SQLITE,
    "postgresql": _POSTGRESQL,
    "mysql": _MYSQL,
    "mariadb": replace(
        _MYSQL,
        url_schemes=("mysql", "mariadb"),
        gate="primacy.sharding.transactions.gates.mysql:MariaDbGate",
    ),
}


def engine_of_scheme(scheme: str) -> str | None:
    """Return the name of the first engine whose shards may have this URL scheme."""
    return next((name for name, each in DIALECTS.items() if scheme in each.url_schemes), None)
