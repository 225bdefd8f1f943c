"""Merges the row operations of other sites into the tables, and keeps the versions that lose.

For each operation, it loads the row's state (`rows.py`), applies the operation to it, computes the
columns' values, and writes them to the table. A value that a concurrent write displaces is recorded
as a conflict. Two things can get in the way:

- The merged row may break a constraint, for example because another row has its unique value. It is
  then *withheld*: taken out of the table and kept aside, where operations still reach it.
  `visibility.py` decides which rows return. A *pinned* row stays out even if nothing is in its way.
- A column may be merged by a user's callback, which does not run in the server. Its concurrent
  values become a *question*, and the link sends the batch again with the answers.

A `Message` has operations of one site, with their `stamp`, a unique logical time, and `seen`, the
stamps that their writer knew. A row's state consists of *instances*, one for each insert of its key
that no delete has seen. `visibility.due` collects the rows, and `due_tables` the tables, for which
it must be decided again what is withheld. `metadata.withholding` names the tables that may have
withheld rows.
"""

from functools import partial
from hashlib import sha256

import apsw

from primacy.engines.sqlite.storage.images import Cell, encode
from primacy.engines.sqlite.storage.merge import rules
from primacy.engines.sqlite.storage.merge.catalog import LinkedTable
from primacy.engines.sqlite.storage.merge.messages import (
    ConflictRecord,
    DeleteRow,
    InsertRow,
    Key,
    MergeStopped,
    Message,
    Question,
    RowOperation,
    UpdateRow,
    Values,
)
from primacy.engines.sqlite.storage.merge.metadata import Metadata
from primacy.engines.sqlite.storage.merge.orphans import Orphans
from primacy.engines.sqlite.storage.merge.rows import Instance, RowState, Version, new_instance, pin
from primacy.engines.sqlite.storage.merge.stamps import seconds_of
from primacy.engines.sqlite.storage.merge.visibility import ROW_ERRORS, Visibility, is_collision

QUESTION_BYTES_MAX = 2 << 20
"""Once a reply has this much, further questions wait for the next attempt."""


