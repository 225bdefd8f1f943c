"""Makes PostgreSQL refuse the use of an unsharded table on the shards that lack its rows.

The server simplifies the expressions of a table's extended statistics whenever it plans a scan of
the table, for any user and however the table was reached. A guard is such an expression: a call of
an immutable function that raises an error. An INSERT scans nothing, so a trigger refuses it.
"""

from contextlib import suppress

from primacy.errors import Rejected
from primacy.sharding.guards.base import Guards, guard_name
from primacy.sharding.query.catalog.model import Relation
from primacy.sharding.query.sql.lexer import postgresql_literal
from primacy.sqlwire.shards import GUARD_HINT, GUARD_MESSAGE

_TRIGGER = "_primacy_shard_guard"
_FUNCTIONS = rf"""
CREATE OR REPLACE FUNCTION primacy_shard.refuse(name text, root text) RETURNS boolean
LANGUAGE plpgsql IMMUTABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    stack text;
    caller text;
    maintenance text := '\s*(?:(?:--[^\n\r]*[\n\r]|/\*(?:[^*]|\*(?!/))*\*/)\s*)*'
        '(?:ALTER|ANALY[SZ]E|CLUSTER|CREATE\s+(?:UNIQUE\s+)?INDEX|REINDEX|TRUNCATE|VACUUM)\M';
BEGIN
    GET DIAGNOSTICS stack = PG_CONTEXT;
    caller := regexp_replace(stack, '^(?:[^\n]*primacy_shard\.refuse[^\n]*\n?)+', '');
    -- Maintenance, and pg_dump and the mover, which turn row security off.
    IF caller = '' AND (coalesce(current_query() ~* ('^' || maintenance), true)
        OR current_setting('row_security') = 'off') THEN RETURN false; END IF;
    IF caller ~* ('^[^"«»\n]*["«»]' || maintenance) THEN RETURN false; END IF;
    -- The query with which a foreign key looks for children. The first shard has those.
    IF caller ~ '^[^\n]* ONLY "[^\n]* OPERATOR\(' OR caller ~ '^[^\n]*\$1\S* OPERATOR\('
    THEN RETURN false; END IF;
    -- A guard is void once its table has been renamed or attached, or LIKE has copied it.
    IF coalesce(pg_partition_root(to_regclass(name)), to_regclass(name)) = to_regclass(root)
        AND (SELECT count(*) FROM pg_statistic_ext WHERE strpos(
            pg_get_expr(stxexprs, stxrelid), 'refuse(' || quote_literal(name)) > 0) < 2
    THEN
        RAISE feature_not_supported USING
            MESSAGE = format('{GUARD_MESSAGE.format("%s")}', name), HINT = '{GUARD_HINT}';
    END IF;
    RETURN false;
END $$;
CREATE OR REPLACE FUNCTION primacy_shard.refuse_insert() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN PERFORM primacy_shard.refuse(TG_ARGV[0], TG_ARGV[1]); RETURN NULL; END $$;
GRANT EXECUTE ON FUNCTION primacy_shard.refuse, primacy_shard.refuse_insert TO PUBLIC;
DO $$
DECLARE
    owner regrole := nspowner FROM pg_catalog.pg_namespace WHERE nspname = 'primacy_shard';
BEGIN
    EXECUTE 'ALTER FUNCTION primacy_shard.refuse OWNER TO ' || owner;
    EXECUTE 'ALTER FUNCTION primacy_shard.refuse_insert OWNER TO ' || owner;
END $$
"""
"""The functions that the guards call. They are given to the owner of their schema.

`refuse` raises the error for the table `name`, whose partition root is `root`. It reads the call
stack to let maintenance commands, dumps, moves and foreign key checks pass.
"""
_EXISTING = f"""
SELECT n.nspname || '.' || relname, stxname || CASE WHEN EXISTS (SELECT FROM pg_trigger
    WHERE tgrelid = stxrelid AND tgname = '{_TRIGGER}' AND tgenabled IN ('O', 'A'))
    THEN '' ELSE ' without its trigger' END, format(
    'DROP STATISTICS %s.%I; DROP TRIGGER IF EXISTS {_TRIGGER} ON %I.%I',
    stxnamespace::regnamespace, stxname, n.nspname, relname)
FROM pg_statistic_ext s JOIN pg_class c ON c.oid = stxrelid
  JOIN pg_namespace n ON n.oid = relnamespace
  JOIN pg_depend ON (classid, objid, refclassid) = (s.tableoid, s.oid, 'pg_proc'::regclass)
WHERE refobjid = to_regprocedure('primacy_shard.refuse(text, text)')"""
"""For each guard: its table, its name, and the SQL that drops it.

A guard whose trigger has been disabled is listed under another name, so that it is replaced.
"""


class PostgresGuards(Guards):
    _has_functions = False

    def existing(self) -> dict[tuple[str, str], str]:
        rows = self.session.query(_EXISTING)
        return {(table.removeprefix("public."), name): drop for table, name, drop in rows}

    def has_rows(self, relation: Relation) -> bool:
        table = self._qualified(relation.name)
        [(size,)] = self.session.query("SELECT pg_relation_size(%s::regclass)", (table,))
        return bool(size and self.session.query(f"SELECT 1 FROM ONLY {table} LIMIT 1"))

    def create(self, relation: Relation) -> str:
        if not self._has_functions:
            with suppress(Rejected):  # Release 0.3.0 may have left them to another user.
                self.session.execute(_FUNCTIONS)
            self._has_functions = True
        table = self._qualified(relation.name)
        root = self._qualified(relation.parent or relation.name)
        arguments = f"{postgresql_literal(table)}, {postgresql_literal(root)}"
        return (
            f"CREATE STATISTICS primacy_shard.{guard_name(relation)}"
            f" ON (primacy_shard.refuse({arguments})) FROM {table};"
            f" CREATE OR REPLACE TRIGGER {_TRIGGER} BEFORE INSERT ON {table}"
            f" EXECUTE FUNCTION primacy_shard.refuse_insert({arguments})"
        )

    def _qualified(self, name: str) -> str:
        parts = name.split(".", 1) if "." in name else ["public", name]
        return ".".join(map(self.session.quote, parts))
