"""Captures row changes in order with SQLite's preupdate hook.

This includes the effects of triggers, cascades and REPLACE, and shadow tables. A row that cannot be
captured sets `problem`, and the statement must then be undone. A statement that crosses the size
limit is interrupted at once.

The hook sees neither AUTOINCREMENT counters nor rollbacks; call `cut` after a rollback.

Each change becomes an *event*, a tuple such as `(INSERT, table number, rowid, values)`. A *mark* is
the number of events at some moment, to which `cut` can return. Older events of a large transaction
move to a file, the *spool*. A table is *opaque* if the hook cannot read its values, and only the
rowids of its changes are noted.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import chain, islice
from pathlib import Path
from typing import cast

import apsw
import msgspec

from primacy.engines.sqlite.storage.failures import TooLarge
from primacy.engines.sqlite.storage.images import (
    DELETE,
    INSERT,
    OPAQUE,
    UPDATE,
    Event,
    Images,
    RowTuple,
    Value,
    encode,
)
from primacy.engines.sqlite.storage.schema import Table
from primacy.engines.sqlite.storage.spool import PAYLOAD_BYTES_MAX, SizeLimit, Spool, unsplittable

PART_BYTES = 1 << 20
"""Changes move from memory to the spool whenever they exceed this size."""


class Capture:
    """The changes of the open transaction on one connection."""

    def __init__(
        self, connection: apsw.Connection, *, images: Images, limit: SizeLimit | None
    ) -> None:
        self.events: list[Event] = []
        """The newest changes. Earlier ones are in `spool`."""
        self.spool: Spool | None = None
        self.limit = limit
        self.maps: dict[int, msgspec.Raw] = {}
        """The encoded description of each table, by its number."""
        self.problem: Exception | None = None
        # The changes of opaque tables since the last `cut`.
        self.opaque_count = 0
        self.blobs: list[tuple[Table, int, int, list[Value]]] = []
        """Incremental blob writes, including those of FTS5: the table, rowid, column, and a slot
        for the value, which is known only after the write.
        """
        self.size_bytes = 0
        """The encoded size of `events`."""
        self.on_cut: Callable[[int], None] | None = None
        self._directory = Path(connection.filename).parent
        self._has_spool_failed = False
        """A write to the spool has failed, so only a complete rollback can follow."""
        self._tables: Mapping[str, Table] = {}
        self._numbers: dict[str, int] = {}
        """The numbers of the tables whose rows the hook can read."""
        self._connection = connection
        self._hook = self._make_hook(is_full=images is Images.FULL)

    def start(self, tables: Mapping[str, Table]) -> None:
        """Start capturing these tables. Call it again after each schema change."""
        if tables is not self._tables:
            self._tables = tables
            self._numbers.clear()
            self._numbers.update(
                {name: table.number for name, table in tables.items() if not table.is_opaque}
            )
        self._connection.preupdate_hook(self._hook)

    def skip_temporary(self) -> None:
        """Until the next `start`, tell a temporary table from a permanent one of the same name."""
        hook = self._hook
        self._connection.preupdate_hook(
            lambda row: hook(row) if row.database_name == "main" else None
        )

    def stop(self) -> None:
        self._connection.preupdate_hook(None)

    @property
    def count(self) -> int:
        """The number of changes so far, which serves as a mark."""
        return len(self.events) + (0 if self.spool is None else self.spool.event_count)

    def events_since(self, mark: int) -> Iterable[Event]:
        """Return the events after `mark`. Those added during the iteration are not included."""
        if self.spool is None:
            return self.events[mark:]
        newer = self.events[max(0, mark - self.spool.event_count) :]
        older = islice(self.spool.events_since(mark), max(0, self.spool.event_count - mark))
        return chain(older, newer)

    def rows_since(self, mark: int) -> Iterator[RowTuple]:
        """Like `events_since`, but only the changes of rows."""
        return (each for each in self.events_since(mark) if type(each) is tuple)

    def cut(self, mark: int) -> None:
        """Forget the changes after `mark`, which SQLite has undone."""
        if self.on_cut is not None:
            self.on_cut(mark)
        if not mark:
            self.events.clear()
            self.spool = None
            self.size_bytes = 0
            self._has_spool_failed = False
        # `start` is the mark's place in `events`. If it is negative, the mark lies in the spool.
        elif (start := mark - (self.count - len(self.events))) >= 0:
            self.size_bytes -= _size_of(self.events[start:])
            del self.events[start:]
        elif self.spool is not None and not self._has_spool_failed:
            self.events[:] = self.spool.cut(mark)
            self.size_bytes = _size_of(self.events)
        self.problem = None
        self.opaque_count = 0
        self.blobs.clear()

    def add(self, event: Event) -> None:
        """Record a change. Raises `TooLarge`, after which the whole transaction must be undone."""
        self.events.append(event)
        self.size_bytes += len(encode(event))
        if self.size_bytes > PART_BYTES:
            if not self.blobs:  # Their values are filled in when the statement ends.
                self.spill()
            elif self.size_bytes > PAYLOAD_BYTES_MAX:
                raise unsplittable()

    def spill(self) -> Spool:
        """Move `events` to the spool, and check the limits."""
        spool = self.spool = self.spool or Spool(self._directory)
        if self._has_spool_failed:
            raise TooLarge("the transaction's changes could not be stored", hint="Roll it back.")
        if self.events:
            # The flag stays set if `push` raises.
            self._has_spool_failed = True
            spool.push(self.events, self.maps)
            self.events.clear()
            self.size_bytes = 0
            self._has_spool_failed = False
        if self.limit is not None:
            self.limit.check(spool.size_bytes)
            if spool.size_bytes > PAYLOAD_BYTES_MAX:
                self.limit.check_space(spool.size_bytes, self._directory)
        return spool

    def _make_hook(self, *, is_full: bool) -> Callable[[apsw.PreUpdate], None]:
        """Return the hook. It keeps old rows with `is_full`, and for tables without a rowid."""
        append, number_of = self.add, self._numbers.get
        insert_opcode = apsw.SQLITE_INSERT

        def hook(row: apsw.PreUpdate) -> None:
            if self.problem is not None:
                return
            try:
                number = number_of(row.table_name)
                if number is None:
                    self._add_opaque(row)
                elif row.opcode == insert_opcode:
                    append((INSERT, number, row.rowid, row.new))
                else:
                    self._add_update_or_delete(row, is_full=is_full)
            except TooLarge as error:
                self.problem = error
                self._connection.interrupt()
            except Exception as error:  # noqa: BLE001 - a hook cannot raise; the caller does.
                self.problem = error

        return hook

    def _add_update_or_delete(self, row: apsw.PreUpdate, *, is_full: bool) -> None:
        table = self._tables[row.table_name]
        old = row.old if is_full or table.is_keyed else None
        if self.blobs:
            self._settle_blobs(table, row)
        if row.opcode == apsw.SQLITE_DELETE:
            # SQLite reports an incremental blob write as a DELETE with the column's number.
            if row.blob_write >= 0:
                value_slot: list[Value] = [None]
                self.blobs.append((table, row.rowid, row.blob_write, value_slot))
                change = (table.number, row.rowid, row.rowid, old, [row.blob_write], value_slot)
                self.add((UPDATE, *change))
            else:
                self.add((DELETE, table.number, row.rowid, old))
            return
        # For an UPDATE, apsw gives a value for every column, which is `no_change` for most.
        no_change: object = apsw.no_change
        new_values = row.update or ()
        columns = [column for column, value in enumerate(new_values) if value is not no_change]
        rowid, rowid_new = row.rowid, row.rowid_new
        if columns or rowid != rowid_new:
            values = [new_values[column] for column in columns]
            self.add((UPDATE, table.number, rowid, rowid_new, old, columns, values))

    def _settle_blobs(self, table: Table, row: apsw.PreUpdate) -> None:
        """Take the values of pending blob writes from the old image when their row changes."""
        for blob in [each for each in self.blobs if each[:2] == (table, row.rowid)]:
            _, _, column, values = blob
            values[0] = cast("Value", (row.old or ())[column])
            self.blobs.remove(blob)

    def _add_opaque(self, row: apsw.PreUpdate) -> None:
        """Record a change to an opaque table, without its values."""
        table = self._tables.get(row.table_name)
        if table is None:
            return  # Statistics and counters are logged by other events.
        self.opaque_count += 1
        self.add((OPAQUE, table.number, row.rowid, row.rowid_new, row.opcode))


def _size_of(events: Iterable[Event]) -> int:
    return sum(len(encode(event)) for event in events)
