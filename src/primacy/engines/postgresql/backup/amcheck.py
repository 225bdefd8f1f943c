"""Checks tables and indexes with the library of PostgreSQL's extension amcheck.

Its functions are declared as temporary ones, so that a live database is left as it was. amcheck
runs the functions of an index as the table's owner, and nothing that they do counts as damage.

`check` examines one restored database in single-user mode. That mode prints results as text, so
each line of the result is one word: fields joined by `_`, with names and messages in hexadecimal.
`look_up` repeats the check of each faulty object in the live database, for `backup/faults.py`.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from primacy.engines.archiving import Fault, Presence
from primacy.engines.postgresql.backup.scratch import ScratchServer
from primacy.engines.postgresql.connection import find_primary, peer_pool
from primacy.engines.postgresql.settings import PostgresSettings
from primacy.engines.programs import ProgramFailed
from primacy.errors import Unavailable

FAULTS_MAX = 20

_IS_AVAILABLE = "SELECT count(*) AS result FROM pg_available_extensions WHERE name = 'amcheck'"
_FUNCTIONS = r"""
SET check_function_bodies = off;
CREATE FUNCTION pg_temp.bt_index_check(regclass, bool) RETURNS void
LANGUAGE c STRICT AS '$libdir/amcheck';
CREATE FUNCTION pg_temp.verify_heapam(regclass, bool, bool, text, int8, int8,
  OUT int8, OUT int4, OUT int4, OUT msg text) RETURNS SETOF record LANGUAGE c AS '$libdir/amcheck';
DO $$ BEGIN
  IF current_setting('server_version_num')::int >= 180000 THEN
    CREATE FUNCTION pg_temp.gin_index_check(regclass) RETURNS void
    LANGUAGE c STRICT AS '$libdir/amcheck';
  END IF;
END $$;
CREATE FUNCTION pg_temp.fault(relation regclass, method name, with_toast bool) RETURNS text
LANGUAGE plpgsql SET exit_on_error = off SET log_min_messages = fatal AS $$
DECLARE fault text; context text;
BEGIN
  CASE method
  WHEN 'btree' THEN PERFORM pg_temp.bt_index_check(relation, true);
  WHEN 'gin' THEN PERFORM pg_temp.gin_index_check(relation);
  WHEN 'values' THEN
    EXECUTE format('COPY %s TO %L', relation, '/dev/null');
    IF EXISTS (SELECT FROM pg_attribute WHERE attrelid = relation AND attgenerated = 's')
    THEN RETURN NULL; END IF;
  ELSE SELECT msg INTO fault
    FROM pg_temp.verify_heapam(relation, true, with_toast, 'none'::text, NULL::int8, NULL::int8);
  END CASE;
  RETURN coalesce(fault, '');
EXCEPTION
  WHEN data_corrupted OR index_corrupted THEN
    GET STACKED DIAGNOSTICS context = PG_EXCEPTION_CONTEXT;
    RETURN CASE WHEN method = 'values' OR context !~ '\n.*\n' THEN SQLERRM END;
  WHEN OTHERS OR query_canceled OR assert_failure THEN RETURN NULL;
END $$;
"""
"""Defines `pg_temp.fault`, which returns a relation's damage, '' if it has none, or NULL.

`method` is the relation's access method, or `values`, which is this module's own:

- `btree`: `bt_index_check` with `heapallindexed`, so that every row must have its index entry.
- `gin`: `gin_index_check`, which exists from PostgreSQL 18.
- `heap`: `verify_heapam(relation, on_error_stop, check_toast, skip, startblock, endblock)`. It
  reads all blocks, up to the first fault.
- `values`: reads every value of a table with COPY, and without amcheck. COPY plans no query, which
  would run a user's functions as the superuser. It leaves out generated columns, so it cannot show
  that a table with those is intact.

NULL means that it could not be checked, as with a missing library or the lock of a prepared
transaction. It is also the result if a user's function has raised the error. `context !~` tests for
that: amcheck's own error has at most two lines of context, and such a function adds a third.
`exit_on_error` is off so that errors can be caught, and messages are hidden because those of a
user's function could pass for results."""

