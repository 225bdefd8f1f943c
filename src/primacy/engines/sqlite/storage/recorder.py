"""Collects the changes of the open transaction, with marks for rolling back to savepoints.

A replica gets only what is recorded here, so a change that is missed makes the copies differ. The
log record has:

- Images of changed rows, by rowid or by the key of a WITHOUT ROWID table. This includes the effects
  of triggers, cascades and REPLACE. An incremental blob write logs the whole value.
- For FTS and R-tree tables, the rows of their shadow tables, flushed after each statement.
- For a table with a VIRTUAL generated column, the statement. Its rows are called *opaque*.
- The old and new counters of `sqlite_sequence`.
- For DDL, ANALYZE, REINDEX, `user_version` and `application_id`, the statement and the resulting
  schema hash. CREATE TABLE ... AS becomes CREATE TABLE and its rows, and the child rows that a DROP
  TABLE changes precede the DROP.

Work that was rolled back is not logged, and neither is an update from 0.0 to -0.0.

`capture` holds the changes, or *events*. A changed row is a tuple that begins with its kind, its
table's number and its rowid (`RowTuple` in `images.py`). `since` is an earlier count of events.

A *group* is the SQLite transaction in which several clients' transactions commit together. A
*keyed* table is one WITHOUT ROWID. The fourth field of an insert is the row's values. An opaque row
has its new rowid there, and SQLite's operation code after it.
"""

from typing import Protocol, cast

import apsw
import msgspec

from primacy.engines.sqlite.storage import counters, images
from primacy.engines.sqlite.storage.capture import Capture
from primacy.engines.sqlite.storage.images import Images
from primacy.engines.sqlite.storage.schema import Schema, load
from primacy.engines.sqlite.storage.spool import PAYLOAD_BYTES_MAX, SizeLimit, Spool
from primacy.errors import Rejected
from primacy.replication.log.record import Kind
from primacy.sqlwire.quoting import quoted

ROWID_MAX = (1 << 63) - 1
AUTOMERGE_ROWID = 2
"""The rowid of the `automerge` setting in an FTS4 `_stat` table."""
_ROWS = Kind.ROWS


class Change(msgspec.Struct, frozen=True, gc=False):
    """What one transaction wrote, ready for the log."""

    kind: Kind
    payload: bytes
    schema_hash: int
    parts: Spool | None = None
    """Takes the place of `payload` if the kind is PART."""


class Mark(msgspec.Struct, frozen=True):
    """A point in the open transaction to which it can be rolled back."""

    events_count: int
    schema_loads: int
    counters: counters.State | None


class Observer(Protocol):
    """Adds changes of its own to each transaction, and keeps state that rollbacks invalidate."""

    def flush(self) -> None:
        """The transaction is about to end."""

    def on_taken(self) -> None:
        """The transaction has ended, and the count of events starts at 0 again."""

    def on_cut(self, mark: int) -> None:
        """The events after `mark` are gone."""

    def on_rollback(self) -> None:
        """A statement, a transaction or the whole group has been undone."""

    def on_schema(self) -> None:
        """The schema has been loaded again."""


