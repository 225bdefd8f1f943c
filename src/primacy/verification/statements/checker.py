"""Logs the primary's checks.

Rows are hashed by ranges of a key. Each range is one transaction, which locks it against writers,
so the primary and the replicas hash the same state of it. The transaction is logged in statement
format: one statement stores each copy's own hash, and the next compares it with the primary's.
"""

import re
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass

from primacy.clock import Clock
from primacy.engines.mariadb.observe import is_read_only
from primacy.engines.mariadb.tables import CHECKS_TABLE
from primacy.errors import Conflict, Unavailable
from primacy.verification.model import Key, Range, TableGone, TableName
from primacy.verification.mysql.layout import Layout, held_layout
from primacy.verification.mysql.session import Session
from primacy.verification.statements.outcomes import SERIES, THIS_SERVER, fingerprints, row_id
from primacy.verification.statements.pending import ROWS, Entry, Subject
from primacy.verification.statements.watch import Watch, announcement

STAGE = "primacy.repair"
FIRST_RANGE_ROWS = 2048
RANGE_BYTES = 2 << 20
"""A range of this size is locked for at most about a tenth of a second."""
REFUSALS_MAX = 10
"""How often a range is tried without waiting for its writers."""
REPAIR_BYTES_MAX = 128 << 20
"""A repair blocks its table, so the replicas of a larger one are cloned instead."""
KEPT_S = 31 * 86400
"""How long the row of a passed check of rows or of a removed object is kept."""
DUMP_WITHIN_S = 2.0
"""A dump that has dropped the table of checks creates it again within this time."""

_KIND = """
SELECT ENGINE = 'InnoDB', TABLE_TYPE = 'BASE TABLE' AND NOT EXISTS (
  SELECT 1 FROM information_schema.TRIGGERS
  WHERE EVENT_OBJECT_SCHEMA = %s AND EVENT_OBJECT_TABLE = %s)
FROM information_schema.TABLES WHERE TABLE_SCHEMA = %s AND TABLE_NAME = %s"""
_EXPRESSIONS = """
SELECT GENERATION_EXPRESSION FROM information_schema.COLUMNS
WHERE TABLE_SCHEMA = %s AND TABLE_NAME = %s AND EXTRA LIKE '%%STORED%%'"""
_AWAIT_LOGGED = """
SELECT WAIT_FOR_EXECUTED_GTID_SET(REGEXP_REPLACE(@@global.gtid_owned, '#[0-9]+', ''), 30)"""
"""MySQL shows the former definition while a logged change waits for its acknowledgement."""
_READS_SETTINGS = re.compile(r"/|week\(|aes_|regexp|rlike", re.IGNORECASE)
"""What a rebuild computes under variables of the session that the log lacks."""


class RowsLocked(Unavailable):
    """An open transaction has rows of the range."""


@dataclass(slots=True)
class Scan:
    """How far the check of one table's rows has come."""

    may_repair: bool = True
    key: object = None
    """The columns that delimit its ranges, or None before the first one."""
    after: Key | None = None
    units: int = FIRST_RANGE_ROWS
    size_bytes: int = 0
    refusal_count: int = 0


