"""Describes local schema changes as operations, and merges those of other sites.

Creating tables and adding columns commute. Indexes, views, triggers and rules are last writer wins
by name. Renames and drops are remembered, so that a concurrent operation finds the object that its
writer meant.

A local statement is described by comparing the schema before and after it. A drop is a `Rename` to
None. An operation from another site first has its names translated (`renames.py`), and then has one
of three outcomes:

- It is carried out, or is found to be there already.
- Its object was dropped here, or a later change has won. It is recorded as a conflict
  (`keep_loss`).
- The sites cannot both be right, as with two different tables of one name. `MergeStopped` is
  raised, and the link stops.

A dropped table may be the first half of a rebuild, whose copy lacks the rows that other sites wrote
meanwhile. Such writes stop the link until an operator has accepted the drop, and are then recorded.
That only delays the merge, so the sites converge whichever of them stop.

A *site* is one of the linked clusters, all of which accept writes. A *stamp* is a clock value that
orders changes and identifies their site. A `Message` has a site's operations, their stamp, and what
its writer had `seen` of each site. A rename is *unseen* if that writer did not know of it. A *rule*
says how concurrent writes to a table or column are merged. A *withheld* row is kept in the
metadata, but not in its table. `fold` gives the form in which names are compared.

In `Rename(table, column, new)`, `column` is None if the table itself is meant, and so is the
`parent` of a `PastRename`. `renames.claim` returns the local name of an object that a message
creates, or None if it was dropped here. `renames.detach` stops renames from applying to that
writer's later messages.
"""

from collections.abc import Callable
from typing import assert_never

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
from primacy.engines.sqlite.storage.merge.objects import Objects
from primacy.engines.sqlite.storage.merge.renames import COPY_AGAIN, Renames
from primacy.engines.sqlite.storage.merge.rows import RowState
from primacy.engines.sqlite.storage.merge.stamps import Positions, has_seen, origin_of
from primacy.engines.sqlite.storage.merge.translation import Renaming, translated_column
from primacy.engines.sqlite.storage.merge.visibility import Visibility
from primacy.engines.sqlite.storage.schema import OWN, Schema
from primacy.errors import Rejected
from primacy.sqlwire.quoting import quoted

_DROPPED = "its table, or a column that it needs, was dropped or rebuilt"

