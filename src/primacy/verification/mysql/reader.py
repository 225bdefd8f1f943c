"""Fingerprints of a MySQL or MariaDB server, by ranges of a unique key.

The server hashes the rows. Their hashes are added up, so their order does not matter and equal
rows do not cancel out. A table without a usable key is a single range.

`model.Reader` describes the methods. To tell a real difference from a write that is on its way, the
primary locks the range in `pin`. Each replica then catches up and opens a snapshot in `join`. Since
the range cannot change meanwhile, all snapshots must have the same rows in it.

`ALL_DEFINITIONS` are pseudo-tables with a row for each definition. A `Layout` has a real table's
key, and the SQL that selects and hashes its rows. `held_layout` keeps DDL off the table meanwhile.

A `Range` is a table's rows with keys above `after` and up to `until`. Its size is given in *units*,
which are rows here. A *position* is a set of GTIDs. `del` marks the arguments that only other
engines use.
"""

import re
from collections.abc import Collection, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from hashlib import sha256
from itertools import groupby

from primacy.errors import Corrupt, Unavailable
from primacy.verification.model import (
    ALL_DEFINITIONS,
    DEFINITIONS,
    EXACT_OBJECTS,
    LISTED_ROWS_MAX,
    Certainty,
    Digest,
    Key,
    Range,
    RowHashes,
    Table,
    TableName,
    describe_keys,
    key_of,
    show_key,
)
from primacy.verification.mysql import definitions
from primacy.verification.mysql.layout import INTEGERS, Layout, held_layout
from primacy.verification.mysql.session import TABLES_AT_ONCE, Connect, Session, qualified
from primacy.verification.waiting import attempts

DEFINITION_BYTES = {DEFINITIONS: 32 << 10, EXACT_OBJECTS: 4 << 10}
"""What one definition counts as. It is a part of the digest, so all releases must agree on it."""
IDLE_WITHIN_S = 5.0
"""How long to wait for a moment in which MySQL is not committing."""
LEAF_ROWS = 32
NO_WAIT_FOR_S = 0.3
"""How long row locks are tried with NOWAIT before they are waited for."""
LOCKED_ROWS_MAX = 50_000
"""For a larger range, locking the table is quicker."""
LOCK_IDLE_S = 2
"""The server ends a session that holds a lock and stays silent for this long."""
DDL_LOCK_IDLE_S = 10
JOIN_WITHIN_S = 1.0

_TABLES = """
SELECT TABLE_SCHEMA, TABLE_NAME, ENGINE, {size} FROM information_schema.TABLES
WHERE TABLE_SCHEMA NOT IN %s AND TABLE_TYPE IN ('BASE TABLE', 'SYSTEM VERSIONED')"""
_SIZES_ON_MARIADB = """
SELECT database_name, SUBSTRING_INDEX(table_name, '#P#', 1),
  CAST(SUM(clustered_index_size) * @@innodb_page_size AS SIGNED)
FROM mysql.innodb_table_stats GROUP BY 1, 2"""
"""To find DATA_LENGTH, MariaDB would open every view too."""
_CREATED = """
SELECT CREATE_TIME FROM information_schema.TABLES WHERE TABLE_SCHEMA = %s AND TABLE_NAME = %s"""
_ENGINE = """
SELECT MAX(ENGINE) FROM information_schema.TABLES WHERE TABLE_SCHEMA = %s AND TABLE_NAME = %s"""
_EMPTY = Digest(0, 0, f"{0:016x}")
_BEGIN = "START TRANSACTION WITH CONSISTENT SNAPSHOT, READ ONLY"


