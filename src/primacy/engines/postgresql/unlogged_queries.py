"""The SQL with which the agent and the router find what unlogged relations would lose.

A change of primary empties unlogged tables and resets unlogged sequences. `RELATIONS` lists them,
and judges by their size whether they have contents. Where that does not tell, `has_rows` reads the
table. A user declares a relation *disposable* with a comment on it or on its schema. In the SQL,
1259 is the OID of pg_class, and 2615 that of pg_namespace.
"""

from primacy.replication.records import DISPOSABLE

READ_BYTES_MAX = 1 << 20
TABLES_READ_MAX = 50
"""Larger and further tables are taken to have rows."""

NAMES = """
SELECT oid::regclass::text FROM pg_class
WHERE relpersistence = 'u' AND relkind IN ('r', 'S')
"""
"""All unlogged tables and sequences, even empty or disposable ones, for backups and restores."""

_IS_LOCKED = "c.oid IN (SELECT relation FROM pg_lock_status() WHERE mode = 'AccessExclusiveLock')"
_IS_DISPOSABLE = f"""EXISTS (SELECT FROM pg_description WHERE objsubid = 0
  AND (classoid = 1259 AND objoid = c.oid OR classoid = 2615 AND objoid = relnamespace)
  AND description ~ '(^|[^[:alnum:]_-]){DISPOSABLE}($|[^[:alnum:]_-])')"""

RELATIONS = f"""
SELECT c.oid, relname, c.oid::regclass::text AS name, CASE
  WHEN pg_is_in_recovery() THEN 'empty'
  WHEN relkind = 'S' THEN 'filled'
  WHEN {_IS_LOCKED} THEN 'filled'
  WHEN pg_relation_size(c.oid) = 0 THEN 'empty'
  WHEN pg_relation_size(c.oid) + coalesce(pg_relation_size(reltoastrelid), 0) > {READ_BYTES_MAX}
    THEN 'filled'
  ELSE 'unknown' END AS contents
FROM pg_class c WHERE relpersistence = 'u' AND relkind IN ('r', 'S')
AND NOT EXISTS (SELECT FROM pg_depend JOIN pg_class t ON t.oid = refobjid WHERE c.relkind = 'S'
  AND classid = 1259 AND refclassid = 1259 AND objid = c.oid AND t.relpersistence = 'u')
AND NOT {_IS_DISPOSABLE}
OFFSET 0
"""
"""The unlogged relations that are not disposable, without the sequences of unlogged tables.

The cases for `contents` are, in order:

- `empty` in recovery: a standby has no unlogged data that it could lose.
- `filled` for a sequence, whose size says nothing about its use.
- `filled` under an exclusive lock, for which `pg_relation_size` would wait. This assumes the worst.
- `empty` without pages, and `filled` if the table is too large to read.
- `unknown` otherwise: the table has pages, but their rows may all be dead.

The OFFSET keeps an outer condition from being evaluated for other relations.
"""

USED_SEQUENCES = f"""
SELECT name FROM (
  SELECT c.oid, c.oid::regclass::text AS name FROM pg_class c
  WHERE relpersistence = 'u' AND relkind = 'S' AND NOT {_IS_DISPOSABLE} AND NOT EXISTS (
    SELECT FROM pg_depend JOIN pg_class t ON t.oid = refobjid
    WHERE classid = 1259 AND refclassid = 1259 AND objid = c.oid AND t.oid IN (
      SELECT oid FROM pg_class c WHERE relpersistence = 'u' AND {_IS_DISPOSABLE}))
  OFFSET 0) c
WHERE CASE WHEN {_IS_LOCKED} THEN true ELSE pg_sequence_last_value(oid) IS NOT NULL END
"""
"""The unlogged sequences that have given out a value, for a superuser on a primary.

A column's sequence counts even if its table is empty, unless that table is disposable.
"""

_REQUIRE_TRUSTED_OWNERS = """
SELECT FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace, pg_database,
  unnest(ARRAY[relowner, nspowner]) AS owner
WHERE c.oid = {oid}::oid AND datname = current_database()
HAVING 1 / coalesce(bool_and(pg_has_role(
  CASE WHEN owner = 'pg_database_owner'::regrole THEN datdba ELSE owner END, current_user, 'MEMBER'
)), false)::int = 0
"""
"""Fails unless the owners of a table and its schema have this session's rights anyway.

Plain SQL cannot raise an error, so this divides by the test's result. If that is false, `1 / 0`
aborts the transaction before the table is read. If it is true, `1 / 1 = 0` returns no row.
"""


def has_rows(oid: int, name: str, *, is_superuser: bool) -> list[str]:
    """Return statements for one transaction, of which only the last returns a row: a boolean.

    `name` is as `RELATIONS` has quoted it. Planning a query can run functions of the table's owner,
    such as those in an index. For an ordinary role, the statements fail if such a function would
    gain rights.

    A superuser plans no query, and counts the rows that COPY reads instead. That counter also has
    the session's earlier reads until the server flushes its statistics. A table that has just been
    emptied can therefore still seem to have rows, which is the safe error.
    """
    if not is_superuser:
        return [
            _REQUIRE_TRUSTED_OWNERS.format(oid=oid),
            "SET LOCAL row_security = off",
            f"SELECT EXISTS (SELECT FROM ONLY {name})",
        ]
    return [
        "SET LOCAL track_counts = on",
        f"COPY {name} TO '/dev/null'",
        f"SELECT pg_stat_get_xact_tuples_returned({oid}::oid) > 0",
    ]