_FORMER_RULE = "former rule"
"""The kind of setting that keeps the rules of a dropped table."""
_ACCEPTED = "accepted drops"
"""The kind of setting with the stamp up to which an origin's drops may discard writes."""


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
        had = set(old[name].map.columns)
        has = set(table.map.columns)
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
    """Describe a change to an index, view or trigger. A drop is a `Define` with empty SQL.

    A dropped view takes its triggers along, and is reported alone because "view" sorts last.
    """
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

    def __init__(
        self, metadata: Metadata, visibility: Visibility, define: Callable[[str], None]
    ) -> None:
        self._metadata = metadata
        self._visibility = visibility
        self._define = define
        self.renames = Renames(metadata)
        self._objects = Objects(metadata, visibility, define)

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
        self._note_effect(operation)

    def _note_effect(self, operation: SchemaOperation) -> None:
        """Note the tables whose withheld rows must be decided again after an operation.

        A change to any table can change the order of the tables, and so of withheld rows.
        """
        if isinstance(operation, CreateTable | AddColumn | Rename):
            self._visibility.due_tables |= self._metadata.withholding
        elif isinstance(operation, Define) and operation.kind == "index":
            self._visibility.due_tables.add(operation.table)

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

    def merge(self, operation: SchemaOperation, message: Message) -> None:
        """Apply another site's operation, with one of the three outcomes above."""
        match operation:
            case CreateTable():
                operation.sql = self.renames.with_current_parents(operation.sql, message)
                self._create_table(operation, message)
            case AddColumn():
                self._merge_column(operation, message)
            case Rename():
                self._rename(operation, message)
            case Define():
                self._objects.merge(
                    operation, message, self.renames.renamings(operation.sql, message)
                )
            case SetRule():
                self._set_rule(operation, message)
            case _:
                assert_never(operation)
        self._note_effect(operation)

    def _set_rule(self, rule: SetRule, message: Message) -> None:
        table = self.renames.table_of(rule.table, message)
        column = (
            None if table is None else self.renames.current_name(table.name, rule.column, message)
        )
        if table is not None and column is not None:
            self.record(SetRule(table.name, column, rule.rule), message.stamp)
        else:
            self._keep_loss(rule.table, {"column": rule.column}, {"rule": rule.rule}, message)

    def _keep_loss(self, table: str, key: Values, lost: Values, message: Message) -> None:
        self._metadata.keep_loss(table, key, lost, message.stamp, _DROPPED)

    def _create_table(self, create: CreateTable, message: Message) -> None:
        """Create another site's table, or add its columns to a compatible one of the same name."""
        theirs = parse_table(create.sql)
        name = self.renames.claim(
            None, create.table, message, lambda sql: are_compatible(parse_table(sql), theirs)
        )
        if name is None:
            return
        if (table := self._metadata.table(name)) is None:
            self._objects.free_name(name)
            self._define(create.sql)
            return
        ours = parse_table(table.table.sql)
        named = (
            (self.renames.current_name(name, it, message), sql)
            for it, sql in theirs.columns.items()
        )
        columns = {column: sql for column, sql in named if column is not None}
        if not are_compatible(ours, TableDefinition(columns, theirs.rest)):
            raise self._defined_differently(f"table {name}", message)
        for column, sql in theirs.columns.items():
            self._add_column(name, column, sql, message)

    def _merge_column(self, add: AddColumn, message: Message) -> None:
        """Add another site's column, or record its loss if something that it needs was dropped."""
        metadata, renames = self._metadata, self.renames
        table = renames.table_of(add.table, message)
        sql = None
        if table is not None:
            own = renames.renamings(quoted(add.table), message).get(add.table)
            sql = translated_column(metadata.connection, add.table, add.sql, own)
        if table is not None and sql is not None:
            self._add_column(
                table.name, add.column, renames.with_current_parents(sql, message), message
            )
            return
        self._keep_loss(add.table, {"column": add.column}, {"sql": add.sql}, message)
        if table is not None:  # Its CHECK uses a dropped column, and it goes with that column.
            drops = (it for it in renames.all_unseen(table.name, message) if it.new is None)
            stamps = [*next(it for it in drops if it.old in normalized(add.sql)).stamps]
            metadata.renames.append(PastRename(table.name, add.column, None, add.sql, stamps))
            metadata.save_renames()

    def _add_column(self, table_name: str, column: str, sql: str, message: Message) -> None:
        name = self.renames.claim(
            table_name, column, message, lambda ours: is_same_column(ours, sql)
        )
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
        """Apply another site's rename or drop, given the renames here that it has not seen."""
        table = self.renames.table_of(rename.table, message)
        if rename.column is None:
            parent, name = None, rename.table
        elif table is not None:
            parent, name = table.name, rename.column
        else:
            return
        path = self.renames.unseen(parent, name, message)
        if path and rename.new is not None:
            self._rename_again(path, table, rename.new, message)
            return
        self.renames.detach(path, message)
        current = path[-1].new if path else name
        if current is None or table is None:
            return
        if parent is None:
            self._rename_table(table, rename.new, message)
        else:
            self._rename_column(table, current, rename.new, message)

    def _rename_table(self, table: LinkedTable, new: str | None, message: Message) -> None:
        if new is None:
            self._objects.discard_users(table.name, Renaming(None), message)
            self._keep_unseen_rows(table, message)
            self._define(f"DROP TABLE {quoted(table.name)}")
        else:
            self._objects.free_name(fold(new))
            self._objects.alter(f"ALTER TABLE {quoted(table.name)} RENAME TO {quoted(new)}")
        self.record(Rename(table.name, None, new), message.stamp, table.table.sql)

    def accept_drops(self, positions: Positions) -> None:
        for origin, stamp in positions.items():
            self._metadata.put_setting(_ACCEPTED, str(origin), "", "", stamp)

    def check_drop(self, table: str, *, drop: int, write: int) -> None:
        """Raise `MergeStopped` unless a drop may discard a write. The arguments are stamps."""
        metadata = self._metadata
        accepted = f"SELECT 1 FROM {SETTINGS} WHERE kind = ? AND name = ? AND stamp >= ?"
        if not metadata.execute(accepted, (_ACCEPTED, str(origin_of(drop)), drop)).get:
            site = metadata.site_of(drop)
            raise MergeStopped(
                "conflict",
                f"site {site} dropped or rebuilt the table {table} while site "
                f"{metadata.site_of(write)} wrote to it",
                hint=f"Stop writing to the table, and run `primacy link resolve --keep {site}`. "
                "That moves those writes to `primacy conflicts list`. Repeat the ones you need.",
            )

    def _keep_unseen_rows(self, table: LinkedTable, message: Message) -> None:
        """Record the rows that were written without the knowledge of the site that drops them."""
        metadata = self._metadata
        for key in metadata.keys_of(table.name) if message.seen != metadata.positions else ():
            state = RowState(metadata.read_instances(table.name, key), {})
            inserts = (
                it.inserted for it in state.instances if not has_seen(message.seen, it.inserted)
            )
            stamp = max(inserts, default=0) or state.unseen_update(message.seen)
            if stamp and (values := table.read(metadata.execute, key)) is not None:
                self.check_drop(table.name, drop=message.stamp, write=stamp)
                lost = table.spelled(values)
                metadata.keep_loss(table.table.name, table.named_key(key), lost, stamp, _DROPPED)

    def _rename_column(
        self, table: LinkedTable, old: str, new: str | None, message: Message
    ) -> None:
        """Rename a column, or with `new` None drop it together with the columns that need it."""
        alter = f"ALTER TABLE {quoted(table.name)}"
        column = f"COLUMN {quoted(old)}"
        if new is None:
            connection = self._metadata.connection
            without = Renaming(table.name, {**table.spelling, old: None})
            for other, sql in table.definitions.items():
                if other != old and not translated_column(connection, table.name, sql, without):
                    self._metadata.keep_loss(
                        table.name, {"column": other}, {"sql": sql}, 0, _DROPPED
                    )
                    self._rename_column(table, other, None, message)
            self._objects.discard_users(table.name, without, message)
            self._objects.alter(f"{alter} DROP {column}")
        else:
            self._objects.alter(f"{alter} RENAME {column} TO {quoted(new)}")
        self.record(Rename(table.name, old, new), message.stamp, table.definitions[old])

    def _rename_again(
        self, path: list[PastRename], table: LinkedTable | None, new: str, message: Message
    ) -> None:
        """Another site renamed an object that was renamed or dropped here.

        A drop wins over the rename. Of two different new names, the later one wins, but only if
        this is the object's single concurrent rename. Anything more involved stops the link.
        """
        metadata = self._metadata
        first = path[0]
        if first.new is None:
            dropped = PastRename(first.parent, fold(new), None, first.definition, [*first.stamps])
            metadata.renames.append(dropped)
            self._keep_loss(first.parent or first.old, {"name": first.old}, {"name": new}, message)
        elif first.new != fold(new) or any(each.is_contested for each in path):
            # `is_contested` says that two sites have already chosen different names.
            is_plain = len(path) == len(first.stamps) == 1 and not first.is_contested
            if table is None or not is_plain:
                what = f"one site renamed {first.old} to {first.new} and another to {new}"
                raise MergeStopped("schema", what, hint=COPY_AGAIN)
            self._take_later_name(first, table, new, message)
        self.renames.detach([first], message)

    def _take_later_name(
        self, ours: PastRename, table: LinkedTable, new: str, message: Message
    ) -> None:
        """Settle two concurrent renames of one object in favour of the later.

        Writes to the losing name follow the winning one, as if it had been renamed.
        """
        metadata = self._metadata
        current = ours.new or ""
        # `loser` is the earlier stamp, and `lost` is the name that it gave.
        (loser, lost), _ = sorted([(ours.stamps[0], current), (message.stamp, fold(new))])
        if loser == message.stamp:
            alias = PastRename(ours.parent, lost, current, ours.definition, [*ours.stamps])
            metadata.renames.append(alias)
        elif ours.parent is None:
            self._rename_table(table, new, message)
        else:
            self._rename_column(table, current, new, message)
        ours.is_contested = metadata.renames[-1].is_contested = True
        reason = "a later rename has won"
        metadata.keep_loss(
            ours.parent or ours.old, {"name": ours.old}, {"name": lost}, loser, reason
        )

    def _record_rename(self, rename: Rename, stamp: int, definition: str) -> None:
        """Move the metadata of a table or column to its new name, and remember the rename."""
        metadata = self._metadata
        table = rename.table
        column = rename.column
        new = rename.new and fold(rename.new)
        rules = "kind = 'rule' AND name = ?"
        if column is None:
            self._visibility.withheld.rename_table(table, new)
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
            self._visibility.withheld.rename_column(table, column, new)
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
