"""Describes local schema changes as operations, and merges those of other sites.

Creating tables and adding columns commute. Indexes, views, triggers and rules are last writer wins
by name. Renames and drops are remembered, so that a concurrent operation finds the object that its
writer meant.
"""

from collections.abc import Callable
from typing import assert_never

import apsw

from primacy.engines.sqlite.storage.images import quoted
from primacy.engines.sqlite.storage.merge.catalog import LinkedTable, SchemaObject
from primacy.engines.sqlite.storage.merge.definitions import (
    TableDefinition,
    are_compatible,
    fold,
    is_addable,
    is_same_column,
    normalized,
    parse_table,
)
from primacy.engines.sqlite.storage.merge.messages import (
    AddColumn,
    ConflictRecord,
    CreateTable,
    Define,
    MergeStopped,
    Message,
    Rename,
    SchemaOperation,
    SetRule,
    Values,
)
from primacy.engines.sqlite.storage.merge.metadata import SETTINGS, VERSIONS, Metadata, PastRename
from primacy.engines.sqlite.storage.merge.stamps import has_seen
from primacy.engines.sqlite.storage.schema import OWN, Schema
from primacy.errors import Rejected

COPY_AGAIN = "Replace one of the two sites with a new copy of the other."

_FORMER_RULE = "former rule"
"""The kind of setting that keeps the rules of a dropped table."""


def table_operation(before: Schema, after: Schema) -> tuple[SchemaOperation, str] | None:
    """What one statement did to a table, with the former definition of what it renamed."""
    old, new = (
        {name: table for name, table in schema.tables.items() if not name.startswith(OWN)}
        for schema in (before, after)
    )
    added = min(new.keys() - old.keys(), default=None)
    for name in old.keys() - new.keys():
        return Rename(fold(name), None, added), old[name].sql
    if added is not None:
        return CreateTable(fold(added), new[added].sql), ""
    for name, table in new.items():
        had, has = set(old[name].map.columns), set(table.map.columns)
        added = min(has - had, default=None)
        for column in map(fold, had - has):
            return Rename(fold(name), column, added), parse_table(old[name].sql).columns[column]
        if added is not None:
            sql = parse_table(table.sql).columns[fold(added)]
            if not is_addable(sql):
                raise Rejected(
                    f"column {added} cannot be added to the rows that other sites may have",
                    hint="Give it a constant default, or let it be NULL.",
                )
            return AddColumn(fold(name), fold(added), sql), ""
    return None


def object_operation(before: set[SchemaObject], after: set[SchemaObject]) -> Define | None:
    """What a statement that changed no table did. A dropped view takes its triggers along."""
    changed = max(after - before or before - after, default=None)
    if changed is None:
        return None
    if changed.kind == "table":
        raise Rejected(
            "the constraints of a table cannot be altered at a linked site",
            hint="Create a new table, copy the rows, drop the old table and rename the new one.",
        )
    sql = changed.sql if changed in after else ""
    return Define(changed.kind, fold(changed.name), fold(changed.table), sql)


