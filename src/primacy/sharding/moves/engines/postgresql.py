"""Moving rows on PostgreSQL. Values travel as text, which every type can read back.

`base.py` describes the methods. A batch is sent as one array for each column, which the statement
unnests and casts to the column's type. The mover writes with `session_replication_role = replica`,
so that triggers and foreign keys do not act on rows that only change their shard. It turns row
security off, so that a policy causes an error instead of hiding rows that would then be left
behind.

During a move, triggers *capture* the changed rows: they write each one's *identity*, its primary
key or else its shard key, to a *log* table. A *key list* is a table of the shard keys whose rows a
shard holds but does not own. The *token* table has one row, which keeps a former mover from
writing.
"""

from collections.abc import Sequence
from typing import Any

from primacy.errors import Rejected
from primacy.sharding.map.model import Column, Table
from primacy.sharding.moves.engines.base import (
    IDLE_LIMIT_S,
    MOVE_PREFIX,
    Row,
    TriggerRows,
    identity,
    stored,
    unmovable,
)
from primacy.sharding.query.catalog import Catalog
from primacy.sharding.query.sql.lexer import postgresql_literal
from primacy.sharding.sessions.qualified import qualified

_AS_REPLICA = "SET session_replication_role = replica"
_TRY_AS_REPLICA = "SELECT pg_catalog.set_config('session_replication_role', 'replica', true)"
"""Tests the privilege for `_AS_REPLICA`. The setting ends with the statement."""
_OWN_ROLE = """
SELECT rolname, rolsuper OR rolbypassrls, current_setting('server_version_num')::int
FROM pg_roles WHERE rolname = current_user"""
_FORCED = qualified("""
SELECT nspname || '.' || relname FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace
WHERE relrowsecurity AND relforcerowsecurity""")
"""The tables whose row security applies even to their owner."""
_PRIVATE = "ENABLE ROW LEVEL SECURITY"
"""Hides the rows of a move's own tables from other users.

Default privileges and `pg_read_all_data` would otherwise let them in.
"""
_INHERITANCE = qualified("""
SELECT nspname || '.' || c.relname FROM pg_inherits
  JOIN pg_class parent ON parent.oid = inhparent AND parent.relkind = 'r'
  JOIN pg_class c ON c.oid = inhparent OR c.oid = inhrelid
  JOIN pg_namespace n ON n.oid = c.relnamespace""")
_LEFTOVERS = qualified(f"""
SELECT concat('DROP FUNCTION IF EXISTS ', oid::regprocedure, ' CASCADE') FROM pg_proc
WHERE starts_with(proname, '{MOVE_PREFIX}') UNION ALL
SELECT concat('DROP TABLE IF EXISTS ', oid::regclass) FROM pg_class
WHERE starts_with(relname, '{MOVE_PREFIX}') AND relkind = 'r' ORDER BY 1""")


