"""The guards of PostgreSQL.

The server simplifies the expressions of a table's extended statistics whenever it plans a scan of
the table, for any user and however the table was reached. A guard is such an expression: a call of
an immutable function that raises an error. INSERT and TRUNCATE scan nothing, so a trigger refuses
them. Only `COPY table TO` has neither a plan nor a trigger, and is left to the shard's router.
"""

from contextlib import suppress

from primacy.errors import Rejected
from primacy.sharding.guards.base import Guards, Kind, guard_name
from primacy.sharding.query.catalog.model import Relation
from primacy.sharding.query.sql.lexer import postgresql_literal
from primacy.sqlwire.shards import (
    GUARD_HINT,
    GUARD_MESSAGE,
    IS_ONE_SHARD,
    ONE_SHARD_HINT,
    ONE_SHARD_SETTING,
)

_TRIGGER = "_primacy_shard_guard"
_COMMENTS = r"\s*(?:(?:--[^\n\r]*[\n\r]|/\*(?:[^*]|\*(?!/))*\*/)\s*)*"
_MAINTENANCE = r"ALTER|ANALY[SZ]E|CLUSTER|CREATE\s+(?:UNIQUE\s+)?INDEX|REINDEX|VACUUM"
_GIVE_TO_OWNER = """
GRANT EXECUTE ON FUNCTION primacy_shard.{0}, primacy_shard.{1} TO PUBLIC;
DO $$
DECLARE
    owner regrole := nspowner FROM pg_catalog.pg_namespace WHERE nspname = 'primacy_shard';
BEGIN
    EXECUTE 'ALTER FUNCTION primacy_shard.{0} OWNER TO ' || owner;
    EXECUTE 'ALTER FUNCTION primacy_shard.{1} OWNER TO ' || owner;
END $$"""
_FUNCTIONS = rf"""
CREATE OR REPLACE FUNCTION primacy_shard.refuse(name text, root text) RETURNS boolean
LANGUAGE plpgsql IMMUTABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    stack text;
    caller text;
    maintenance text := '{_COMMENTS}(?:{_MAINTENANCE}|TRUNCATE)\M';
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
{_GIVE_TO_OWNER.format("refuse", "refuse_insert")}
"""
"""The functions for the guards of unsharded tables, given to the owner of their schema.

`refuse` raises the error for the table `name`, whose partition root is `root`. It reads the call
stack to let maintenance commands, dumps, moves and foreign key checks pass.
"""
_RAISE = (
    "RAISE feature_not_supported USING MESSAGE = pg_catalog.concat({}, ', or the gateway'),"
    f" HINT = '{ONE_SHARD_HINT.format(f'SET {ONE_SHARD_SETTING} = on')}'"
)
_ONE_SHARD_FUNCTIONS = rf"""
CREATE OR REPLACE FUNCTION primacy_shard.refuse_scan(message pg_catalog.text) RETURNS boolean
LANGUAGE plpgsql IMMUTABLE PARALLEL SAFE AS $$
BEGIN
    IF {IS_ONE_SHARD} THEN RETURN false; END IF;
    IF pg_catalog.current_query() OPERATOR(pg_catalog.!~*)
        '^{_COMMENTS}(?:{_MAINTENANCE})\M[^;]*[;\s]*$'
    THEN {_RAISE.format("message")}; END IF;
    RETURN false;
END $$;
CREATE OR REPLACE FUNCTION primacy_shard.refuse_write() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN {_RAISE.format("TG_ARGV[0]")}; END $$;
{_GIVE_TO_OWNER.format("refuse_scan", "refuse_write")}
"""
"""Those of the other guards. A lone maintenance command passes, and autovacuum, which has no query.

Every plan calls `refuse_scan`, so it has no costly SET clause, and runs with its caller's rights.
"""
_EXISTING = f"""
SELECT n.nspname || '.' || relname, name, removal || format(' ON %I.%I', n.nspname, relname)
FROM (
  SELECT stxrelid, stxname || CASE WHEN refobjid = to_regproc('primacy_shard.refuse')
      AND NOT EXISTS (SELECT FROM pg_trigger
        WHERE tgrelid = stxrelid AND tgname = '{_TRIGGER}' AND tgenabled IN ('O', 'A'))
      THEN ' without its trigger' ELSE '' END,
    format('DROP STATISTICS %s.%I; DROP TRIGGER IF EXISTS {_TRIGGER}', stxnamespace::regnamespace,
      stxname)
  FROM pg_statistic_ext s
    JOIN pg_depend ON (classid, objid, refclassid) = (s.tableoid, s.oid, 'pg_proc'::regclass)
  WHERE refobjid IN (to_regproc('primacy_shard.refuse'), to_regproc('primacy_shard.refuse_scan'))
  UNION ALL
  SELECT tgrelid, tgname || CASE WHEN tgenabled IN ('O', 'A') THEN '' ELSE ' disabled' END,
    format('DROP TRIGGER %I', tgname)
  FROM pg_trigger WHERE tgfoid = to_regproc('primacy_shard.refuse_write')
) AS found (id, name, removal)
  JOIN pg_class c ON c.oid = id JOIN pg_namespace n ON n.oid = relnamespace
WHERE relpersistence <> 't'"""
"""For each object of a guard: its table, its name, and the SQL that drops it.

One whose trigger has been disabled is listed under another name, so that it is replaced.
"""


