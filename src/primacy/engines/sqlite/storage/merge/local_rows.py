"""Turns the rows that local clients wrote into operations, and records their versions.

An *operation* is an insert, update or delete as other sites receive it, and its *stamp* is its
unique logical time. The input is the tuples that SQLite's preupdate hook has captured
(`images.py`).

A column's merge *rule* can store something other than what the client wrote. Under the rule `max`,
writing 3 over 5 leaves 5. SQLite has changed the row by then, so the right value is kept as a
pending *correction*, which `correct` writes afterwards.

A row's *instances* are its merge state: one for each insert that is still alive, with the versions
of its columns. An *edit* tells the other sites more than a column's new value, such as the
increment of a counter.
"""

from collections.abc import Iterable, Iterator

from primacy.engines.sqlite.storage import enforcement
from primacy.engines.sqlite.storage.images import DELETE, INSERT, Cell
from primacy.engines.sqlite.storage.merge import rules
from primacy.engines.sqlite.storage.merge.catalog import LinkedTable
from primacy.engines.sqlite.storage.merge.corrections import Corrections
from primacy.engines.sqlite.storage.merge.messages import (
    DeleteRow,
    InsertRow,
    Key,
    RowOperation,
    UpdateRow,
    Values,
)
from primacy.engines.sqlite.storage.merge.metadata import Metadata
from primacy.engines.sqlite.storage.merge.rows import RowState, new_instance
from primacy.errors import Rejected

RowChange = tuple[LinkedTable, Key, Values | None, Values | None]
"""A table, a key, the old row (None for an insert) and the written columns (None for a delete)."""


def changes_of(events: Iterable[Cell], metadata: Metadata) -> Iterator[RowChange]:
    """Convert captured events to the changes of the application's rows.

    A REPLACE becomes an update of all columns, and a changed key a delete and an insert.
    """
    names = metadata.recording.names
    deleted: RowChange | None = None
    for event in events:
        table = metadata.table(names[event[1]]) if type(event) is tuple else None
        if table is None:
            continue
        kind = event[0]
        # An event is `(INSERT, table, rowid, values)`, `(DELETE, table, rowid, old)` or `(UPDATE,
        # table, rowid, new rowid, old, columns, values)`.
        key, values = table.split(event[3] if kind in (INSERT, DELETE) else event[4])
        # A delete is held back for one event, since an insert of the same key makes it a REPLACE.
        replaced = None
        if deleted is not None:
            if kind == INSERT and deleted[:2] == (table, key):
                replaced = deleted[2]
            else:
                yield deleted
            deleted = None
        if kind == INSERT:
            yield table, key, replaced, values
        elif kind == DELETE:
            deleted = table, key, values, None
        else:
            yield from _updates_of(table, key, values, event)
    if deleted is not None:
        yield deleted


def _updates_of(table: LinkedTable, key: Key, old: Values, event: Cell) -> list[RowChange]:
    """Return the changes of an UPDATE event: one, none, or two if the key has changed."""
    changed, values = event[5:]
    written = table.assigned(changed, values)
    if len(written) < len(changed):  # The key may have changed.
        image = list(event[4])
        for at, value in zip(changed, values, strict=True):
            image[at] = value
        new_key, new = table.split(image)
        if new_key != key:
            return [(table, key, old, None), (table, new_key, None, new)]
    return [(table, key, old, written)] if written else []


class LocalRows:
    """Stamps row changes. Call `correct` after each run of them."""

    def __init__(self, metadata: Metadata) -> None:
        self._metadata = metadata
        self.corrections = Corrections()

    def stamp(self, change: RowChange, stamp: int) -> RowOperation:
        """Record the change in the row's versions, and return the operation for other sites."""
        table, key, old, written = change
        pending = self.corrections.pop(table.name, key)
        if written is None:
            self._metadata.save_instances(table.name, key, [])
            return DeleteRow(table.name, key)
        # The old row still has what the client wrote, so apply the corrections to it.
        if pending and old is not None:
            old.update(pending)
        new = _apply_rules(table, old, written, pending) if table.rules else written
        operation: RowOperation
        if old is None:
            operation = InsertRow(table.name, key, new, table.rules)
            instances = [new_instance(stamp, new, table.rules)]
        else:
            operation = UpdateRow(table.name, key, new)
            instances = self._metadata.take_instances(table.name, key)
            state = RowState(instances, old)
            for column, value in written.items():
                if edit := state.edit_for(column, table.rules.get(column, ""), value):
                    operation.edits[column] = edit
            # `computed` are the columns whose merged value may differ from the one in the
            # operation.
            if computed := state.update(operation, stamp, self._metadata.positions):
                pending |= _remaining_nulls(state, computed, new)
                state.compact(computed)
        self._metadata.save_instances(table.name, key, instances)
        if pending:
            self.corrections.put(table.name, key, pending)
        return operation

    def correct(self) -> None:
        """Write the pending corrections to their rows, without triggers or constraints."""
        metadata = self._metadata
        with enforcement.suspended(metadata.connection, metadata.recording.schema.enforced):
            for name, key, values in self.corrections:
                if table := metadata.table(name):
                    metadata.execute(table.update(values), (*values.values(), *key))
        self.corrections.clear()


def _remaining_nulls(state: RowState, columns: list[str], new: Values) -> Values:
    """Return None for the counters that merge to NULL although the client has written 0.

    Increments that cancel out leave an assigned NULL as it was.
    """
    return {it: None for it in columns if new[it] == 0 and state.value_of(it, lambda *_: 0) is None}


def _apply_rules(
    table: LinkedTable, old: Values | None, written: Values, pending: Values
) -> Values:
    """Return the values to store, and note in `pending` those that differ from the written ones."""
    new = dict(written)
    for column, rule in table.rules.items():
        if column in new:
            pending.pop(column, None)
            value = _stored(table, column, rule, old[column] if old else None, new[column])
            if value != new[column]:
                new[column] = pending[column] = value
    return new


def _stored(table: LinkedTable, column: str, rule: str, old: Cell, new: Cell) -> Cell:
    """The value that a rule stores for a client's write."""
    if rule in (rules.MAX, rules.MIN):
        return rules.extreme(rule, (new, old))
    if rule == rules.SET:
        elements = rules.parse_set(new)
        if elements is not None and (
            len(elements) <= rules.SET_ELEMENTS_MAX
            or len(elements) <= len(rules.parse_set(old) or ())  # A merge can exceed the limit.
        ):
            return rules.format_set(elements)
        hint = f"Write a JSON array of at most {rules.SET_ELEMENTS_MAX} elements."
    elif rule == rules.COUNTER and type(new) is not int and (old, new) != (None, None):
        hint = "Write a 64-bit integer."
    else:
        return new
    raise Rejected(
        f"{table.table.name}.{table.spelling[column]} is a {rule} and cannot hold "
        f"{'NULL' if new is None else repr(new)[:60]}",
        hint=hint,
    )
