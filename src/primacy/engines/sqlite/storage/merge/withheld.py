"""Stores the rows that belong to the merged state but cannot be in their tables.

A withheld row keeps its versions like any other row. Its values are in its conflict record, which
is kept up to date and is deleted when the row returns.

An example is the later of two rows that sites have inserted with the same unique value.
`visibility.py` decides which rows these are. The table here maps each one's key to its conflict
record and to its *cause*, the row that keeps it out, so that a change to the cause can find it.

A conflict record's `losing` has the withheld row's values, and `winning` those of its cause.
`metadata.withholding` names the tables that may have withheld rows. A table is *rebuilt* by copying
its rows into a new one, dropping it, and renaming the new one.
"""

from collections.abc import Callable
from typing import NamedTuple

import msgspec

from primacy.engines.sqlite.storage.images import encode
from primacy.engines.sqlite.storage.merge.catalog import LinkedTable
from primacy.engines.sqlite.storage.merge.definitions import fold
from primacy.engines.sqlite.storage.merge.messages import ConflictRecord, Key, Values
from primacy.engines.sqlite.storage.merge.metadata import WITHHELD, Metadata
from primacy.engines.sqlite.storage.schema import OWN

RowId = tuple[str, Key]
"""A table's folded name and a primary key."""

_DEFINITION = f"""CREATE TABLE {WITHHELD}(conflict INTEGER PRIMARY KEY, tbl, key,
cause_tbl, cause_key, UNIQUE(tbl, key), UNIQUE(cause_tbl, cause_key, conflict))"""
# The plus signs keep SQLite from compiling these queries again for each new parameter.
_FIND = f"SELECT conflict FROM {WITHHELD} WHERE tbl = +? AND key = +?"
_DEPENDENTS = f"SELECT tbl, key FROM {WITHHELD} WHERE cause_tbl = +? AND cause_key = +?"
_SAVE = f"""INSERT INTO {WITHHELD} VALUES(?1, ?2, ?3, ?4, ?5)
ON CONFLICT(conflict) DO UPDATE SET cause_tbl = ?4, cause_key = ?5"""
_decode_key = msgspec.msgpack.Decoder(Key).decode


class Verdict(NamedTuple):
    """Why a row is withheld. The verdict holds until the row or its `cause` changes."""

    kind: str
    """The kind of its conflict record. Empty to leave that as it is."""
    reason: str
    cause: RowId | None = None
    losing_site: str = ""
    winning_site: str = ""
    winning: Values | None = None