class PostgresGuards(Guards):
    def existing(self) -> dict[tuple[str, str], str]:
        rows = self.session.query(_EXISTING)
        return {(table.removeprefix("public."), name): drop for table, name, drop in rows}

    def has_rows(self, relation: Relation) -> bool:
        table = self._qualified(relation.name)
        [(size,)] = self.session.query("SELECT pg_relation_size(%s::regclass)", (table,))
        return bool(size and self.session.query(f"SELECT 1 FROM ONLY {table} LIMIT 1"))

    def install(self, kind: Kind) -> None:
        with suppress(Rejected):  # On an old shard, another user may own them.
            self.session.execute(_FUNCTIONS if kind is Kind.ABSENT else _ONE_SHARD_FUNCTIONS)

    def objects(self, relation: Relation, kind: Kind) -> dict[str, str]:
        name, table = guard_name(relation, kind), self._qualified(relation.name)
        statistics = f"CREATE STATISTICS primacy_shard.{name} ON (primacy_shard."
        if kind is Kind.ABSENT:
            root = self._qualified(relation.parent or relation.name)
            arguments = f"{postgresql_literal(table)}, {postgresql_literal(root)}"
            return {
                name: f"{statistics}refuse({arguments})) FROM {table};"
                f" CREATE OR REPLACE TRIGGER {_TRIGGER} BEFORE INSERT ON {table}"
                f" EXECUTE FUNCTION primacy_shard.refuse_insert({arguments})"
            }
        message = postgresql_literal(kind.message.format(relation.name))
        events = "INSERT OR TRUNCATE" + (" OR UPDATE OR DELETE" if kind is Kind.COPY else "")
        trigger = {
            f"{name}_write": f"CREATE TRIGGER {name}_write BEFORE {events} ON {table}"
            f" WHEN (({IS_ONE_SHARD}) IS NOT TRUE)"
            f" EXECUTE FUNCTION primacy_shard.refuse_write({message});"
            # This fails for a user who could create the trigger, but could not drop it again.
            f" COMMENT ON TRIGGER {name}_write ON {table} IS NULL"
        }
        scan = {name: f"{statistics}refuse_scan({message})) FROM {table}"}
        return trigger if kind is Kind.COPY else trigger | scan

    def _qualified(self, name: str) -> str:
        parts = name.split(".", 1) if "." in name else ["public", name]
        return ".".join(map(self.session.quote, parts))
