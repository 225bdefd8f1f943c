"""Warns before a primary runs out of transaction or multixact IDs, and names the cause.

PostgreSQL refuses writes when its oldest unfrozen ID is about 2.1 billion IDs old. Autovacuum
prevents that, unless a slot, a prepared transaction or a session still needs the old rows.

Before version 19, the *members* of multixacts have a 32-bit counter of their own. It runs out first
if many transactions lock the same rows, as through foreign keys. Only its files show its use.
"""

import msgspec

from primacy.codes import FindingCode
from primacy.engines.postgresql.connection import Pool
from primacy.engines.postgresql.settings import NODE_PREFIX
from primacy.model import Finding

# The server stops assigning IDs three million before they would wrap around.
AGE_MAX = 2**31 - 3_000_000
WARNING_AGE = 1_000_000_000
CRITICAL_AGE = 1_600_000_000
VACUUM_MARGIN = 50_000_000
"""Vacuum is late, or is held back, only if it is behind by more than this many IDs."""
MEMBER_FILES_MAX = 82_040
MEMBERS_WARNING_SHARE, MEMBERS_CRITICAL_SHARE = 0.6, 0.75
"""Autovacuum begins to free members at half, so a healthy server may get that far."""

_MEMBER_FILES = """
SELECT count(*) FROM pg_ls_dir('pg_multixact/members')
WHERE current_setting('server_version_num')::int < 190000
"""
# Builds a `Counter` for each kind of ID. A `datconnlimit` of -2 marks a database whose DROP was
# interrupted.
_COUNTERS = """
SELECT json_agg(oldest) FROM (
  (SELECT 'transaction' AS kind, datname AS database, age(datfrozenxid) AS age,
     current_setting('autovacuum_freeze_max_age')::int AS vacuum_age
   FROM pg_database WHERE datconnlimit <> -2 ORDER BY age DESC LIMIT 1)
  UNION ALL
  (SELECT 'multixact', datname, mxid_age(datminmxid) AS age,
     current_setting('autovacuum_multixact_freeze_max_age')::int
   FROM pg_database WHERE datconnlimit <> -2 ORDER BY age DESC LIMIT 1)) oldest
"""
_HOLDER = f"""
SELECT (SELECT ARRAY[kind, name, database] FROM (
  SELECT CASE WHEN starts_with(slot_name, '{NODE_PREFIX}') THEN 'node' ELSE 'slot' END AS kind,
    quote_literal(slot_name) AS name, '' AS database,
    greatest(age(xmin), age(catalog_xmin)) AS age, false AS is_writer
  FROM pg_replication_slots
  UNION ALL
  SELECT 'prepared', quote_literal(gid), database::text, age(transaction), true
  FROM pg_prepared_xacts
  UNION ALL
  SELECT 'session', pid::text, '', age(id), is_writer
  FROM pg_stat_activity,
    LATERAL (VALUES (backend_xid, true), (backend_xmin, false)) v(id, is_writer)
  WHERE pid NOT IN (SELECT pid FROM pg_stat_progress_vacuum)
) holders WHERE age > {VACUUM_MARGIN} ORDER BY age DESC, is_writer DESC LIMIT 1)
"""
"""Finds what holds vacuum back the most, as its kind in `_CAUSES`, its name and its database.

Every snapshot is as old as the oldest open writer, so that writer is the one to blame.
"""

_CAUSES = {
    "slot": (
        "the replication slot {name}",
        "Let its consumer catch up. If it has none, run: SELECT pg_drop_replication_slot({name});",
    ),
    "node": (
        "the replica with the slot {name}",
        "Start or remove that node. If it is running, end its oldest transaction or slot.",
    ),
    "prepared": (
        "the prepared transaction {name}",
        "Commit it if its coordinator has decided so. Otherwise, in the database {database}, run:"
        " ROLLBACK PREPARED {name};",
    ),
    "session": (
        "the session with process ID {name}",
        "Let it finish, or run: SELECT pg_terminate_backend({name});",
    ),
}
_VACUUM = (
    "Run `vacuumdb --all` as a superuser, or wait for autovacuum if it is making progress. If the"
    " age stays, end old sessions that have temporary tables, which vacuum cannot reach."
)


class Counter(msgspec.Struct, frozen=True):
    """The oldest ID of one kind."""

    kind: str
    database: str
    age: int
    vacuum_age: int
    """The age at which autovacuum begins to freeze."""

    @property
    def is_overdue(self) -> bool:
        return self.age >= max(WARNING_AGE, self.vacuum_age + VACUUM_MARGIN)


async def check_id_ages(sql: Pool) -> list[Finding]:
    counters = msgspec.convert(await sql.value(_COUNTERS), list[Counter])
    overdue = [each for each in counters if each.is_overdue]
    holder = await sql.value(_HOLDER) if overdue else None
    findings = [_finding(each, holder) for each in overdue]
    if (share := await sql.value(_MEMBER_FILES) / MEMBER_FILES_MAX) >= MEMBERS_WARNING_SHARE:
        findings.append(
            Finding(
                "database",
                "critical" if share >= MEMBERS_CRITICAL_SHARE else "warning",
                f"multixact members are running out: {share:.0%} are in use, and at 100% writes"
                " that share a row's lock fail, as those with foreign keys do",
                "End the oldest open and prepared transactions. Then run `vacuumdb --all --freeze`"
                " as a superuser, or wait for autovacuum if it is making progress.",
                is_problem=True,
                code=FindingCode.IDS_RUNNING_OUT,
                item="members",
            )
        )
    return findings


def _finding(counter: Counter, holder: list[str] | None) -> Finding:
    message = (
        f"{counter.kind} IDs are running out: the database {counter.database} has used"
        f" {counter.age / AGE_MAX:.0%} of them, and at 100% writes stop to prevent wraparound"
    )
    remedy = _VACUUM
    if holder is not None:
        kind, name, database = holder
        cause, release = (text.format(name=name, database=database) for text in _CAUSES[kind])
        message += f". Vacuum is held back by {cause}"
        remedy = f"{release} {_VACUUM}"
    return Finding(
        "database",
        "critical" if counter.age >= CRITICAL_AGE else "warning",
        message,
        remedy,
        is_problem=True,
        code=FindingCode.IDS_RUNNING_OUT,
        item=counter.kind,
    )
