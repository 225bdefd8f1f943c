"""Records the rows that a merge has left without their parent.

One site may delete a row while another inserts a child of it. Both writes are valid, and merging
does not enforce foreign keys, so the child becomes an *orphan*. It stays in its table, and gets a
conflict record of the kind `foreign_key`.

Only *suspects* are checked: rows whose foreign key was written concurrently, rows that have
returned to their table, and the children of rows that were deleted, changed or withheld.

An operation is *concurrent* if its writer had not seen all that this site has. A *withheld* row is
one that a merge keeps out of its table, and it *returns* once it may be stored again.
"""

from primacy.engines.sqlite.storage.merge.catalog import LinkedTable
from primacy.engines.sqlite.storage.merge.messages import (
    ConflictRecord,
    DeleteRow,
    InsertRow,
    Key,
    RowOperation,
    UpdateRow,
    Values,
)
from primacy.engines.sqlite.storage.merge.metadata import Metadata
from primacy.engines.sqlite.storage.merge.references import Reference
from primacy.engines.sqlite.storage.merge.withheld import RowId


class Orphans:
    """Collects the rows that may have lost their parent during one batch."""

    def __init__(self, metadata: Metadata) -> None:
        self._metadata = metadata
        self._former: list[tuple[Reference, Key]] = []
        """Values to which children may refer, and which their parent may no longer have."""

    def note_parent(self, table: LinkedTable, key: Key, values: Values) -> None:
        """Remember the values by which children may refer to a row, other than its primary key.

        Call it before the row changes.
        """
        row = table.whole(key, values)
        for each in self._metadata.references.by_parent[table.name]:
            if not each.is_to_key:
                self._former.append((each, tuple(map(row.get, each.columns))))

    def record(self, concurrent: list[RowOperation], decided: dict[RowId, Values | None]) -> None:
        """Check the rows that concurrent operations and `Visibility.settle` may have orphaned.

        `decided` has the rows that were withheld, each with its values, and those that have
        returned, each with None.
        """
        if concurrent or decided:
            for (name, key), references in self._suspects(concurrent, decided).items():
                if (table := self._metadata.table(name)) is not None:
                    self._check(table, key, references)
        self._former.clear()

    def _suspects(
        self, concurrent: list[RowOperation], decided: dict[RowId, Values | None]
    ) -> dict[RowId, list[Reference]]:
        """Return the rows to check, each with the foreign keys under which it may be an orphan."""
        metadata, references = self._metadata, self._metadata.references
        suspects: dict[RowId, list[Reference]] = {}
        for each in concurrent:
            if isinstance(each, DeleteRow):
                self._former += ((it, each.key) for it in references.to_key_of(each.table))
            elif written := [it for it in references.by_child[each.table] if _writes(each, it)]:
                suspects.setdefault((each.table, each.key), []).extend(written)
        for (name, key), withheld in decided.items():
            if withheld is None:
                suspects[name, key] = [*references.by_child[name]]
            elif (table := metadata.table(name)) is not None:
                self._former += ((it, key) for it in references.to_key_of(name))
                self.note_parent(table, key, withheld)
        for reference, values in self._former:
            if (child := metadata.table(reference.child)) is not None:
                for key in metadata.execute(reference.children_sql(child), values):
                    suspects.setdefault((child.name, key), []).append(reference)
        return suspects

    def _check(self, table: LinkedTable, key: Key, references: list[Reference]) -> None:
        """Record a conflict if the row lacks its parent under one of these foreign keys."""
        execute = self._metadata.execute
        for each in references:
            if execute(each.orphan_sql(table), key).fetchall():
                record = ConflictRecord(
                    kind="foreign_key",
                    table=table.table.name,
                    key=table.named_key(key),
                    losing_site="",
                    losing=table.spelled(table.read(execute, key) or {}),
                    reason=f"its parent in {each.parent} is missing",
                )
                self._metadata.keep_conflict(record)
                return


def _writes(operation: RowOperation, reference: Reference) -> bool:
    """Whether an operation writes the columns of a foreign key."""
    if isinstance(operation, UpdateRow):
        return not operation.values.keys().isdisjoint(reference.columns.values())
    return isinstance(operation, InsertRow)