class ChangeRecorder:
    """Tracks the schema, captured rows and AUTOINCREMENT counters of one connection."""

    def __init__(
        self, connection: apsw.Connection, *, images: Images, limit: SizeLimit | None = None
    ) -> None:
        self._connection = connection
        self.capture = Capture(connection, images=images, limit=limit)
        # Counts the loads of the schema. Each group begins at 1, so a higher count means a change.
        self._schema_loads = 0
        # By table number, the encoded description of each table and its name.
        self._raws = self.capture.maps
        self.names: dict[int, str] = {}
        self._counters: counters.State | None = None
        self._data_version: object = None
        """The last `PRAGMA data_version`. It counts only foreign commits but costs a statement."""
        self._schema_version: object = None
        self._own_version: int | None = None
        """The pager's data version after this connection's last commit. It counts all commits."""
        self._observer: Observer | None = None
        self.schema = Schema()
        self.load_schema()

    def observe(self, observer: Observer) -> None:
        self._observer = observer
        self.capture.on_cut = observer.on_cut

    def load_schema(self, after: str = "") -> None:
        """Reload the schema. Changed tables get new numbers; captured rows keep theirs.

        `after` is the statement that changed it, if there was only one.
        """
        # In-memory statistics follow renamed tables and survive a rolled-back ANALYZE. Reloading
        # them after each schema change gives all nodes the same query plans.
        self._connection.execute("ANALYZE sqlite_schema")
        self._schema_version = self._connection.pragma("schema_version")
        first_new = self.schema.next_number
        self.schema = load(self._connection, self.schema, after=after)
        self._schema_loads += 1
        for table in self.schema.tables.values():
            if table.number >= first_new:
                self._raws[table.number] = table.raw
                self.names[table.number] = table.name
        self.capture.start(self.schema.tables)
        if self._observer is not None:
            self._observer.on_schema()

    def merges_unseen(self, since: int) -> bool:
        """Whether a virtual table makes changes that cannot be logged.

        FTS4 with `automerge` writes at the group's COMMIT, and FTS3 creates a table for `automerge`
        or `merge`.
        """
        return self._connection.pragma("schema_version") != self._schema_version or any(
            row[0] == images.INSERT and self._sets_automerge(row)
            for row in self.capture.rows_since(since)
        )

    def _sets_automerge(self, row: images.RowTuple) -> bool:
        """Whether an inserted row sets `automerge` to anything but 0 in an FTS `_stat` table."""
        if row[2] != AUTOMERGE_ROWID or row[3] in ((AUTOMERGE_ROWID, 0), [AUTOMERGE_ROWID, 0]):
            return False
        name = self.names[row[1]].lower()  # type: ignore[index]  # A number.
        return name.endswith("_stat") and name.removesuffix("_stat") in self.schema.virtual

    def begin_group(self) -> None:
        self.capture.cut(0)
        if self._schema_loads > 1:
            self._forget_old_tables()
        if self._counters is None and self.schema.has_counters:
            self._counters = counters.read(self._connection)

    def _forget_old_tables(self) -> None:
        if len(self.names) > len(self.schema.tables):
            kept = {table.number for table in self.schema.tables.values()}
            for number in self.names.keys() - kept:
                del self._raws[number], self.names[number]
        self._schema_loads = 1

    def mark(self) -> Mark:
        return Mark(self.capture.count, self._schema_loads, self._counters)

    def back_to(self, mark: Mark) -> bool:
        """Follow SQLite's rollback to `mark`, and return whether the schema was reloaded."""
        self.capture.cut(mark.events_count)
        self._counters = mark.counters
        if self._observer is not None:
            self._observer.on_rollback()
        if self._schema_loads == mark.schema_loads:
            return False
        self.load_schema()
        return True

    @property
    def has_new_schema(self) -> bool:
        """Whether the schema has been loaded again since the group began."""
        return self._schema_loads > 1

    def forget_rows(self) -> None:
        """A group that did not change the schema has been rolled back."""
        self.capture.cut(0)
        self._counters = None
        if self._observer is not None:
            self._observer.on_rollback()

    def forget_all(self) -> None:
        """Reset all state after SQLite has rolled back the whole group."""
        self.forget_rows()
        self.load_schema()

    def note_counters(self) -> None:
        """Log the counters that the last statement changed."""
        before = self._counters or {}
        self._counters = counters.read(self._connection)
        if len({name for name, _ in self._counters.values()}) < len(self._counters):
            raise Rejected(
                "a table would have two AUTOINCREMENT counters",
                hint="Delete its row of sqlite_sequence first, or set `seq`.",
            )
        if (step := counters.moved(before, self._counters)) is not None:
            self.capture.add(step)

    def see_counters(self) -> None:
        """Reread the counters without logging them, since replicas run the same DDL."""
        self._counters = counters.read(self._connection) if self.schema.has_counters else None

    def has_drawn_rowids(self, since: int) -> bool:
        """Whether SQLite may have chosen random rowids, as it does once the largest is taken."""
        names = set[str]()
        # The tables in which this statement has touched the largest rowid, and may have removed it.
        at_end = set[object]()
        for row in self.capture.rows_since(since):
            if row[2] == ROWID_MAX:
                at_end.add(row[1])
            elif _adds(row):
                names.add(self.names[row[1]])  # type: ignore[index]  # A number.
        for table in map(self.schema.tables.__getitem__, names):
            if table.is_keyed or table.has_counter:
                continue
            if table.number in at_end:
                return True
            name = quoted(table.name)
            rowid = quoted(table.rowid_name)
            last = f"SELECT 1 FROM main.{name} WHERE {rowid} = {ROWID_MAX}"
            if self._connection.execute(last).fetchall():
                return True
        return False

    def digest(self, since: int) -> int:
        """The digest of the changes after mark `since`, using current values for opaque rows."""
        rows = self.capture.rows_since(since)
        if self.capture.opaque_count:
            rows = (self._shown(row) if row[0] == images.OPAQUE else row for row in rows)
        return images.digest(rows, self.names)

    def _shown(self, row: images.RowTuple) -> images.RowTuple:
        """Return an opaque row's event with the row's current values added."""
        table = self.schema.tables[self.names[row[1]]]  # type: ignore[index]  # A number.
        if table.is_keyed:
            return row  # It has no rowid by which to look it up.
        name = quoted(table.name)
        rowid = quoted(table.rowid_name)
        query = f"SELECT * FROM main.{name} WHERE {rowid} = ?"
        found = self._connection.execute(query, (cast("int", row[3]),))
        return (*row, found.fetchall())

    def sees_others(self) -> bool:
        """Whether another connection has committed since the last call. False the first time."""
        if self._connection.data_version() == self._own_version:
            return False
        before, self._data_version = self._data_version, self._connection.pragma("data_version")
        return before not in (None, self._data_version)

    def is_committed(self) -> None:
        """Record this connection's commit, so that any later change counts as foreign."""
        self._own_version = self._connection.data_version()

    def take(self) -> Change | None:
        """End the transaction and return its changes. Raises `TooLarge`."""
        if self._observer is not None:
            self._observer.flush()
        if self.capture.spool is not None:
            return self._take_spooled()
        events = self.capture.events
        if not events:
            return None
        first = events[0]
        kind = _ROWS
        if len(events) == 1 and type(first) is tuple:  # Fast path for a single row.
            number: int = first[1]  # type: ignore[assignment]  # A table's.
            # One `Rows` step, whose tag is 0.
            payload = images.encode(((0, (self._raws[number],), events),))
        else:
            payload = images.encode_events(events, self._raws)
            kind = images.kind_of(events)
        if len(payload) > PAYLOAD_BYTES_MAX:
            return self._take_spooled()
        events.clear()
        self.capture.size_bytes = 0
        if self._observer is not None:
            self._observer.on_taken()
        return Change(kind, payload, self.schema.hash)

    def _take_spooled(self) -> Change:
        """End a transaction whose changes are in the spool. They become one record if they fit."""
        spool = self.capture.spill()
        self.capture.cut(0)
        if spool.size_bytes > PAYLOAD_BYTES_MAX:
            return Change(Kind.PART, b"", self.schema.hash, spool)
        return Change(spool.kind, spool.joined(), self.schema.hash)


def _adds(row: images.RowTuple) -> bool:
    """Whether a captured row is an insert."""
    return row[0] == images.INSERT or (row[0] == images.OPAQUE and row[4] == apsw.SQLITE_INSERT)
