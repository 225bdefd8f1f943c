"""Decides which rows of the merged state are in their tables, and which are withheld.

Two sites may each insert a row with the same unique value. The table can hold only one of them, so
the other is *withheld*: kept aside, where changes still reach it. All sites must choose the same
row. A *pinned* row stays withheld even when nothing is in its way, until it is written again.

Rows have a total order: parent tables first, then older rows first. A row is withheld if it refers
to an earlier row that is withheld, is pinned, collides with an earlier row that is visible, or
cannot be stored at all. Each verdict depends only on earlier rows, so there is exactly one result,
whatever the order in which changes arrived. After a change, only the rows that it can affect are
decided again, earliest first.

SQLite itself finds the collisions, so every kind of unique index behaves as it does locally.

In detail, rows are ordered by the number of their table's ancestors through foreign keys, then by
the stamp of their oldest instance, and then by primary key. Only references to a primary key count.
A row cannot be stored if, for example, an indexed expression fails. A withheld row notes which row
caused its verdict. The writer decides after each batch, and before each schema change.

A *stamp* is the logical time of a write. An *instance* is what one insert of a key has created, so
a row that two sites have inserted has two. A `RowId` is a table's name and a key. A `Verdict` says
why a row is withheld: its kind, a reason, the row that causes it, and the losing and winning sites.
"""

from collections.abc import Iterator, Sequence
from heapq import heappop, heappush
from typing import NamedTuple

import apsw

from primacy.engines.sqlite.storage.images import Cell
from primacy.engines.sqlite.storage.merge.catalog import LinkedTable
from primacy.engines.sqlite.storage.merge.definitions import fold
from primacy.engines.sqlite.storage.merge.messages import Key, PinRow, Values
from primacy.engines.sqlite.storage.merge.metadata import Metadata
from primacy.engines.sqlite.storage.merge.rows import is_pinned, last_write, pin
from primacy.engines.sqlite.storage.merge.withheld import RowId, Verdict, WithheldRows
from primacy.errors import Rejected

ROW_ERRORS = (apsw.ConstraintError, apsw.SQLError, apsw.TooBigError, Rejected)
"""What storing a row can raise because of its values. SQL functions raise `Rejected`."""

_PINNED = Verdict("", "it waits to be restored, although what kept it out is gone")

# A row's place in the total order: its table's depth, its first stamp, its key, and the row.
_Order = tuple[int, int, list[tuple[bool, bool, Cell]], RowId]


class _Later(NamedTuple):
    """A visible row that is in the way of an earlier one."""

    key: Key
    values: Values
    verdict: Verdict
    """The verdict on the earlier row, which is needed if that is pinned and so stays out."""


def is_collision(error: Exception) -> bool:
    return getattr(error, "extendedresult", 0) == apsw.SQLITE_CONSTRAINT_UNIQUE


