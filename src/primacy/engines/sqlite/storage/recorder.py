"""Collects the changes of the open transaction, with marks for rolling back to savepoints."""

from typing import Protocol

import apsw
import msgspec

from primacy.engines.sqlite.storage import counters, images
from primacy.engines.sqlite.storage.capture import Capture
from primacy.engines.sqlite.storage.images import Images
from primacy.engines.sqlite.storage.schema import Schema, load
from primacy.engines.sqlite.storage.spool import PAYLOAD_BYTES_MAX, SizeLimit, Spool
from primacy.errors import Rejected
from primacy.replication.log.record import Kind

ROWID_MAX = (1 << 63) - 1
AUTOMERGE_ROWID = 2
"""Where FTS4 keeps that setting, in its table `_stat`."""
_ROWS = Kind.ROWS


class Change(msgspec.Struct, frozen=True, gc=False):
    """What one transaction wrote, ready for the log."""

    kind: Kind
    payload: bytes
    schema_hash: int
    parts: Spool | None = None
    """Takes the place of `payload` if the kind is PART."""


class Mark(msgspec.Struct, frozen=True):
    """A place in the open transaction."""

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
        self._schema_loads = 0
        self._numbers_used = 0
        self._raws = self.capture.maps
        self.names: dict[int, str] = {}
        self._counters: counters.State | None = None
        self._data_version: object = None
        """As the pragma says it: it counts what others commit, and costs a statement."""
        self._schema_version: object = None
        self._own_version: int | None = None
        """As the pager says it, after the last own commit: it counts those as well."""
        self._observer: Observer | None = None
        self.schema: Schema
        self.load_schema()

    def observe(self, observer: Observer) -> None:
        self._observer, self.capture.on_cut = observer, observer.on_cut

    def load_schema(self) -> None:
        """After every change of it. Tables get new numbers: rows taken down before keep theirs."""
        # Statistics in memory follow renamed tables and outlive an undone ANALYZE; nodes that
        # read them again after each change of the schema make the same plans.
        self._connection.execute("ANALYZE sqlite_schema")
        self._schema_version = self._connection.pragma("schema_version")
        self.schema = load(self._connection, first_number=self._numbers_used)
        self._schema_loads += 1
        self._numbers_used += len(self.schema.tables)
        for table in self.schema.tables.values():
            self._raws[table.number] = table.raw
            self.names[table.number] = table.name
        self.capture.start(self.schema.tables)
        if self._observer is not None:
            self._observer.on_schema()

    def merges_unseen(self, since: int) -> bool:
        """Whether a virtual table does by itself what no log could carry: FTS4 with `automerge`
        writes at the COMMIT of the group, and FTS3 creates a table for it, or for `merge`."""
        return self._connection.pragma("schema_version") != self._schema_version or any(
            row[0] == images.INSERT and self._sets_automerge(row)
            for row in self.capture.rows_since(since)
        )

    def _sets_automerge(self, row: images.RowTuple) -> bool:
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
        kept = {table.number for table in self.schema.tables.values()}
        for number in self.names.keys() - kept:
            del self._raws[number], self.names[number]
        self._schema_loads = 1

    def mark(self) -> Mark:
        return Mark(self.capture.count, self._schema_loads, self._counters)

    def back_to(self, mark: Mark) -> bool:
        """SQLite has undone what came since. Whether the schema is another now."""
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
        """SQLite has undone the whole group."""
        self.forget_rows()
        self.load_schema()

    def note_counters(self) -> None:
        """Takes down which counters the last statement has moved."""
        before = self._counters or {}
        self._counters = counters.read(self._connection)
        if len({name for name, _ in self._counters.values()}) < len(self._counters):
            raise Rejected(
                "a table would have two counters of AUTOINCREMENT",
                hint="Delete its row of sqlite_sequence first, or set `seq`.",
            )
        if (step := counters.moved(before, self._counters)) is not None:
            self.capture.add(step)

    def see_counters(self) -> None:
        """They are what the replicas' own DDL makes of them as well."""
        self._counters = counters.read(self._connection) if self.schema.has_counters else None

    def has_drawn_rowids(self, since: int) -> bool:
        """Whether SQLite may have chosen some by a chance of its own: it does so in a table whose
        last rowid is taken."""
        names, at_end = set[str](), set[object]()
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
            name, rowid = images.quoted(table.name), images.quoted(table.rowid_name)
            last = f"SELECT 1 FROM {name} WHERE {rowid} = {ROWID_MAX}"
            if self._connection.execute(last).fetchall():
                return True
        return False

    def digest(self, since: int) -> int:
        """Of the rows behind `since`. Those that the hook cannot see count as they are now."""
        rows = self.capture.rows_since(since)
        if self.capture.opaque_count:
            rows = (self._shown(row) if row[0] == images.OPAQUE else row for row in rows)
        return images.digest(rows, self.names)

    def _shown(self, row: images.RowTuple) -> images.RowTuple:
        table = self.schema.tables[self.names[row[1]]]  # type: ignore[index]  # A number.
        if table.is_keyed:
            return row  # It has no rowid to be asked by.
        name, rowid = images.quoted(table.name), images.quoted(table.rowid_name)
        found = self._connection.execute(f"SELECT * FROM {name} WHERE {rowid} = ?", (row[3],))
        return (*row, found.fetchall())

    def sees_others(self) -> bool:
        """Whether another connection has written to the file since the last time; not at first."""
        if self._connection.data_version() == self._own_version:
            return False
        before, self._data_version = self._data_version, self._connection.pragma("data_version")
        return before not in (None, self._data_version)

    def is_committed(self) -> None:
        """A transaction of this connection: whatever changes from now on is somebody else's."""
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
        first, kind = events[0], _ROWS
        if len(events) == 1 and type(first) is tuple:  # The most frequent transaction of all.
            number: int = first[1]  # type: ignore[assignment]  # A table's.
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
        spool = self.capture.spill()
        self.capture.cut(0)
        if spool.size_bytes > PAYLOAD_BYTES_MAX:
            return Change(Kind.PART, b"", self.schema.hash, spool)
        return Change(spool.kind, spool.joined(), self.schema.hash)


def _adds(row: images.RowTuple) -> bool:
    return row[0] == images.INSERT or (row[0] == images.OPAQUE and row[4] == apsw.SQLITE_INSERT)