class PostgresRows(TriggerRows):
    schema = "primacy_shard."
    _settings = (
        (
            "SET TimeZone = UTC; SET DateStyle = ISO; SET IntervalStyle = postgres;"
            " SET extra_float_digits = 3; SET row_security = off; SET statement_timeout = 0;"
            " SET lock_timeout = '2s'; SET default_transaction_isolation = 'read committed';"
            " SET jit = off; SET random_page_cost = 1; SET synchronous_commit = on;"
            f" SET idle_in_transaction_session_timeout = '{IDLE_LIMIT_S}s'"
        ),
    )
    _random = "pg_catalog.random()::numeric"
    _size = qualified("SELECT pg_database_size(current_database())")
    _insert_new = "INSERT INTO {} {} ON CONFLICT DO NOTHING"

    def name(self, table: Table) -> str:
        parts = table.name.split(".", 1) if "." in table.name else ["public", table.name]
        return ".".join(map(self.quote, parts))

    def insert(self, table: Table, rows: Sequence[Row]) -> None:
        columns = stored(table)
        source, values = self._values(columns, rows)
        into = f"{self.name(table)} ({self._inputs(columns, '')})"
        self.session.execute(f"INSERT INTO {into} OVERRIDING SYSTEM VALUE {source}", values)

    def _long_query(self, sql: str, values: Row = ()) -> list[Row]:
        try:
            return super()._long_query(sql, values)
        except Rejected as error:
            if "row-level security" not in error.what:
                raise
            raise Rejected(
                f"the shard's user cannot read all rows: {error.what}",
                hint="Use ALTER TABLE ... NO FORCE ROW LEVEL SECURITY and another user for the"
                " application, or give the user in the shard's URL BYPASSRLS.",
            ) from error

    def _output(self, name: str, _type: str) -> str:
        """Return the expression that reads a column in the type in which it travels."""
        return f"{name}::{_carrier(_type)}"

    def _marks(self, columns: Sequence[Column]) -> str:
        return f"({', '.join(_cast('%s', each) for each in columns)})"

    def _values(self, columns: Sequence[Column], rows: Sequence[Row]) -> tuple[str, list[Any]]:
        """Return a query that yields these rows, and its parameters: one array for each column."""
        names = [f"c{n}" for n in range(len(columns))]
        arrays = ", ".join(f"pg_catalog.unnest(%s::{_carrier(each.type)}[])" for each in columns)
        casts = ", ".join(map(_cast, names, columns, strict=False))
        sql = f"SELECT {casts} FROM ROWS FROM ({arrays}) AS u ({', '.join(names)})"
        return sql, [list(each) for each in zip(*rows, strict=True)]

    def missing_privileges(self, catalog: Catalog, tables: Sequence[Table]) -> list[str]:
        """Return the statements that an administrator must run before the tables can be moved."""
        [(user, bypasses_row_security, version)] = self.session.query(qualified(_OWN_ROLE))
        remedies = []
        forced_tables = {name.removeprefix("public.") for (name,) in self.session.query(_FORCED)}
        if not bypasses_row_security and any(each.name in forced_tables for each in tables):
            remedies.append(f"ALTER ROLE {self.quote(user)} BYPASSRLS;")
        try:
            if _with_checks(catalog, tables):
                self.session.query(_TRY_AS_REPLICA)
        except Rejected:
            grant = "GRANT SET ON PARAMETER session_replication_role TO {};"
            remedy = grant if version >= 150_000 else "ALTER ROLE {} SUPERUSER;"
            remedies.append(remedy.format(self.quote(user)))
        return remedies

    def bypass_checks(self, catalog: Catalog, tables: Sequence[Table]) -> None:
        """Keep triggers and foreign keys from acting on the mover's writes, or raise `Rejected`.

        The privilege for that is required only if the tables have any. Inheritance is refused.
        """
        names = {each.name for each in tables}
        for (full_name,) in self.session.query(_INHERITANCE):
            if (name := full_name.removeprefix("public.")) in names:
                hint = "Use declarative partitioning, or ALTER TABLE ... NO INHERIT."
                raise unmovable(name, "it takes part in table inheritance", hint)
        affected = _with_checks(catalog, tables)
        try:
            self.session.query(_AS_REPLICA)
        except Rejected as error:
            if affected:
                raise unmovable(
                    affected[0],
                    f"its foreign keys and triggers cannot be suspended: {error.what}",
                    "On each shard, run GRANT SET ON PARAMETER session_replication_role TO the"
                    " user in the shard's URL.",
                ) from error
        else:
            self._configure(_AS_REPLICA)

    def create_token(self, name: str) -> None:
        with self.session.transaction():
            super().create_token(name)
            self.session.execute(f"ALTER TABLE {name} {_PRIVATE}")

    def create_key_list(self, name: str, table: Table) -> None:
        """Create a key list that every user may read, as their queries must during a move.

        A policy shows each user only the keys of the rows that it may see in the table itself.
        """
        if self.session.query("SELECT pg_catalog.to_regclass(%s)", (name,))[0][0]:
            return
        source, key = self.name(table), self.quote(table.key)
        has_policies = f"pg_catalog.row_security_active({postgresql_literal(source)}::regclass)"
        unqualified_name = name.removeprefix(self.schema)
        self.session.execute(
            f"""CREATE TABLE {name} AS SELECT {key} AS k FROM {source} WITH NO DATA;
            CREATE UNIQUE INDEX {unqualified_name}_k ON {name} (k);
            ALTER TABLE {name} {_PRIVATE};
            CREATE POLICY {unqualified_name} ON {name} FOR SELECT USING (NOT (SELECT {has_policies})
                OR EXISTS (SELECT FROM {source} AS t WHERE t.{key} = {unqualified_name}.k));
            GRANT SELECT ON {name} TO PUBLIC""",
            (),
        )

    def captures(self, log: str, table: Table) -> bool:
        """Whether the trigger of `capture` still exists, and is enabled ALWAYS."""
        sql = (
            "SELECT FROM pg_catalog.pg_trigger"
            " WHERE tgname = %s AND tgrelid = %s::regclass AND tgenabled = 'A'"
        )
        names = log.removeprefix(self.schema), self.name(table).replace("%%", "%")
        return bool(self.session.query(qualified(sql), names))

    def capture(self, log: str, table: Table, catalog: Catalog) -> list[str]:  # noqa: ARG002 - cascades fire triggers.
        """Return repeatable statements that make the table `log` collect changed identities."""
        columns = identity(table)
        trigger = log.removeprefix(self.schema)
        old = self._inputs(columns, "OLD.")
        new = self._inputs(columns, "NEW.")
        return [
            f"""CREATE TABLE IF NOT EXISTS {log} AS
                SELECT {self._inputs(columns)} FROM {self.name(table)} AS t WITH NO DATA;
            ALTER TABLE {log} ADD IF NOT EXISTS _primacy_n bigserial PRIMARY KEY, {_PRIVATE};
            CREATE OR REPLACE FUNCTION {log}() RETURNS trigger LANGUAGE plpgsql
            SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS ${trigger}$ BEGIN
                IF TG_OP = 'TRUNCATE' THEN RAISE 'rows of this table are being moved'; END IF;
                IF TG_OP <> 'INSERT' THEN INSERT INTO {log} VALUES ({old}); END IF;
                IF TG_OP <> 'DELETE' AND ROW({new})::text <> ROW({old})::text THEN
                    INSERT INTO {log} VALUES ({new});
                END IF;
                RETURN NULL;
            END ${trigger}$;
            REVOKE ALL ON FUNCTION {log}() FROM PUBLIC;
            CREATE OR REPLACE TRIGGER {trigger} AFTER INSERT OR UPDATE OR DELETE
                ON {self.name(table)} FOR EACH ROW EXECUTE FUNCTION {log}();
            CREATE OR REPLACE TRIGGER {trigger}_t BEFORE TRUNCATE
                ON {self.name(table)} EXECUTE FUNCTION {log}();
            ALTER TABLE {self.name(table)} ENABLE ALWAYS TRIGGER {trigger}"""
        ]

    def leftovers(self) -> list[str]:
        """Return the statements that drop all functions and tables of earlier moves."""
        return [sql for (sql,) in self.session.query(_LEFTOVERS)]


def _carrier(declared: str) -> str:
    """The type in which a column's values travel."""
    return "bytea" if declared == "bytea" else "text"


def _cast(value: str, column: Column) -> str:
    return f"{value}::{column.type.replace('%', '%%')}"


def _with_checks(catalog: Catalog, tables: Sequence[Table]) -> list[str]:
    """The relations whose triggers or foreign keys would act on a move of these tables."""
    names = {each.name for each in tables}
    return [
        each.name
        for each in catalog.relations.values()
        if ((each.parent or each.name) in names and (each.triggers or each.foreign_keys))
        or any(key.parent in names for key in each.foreign_keys)
    ]
