"""The statements that check and raise the fences of a PostgreSQL shard. No I/O.

The fence is an empty view whose name contains its version. A statement names the view in a WITH
query that it never uses, which costs nothing to execute but locks the view until the transaction
ends. Raising the fence renames the view: that waits for those locks, and the old name then fails.

The schema fence is a function that is named and renamed likewise. Using it takes no lock.

A *fence* is the lowest version of the shard map that the shard serves.

A write also has to pass the shard's *gate* (`transactions/gates/postgresql.py`), as late as it can,
because consistent reads wait from then until its commit. A transaction locks the gate in the
request that has its COMMIT. A single statement gets a second WITH query, which inserts no rows into
the table `gate_entry`. The server runs that last, and its trigger locks the gate.
"""

import re
from functools import lru_cache
from typing import NamedTuple

from primacy.sharding.sessions.base import EVICT_AFTER_S
from primacy.sharding.sessions.qualified import qualified
from primacy.sqlwire.lexer import syntax

SCHEMA = "primacy_shard"
FENCE_VIEW = f"{SCHEMA}.fence_"
_FUNCTION = f"{SCHEMA}.schema_"
_SYNTAX = syntax("postgresql")
_SPACE = f"(?:{_SYNTAX.space}|{_SYNTAX.comment})*+"
_START = re.compile(
    rf"{_SPACE}(?:(WITH\b{_SPACE}(?:RECURSIVE\b|(?=[\w\"])))|(?:SELECT|INSERT|UPDATE|DELETE)\b)",
    re.IGNORECASE | re.DOTALL,
)
"""The start of a statement that can have a WITH clause. It captures an existing WITH."""
SCHEMA_FENCE = qualified(f"""(SELECT max(substr(proname::text, 8)::bigint) FROM pg_proc
WHERE (proname >= 'schema_0') AND (proname < 'schema_:')
AND (pronamespace = '{SCHEMA}'::regnamespace::oid))""")
"""The number in the name of the function `schema_N`. The colon sorts after the digits.

It is NULL on an old shard that lacks the function.
"""
_HAS_ENTRY = f"pg_catalog.to_regclass('{SCHEMA}.gate_entry') IS NOT NULL"
READ = f"SELECT version, {SCHEMA_FENCE}, {_HAS_ENTRY} FROM {SCHEMA}.fence"
LOCK_GATE = f"LOCK TABLE {SCHEMA}.gate IN ROW EXCLUSIVE MODE"
STAMP_GATE = qualified(
    f"nextval('{SCHEMA}.gate_stamp') WHERE pg_current_xact_id_if_assigned() IS NOT NULL"
    " AND (current_setting('transaction_read_only') = 'off')"
)
"""Follows SELECT or PERFORM, and changes the gate's stamp if the transaction has written."""
_ENTER_GATE = f", _primacy_gate AS (INSERT INTO {SCHEMA}.gate_entry SELECT WHERE false)"
CREATE_GATE = f"""
IF NOT {_HAS_ENTRY} THEN
    CREATE TABLE IF NOT EXISTS {SCHEMA}.gate () WITH (autovacuum_enabled = false);
    CREATE TABLE {SCHEMA}.gate_entry (CHECK (false)) WITH (autovacuum_enabled = false);
    CREATE SEQUENCE IF NOT EXISTS {SCHEMA}.gate_stamp;
    GRANT SELECT, UPDATE ON {SCHEMA}.gate, {SCHEMA}.gate_stamp TO PUBLIC;
    GRANT SELECT, INSERT ON {SCHEMA}.gate_entry TO PUBLIC;
    CREATE OR REPLACE FUNCTION {SCHEMA}.enter_gate() RETURNS trigger LANGUAGE plpgsql
    AS $gate$ BEGIN {LOCK_GATE}; PERFORM {STAMP_GATE}; RETURN NULL; END $gate$;
    CREATE TRIGGER gate AFTER INSERT ON {SCHEMA}.gate_entry EXECUTE FUNCTION {SCHEMA}.enter_gate();
    ALTER TABLE {SCHEMA}.gate_entry ENABLE ALWAYS TRIGGER gate;
END IF;
"""
"""PL/pgSQL that creates what the commits of one shard need to pass the gate."""
INSTALL = f"""
DO $$ BEGIN
PERFORM pg_advisory_xact_lock(hashtext('{SCHEMA}'));
IF to_regclass('{SCHEMA}.fence') IS NULL THEN
    CREATE SCHEMA IF NOT EXISTS {SCHEMA};
    CREATE TABLE {SCHEMA}.fence (version bigint PRIMARY KEY);
    INSERT INTO {SCHEMA}.fence VALUES (0);
    CREATE VIEW {FENCE_VIEW}0 AS SELECT;
    CREATE TABLE {SCHEMA}.decisions (
        id text COLLATE "C" PRIMARY KEY, committed smallint NOT NULL, decided_s bigint NOT NULL);
    GRANT USAGE ON SCHEMA {SCHEMA} TO PUBLIC;
    GRANT SELECT ON {SCHEMA}.fence, {FENCE_VIEW}0 TO PUBLIC;
END IF;
{CREATE_GATE}
END $$
"""
RAISE = f"""
DO $$ DECLARE old bigint; BEGIN
SET LOCAL lock_timeout = {{1:d}};
SET LOCAL search_path = pg_catalog, pg_temp;
SELECT version INTO old FROM {SCHEMA}.fence FOR UPDATE;
UPDATE {SCHEMA}.fence SET version = greatest(old, {{0:d}});
IF old < {{0:d}} THEN
    EXECUTE 'ALTER VIEW {FENCE_VIEW}' || old || ' RENAME TO fence_{{0:d}}';
END IF;
END $$
"""
"""Raises the fence. Format it with the new version and a lock timeout in milliseconds."""
EVICT = f"""
SELECT pg_terminate_backend(pid) FROM pg_locks JOIN pg_stat_activity USING (pid)
WHERE relation = (SELECT to_regclass('{FENCE_VIEW}' || version) FROM {SCHEMA}.fence)
AND datname = current_database() AND pid <> pg_backend_pid()
AND xact_start < clock_timestamp() - interval '{EVICT_AFTER_S} s'
AND wait_event IS DISTINCT FROM 'SyncRep'
"""
"""Disconnects old transactions that hold the fence, except commits that wait for replicas."""
MAY_RAISE = qualified(
    "SELECT pg_has_role(SESSION_USER, relowner, 'USAGE') FROM pg_class"
    f" WHERE oid = '{SCHEMA}.fence'::regclass::oid"
)
RAISE_SCHEMA_FENCE = f"""
DO $$ DECLARE old bigint; BEGIN
SET LOCAL search_path = pg_catalog, pg_temp;
UPDATE {SCHEMA}.fence SET version = version;
old := {SCHEMA_FENCE};
IF old IS NULL THEN
    CREATE FUNCTION {_FUNCTION}{{0:d}}() RETURNS void LANGUAGE sql STABLE AS '';
    GRANT EXECUTE ON FUNCTION {_FUNCTION}{{0:d}} TO PUBLIC;
    EXECUTE 'ALTER FUNCTION {_FUNCTION}{{0:d}} OWNER TO '
        || (SELECT nspowner::regrole FROM pg_namespace WHERE nspname = '{SCHEMA}');
ELSIF old < {{0:d}} THEN
    EXECUTE 'ALTER FUNCTION {_FUNCTION}' || old || ' RENAME TO schema_{{0:d}}';
END IF;
END $$
"""
"""The UPDATE makes concurrent callers take turns, and the commit wait for replicas."""