_SORTS_DIFFERENTLY = """
EXISTS (SELECT FROM pg_collation WHERE oid = ANY (indcollation::oid[])
  AND CASE WHEN collversion IS NOT NULL THEN collversion <> pg_collation_actual_version(oid) END)
OR 100 = ANY (indcollation::oid[]) AND EXISTS (SELECT FROM pg_database
  WHERE datname = current_database()
  AND datcollversion <> pg_database_collation_actual_version(oid))
"""
"""Whether this host has another version of a collation than the one that built an index.

The OID 100 stands for the database's default collation.
"""

_IS_CHECKABLE = """
c.oid >= 16384 AND relpersistence = 'p' AND relnamespace::regnamespace::text <> 'primacy'
AND (relkind IN ('r', 'm') AND amname = 'heap'
  OR relkind = 'i' AND indisvalid AND relnamespace <> 'pg_toast'::regnamespace
    AND (amname = 'btree' OR amname = 'gin' AND to_regproc('pg_temp.gin_index_check') > 0))
"""
"""Whether a relation is a logged table, materialized view or index that amcheck supports.

It must also be a user's, and the OIDs of those begin at 16384.
"""

_IS_OUTDATED = """
fault ~ 'lacks matching index tuple' AND EXISTS (SELECT FROM pg_depend
  WHERE (classid, objid) = ('pg_class'::regclass, oid)
    AND refclassid::regclass::text IN ('pg_proc', 'pg_operator', 'pg_type'))
"""
"""Whether an index may lack a row only because a user's function now gives other values."""

_CHECK = f"""
SET lock_timeout = '1s';
{_FUNCTIONS}
WITH results AS MATERIALIZED (
  SELECT c.oid, relfilenode, relkind, c.oid::regclass::text AS name,
    CASE WHEN {_SORTS_DIFFERENTLY} OR {{is_left_out}} THEN NULL
    ELSE pg_temp.fault(c.oid, amname, true) END AS fault
  FROM pg_class c JOIN pg_am ON pg_am.oid = relam LEFT JOIN pg_index ON indexrelid = c.oid
  WHERE {_IS_CHECKABLE}),
faults AS (
  SELECT *, CASE WHEN relkind <> 'i' THEN 'table'
    WHEN {_IS_OUTDATED} THEN 'outdated' ELSE 'index' END AS kind
  FROM results WHERE fault <> ''),
lines (line) AS MATERIALIZED (
(SELECT concat_ws('_', kind, oid, relfilenode, encode(textsend(name), 'hex'),
  encode(textsend(left(fault, 300)), 'hex'))
 FROM faults ORDER BY kind = 'outdated', name LIMIT {FAULTS_MAX})
UNION ALL
SELECT concat_ws('_', 'counts', count(*) FILTER (WHERE fault = '' AND relkind = 'i'),
  count(*) FILTER (WHERE fault IS NULL),
  encode(textsend(coalesce(min(name) FILTER (WHERE fault IS NULL), '')), 'hex')) FROM results)
SELECT concat(line) AS result FROM lines
"""
"""Checks all of the users' tables and indexes, and returns lines of two forms:

    KIND_OID_FILENODE_NAME_MESSAGE       for each fault, where KIND is table, index or outdated
    counts_PASSED_SKIPPED_FIRSTSKIPPED   once: the intact indexes, and the unchecked relations

The last SELECT only repeats `lines`, because single-user mode prints the name `result` only for a
column that the last step computes.
"""

_HAS_EXPRESSIONS = "coalesce(indexprs, indpred) IS NOT NULL"