class Visibility:
    """Report changes with `touch` and `take_out`, then settle, with enforcement suspended."""

    def __init__(self, metadata: Metadata, withheld: WithheldRows) -> None:
        self._metadata = metadata
        self.withheld = withheld
        self._execute = metadata.execute
        self.due: set[RowId] = set()
        """The rows that have to be decided again."""
        self.due_tables: set[str] = set()
        """The tables all of whose withheld rows have to be decided again."""
        # The rows that have left their tables since the last settling.
        self._taken_out: set[RowId] = set()

    def forget(self) -> None:
        self._taken_out.clear()
        self.due.clear()
        self.due_tables.clear()

    def touch(self, table: LinkedTable, key: Key) -> None:
        """Note the rows that a write or delete of this one may affect.

        This is needed only while some rows are withheld.
        """
        withholding = self._metadata.withholding
        if table.name in withholding:
            self.due.update(self.withheld.dependents(table.name, key))
        if not withholding.isdisjoint(self._metadata.references.parents(table.name)):
            values = table.read(self._execute, key)
            if values is not None and any(self._withheld_parents(table, key, values)):
                self.due.add((table.name, key))

    def take_out(self, table: LinkedTable, key: Key, values: Values) -> None:
        """Withhold a row with these values until it has been decided."""
        self._execute(table.delete, key)
        if self._metadata.connection.changes():
            self._taken_out.add((table.name, key))
        self.withheld.put(table, key, values, None)
        self.due.add((table.name, key))
        self.due.update(self.withheld.dependents(table.name, key))

    def settle(self) -> dict[RowId, Values | None]:
        """Decide the rows that merged changes affect.

        Returns those that were taken out, with their values, and those that are back, with None.
        """
        decided: dict[RowId, Values | None] = {}
        for table, key, values in self._candidates():
            if verdict := self._barred(table, key, values) or self._admit(table, key, values):
                self._keep_out(table, key, values, verdict)
                if (table.name, key) in self._taken_out:
                    decided[table.name, key] = values
            else:
                self.note_return(table, key)
                decided[table.name, key] = None
        self._taken_out.clear()
        return decided

    def settle_locally(self) -> Iterator[PinRow]:
        """Decide the rows that a local change affects, and yield operations to publish.

        A client expects a value to be free once it has deleted the row that had it. A row that
        would return is therefore pinned instead.
        """
        for table, key, values in self._candidates():
            obstacle = self._barred(table, key, values) or self._probe(table, key, values)
            # Nothing, or only a later row, is in its way, so the row would return.
            if not isinstance(obstacle, Verdict):
                instances = self._metadata.take_instances(table.name, key)
                operation = PinRow(table.name, key, last_write(instances) + 1)
                pin(instances, operation.before)
                self._metadata.save_instances(table.name, key, instances)
                yield operation
            self._keep_out(table, key, values, self._verdict_from(obstacle, table, key))
        self._taken_out.clear()

    def note_return(self, table: LinkedTable, key: Key) -> None:
        """Record that a withheld row has been inserted into its table."""
        self.withheld.remove(table.name, key)
        self.due.update(self.withheld.dependents(table.name, key))

    def withheld_parent(self, table: LinkedTable, key: Key, values: Values) -> RowId | None:
        """The first earlier row that this one refers to and that is withheld."""
        for parent in self._withheld_parents(table, key, values):
            if self._order(parent) < self._order((table.name, key)):
                return parent
        return None

    def _withheld_parents(self, table: LinkedTable, key: Key, values: Values) -> Iterator[RowId]:
        for row in self._metadata.references.parent_rows(table.name, table.whole(key, values)):
            if self.withheld.conflict_of(*row) is not None:
                yield row

    def _order(self, row: RowId) -> _Order:
        inserted = self._metadata.read_instances(*row)[0].inserted
        # The flags put numbers before text and text before blobs, so unlike types are never
        # compared.
        key = [(type(each) is bytes, type(each) is str, each) for each in row[1]]
        return self._metadata.references.depth(row[0]), inserted, key, row

    def _candidates(self) -> Iterator[tuple[LinkedTable, Key, Values]]:
        """The due rows that may have to be withheld, earliest first. All are out of their table."""
        while self.due_tables:
            self.due.update(self.withheld.rows_of(self.due_tables.pop()))
        heap: list[_Order] = []
        queued: set[RowId] = set()
        while True:
            for row in self.due - queued:
                queued.add(row)
                heappush(heap, self._order(row))
            self.due.clear()
            if not heap:
                return
            name, key = row = heappop(heap)[-1]
            queued.remove(row)
            if (table := self._metadata.table(name)) is None:
                continue
            if (values := self.withheld.values_of(table, key)) is not None:
                yield table, key, values
                continue
            values = table.read(self._execute, key)
            if values is not None and (
                self.withheld_parent(table, key, values) or self._is_pinned(table, key)
            ):
                self.take_out(table, key, values)

    def _barred(self, table: LinkedTable, key: Key, values: Values) -> Verdict | None:
        """The verdict on a row that does not get to compete for its unique values."""
        if (parent := self.withheld_parent(table, key, values)) is not None:
            reason = f"it refers to a withheld row of {parent[0]}"
            return Verdict("withheld_parent", reason, parent, self._writer_of(table, key))
        if self._is_pinned(table, key):  # The probe finds what a restore would run into.
            return self._verdict_from(self._probe(table, key, values), table, key)
        return None

    def _is_pinned(self, table: LinkedTable, key: Key) -> bool:
        return is_pinned(self._metadata.read_instances(table.name, key))

    def _verdict_from(
        self, found: Verdict | _Later | None, table: LinkedTable, key: Key
    ) -> Verdict:
        """Turn a probe's result into the verdict on a row that stays out in any case."""
        if isinstance(found, _Later):
            return found.verdict
        return found or _PINNED._replace(losing_site=self._writer_of(table, key))

    def _admit(self, table: LinkedTable, key: Key, values: Values) -> Verdict | None:
        """Insert a row, in place of any later rows with which it collides.

        Returns the verdict if it cannot be inserted, and otherwise None.
        """
        while isinstance(obstacle := self._insert(table, key, values), _Later):
            self.take_out(table, obstacle.key, obstacle.values)
        return obstacle

    def _probe(self, table: LinkedTable, key: Key, values: Values) -> Verdict | _Later | None:
        """Find out what would keep a row out, without changing its table."""
        capture = self._metadata.recording.capture
        if capture.problem is not None:
            raise capture.problem
        mark = capture.count
        self._execute("SAVEPOINT _primacy_v")
        obstacle = self._insert(table, key, values)
        self._execute("ROLLBACK TO _primacy_v")
        self._execute("RELEASE _primacy_v")
        capture.cut(mark)
        return obstacle

    def _insert(self, table: LinkedTable, key: Key, values: Values) -> Verdict | _Later | None:
        """Try to insert a row, and return None if that succeeds.

        Returns `_Later` if it collides with a later row, and otherwise the verdict against it.
        """
        cells = (*key, *values.values())
        try:
            self._execute(table.insert_new, cells)
        except ROW_ERRORS as error:
            reason = error.what if isinstance(error, Rejected) else str(error)
            if not is_collision(error):
                return Verdict("schema", reason, None, self._writer_of(table, key))
        else:
            return None
        (other,) = self._execute(table.find_collision, cells).fetchall()
        theirs = table.read(self._execute, other) or {}
        # SQLite's message is like `UNIQUE constraint failed: t.a, t.b`.
        named = {fold(each) for each in reason.partition(": ")[2].split(", ")}
        columns = [each for each in values if f"{table.name}.{each}" in named]
        sites = (self._writer_of(table, each, columns) for each in (key, other))
        winning = table.spelled(table.whole(other, theirs))
        verdict = Verdict("unique", reason, (table.name, other), next(sites), next(sites), winning)
        is_earlier = self._order((table.name, key)) < self._order((table.name, other))
        return _Later(other, theirs, verdict) if is_earlier else verdict

    def _writer_of(self, table: LinkedTable, key: Key, columns: Sequence[str] = ()) -> str:
        """The site that last wrote one of these columns or, without them, the row."""
        instances = self._metadata.read_instances(table.name, key)
        return self._metadata.site_of(last_write(instances, columns))

    def _keep_out(self, table: LinkedTable, key: Key, values: Values, verdict: Verdict) -> None:
        """Store the verdict on a withheld row, and have its children decided again."""
        self.withheld.put(table, key, values, verdict)
        for reference in self._metadata.references.to_key_of(table.name):
            if (child := self._metadata.table(reference.child)) is not None:
                child_keys = self._execute(reference.children_sql(child), key)
                self.due.update((child.name, each) for each in child_keys)