class Fences(NamedTuple):
    """The versions in the names of a shard's view and function."""

    view: int
    function: int | None
    has_gate_entry: bool = False
    """False until agents of this release have prepared the shard."""

    @property
    def version(self) -> int:
        return max(self.view, self.function or 0)

    def around(self, begin: str) -> list[str]:
        """The statements that start a transaction, none of which takes its snapshot."""
        statements = [begin, f"LOCK TABLE {FENCE_VIEW}{self.view} IN ACCESS SHARE MODE"]
        if self.function is None:
            return statements
        check = f"SELECT '{_FUNCTION}{self.function}'::pg_catalog.regproc"
        return ["BEGIN ISOLATION LEVEL READ COMMITTED", check, "COMMIT", *statements]


def is_stale(sqlstate: str | None, message: str) -> bool:
    """Whether an error says that a fence has been renamed."""
    return (sqlstate == "42P01" and FENCE_VIEW in message) or (
        sqlstate == "42883" and _FUNCTION in message
    )


def with_fence(sql: str, fences: Fences, version: int, *, write: bool = False) -> str:
    """Add the check of the fences to a statement. Returns "" if it cannot have a WITH clause.

    The map version is part of the text, so that no prepared statement outlives a schema change.
    """
    start = _START.match(sql)
    if start is None or (write and not fences.has_gate_entry):
        return ""
    call = "" if fences.function is None else f"{_FUNCTION}{fences.function}() "
    check = f"_primacy_map_{version} AS (SELECT {call}FROM {FENCE_VIEW}{fences.view})"
    check += _ENTER_GATE if write else ""
    return f"{start[0]} {check}, {sql[start.end() :]}" if start[1] else f"WITH {check} {sql}"


with_fence_cached = lru_cache(maxsize=2000)(with_fence)
