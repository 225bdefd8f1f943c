"""Refuses a table rebuild that would lose child rows through a foreign key action.

Migration tools copy a table, drop it and rename the copy. With foreign keys on, the DROP would run
ON DELETE actions, which is refused even if the client has turned them on itself. A DROP that
changes other tables counts as a rebuild if the table has been copied, or if its transaction reuses
the name. `cascades.py` protects the other clients from every such DROP.
"""

from collections.abc import Iterable

import apsw

from primacy.engines.sqlite.storage.schema import OWN, Schema, Table
from primacy.errors import Rejected
from primacy.sqlwire.quoting import quoted

ROWS_COMPARED_MAX = 100


class RebuildGuard:
    """Watches the statements of the writer's connection."""

    def __init__(self, connection: apsw.Connection) -> None:
        self._connection = connection
        self._copies: set[tuple[str, str]] = set()
        """The source and the destination of each statement that has copied rows between tables."""
        self.drops: list[tuple[int, str, set[str]]] = []
        """Each DROP of the open transaction: its place among the transaction's changes, its table,
        and the other tables that it has changed.
        """

    def note_copies(self, copies: Iterable[tuple[str, str]]) -> None:
        self._copies.update(copies)

    def copies_of(self, name: str, schema: Schema) -> set[str]:
        """The tables that look like a new version of this one. Call it before the DROP."""
        tables = schema.tables
        self._copies = {pair for pair in self._copies if tables.keys() >= set(pair)}
        if name not in tables:
            return set()
        others = (each for each in tables if each != name and not each.startswith(OWN))
        return {each for each in others if self._is_copy(tables[name], tables[each])}

    def note_drop(self, index: int, name: str, *, copies: set[str], changed: set[str]) -> None:
        """Refuse a DROP that has changed other tables, if its table has a copy. Else note it."""
        if changed and copies - changed:
            raise _refused(name, changed)
        self.drops.append((index, name, changed))

    def roll_back_to(self, index: int) -> None:
        """Forget the DROPs from the place `index` on, which have been rolled back."""
        self.drops = [each for each in self.drops if each[0] < index]

    def check_commit(self, schema: Schema) -> None:
        """Refuse the transaction if it has reused the name of a table whose DROP changed others."""
        drops, self.drops = self.drops, []
        for place, (_, name, changed) in enumerate(drops):
            # Child tables that are dropped afterwards were not meant to keep their rows.
            kept = changed - {later for _, later, _ in drops[place + 1 :]}
            if kept and name.lower() in schema.texts:
                raise _refused(name, kept)

    def _is_copy(self, old: Table, new: Table) -> bool:
        """Guess whether `new` is a copy of `old`.

        If a statement has copied rows between them, similar or equally many columns are enough.
        Otherwise the first rows must also agree in the columns that they share.
        """
        ours, theirs = ({each.lower() for each in table.map.columns} for table in (old, new))
        shared = ours & theirs
        is_similar = 2 * len(shared) >= min(len(ours), len(theirs))
        if (old.name, new.name) in self._copies:
            return is_similar or len(ours) == len(theirs)
        if not is_similar or (len(shared) < 2 and ours != theirs):
            return False
        columns = ", ".join(quoted(each) for each in old.map.columns if each.lower() in shared)
        first, second = (
            f"SELECT * FROM (SELECT {columns} FROM main.{quoted(table.name)} NOT INDEXED "
            f"LIMIT {ROWS_COMPARED_MAX})"
            for table in (old, new)
        )
        return not self._connection.execute(f"SELECT EXISTS ({first} EXCEPT {second})").get


def _refused(name: str, children: set[str]) -> Rejected:
    return Rejected(
        f"rebuilding table {name} would delete or change rows of {', '.join(sorted(children))}, "
        "because foreign keys are on and DROP TABLE runs their ON DELETE actions",
        hint="To keep the rows, run PRAGMA foreign_keys = OFF before the migration's BEGIN. "
        f"To run the actions, delete the rows of {name} before dropping it.",
    )