_LOOK_UP = f"""
BEGIN;
{_FUNCTIONS}
SELECT ARRAY(SELECT pg_temp.fault(c.oid, {{method}}, false)
  FROM pg_class c JOIN pg_am ON pg_am.oid = relam
  WHERE c.oid = {{oid}} AND relfilenode = {{file_node}})
"""
"""Checks one relation of the live database, in a transaction that is never committed.

It returns nothing if the relation has been dropped or rebuilt. TOAST values are read as by any
query, with the method `values`, because amcheck's examination of damaged ones could crash the
server.
"""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The number of indexes that passed, the relations that were skipped, and the faults."""

    indexes: int = 0
    skipped: int = 0
    is_available: bool = True
    first_skipped: str = ""
    faults: tuple[Fault, ...] = ()

    def __add__(self, other: Outcome) -> Outcome:
        return Outcome(
            self.indexes + other.indexes,
            self.skipped + other.skipped,
            self.is_available and other.is_available,
            self.first_skipped or other.first_skipped,
            self.faults + other.faults,
        )

    def __str__(self) -> str:
        if not self.is_available:
            return "indexes not checked, because amcheck is not installed"
        passed = f"{self.indexes} index{'es' if self.indexes != 1 else ''} passed amcheck"
        named = ("such as " if self.skipped > 1 else "") + self.first_skipped
        return passed + (f", {self.skipped} could not be checked ({named})" if self.skipped else "")


def check(server: ScratchServer, database: str) -> Outcome:
    """Check one database. If that ends the session, leave out the indexes with expressions."""
    if server.query(database, _IS_AVAILABLE) == ["0"]:
        return Outcome(is_available=False)
    query = " ".join(_CHECK.split())
    try:
        lines = server.query(database, query.format(is_left_out="false"))
    except ProgramFailed as error:  # A user's function can end the session.
        if error.is_fault_of_host:
            raise
        lines = server.query(database, query.format(is_left_out=_HAS_EXPRESSIONS))
    rows = [each.split("_") for each in lines]
    [(_, indexes, skipped, name)] = [each for each in rows if each[0] == "counts"]
    return Outcome(
        int(indexes),
        int(skipped),
        first_skipped=name and f"{database}.{_text(name)}",
        faults=tuple(_fault(database, each) for each in rows if each[0] != "counts"),
    )


def _text(encoded: str) -> str:
    return bytes.fromhex(encoded).decode(errors="replace")


def _fault(database: str, row: Sequence[str]) -> Fault:
    kind, oid, file_node = row[:3]
    name, reason = map(_text, row[3:])
    # `look_up` finds the relation by this. A fourth item, "toast", marks damaged TOAST values.
    subject = (database, oid, file_node)
    where = f"{name} of database {database}"
    reindex = f"In that database, run REINDEX INDEX CONCURRENTLY {name}."
    if kind == "outdated":
        # The function may depend on a setting, such as the time zone, that only a live server has.
        message = f"the index {where} does not match its function's results: {reason}"
        repair = f"Make sure that the function is immutable. {reindex}"
        return Fault(subject, message, repair, is_advice=True, is_conclusive=False)
    message = f"the {kind} {where} fails amcheck: {reason}"
    if kind == "index":
        return Fault(subject, message, reindex)
    if "toast" in reason:
        repair = "Overwrite or delete the rows that cannot be read."
        return Fault((*subject, "toast"), message, repair)
    return Fault(subject, message, "Copy its rows to a new table, and check them.")


async def look_up(settings: PostgresSettings, faults: Sequence[Fault]) -> list[Presence]:
    """Return whether the live database has each fault too.

    This asks the primary, because a standby cannot declare a function.
    """
    primary = await find_primary(settings)
    presences = []
    for fault in faults:
        database, oid, file_node, *part = fault.subject
        method = "'values'" if part == ["toast"] else "amname"
        query = _LOOK_UP.format(method=method, oid=int(oid), file_node=int(file_node))
        with peer_pool(settings, primary, database) as sql:
            results = await sql.value(query, within_s=None)
        if not results:
            presences.append(Presence.REPLACED)
        elif results[0] is None and fault.is_conclusive:
            raise Unavailable(f"it is locked or cannot be checked on {primary}", hint="Try again.")
        else:
            presences.append(Presence.PRESENT if results[0] else Presence.ABSENT)
    return presences
