"""Restores and discards withheld rows at an operator's request.

Both are ordinary writes, so they reach the other sites and merge with what those did meanwhile.

A *withheld* row is one that a merge has kept out of its table (see `visibility.py`). The operator
names it by the id of its conflict record.

`stamp_own` publishes a change as if a client had made it. The change is a table, a key, the old
row, and the written columns or None for a delete. `settle` then decides again about the withheld
rows that it may affect. `enforcement.suspended` turns the named checks and triggers off for a
block.
"""

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

import apsw

from primacy.engines.sqlite.storage import enforcement
from primacy.engines.sqlite.storage.merge.catalog import LinkedTable
from primacy.engines.sqlite.storage.merge.definitions import fold
from primacy.engines.sqlite.storage.merge.linked_writer import LinkedWriter
from primacy.engines.sqlite.storage.merge.messages import Key, NotRestorable, Values
from primacy.engines.sqlite.storage.merge.metadata import Metadata
from primacy.engines.sqlite.storage.merge.visibility import ROW_ERRORS, is_collision
from primacy.errors import Rejected


def restore(writer: LinkedWriter, conflict: int, changes: Values) -> int:
    """Put a row back with changed values, and then the rows that were withheld because of it.

    Returns the number of rows.
    """
    table, key = _find(writer, conflict)
    metadata = writer.metadata
    withheld = writer.visibility.withheld
    count = 1
    changes = {fold(column): value for column, value in changes.items()}
    for column in sorted(changes.keys() - table.columns.values()):
        problem = "is a key or is generated" if column in table.spelling else "does not exist"
        hint = f"These can be changed: {', '.join(table.columns.values()) or 'none'}."
        raise Rejected(f"column {table.table.name}.{column} {problem}", hint=hint)
    # With -1, `config` only returns whether foreign keys are on for this client.
    checks_parents = bool(metadata.connection.config(apsw.SQLITE_DBCONFIG_ENABLE_FKEY, -1))
    enforced = metadata.recording.schema.enforced
    # Changed values must pass the CHECK constraints. Triggers and foreign keys stay off.
    unchecked = enforced - {"check"} if changes else enforced
    with enforcement.suspended(metadata.connection, unchecked), _undone_if_refused(metadata):
        _put_back(writer, table, key, changes, checks_parents=checks_parents)
    with enforcement.suspended(metadata.connection, enforced):
        waiting = deque(withheld.dependents(table.name, key))
        while waiting:
            name, key = waiting.popleft()
            if _try_put_back(writer, name, key, checks_parents=checks_parents):
                waiting += withheld.dependents(name, key)
                count += 1
    writer.settle()
    if metadata.recording.schema.has_counters:
        metadata.recording.note_counters()
    return count


def discard(writer: LinkedWriter, conflict: int) -> None:
    """Delete a withheld row at all sites. The rows that refer to it remain withheld."""
    table, key = _find(writer, conflict)
    writer.visibility.withheld.remove(table.name, key)
    writer.stamp_own((table, key, {}, None))  # Publishes a delete.
    writer.visibility.touch(table, key)
    writer.settle()


def _find(writer: LinkedWriter, conflict: int) -> tuple[LinkedTable, Key]:
    """Return the table and key of the withheld row with this conflict id, or raise `Rejected`."""
    row = writer.visibility.withheld.row_of(conflict)
    if row is None or (table := writer.metadata.table(row[0])) is None:
        raise Rejected(
            f"conflict {conflict} is not a withheld row at this site",
            hint="Each site has its own ids. See `primacy conflicts list --withheld`.",
        )
    return table, row[1]


def _try_put_back(writer: LinkedWriter, name: str, key: Key, *, checks_parents: bool) -> bool:
    table = writer.metadata.table(name)
    if table is None or writer.visibility.withheld.conflict_of(name, key) is None:
        return False
    try:
        with _undone_if_refused(writer.metadata):
            _put_back(writer, table, key, {}, checks_parents=checks_parents)
    except NotRestorable:
        return False
    return True


@contextmanager
def _undone_if_refused(metadata: Metadata) -> Iterator[None]:
    """On `NotRestorable`, roll the block back, and drop the changes that were captured for it."""
    mark = metadata.recording.capture.count
    metadata.execute("SAVEPOINT _primacy_v")
    try:
        yield
    except NotRestorable:
        metadata.execute("ROLLBACK TO _primacy_v")
        metadata.execute("RELEASE _primacy_v")
        metadata.recording.capture.cut(mark)
        raise
    metadata.execute("RELEASE _primacy_v")


def _refused(problem: str, hint: str) -> NotRestorable:
    return NotRestorable(f"the row cannot be restored: {problem}", hint=hint)


def _put_back(
    writer: LinkedWriter, table: LinkedTable, key: Key, changes: Values, *, checks_parents: bool
) -> None:
    """Insert the row and publish that as an update.

    Raises `NotRestorable` if the row breaks a constraint, or if its parent is withheld or missing.
    The caller must then undo the insert.
    """
    metadata, visibility = writer.metadata, writer.visibility
    old = visibility.withheld.values_of(table, key) or {}
    try:
        metadata.execute(table.insert_new, (*key, *(old | changes).values()))
    except ROW_ERRORS as error:
        problem = error.what if isinstance(error, Rejected) else str(error)
        other = ", or change the row that is in its way" if is_collision(error) else ""
        raise _refused(problem, f"Change its values with --set COLUMN=VALUE{other}.") from error
    new = table.read(metadata.execute, key) or {}
    if (parent := visibility.withheld_parent(table, key, new)) is not None:
        conflict = visibility.withheld.conflict_of(*parent)
        raise _refused(
            f"it refers to a withheld row of {parent[0]}",
            f"Restore conflict {conflict} instead, or make it refer to another row with --set.",
        )
    for each in metadata.references.by_child[table.name] if checks_parents else ():
        parent_key = tuple(map(table.whole(key, new).get, each.columns.values()))
        # A parent that is still withheld here comes later in the order of rows, and may follow this
        # one back. It does not count as missing.
        follows = each.is_to_key and visibility.withheld.conflict_of(each.parent, parent_key)
        if not follows and metadata.execute(each.orphan_sql(table), key).fetchall():
            hint = f"Give it another {' and '.join(each.columns.values())} with --set."
            raise _refused(f"its parent in {each.parent} is missing", hint)
    # Publish only the columns that differ. The types count too, since 1 equals 1.0 in Python.
    written = {it: new[it] for it in new if (new[it], type(new[it])) != (old[it], type(old[it]))}
    visibility.note_return(table, key)
    writer.stamp_own((table, key, old, written))