class RemoteRows:
    """Merges one batch. If `questions` remain at its end, the batch must be rolled back."""

    def __init__(
        self, metadata: Metadata, visibility: Visibility, answers: dict[bytes, Cell]
    ) -> None:
        self._metadata = metadata
        self._answers = answers
        self._visibility = visibility
        self._withheld = visibility.withheld
        self.orphans = Orphans(metadata)
        self._is_withheld = self._has_answer = False
        """Whether the row being merged is withheld, and whether a callback gave it a value."""
        self._execute = metadata.execute
        self.questions: list[bytes] = []
        self._question_bytes = 0

    def merge(self, table: LinkedTable, operation: RowOperation, message: Message) -> None:
        key = operation.key
        self._has_answer = False
        if isinstance(operation, InsertRow):
            instances = self._insert(table, operation, message)
        else:
            state = self._load(table, key)
            if isinstance(operation, UpdateRow):
                self._update(table, operation, message, state)
            elif isinstance(operation, DeleteRow):
                self._delete(table, key, message, state)
            else:  # It is a `PinRow`.
                pin(state.observed(message.seen), operation.before)
                self._visibility.due.add((table.name, key))
            instances = state.instances
        self._metadata.save_instances(table.name, key, instances)
        if self._metadata.withholding:
            self._visibility.touch(table, key)

    def _load(self, table: LinkedTable, key: Key) -> RowState:
        """Return a row's state, with no instances if it does not exist, and set `_is_withheld`."""
        values = table.read(self._execute, key)
        self._is_withheld = values is None
        if values is None and (values := self._withheld.values_of(table, key)) is None:
            return RowState([], {})
        if table.name in self._metadata.references.with_other_keys:
            self.orphans.note_parent(table, key, values)
        return RowState(self._metadata.take_instances(table.name, key), values)

    def _insert(self, table: LinkedTable, insert: InsertRow, message: Message) -> list[Instance]:
        """Merge an insert, and return the row's instances afterwards.

        A new key is inserted, or withheld if the row is pinned or does not fit. If the key exists,
        two sites have inserted it concurrently, and the columns of both rows are merged.
        """
        key = insert.key
        values = table.with_defaults(insert.values)
        instances = [new_instance(message.stamp, values, insert.rules)]
        if insert.is_pinned:
            pin(instances, message.stamp + 1)
            self._visibility.due_tables |= self._metadata.withholding
        elif self._withheld.conflict_of(table.name, key) is None:
            try:
                self._execute(table.insert, (*key, *values.values()))
            except ROW_ERRORS as error:
                self._check_error(error)
            else:
                # Nothing is inserted if the key exists already.
                if self._metadata.connection.changes():
                    return instances
        state = self._load(table, key)
        if not state.instances:
            if insert.is_pinned:
                self._withheld.take_over(table, key, values)
            self._visibility.take_out(table, key, values)
            return instances
        state.insert(instances[0], values)
        merged = self._compute(table, key, state, list(values))
        self._keep_losers("insert_insert", table, key, state, merged, stamp=message.stamp)
        self._write(table, key, state, merged)
        return state.instances

    def _update(
        self, table: LinkedTable, update: UpdateRow, message: Message, state: RowState
    ) -> None:
        """Merge an update. If the row has been deleted meanwhile, record its values as lost."""
        key, values = update.key, update.values
        if not state.observed(message.seen):
            self.keep("delete_update", table, key, (message.stamp, values))
            return
        if computed := state.update(update, message.stamp, message.seen):
            merged = self._compute(table, key, state, computed)
            self._keep_losers("update_update", table, key, state, merged, stamp=message.stamp)
            state.compact(computed)
            values = values | merged
        self._write(table, key, state, values)

    def _delete(self, table: LinkedTable, key: Key, message: Message, state: RowState) -> None:
        """Remove the instances that the writer had seen, and record an update that it had not."""
        if updated := state.unseen_update(message.seen):
            self.keep("delete_update", table, key, (updated, state.values), (message.stamp, None))
        state.delete(message.seen)
        if state.instances:
            self._write(table, key, state, self._compute(table, key, state, list(state.values)))
            state.compact(list(state.values))
            self._visibility.due.add((table.name, key))  # The remaining instances may be pinned.
        elif self._is_withheld:
            self._withheld.remove(table.name, key)
        else:
            self._execute(table.delete, key)

    def _write(self, table: LinkedTable, key: Key, state: RowState, values: Values) -> None:
        """Update the row in its table, or withhold it if it is withheld already or does not fit."""
        if not self._is_withheld:
            try:
                if values:
                    self._execute(table.update(values), (*values.values(), *key))
            except ROW_ERRORS as error:
                self._check_error(error)
            else:
                return
        self._visibility.take_out(table, key, state.values | values)

    def _check_error(self, error: Exception) -> None:
        """Raise the error unless all sites withhold the row because of it."""
        if is_collision(error):
            return
        is_callbacks = self._has_answer and isinstance(error, apsw.ConstraintError)
        is_local = str(error).startswith(("no such ", "unknown function"))
        if is_callbacks or is_local:
            raise MergeStopped(
                "callback" if is_callbacks else "schema",
                f"a row from another site cannot be stored: {error}",
                hint="Correct the callback."
                if is_callbacks
                else "Run the same release, with the same SQL functions, at all sites.",
            ) from error

    def _compute(self, table: LinkedTable, key: Key, state: RowState, columns: list[str]) -> Values:
        resolve = partial(self._resolve, table, key)
        return {column: state.value_of(column, resolve) for column in columns}

    def _resolve(self, table: LinkedTable, key: Key, column: str, versions: list[Version]) -> Cell:
        """Return the callback's answer for a column's concurrent versions, or note the question.

        Without an answer, the latest value stands in. That does not affect any state, so one pass
        can collect all questions.
        """
        if all(each.value == versions[-1].value for each in versions):
            return versions[-1].value
        site_of = self._metadata.site_of
        question = encode(
            Question(
                versions[-1].rule.removeprefix(rules.CALLBACK),
                table.table.name,
                table.named_key(key),
                table.spelling[column],
                [(each.value, site_of(each.stamp), seconds_of(each.stamp)) for each in versions],
            )
        )
        if (digest := sha256(question).digest()) in self._answers:
            self._has_answer = True
            return self._answers[digest]
        if self._question_bytes < QUESTION_BYTES_MAX:
            self.questions.append(question)
            self._question_bytes += len(question)
        return versions[-1].value

    def _keep_losers(
        self, kind: str, table: LinkedTable, key: Key, row: RowState, merged: Values, *, stamp: int
    ) -> None:
        """Record the arriving version or the one it displaces. Others were recorded earlier."""
        # The lost values, by the stamps of the losing and the winning write.
        losses: dict[tuple[int, int], Values] = {}
        for column, value in merged.items():
            versions = row.versions_of(column)
            if len(versions) == 1 or versions[-1].rule in (rules.SET, rules.MULTI_VALUE):
                continue
            if all(each.stamp != stamp for each in versions):
                continue
            kept = value if versions[-1].rule else versions[-1].value  # Without increments.
            winner = max((each.stamp for each in versions if each.value == kept), default=0)
            for each in versions:
                if each.value != kept and (each.stamp == stamp or each.value == row.values[column]):
                    losses.setdefault((each.stamp, winner), {})[column] = each.value
        for (loser, winner), lost in losses.items():
            self.keep(kind, table, key, (loser, lost), (winner, {it: merged[it] for it in lost}))

    def keep(
        self,
        kind: str,
        table: LinkedTable,
        key: Key,
        loser: tuple[int, Values],
        winner: tuple[int, Values | None] = (0, None),
    ) -> None:
        """Record a conflict. Each side is a stamp and the values written.

        A winner without values is a delete, whose stamp is 0 if it is not known.
        """
        record = ConflictRecord(
            kind=kind,
            table=table.table.name,
            key=table.named_key(key),
            losing_site=self._metadata.site_of(loser[0]),
            losing=table.spelled(loser[1]),
            winning_site=self._metadata.site_of(winner[0]),
            winning=winner[1] and table.spelled(winner[1]),
        )
        self._metadata.keep_conflict(record)