class SchemaChanges:
    """Keeps the metadata in step with the schema. `define` runs and logs one statement."""

    def __init__(self, metadata: Metadata, define: Callable[[str], None]) -> None:
        self._metadata, self._define = metadata, define

    def record(self, operation: SchemaOperation, stamp: int, definition: str = "") -> None:
        """Update the metadata for an operation that has been carried out."""
        metadata = self._metadata
        if isinstance(operation, Rename):
            self._record_rename(operation, stamp, definition)
        elif isinstance(operation, Define):
            metadata.put_setting(operation.kind, operation.name, "", "", stamp)
        elif isinstance(operation, SetRule):
            metadata.put_setting("rule", operation.table, operation.column, operation.rule, stamp)
        metadata.load_rules()

    def inherited_rules(self, operation: SchemaOperation) -> list[SetRule]:
        """The rules that a rebuilt table takes over, when it gets the name of the dropped one."""
        if not isinstance(operation, Rename) or operation.column is not None:
            return []
        metadata = self._metadata
        if operation.new is None or (table := metadata.table(operation.new)) is None:
            return []
        former = f"SELECT col, value FROM {SETTINGS} WHERE kind = ? AND name = ?"
        return [
            SetRule(table.name, column, rule)
            for column, rule in metadata.execute(former, (_FORMER_RULE, table.name))
            if column in ("", *table.spelling) and (table.name, column) not in metadata.rules
        ]

    def current_name(self, parent: str | None, name: str, message: Message) -> str | None:
        """What a message's table, or a column of `parent`, is called here. None if dropped."""
        path = self._unseen(parent, name, message)
        return path[-1].new if path else name

    def table_of(self, name: str, message: Message) -> LinkedTable | None:
        """The table that a message means. None if it has been dropped."""
        current = self.current_name(None, name, message) if self._metadata.renames else name
        if current is None:
            return None
        if (table := self._metadata.table(current)) is None:
            raise MergeStopped("schema", f"this site has no table {current}", hint=COPY_AGAIN)
        return table

    def merge(self, operation: SchemaOperation, message: Message) -> None:
        match operation:
            case CreateTable():
                self._create_table(operation, message)
            case AddColumn():
                if table := self.table_of(operation.table, message):
                    self._add_column(table.name, operation.column, operation.sql, message)
            case Rename():
                self._rename(operation, message)
            case Define():
                self._define_object(operation, message)
            case SetRule():
                if table := self.table_of(operation.table, message):
                    column = self.current_name(table.name, operation.column, message)
                    if column is not None:
                        self.record(SetRule(table.name, column, operation.rule), message.stamp)
            case _:
                assert_never(operation)

    def keep_loss(self, table: str, key: Values, lost: Values, stamp: int) -> None:
        site = self._metadata.site_of(stamp)
        self._metadata.keep_conflict(
            ConflictRecord(kind="schema", table=table, key=key, losing_site=site, losing=lost)
        )

    def _unseen(self, parent: str | None, name: str | None, message: Message) -> list[PastRename]:
        """The chain of renames of an object that the message's writer did not know of."""
        path = []
        for past in self._metadata.renames:
            is_about = past.old == name and past.parent == parent
            if is_about and not any(has_seen(message.seen, each) for each in past.stamps):
                path.append(past)
                name = past.new
        return path

    def _detach(self, path: list[PastRename], message: Message) -> None:
        """From this message on, these renames do not apply to its writer's names."""
        for past in path:
            past.stamps.append(message.stamp)
        self._metadata.save_renames()

    def _claim(
        self, parent: str | None, name: str, message: Message, fits: Callable[[str], bool]
    ) -> str | None:
        """The name for a new object. It shares the fate of an equal one that had this name here."""
        while (path := self._unseen(parent, name, message)) and not fits(path[0].definition):
            self._detach(path[:1], message)
        for past in [] if path else self._metadata.renames:
            is_taken = past.new == name and past.parent == parent
            if is_taken and not any(has_seen(message.seen, each) for each in past.stamps):
                what = f"one site created {name} while another renamed {past.old} to that name"
                raise MergeStopped("schema", what, hint=COPY_AGAIN)
        return path[-1].new if path else name

    def _create_table(self, create: CreateTable, message: Message) -> None:
        theirs = parse_table(create.sql)
        name = self._claim(
            None, create.table, message, lambda sql: are_compatible(parse_table(sql), theirs)
        )
        if name is None:
            return
        if (table := self._metadata.table(name)) is None:
            self._define(create.sql)
            return
        ours = parse_table(table.table.sql)
        named = ((self.current_name(name, it, message), sql) for it, sql in theirs.columns.items())
        columns = {column: sql for column, sql in named if column is not None}
        if not are_compatible(ours, TableDefinition(columns, theirs.rest)):
            raise self._defined_differently(f"table {name}", message)
        for column, sql in theirs.columns.items():
            self._add_column(name, column, sql, message)

    def _add_column(self, table_name: str, column: str, sql: str, message: Message) -> None:
        name = self._claim(table_name, column, message, lambda ours: is_same_column(ours, sql))
        table = self._metadata.table(table_name)
        if name is None or table is None:
            return
        if name not in table.definitions:
            self._define(f"ALTER TABLE {quoted(table_name)} ADD COLUMN {sql}")
        elif not is_same_column(table.definitions[name], sql):
            raise self._defined_differently(f"column {table_name}.{name}", message)

    def _defined_differently(self, what: str, message: Message) -> MergeStopped:
        return MergeStopped(
            "schema",
            f"site {self._metadata.site_of(message.stamp)} defined {what} differently",
            hint="At both sites that defined it, rename it to a name of its own or drop it.",
        )

    def _rename(self, rename: Rename, message: Message) -> None:
        table = self.table_of(rename.table, message)
        if rename.column is None:
            parent, name = None, rename.table
        elif table is not None:
            parent, name = table.name, rename.column
        else:
            return
        path = self._unseen(parent, name, message)
        if path and rename.new is not None:
            self._rename_again(path, fold(rename.new), message)
            return
        self._detach(path, message)
        current = path[-1].new if path else name
        if current is None or table is None:
            return
        alter, new = f"ALTER TABLE {quoted(table.name)}", rename.new and quoted(rename.new)
        if parent is None:
            self._define(f"{alter} RENAME TO {new}" if new else f"DROP TABLE {quoted(current)}")
            self.record(Rename(current, None, rename.new), message.stamp, table.table.sql)
        else:
            column = f"COLUMN {quoted(current)}"
            self._define(f"{alter} RENAME {column} TO {new}" if new else f"{alter} DROP {column}")
            done = Rename(parent, current, rename.new)
            self.record(done, message.stamp, table.definitions[current])

    def _rename_again(self, path: list[PastRename], new: str, message: Message) -> None:
        """Another site renamed an object that was renamed or dropped here."""
        first = path[0]
        if first.new is None:
            dropped = PastRename(first.parent, new, None, first.definition, [*first.stamps])
            self._metadata.renames.append(dropped)
        elif first.new != new:
            what = f"one site renamed {first.old} to {first.new} and another to {new}"
            raise MergeStopped("schema", what, hint=COPY_AGAIN)
        self._detach([first], message)

    def _record_rename(self, rename: Rename, stamp: int, definition: str) -> None:
        metadata, table, column = self._metadata, rename.table, rename.column
        new = rename.new and fold(rename.new)
        rules = "kind = 'rule' AND name = ?"
        if column is None:
            self._move(VERSIONS, "tbl", new, "tbl = ?", table)
            self._move(SETTINGS, "name", None, "kind = ? AND name = ?", _FORMER_RULE, table)
            if new is None:
                self._move(SETTINGS, "kind", _FORMER_RULE, rules, table)
            else:
                self._move(SETTINGS, "name", new, rules, table)
            for past in metadata.renames:
                if past.parent == table:
                    past.parent = new or OWN  # No table of an application has that name.
            metadata.renames.append(PastRename(None, table, new, definition, [stamp]))
        else:
            self._move(SETTINGS, "col", new, f"{rules} AND col = ?", table, column)
            for key in metadata.keys_of(table):
                instances = metadata.take_instances(table, key)
                for each in instances:
                    register = each.columns.pop(column, None)
                    if register is not None and new is not None:
                        each.columns[new] = register
                metadata.save_instances(table, key, instances)
            metadata.renames.append(PastRename(table, column, new, definition, [stamp]))
        metadata.save_renames()

    def _move(self, table: str, column: str, new: str | None, where: str, *names: str) -> None:
        """Set a column of the matching metadata rows to `new`, or delete them if that is None."""
        if new is None:
            self._metadata.execute(f"DELETE FROM {table} WHERE {where}", names)
        else:
            self._metadata.execute(f"UPDATE {table} SET {column} = ? WHERE {where}", (new, *names))

    def _define_object(self, define: Define, message: Message) -> None:
        metadata, kind, name = self._metadata, define.kind, define.name
        find = "SELECT sql FROM sqlite_schema WHERE type = ? AND name = ? COLLATE NOCASE"
        ours = metadata.execute(find, (kind, name)).get or ""
        is_kept = metadata.put_setting(kind, name, "", "", message.stamp)
        if normalized(ours) == normalized(define.sql):
            return
        if is_kept and ours:
            self._define(f"DROP {kind} {quoted(name)}")
        if not define.sql:
            return
        is_kept = is_kept and not self._unseen(None, define.table, message)
        if is_kept:
            try:
                self._define(define.sql)
            except apsw.SQLError:  # What it refers to was renamed or dropped meanwhile.
                is_kept = False
        if not is_kept:
            self.keep_loss(define.table, {kind: name}, {"sql": define.sql}, message.stamp)
