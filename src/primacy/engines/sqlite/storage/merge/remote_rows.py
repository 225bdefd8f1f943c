"""Merges the row operations of other sites into the tables, and keeps the versions that lose."""

from functools import partial
from hashlib import sha256

from primacy.engines.sqlite.storage.images import Cell, encode, quoted
from primacy.engines.sqlite.storage.merge import rules
from primacy.engines.sqlite.storage.merge.catalog import LinkedTable, Reference, references_of
from primacy.engines.sqlite.storage.merge.definitions import fold
from primacy.engines.sqlite.storage.merge.messages import (
    ConflictRecord,
    DeleteRow,
    InsertRow,
    Key,
    Message,
    Question,
    RowOperation,
    UpdateRow,
    Values,
)
from primacy.engines.sqlite.storage.merge.metadata import Metadata
from primacy.engines.sqlite.storage.merge.rows import RowState, Version, new_instance
from primacy.engines.sqlite.storage.merge.stamps import seconds_of

QUESTION_BYTES_MAX = 2 << 20
"""Once a reply has this much, further questions wait for the next attempt."""


class RemoteRows:
    """Merges one batch. If `questions` remain at its end, the batch must be rolled back."""

    def __init__(self, metadata: Metadata, answers: dict[bytes, Cell]) -> None:
        self._metadata, self._answers = metadata, answers
        self._execute = metadata.execute
        self.questions: list[bytes] = []
        self._question_bytes = 0

    def merge(self, table: LinkedTable, operation: RowOperation, message: Message) -> None:
        if isinstance(operation, InsertRow):
            self._insert(table, operation, message)
            return
        state = self._load(table, operation.key)
        if isinstance(operation, UpdateRow):
            self._update(table, operation, message, state)
        else:
            self._delete(table, operation.key, message, state)
        self._metadata.save_instances(table.name, operation.key, state.instances)

    def _load(self, table: LinkedTable, key: Key) -> RowState:
        rows = self._execute(table.select, key).fetchall()
        if not rows:
            return RowState([], {})
        values = dict(zip(table.columns.values(), rows[0], strict=False))
        return RowState(self._metadata.take_instances(table.name, key), values)

    def _insert(self, table: LinkedTable, insert: InsertRow, message: Message) -> None:
        key, values = insert.key, table.with_defaults(insert.values)
        instances = [new_instance(message.stamp, values, insert.rules)]
        self._execute(table.insert, (*key, *values.values()))
        if not self._metadata.connection.changes():
            state = self._load(table, key)
            state.insert(instances[0], values)
            merged = self._compute(table, key, state, list(values))
            self._keep_losers("insert_insert", table, key, state, merged, stamp=message.stamp)
            self._write(table, key, merged)
            instances = state.instances
        self._metadata.save_instances(table.name, key, instances)

    def _update(
        self, table: LinkedTable, update: UpdateRow, message: Message, state: RowState
    ) -> None:
        key, values = update.key, update.values
        if not state.observed(message.seen):
            self.keep("delete_update", table, key, (message.stamp, values))
            return
        if computed := state.update(update, message.stamp, message.seen):
            merged = self._compute(table, key, state, computed)
            self._keep_losers("update_update", table, key, state, merged, stamp=message.stamp)
            state.compact(computed)
            values = values | merged
        self._write(table, key, values)

    def _delete(self, table: LinkedTable, key: Key, message: Message, state: RowState) -> None:
        if updated := state.unseen_update(message.seen):
            self.keep("delete_update", table, key, (updated, state.values), (message.stamp, None))
        state.delete(message.seen)
        if state.instances:
            self._write(table, key, self._compute(table, key, state, list(state.values)))
            state.compact(list(state.values))
        else:
            self._execute(table.delete, key)

    def _write(self, table: LinkedTable, key: Key, values: Values) -> None:
        if values:
            self._execute(table.update(values), (*values.values(), *key))

    def _compute(self, table: LinkedTable, key: Key, state: RowState, columns: list[str]) -> Values:
        resolve = partial(self._resolve, table, key)
        return {column: state.value_of(column, resolve) for column in columns}

    def _resolve(self, table: LinkedTable, key: Key, column: str, versions: list[Version]) -> Cell:
        """A missing answer does not affect any state, so one pass can collect all questions."""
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
            return self._answers[digest]
        if self._question_bytes < QUESTION_BYTES_MAX:
            self.questions.append(question)
            self._question_bytes += len(question)
        return versions[-1].value

    def _keep_losers(
        self, kind: str, table: LinkedTable, key: Key, row: RowState, merged: Values, *, stamp: int
    ) -> None:
        """Record the arriving version or the one it displaces. Others were recorded earlier."""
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
        """Record a conflict. Each side is a stamp and the values written."""

        def spelled(values: Values) -> Values:
            return {table.spelling.get(name, name): value for name, value in values.items()}

        record = ConflictRecord(
            kind=kind,
            table=table.table.name,
            key=table.named_key(key),
            losing_site=self._metadata.site_of(loser[0]),
            losing=spelled(loser[1]),
            winning_site=self._metadata.site_of(winner[0]),
            winning=winner[1] and spelled(winner[1]),
        )
        self._metadata.keep_conflict(record)

    def keep_orphans(self, operations: list[RowOperation]) -> None:
        """Record the rows that these operations have left without a parent."""
        for reference in references_of(self._metadata.connection):
            child, parent = map(self._metadata.table, reference[:2])
            if child is None or parent is None:
                continue
            by_child, by_parent = _orphan_queries(reference, child)
            columns = set(map(fold, reference.columns.values()))
            orphans: dict[Key, None] = {}
            for each in operations:
                if isinstance(each, DeleteRow):
                    if each.table == parent.name:
                        orphans |= dict.fromkeys(self._execute(by_parent, each.key))
                elif each.table == child.name and (
                    isinstance(each, InsertRow) or not columns.isdisjoint(each.values)
                ):
                    orphans |= dict.fromkeys(self._execute(by_child, each.key))
            for key in orphans:
                row = self._execute(child.select, key).fetchall()[0]
                values = dict(zip(child.columns.values(), row, strict=False))
                self.keep("foreign_key", child, key, (0, values))


def _orphan_queries(reference: Reference, child: LinkedTable) -> tuple[str, str]:
    """Queries for the keys of orphans, given the child's key or the parent's."""
    pairs = [(quoted(theirs), quoted(ours)) for theirs, ours in reference.columns.items()]
    joined = " AND ".join(f"p.{theirs} = c.{ours}" for theirs, ours in pairs)
    query = (
        f"SELECT {', '.join(map(quoted, child.key_names))} FROM {quoted(child.name)} AS c "
        f"WHERE NOT EXISTS (SELECT 1 FROM {quoted(reference.parent)} AS p WHERE {joined})"
    )
    return (
        f"{query} AND {child.where}" + "".join(f" AND {ours} NOT NULL" for _, ours in pairs),
        query + "".join(f" AND {ours} = ?" for _, ours in pairs),
    )