class MySqlReader:
    """Implements `Reader` and `FindsEmptyTables` for MySQL and MariaDB."""

    certainty = Certainty.LOCK

    def __init__(self, connect: Connect) -> None:
        self._connect = connect
        self._session = Session(connect)

    def version(self) -> str:
        """Return the release series. Digests of different series cannot be compared."""
        return ".".join(self._session.value("SELECT @@version").split(".")[:2])

    def tables(self) -> list[Table]:
        """List the replicated tables by name, with one pseudo-table for the definitions."""
        count = len(definitions.names_in(self._session, Range(DEFINITIONS)))
        tables = [Table(DEFINITIONS, count * DEFINITION_BYTES[EXACT_OBJECTS])]
        sizes = {}
        if is_mariadb := self._session.is_mariadb:
            with suppress(Corrupt, Unavailable):
                sizes = {row[:2]: row[2] for row in self._session.rows(_SIZES_ON_MARIADB)}
        listing = _TABLES.format(size="0" if is_mariadb else "DATA_LENGTH")
        for schema, name, engine, length in self._session.rows(listing, definitions.LOCAL_SCHEMAS):
            table = TableName("", schema, name)
            size_bytes = length or sizes.get((schema, name), 0)
            tables.append(Table(table, size_bytes, self._obstacle(table, engine)))
        return sorted(tables, key=lambda each: each.name)

    def _obstacle(self, table: TableName, engine: str | None) -> str:
        """Return why the table cannot be compared, or an empty string.

        A table that the server cannot open has no engine. Reading it then reports the error.
        """
        if engine is None:  # It may only have been locked.
            engine = self._session.value(_ENGINE, table.schema, table.name)
        return "" if engine in (None, "InnoDB") else f"the storage engine {engine} has no snapshots"

    def boundary(self, within: Range, units: int) -> Key | None:
        """Return the key that ends the range's first `units` rows, or None if none follow."""
        if within.table in ALL_DEFINITIONS:
            return definitions.boundary(self._session, within, units)
        with held_layout(self._session, within.table) as layout:
            return layout.boundary(self._session, within, units)

    def leaf_units(self, table: TableName) -> int:
        """Return the size of a range that is small enough to list row by row."""
        return 1 if table in ALL_DEFINITIONS else LEAF_ROWS

    def units(self, within: Range, row_count: int) -> int:
        del within
        return row_count

    def seek(self, table: TableName, fraction: float) -> Key | None:
        """Return a key at about this fraction of the table, or None unless it is one integer."""
        if table in ALL_DEFINITIONS:
            count = len(definitions.names_in(self._session, Range(table)))
            return self.boundary(Range(table), 1 + int(fraction * count))
        with held_layout(self._session, table) as layout:
            if len(layout.key) != 1 or layout.key[0][1] not in INTEGERS:
                return None
            ends = f"SELECT MIN({layout.order}) + 0, MAX({layout.order}) + 0 FROM {layout.table}"
            low, high = self._session.rows(ends)[0]
        return None if low is None else key_of([low + int(fraction * (high - low))])

    def digest(self, within: Range) -> Digest:
        if within.table in ALL_DEFINITIONS:
            hashes = definitions.hashes(self._session, within)
            hashed = sha256(ascii(hashes).encode()).hexdigest()[:32]
            return Digest(len(hashes), len(hashes) * DEFINITION_BYTES[within.table], hashed)
        with held_layout(self._session, within.table) as layout:
            sums, source = layout.digest(within, is_mariadb=self._session.is_mariadb)
            count, size_bytes, total = self._session.rows(f"SELECT {sums} {source}")[0]
        return Digest(count, int(size_bytes or 0), f"{int(total or 0) % (1 << 64):016x}")

    def rows(self, within: Range) -> RowHashes | None:
        """Return each row's key and hash, or None if there are too many or they have no key."""
        if within.table in ALL_DEFINITIONS:
            listed = definitions.hashes(self._session, within)
        else:
            with held_layout(self._session, within.table) as layout:
                if not layout.key:
                    return None
                rows = self._session.rows(
                    f"SELECT {layout.key_values}, CAST({layout.row_hash} AS CHAR)"
                    f" {layout.source(within)} LIMIT {LISTED_ROWS_MAX + 1}"
                )
            listed = [(show_key(row[:-1]), row[-1]) for row in rows]
        return frozenset(listed) if len(listed) <= LISTED_ROWS_MAX else None

    def empty_tables(self, tables: Sequence[TableName]) -> dict[TableName, Digest]:
        """Return the digests of the tables that are found empty, asking about many at once."""
        empty: dict[TableName, Digest] = {}
        for schema, group in groupby(tables, key=lambda each: each.schema):
            listed = [each for each in group if each not in ALL_DEFINITIONS]
            for start in range(0, len(listed) - 1, TABLES_AT_ONCE):
                some = listed[start : start + TABLES_AT_ONCE]
                tests = ", ".join(f"EXISTS (SELECT 1 FROM {qualified(each)})" for each in some)
                holding = self._session.holding_all(schema, [each.name for each in some])
                with suppress(Corrupt, Unavailable), holding as holder:
                    answers = zip(some, holder.rows(f"SELECT {tests}")[0], strict=True)
                    empty |= {table: _EMPTY for table, has_rows in answers if not has_rows}
        return empty

    def describe(self, within: Range) -> str:
        return describe_keys(within)

    def shape(self, within: Range) -> str:
        """Return a value that changes with DDL, which shows even through an older snapshot."""
        table = within.table
        if table in ALL_DEFINITIONS:
            return self.digest(within).hash
        with held_layout(self._session, table) as layout:
            created = self._session.rows(_CREATED, table.schema, table.name)
        return f"{layout.declarations} {created}"

    def begin(self, database: str = "") -> None:
        """Open a snapshot, which all reads use until `close`."""
        del database
        self._session.rows(_BEGIN)

    def begin_at_position(self, database: str = "") -> str:
        """Open a snapshot and return its exact position."""
        session = self._session
        if session.is_mariadb:
            self.begin(database)
            status = dict(session.rows("SHOW STATUS LIKE 'binlog_snapshot_%'"))
            place = (status["Binlog_snapshot_file"], int(status["Binlog_snapshot_position"]))
            if position := session.value("SELECT BINLOG_GTID_POS(%s, %s)", *place):
                return str(position)
            raise Unavailable("the snapshot has no position in the log", hint="Try again.")
        for _ in attempts(IDLE_WITHIN_S):
            # A transaction owns its GTID from before it becomes visible until it is executed.
            before = self._executed()
            self.begin(database)
            if not session.value("SELECT @@global.gtid_owned") and self._executed() == before:
                return before
        raise Unavailable("the server was committing all the time", hint="Try again.")

    def close(self) -> None:
        self._session.close()

    def position(self, *, is_strict: bool) -> str:
        """On the primary, return a position that covers the writes which it has shown.

        With `is_strict`, it includes the transactions that MySQL is still committing.
        """
        if self._session.is_mariadb:
            return str(self._session.value("SELECT @@gtid_binlog_pos"))
        committing = self._session.value("SELECT @@global.gtid_owned") if is_strict else ""
        # Each GTID that is being committed is followed by `#` and the ID of its thread.
        owned = re.sub(r"#\d+|\s", "", committing)
        return ",".join(filter(None, (self._executed(), owned)))

    def _executed(self) -> str:
        return "".join(self._session.value("SELECT @@global.gtid_executed").split())

    def reach(self, position: str, within_s: float) -> None:
        """Wait until this server has applied `position`, or raise `Unavailable`."""
        wait = "MASTER_GTID_WAIT" if self._session.is_mariadb else "WAIT_FOR_EXECUTED_GTID_SET"
        if self._session.value(f"SELECT {wait}(%s, %s)", position, within_s) != 0:
            raise Unavailable("it has not applied the primary's latest writes", hint="Try again.")

    def pause(self) -> str:
        raise Unavailable("MySQL's replicas are not paused", hint="Lock the range instead.")

    @contextmanager
    def pin(self, within: Range, paused: Collection[str]) -> Iterator[str]:
        """On the primary, lock the range, open a snapshot, and yield the position for `join`.

        The lock ends with the context, and the snapshot stays open.
        """
        del paused
        with closing(Session(self._connect)) as holder:
            idle_s = DDL_LOCK_IDLE_S if within.table in ALL_DEFINITIONS else LOCK_IDLE_S
            holder.rows(f"SET SESSION wait_timeout = {idle_s}, autocommit = 0")
            self._lock(holder, within)
            position = self.position(is_strict=True)
            self._begin_with(within.table)
            yield position
            holder.rows("DO 0")  # This fails if the server has taken the lock away.

    def _lock(self, holder: Session, within: Range) -> None:
        if within.table in ALL_DEFINITIONS:
            if holder.is_mariadb:
                holder.rows("BACKUP STAGE START")
                holder.rows("BACKUP STAGE BLOCK_DDL")
            else:
                holder.rows("LOCK INSTANCE FOR BACKUP")
            return
        with held_layout(self._session, within.table) as layout:
            self._lock_rows(holder, layout, within)

    def _lock_rows(self, holder: Session, layout: Layout, within: Range) -> None:
        """Lock the range's rows, or the whole table if it has no primary key or they are many."""
        has_key = layout.index == "PRIMARY" and layout.key
        if not has_key or layout.boundary(self._session, within, LOCKED_ROWS_MAX):
            holder.rows(f"LOCK TABLES {layout.table} READ")
            return
        locking = layout.locking(within, is_mariadb=holder.is_mariadb)
        for _ in attempts(NO_WAIT_FOR_S):  # A session that does not wait causes no deadlock.
            with suppress(Unavailable):
                holder.rows(f"{locking} NOWAIT")
                return
            holder.rows("ROLLBACK")
        holder.rows(locking)

    def join(self, within: Range, position: str) -> None:
        """On a replica, catch up with the pinned position and open a snapshot."""
        self.reach(position, JOIN_WITHIN_S)
        self._begin_with(within.table)

    def _begin_with(self, table: TableName) -> None:
        """Open a snapshot and keep DDL off the table, since the snapshot would show its effect."""
        self.begin()
        if table not in ALL_DEFINITIONS:
            with self._session.holding(table):
                self._session.rows(f"SELECT 1 FROM {qualified(table)} LIMIT 1")
