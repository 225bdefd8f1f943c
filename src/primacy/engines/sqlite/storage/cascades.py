"""Refuses a REPLACE or a DROP TABLE whose foreign key actions change rows that a file would keep.

Both statements delete rows *implicitly*. Foreign keys are off by default in SQLite and on here, so
a program that has never set them does not expect these deletions to run ON DELETE actions.

The statement runs, and SQLite's hooks show what it does. The preupdate hook reports each change
with its *depth*, the number of triggers and foreign key actions in which it is nested. What a
deletion causes follows it directly, at a greater depth. The update hook tells an explicit DELETE
from a REPLACE, because SQLite calls it only for the former.

In doubt, the statement is refused. The update hook is silent for WITHOUT ROWID tables, so an
explicit DELETE counts as implicit if the same statement can also replace rows of that table.
"""

from collections.abc import Iterator
from contextlib import contextmanager

import apsw

from primacy.engines.sqlite.storage.statements import Form, Plan
from primacy.errors import Rejected


@contextmanager
def refusing_cascades(connection: apsw.Connection, plan: Plan) -> Iterator[None]:
    """Watch the statement that the block runs. After `Rejected`, the caller must undo it."""
    watch = _Watch(plan)
    is_drop = plan.form is not Form.WRITE
    connection.preupdate_hook(watch.before_drop if is_drop else watch.before_change, id=watch)
    connection.set_update_hook(None if is_drop else watch.after_change)
    try:
        yield
    finally:
        connection.preupdate_hook(None, id=watch)
        connection.set_update_hook(None)
    if watch.changed:
        raise Rejected(
            f"{'DROP TABLE' if is_drop else 'REPLACE'} would delete or change rows of "
            f"{', '.join(sorted(watch.changed))} through an ON DELETE action, because foreign keys "
            "are on by default here, unlike in a SQLite file",
            hint="To keep the rows, run PRAGMA foreign_keys = OFF. To run the action, run PRAGMA "
            "foreign_keys = ON. Do so outside a transaction, or set foreign_keys in the URL.",
        )


class _Watch:
    """The hooks for one statement."""

    def __init__(self, plan: Plan) -> None:
        self.changed: set[str] = set()
        """The tables that have changed because of an implicit deletion."""
        self._plan = plan
        # The table and depth of the implicit deletion whose effects may follow. "" means none.
        self._table, self._depth = "", 0

    def before_drop(self, row: apsw.PreUpdate) -> None:
        if row.depth and row.table_name not in self._plan.deletes_implicitly:
            self.changed.add(row.table_name)

    def before_change(self, row: apsw.PreUpdate) -> None:
        table, depth = row.table_name, row.depth
        if self._table and depth > self._depth:
            # With recursive triggers, a REPLACE fires the table's DELETE triggers, as on a file.
            if table in self._plan.action_targets or depth > self._depth + 1:
                self.changed.add(table)
        elif table in self._plan.deletes_implicitly:
            self._table, self._depth = table if row.opcode == apsw.SQLITE_DELETE else "", depth
        elif depth:  # A virtual table writes its shadow tables at depth 0, even inside a trigger.
            self._table = ""

    def after_change(self, _opcode: int, _database: str, table: str, _rowid: int) -> None:
        if table == self._table:
            self._table = ""