class WithheldRows:
    """Access to the table of withheld rows. The caller must be `Caller.OWN`.

    `define` runs and logs a statement.
    """

    def __init__(self, metadata: Metadata, define: Callable[[str], None]) -> None:
        self._metadata = metadata
        self._define = define
        self._execute = metadata.execute

    def create_table(self) -> None:
        """Create the table if it is missing, as at sites that were linked by release 0.2.0."""
        if not self._metadata.has_withheld_table:
            if self._metadata.recording.schema.has_counters:
                self._metadata.recording.note_counters()
            self._define(_DEFINITION)

    def conflict_of(self, name: str, key: Key) -> int | None:
        """The id of a withheld row's conflict record. None for any other row."""
        if name not in self._metadata.withholding:
            return None
        conflict: int | None = self._execute(_FIND, (name, encode(key))).get
        return conflict

    def row_of(self, conflict: int) -> RowId | None:
        """The withheld row of a conflict record, if it has one whose table still exists."""
        rows = self._select(f"SELECT tbl, key FROM {WITHHELD} WHERE conflict = ?", conflict)
        return rows[0] if rows and not rows[0][0].startswith(OWN) else None

    def rows_of(self, name: str) -> list[RowId]:
        return self._select(f"SELECT tbl, key FROM {WITHHELD} WHERE tbl = ?", name)

    def dependents(self, name: str, key: Key) -> list[RowId]:
        """The rows that are withheld because of this one."""
        return self._select(_DEPENDENTS, name, encode(key))

    def _select(self, sql: str, *parameters: str | bytes | int) -> list[RowId]:
        if not self._metadata.withholding:
            return []
        return [(name, _decode_key(key)) for name, key in self._execute(sql, parameters)]

    def stored_values(self, name: str, key: Key) -> Values | None:
        """The values of a withheld row, without the columns that were added since."""
        if (conflict := self.conflict_of(name, key)) is None:
            return None
        return {fold(it): value for it, value in self._metadata.conflict(conflict).losing.items()}

    def values_of(self, table: LinkedTable, key: Key) -> Values | None:
        values = self.stored_values(table.name, key)
        return None if values is None else table.with_defaults(values)

    def put(self, table: LinkedTable, key: Key, values: Values, verdict: Verdict | None) -> None:
        """Store or update a row that is not in its table. Without a verdict it is undecided."""
        self.create_table()
        metadata = self._metadata
        if (conflict := self.conflict_of(table.name, key)) is None:
            record = ConflictRecord(kind="unique", table="", key={}, losing_site="", losing={})
        else:
            record = metadata.conflict(conflict)
        record.table, record.key = table.table.name, table.named_key(key)
        record.losing = table.spelled(values)
        record.is_withheld = True
        cause: tuple[str | None, bytes | None] = None, None
        if verdict is not None:
            _describe(record, verdict)
            cause = (verdict.cause[0], encode(verdict.cause[1])) if verdict.cause else cause
        metadata.keep_conflict(record)
        self._execute(_SAVE, (record.id, table.name, encode(key), *cause))
        metadata.withholding.add(table.name)

    def remove(self, name: str, key: Key, *, loss: str = "") -> None:
        """Forget a row, if it is withheld. If it is lost, its record remains with that reason."""
        if (conflict := self.conflict_of(name, key)) is not None:
            self._execute(f"DELETE FROM {WITHHELD} WHERE conflict = ?", (conflict,))
            if loss:
                self._close_record(conflict, loss)
            else:
                self._metadata.delete_conflicts("id = ?", conflict)

    def _close_record(self, conflict: int, reason: str) -> None:
        record = self._metadata.conflict(conflict)
        record.is_withheld = False
        record.reason = reason
        self._metadata.keep_conflict(record)

    def rename_table(self, old: str, new: str | None) -> None:
        """Move the withheld rows to a table's new name, which is None for a drop.

        The rows of a dropped table wait under `dropped_name`, in case it is being rebuilt.
        """
        if old not in self._metadata.withholding:
            return
        if new is None:
            new = dropped_name(old)
            self._execute(f"DELETE FROM {WITHHELD} WHERE tbl = ?", (new,))
            found = self._execute(f"SELECT conflict FROM {WITHHELD} WHERE tbl = ?", (old,))
            for (conflict,) in list(found):
                self._close_record(conflict, "its table was dropped while the row was withheld")
        self._execute(
            f"UPDATE {WITHHELD} SET tbl = ?, cause_tbl = NULL, cause_key = NULL WHERE tbl = ?",
            (new, old),
        )
        self._metadata.withholding.add(new)

    def take_over(self, table: LinkedTable, key: Key, new: Values) -> None:
        """Let a row that is carried over into a rebuilt table continue under its old record."""
        metadata = self._metadata
        former = dropped_name(table.name)
        if (old := self.stored_values(former, key)) is None:
            return
        kept = [None, *new.values()]
        if lost := {it: cell for it, cell in old.items() if it not in new and cell not in kept}:
            reason = "the column was dropped while the row was withheld"
            metadata.keep_loss(table.table.name, table.named_key(key), lost, 0, reason)
        update = f"UPDATE {WITHHELD} SET tbl = ? WHERE conflict = ?"
        self._execute(update, (table.name, self.conflict_of(former, key)))
        metadata.withholding.add(table.name)

    def rename_column(self, name: str, old: str, new: str | None) -> None:
        for row in self.rows_of(name):
            record = self._metadata.conflict(self.conflict_of(*row) or 0)
            renamed = ((new if fold(it) == old else it, cell) for it, cell in record.losing.items())
            record.losing = {column: value for column, value in renamed if column is not None}
            self._metadata.keep_conflict(record)


def _describe(record: ConflictRecord, verdict: Verdict) -> None:
    """Write a verdict into a conflict record.

    The sites stay as they were first found, because a rebuild writes all rows again.
    """
    record.kind = verdict.kind or record.kind
    record.reason = verdict.reason
    record.losing_site = record.losing_site or verdict.losing_site
    before = record.winning or {}
    after = verdict.winning or {}
    # The winning site changes only if another row has become the winner.
    if any(before.get(name) != after.get(name) for name in record.key):
        record.winning_site = verdict.winning_site
    record.winning = verdict.winning


def dropped_name(name: str) -> str:
    """The name under which a dropped table's rows are kept. No application's table can have it."""
    return OWN + name
