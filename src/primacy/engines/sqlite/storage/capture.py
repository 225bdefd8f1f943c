"""Captures row changes in order with SQLite's preupdate hook.

This includes the effects of triggers, cascades and REPLACE, and shadow tables. A row that cannot be
captured sets `problem`, and the statement must then be undone. A statement that crosses the size
limit is interrupted at once.

The hook sees neither AUTOINCREMENT counters nor rollbacks; call `cut` after a rollback.
"""

from collections.abc import Callable, Iterable, Mapping

import apsw

from primacy.engines.sqlite.storage.failures import TooLarge
from primacy.engines.sqlite.storage.images import (
    DELETE,
    INSERT,
    OPAQUE,
    UPDATE,
    Counters,
    Ddl,
    Images,
    RowTuple,
    Statement,
    Value,
    digest,
    encode,
)
from primacy.engines.sqlite.storage.schema import Table
from primacy.replication.log.record import HEADER_BYTES, RECORD_BYTES_MAX

Event = RowTuple | Statement | Ddl | Counters

EVENTS_MAX = 1_000_000
"""Rows of one transaction. Its record is too large long before: this bounds memory."""

PAYLOAD_BYTES_MAX = RECORD_BYTES_MAX - HEADER_BYTES

FOLDED_LENGTH = 3
"""A folded row keeps only its tag, table and rowid."""


def too_large() -> TooLarge:
    return TooLarge(
        f"the transaction exceeds the limit of {RECORD_BYTES_MAX >> 20} MiB of changes "
        f"or {EVENTS_MAX} rows",
        hint="Split it into several transactions.",
    )


class Capture:
    """The changes of the open transaction on one connection."""

    def __init__(self, connection: apsw.Connection, *, images: Images) -> None:
        self.events: list[Event] = []
        self.problem: Exception | None = None
        self.opaque_count = 0
        self.blobs: list[tuple[Table, int, int, list[Value]]] = []
        """Written by incremental blob I/O, by FTS5 too: the table, the rowid, the column, and where
        the value belongs, which nobody knows before it is written."""
        self.size_bytes = 0
        """The encoded size of `events`."""
        self.folded_digest: int | None = None
        """The digest of the current statement's folded rows, if there are any."""
        self._fold_from: int | None = None
        self._tables: dict[str, Table] = {}
        self._numbers: dict[str, int] = {}
        """Of the tables whose rows can be seen."""
        self._connection = connection
        self._hook = self._make_hook(is_full=images is Images.FULL)

    def start(self, tables: Mapping[str, Table]) -> None:
        """Also after each change of the schema."""
        self._tables.clear()
        self._tables.update(tables)
        self._numbers.clear()
        seen = ((name, table.number) for name, table in tables.items() if not table.is_opaque)
        self._numbers.update(seen)
        self._connection.preupdate_hook(self._hook)

    def stop(self) -> None:
        self._connection.preupdate_hook(None)

    def cut(self, mark: int) -> None:
        """SQLite has undone what came behind `mark`."""
        self.size_bytes = self.size_bytes - _size_of(self.events[mark:]) if mark else 0
        del self.events[mark:]
        self.folded_digest = self._fold_from = None
        self.problem = None
        self.opaque_count = 0
        self.blobs.clear()

    def fold_from(self, mark: int | None) -> None:
        """Rows after `mark` will be logged as a statement, so only their digest has to fit."""
        self._fold_from = mark

    def add(self, event: Event) -> None:
        """Raises `TooLarge` as soon as the transaction no longer fits into a log record."""
        self.events.append(event)
        self.size_bytes += len(encode(event))
        if self.size_bytes > PAYLOAD_BYTES_MAX and self._fold_from is not None:
            self._fold(self._fold_from)
        if self.size_bytes > PAYLOAD_BYTES_MAX or len(self.events) > EVENTS_MAX:
            raise too_large()

    def _fold(self, start: int) -> None:
        names = {number: name for name, number in self._numbers.items()}
        rows = [row for row in self.events[start:] if type(row) is tuple]
        seen = (row for row in rows if row[0] != OPAQUE)
        self.folded_digest = (self.folded_digest or 0) + digest(seen, names)
        self.events[start:] = [row if row[0] == OPAQUE else row[:FOLDED_LENGTH] for row in rows]
        self.size_bytes += _size_of(self.events[start:]) - _size_of(rows)
        self._fold_from = len(self.events)

    def _make_hook(self, *, is_full: bool) -> Callable[[apsw.PreUpdate], None]:
        append, number_of = self.add, self._numbers.get
        inserted = apsw.SQLITE_INSERT

        def hook(row: apsw.PreUpdate) -> None:
            if self.problem is not None:
                return
            try:
                number = number_of(row.table_name)
                if number is None:
                    self._note_unseen(row)
                elif row.opcode == inserted:
                    append((INSERT, number, row.rowid, row.new))
                else:
                    self._note_change(row, is_full=is_full)
            except TooLarge as error:
                self.problem = error
                self._connection.interrupt()
            except Exception as error:  # noqa: BLE001  # SQLite cannot be told; the caller is.
                self.problem = error

        return hook

    def _note_change(self, row: apsw.PreUpdate, *, is_full: bool) -> None:
        table = self._tables[row.table_name]
        old = row.old if is_full or table.is_keyed else None
        if self.blobs:
            self._settle_blobs(table, row)
        if row.opcode == apsw.SQLITE_DELETE:
            if row.blob_write >= 0:
                written: list[Value] = [None]
                self.blobs.append((table, row.rowid, row.blob_write, written))
                change = (table.number, row.rowid, row.rowid, old, [row.blob_write], written)
                self.add((UPDATE, *change))
            else:
                self.add((DELETE, table.number, row.rowid, old))
            return
        no_change, changed = apsw.no_change, row.update or ()
        columns = [at for at, value in enumerate(changed) if value is not no_change]
        rowid, rowid_new = row.rowid, row.rowid_new
        if columns or rowid != rowid_new:
            values = [changed[at] for at in columns]
            self.add((UPDATE, table.number, rowid, rowid_new, old, columns, values))

    def _settle_blobs(self, table: Table, row: apsw.PreUpdate) -> None:
        """The row changes again: what it was until now is what the blob had become."""
        for blob in [each for each in self.blobs if each[:2] == (table, row.rowid)]:
            _, _, column, values = blob
            values[0] = (row.old or ())[column]
            self.blobs.remove(blob)

    def _note_unseen(self, row: apsw.PreUpdate) -> None:
        table = self._tables.get(row.table_name)
        if table is None:
            return  # Statistics and counters: other events tell of them.
        self.opaque_count += 1
        self.add((OPAQUE, table.number, row.rowid, row.rowid_new, row.opcode))


def _size_of(events: Iterable[Event]) -> int:
    return sum(len(encode(event)) for event in events)