class Checker:
    """Its methods block. After an error, close the session.

    `writing` raises `Conflict` once the primary has begun to disable writes, and delays that until
    its block has ended.
    """

    def __init__(
        self,
        session: Session,
        watch: Watch,
        clock: Clock,
        writing: Callable[[], AbstractContextManager[object]],
    ) -> None:
        self.session, self.watch, self._clock, self._writing = session, watch, clock, writing

    def commit(self, statement: str = "COMMIT") -> None:
        """Run a statement that writes to the log. This account could do so under `read_only`."""
        with self._writing():
            self._require_writes()
            self.session.rows(statement)

    def _require_writes(self) -> None:
        if is_read_only(self.session.value("SELECT @@global.read_only")):
            raise Conflict("writes are disabled", hint="The checks resume with them.")

    def prepare(self, *, may_drop_stage: bool) -> None:
        """Create the table of checks, and remove what an interrupted repair has left."""
        self._require_writes()
        tables = self.session.base_tables("primacy", ("checks", "repair"))
        if "checks" not in tables:
            if self._clock.now_s() - self.watch.table_dropped_at_s < DUMP_WITHIN_S:
                raise Unavailable("the table primacy.checks was dropped", hint="Try again.")
            self.commit(CHECKS_TABLE)
        if "repair" in tables and may_drop_stage:
            self.commit(f"DROP TABLE IF EXISTS {STAGE}")

    def use_format(self, name: str) -> None:
        # MariaDB's replicas then wait for earlier transactions instead of running ahead.
        in_order = ", skip_parallel_replication = 1" if self.session.is_mariadb else ""
        self.session.rows(f"SET SESSION binlog_format = {name}{in_order}")

    def announce(self, subject: Subject, cause: str, *, is_binding: bool) -> None:
        self.commit(announcement(subject, cause, is_binding=is_binding))
        self.watch.scan()

    def check_definitions(self, entries: Sequence[Entry]) -> None:
        session, now_s = self.session, int(self._clock.wall_s())
        if not session.is_mariadb and session.value(_AWAIT_LOGGED):
            raise Unavailable("a logged transaction has not been committed", hint="Try again.")
        hashed = fingerprints(session, [each.subject for each in entries])
        for entry in entries:
            if entry.subject.kind == "table" and self._may_have_recomputed(entry.subject):
                self.announce(entry.subject._replace(kind=ROWS), entry.cause, is_binding=True)
        values = ", ".join(
            f"('{row_id(it)}', '{it.ident}', '{it.as_of}', '{hashed[it.subject]}', {SERIES}, 0, 0,"
            f" {'NULL' if hashed[it.subject] else now_s + KEPT_S})"
            for it in entries
        )
        self.use_format("ROW")
        session.rows("START TRANSACTION")
        session.rows(f"DELETE FROM primacy.checks WHERE expires_s < {now_s} AND hash = ''")
        session.rows(f"REPLACE INTO primacy.checks VALUES {values}")
        self.commit()

    def _may_have_recomputed(self, subject: Subject) -> bool:
        with suppress(TableGone), self.session.holding(TableName("", *subject[1:])):
            expressions = self.session.rows(_EXPRESSIONS, *subject[1:])
            return any(_READS_SETTINGS.search(str(each)) for (each,) in expressions)
        return False

    def kind_of(self, table: TableName) -> tuple[bool, bool]:
        """Return whether a table that is held can be checked, and whether it can be repaired.

        A repair would fire its triggers on the replicas, and add to the history of a versioned one.
        """
        names = table.schema, table.name
        is_innodb, is_plain = self.session.rows(_KIND, *names, *names)[0]
        return bool(is_innodb), bool(is_innodb and is_plain)

    def check_range(self, entry: Entry, scan: Scan) -> bool:
        """Log the check of the next range, and return whether that was the last."""
        session, table = self.session, TableName("", *entry.subject[1:])
        self.use_format("STATEMENT")
        session.rows("START TRANSACTION")
        layout, within = None, Range(table)
        with suppress(TableGone), held_layout(session, table) as held:
            is_innodb, is_plain = self.kind_of(table)
            layout, scan.may_repair = held if is_innodb else None, scan.may_repair and is_plain
        has_begun = layout is not None and layout.key == scan.key and self._own_hash(entry)
        if layout is not None:
            within = Range(table, scan.after if has_begun else None)
            within = Range(table, within.after, layout.boundary(session, within, scan.units))
        # The name is locked from here on, but may have passed to another table before.
        if not self.watch.is_current(entry) or (layout and not self._lock(layout, within, scan)):
            session.rows("ROLLBACK")
            return False
        if not has_begun:
            self._begin_row(entry)
        if layout is not None:
            self._compare(entry, scan, layout, within)
        if within.until is None:
            scan.may_repair &= layout is not None and scan.size_bytes <= REPAIR_BYTES_MAX
            self._update(entry, f"ident = '{entry.ident}', may_repair = {scan.may_repair:d}")
        self.commit()
        scan.key, scan.after = layout and layout.key, within.until
        return within.until is None

    def _lock(self, layout: Layout, within: Range, scan: Scan) -> bool:
        """Lock a range, at first without waiting, which could make a writer a deadlock's victim."""
        waits = scan.refusal_count >= REFUSALS_MAX
        locking = layout.locking(within, is_mariadb=self.session.is_mariadb)
        try:
            self.session.rows(locking if waits else f"{locking} NOWAIT")
        except Unavailable as error:
            scan.refusal_count += 1
            if not waits:
                return False
            scan.units = max(scan.units // 4, 1)
            raise RowsLocked(error.what, hint="Try again.") from error
        scan.refusal_count = 0
        return True

    def _own_hash(self, entry: Entry) -> str:
        """Return the hash of the last range, or an empty string if the check has no row."""
        query = "SELECT hash FROM primacy.checks WHERE id = %s FOR UPDATE"
        return "".join(each for (each,) in self.session.rows(query, entry.ident))

    def _begin_row(self, entry: Entry) -> None:
        now_s = int(self._clock.wall_s())
        self.session.rows(f"DELETE FROM primacy.checks WHERE expires_s < {now_s} AND NOT differs")
        self.session.rows(
            "REPLACE INTO primacy.checks VALUES"
            f" ('{entry.ident}', '', '', '0', {THIS_SERVER}, 0, 0, {now_s + KEPT_S})"
        )

    def _update(self, entry: Entry, assignments: str) -> None:
        self.session.rows(f"UPDATE primacy.checks SET {assignments} WHERE id = '{entry.ident}'")

    def _compare(self, entry: Entry, scan: Scan, layout: Layout, within: Range) -> None:
        """Log the hashing and the comparison of one range, and size the next."""
        sums, source = layout.digest(within, is_mariadb=self.session.is_mariadb)
        self._update(entry, f"hash = (SELECT CONCAT_WS(' ', {sums}) {source})")
        hashed = self._own_hash(entry)
        self._update(
            entry,
            f"differs = differs OR hash <> '{hashed}',"
            f" made_by = IF(made_by = {THIS_SERVER}, made_by, '')",
        )
        size_bytes = sum(map(int, hashed.split()[1:2]))  # An empty range has only its count.
        scan.size_bytes += size_bytes
        scan.units = max(scan.units * RANGE_BYTES // max(size_bytes, RANGE_BYTES // 8), 1)
