"""Writes to a reference table: runs the statement on the first shard, and sends the changed rows.

A *reference table* has a full copy on every shard. After the statement has run on the first, the
`Copier` compares each other copy with that one, and makes it equal. A `Scope` is the rows of a
table that it has to compare. A `CopiedTable` has the SQL for one table: its `children` are the
foreign keys that refer to it, and `referenced` the columns to which sharded tables refer.

The writers of a table take turns by locking a row that stands for the table, and readers do not
wait. That row is kept in the *table of decisions*, where a shard otherwise records the outcomes of
two-phase commits. Its value means neither commit nor abort.

Some statements also run on the other copies before the comparison (see `_runs_on_copy`). Foreign
keys from sharded tables act on each shard's own rows, and a comparison cannot tell a changed key
from a deletion and an insertion. So a statement for which that matters runs on every copy, and so
does one whose triggers cannot be suspended.
"""

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from primacy.errors import Rejected
from primacy.sharding.query.analysis.code import named, reach
from primacy.sharding.query.api import Request, Result, Row
from primacy.sharding.query.catalog.model import Relation
from primacy.sharding.query.context import Context, Run
from primacy.sharding.query.copies import CopiedTable, Rows
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.sql.lexer import words
from primacy.sharding.query.writes.copier import (
    PLAIN_TYPE,
    Copier,
    Scope,
    lock,
    parents_first,
    triggers_of,
)
from primacy.sharding.query.writes.determinism import is_repeatable
from primacy.sharding.query.writes.dispatch import total
from primacy.sharding.sessions.errors import explain, is_denied
from primacy.sharding.sessions.results import CopyInput

ACTION = "write on the first shard, and copy the changed rows"
"""How an explained plan names this step."""
_REPLACES = r"(?i)(^|\b(INSERT|UPDATE)\s+OR\s+)REPLACE\b|\bREPLACE\s+INTO\b"
_COPYING_NEEDS = (
    "The changed rows of a reference table are copied with the writer's privileges, which needs"
    " SELECT on all its columns, and the privileges for whatever its triggers and defaults change."
)


@dataclass(frozen=True)
class Write:
    """A statement, and what is known about the rows that it changes in its own table."""

    relation: Relation
    text: str
    assigned: frozenset[str] = frozenset()
    """The columns that it updates, in lower case."""
    deletes: bool = False
    replaces: bool = False
    """Whether it may delete a row to make room for another."""
    source: str = ""
    """A table and WHERE clause that select at least those rows, before the statement."""
    keys: Sequence[Row] = ()
    """As an alternative to `source`, SQL for the primary keys that those rows have afterwards."""
    data: CopyInput | None = None
    """The input of COPY."""

    def request(self, run: Run, shard: str) -> Request:
        if self.data is None:
            return run.request(shard, self.text)
        return Request(shard, self.text, (self.data,))


def write_reference(run: Run, write: Write) -> Result:
    """Run the write and make all copies equal. Call it inside `atomic`.

    1. Lock the table on the first shard, with the others that its triggers and cascades can change.
    2. Note which keys the statement will affect, and run it there.
    3. Lock the other shards, and copy the differences to each.

    A write is *narrow* if its own rows are the only ones of the table that can change. Step 3 then
    compares only those, if their keys are known, and otherwise the whole table.
    """
    context = run.context
    first, *others = context.map.shards
    if not others:
        return total(run.shards.write([write.request(run, first)]))
    target = context.catalog.relations[context.table_of(write.relation).name]
    changed = _changed_tables(context, target, cascades=_may_cascade(context, target, write))
    tables = [CopiedTable(run, each) for each in parents_first(context, [target, *changed])]
    scopes = [Scope(each) for each in tables if not each.is_virtual]
    target_scope = next((each for each in scopes if each.table.relation is target), None)
    copier = Copier(run, scopes)
    lock(run, tables, [first])
    is_narrow = target_scope is not None and target not in changed
    # `formats` is set if the session's formats lose information, such as the digits of a float. The
    # copies are then read under `exact_formats`, where a key's text may differ from the one that
    # the statement sees, unless its type is plain.
    if target_scope and copier.formats:
        is_narrow &= all(PLAIN_TYPE.match(each.type) for each in target_scope.table.key)
    with _explaining_reads():
        keys_before = (
            target_scope.table.keys(first, write.source)
            if target_scope and is_narrow and write.source
            else None
        )
        # A deletion from a copy can cascade to sharded rows. So if sharded tables refer to a
        # table, the copier deletes only `old_keys`, which the first shard had before the write.
        for scope in scopes:
            if scope is target_scope and is_narrow and (write.source or write.keys):
                scope.old_keys = set(keys_before or ())
            elif scope.table.referenced:
                with copier.exact_formats(first):
                    scope.old_keys = set(scope.table.keys(first))
    result = total(run.shards.write([write.request(run, first)]))
    # The statement selected no row and changed nothing, so the copies are still equal.
    if keys_before == [] and not (changed or result.rowcount):
        return result
    lock(run, tables, others)
    with _explaining_reads(), copier.exact_formats(first):
        if target_scope and is_narrow:
            target_scope.rows = _changed_rows(
                target_scope.table, first, write, keys_before, result.rowcount
            )
        for shard in others:
            if has_run := _runs_on_copy(context, write, tables, copier.fires_triggers(shard)):
                run.shards.write([write.request(run, shard)])
            with copier.exact_formats(shard):
                copier.copy(shard, has_run=has_run)
    return result


def check_copyable(run: Run, write: Write) -> None:
    """Raise the refusal that `write_reference` would, as far as the statement's text decides."""
    context = run.context
    if len(context.map.shards) > 1:
        target = context.catalog.relations[context.table_of(write.relation).name]
        changed = _changed_tables(context, target, cascades=_may_cascade(context, target, write))
        tables = [CopiedTable(run, each) for each in (target, *changed)]
        _runs_on_copy(context, write, tables, False)  # noqa: FBT003 - as there.


@contextmanager
def _explaining_reads() -> Iterator[None]:
    """If a block fails for lack of a privilege, explain why copying the rows needs it."""
    try:
        yield
    except Rejected as error:
        if is_denied(error):
            explain(error, _COPYING_NEEDS)
        raise


def _runs_on_copy(
    context: Context,
    write: Write,
    tables: list[CopiedTable],
    fires_triggers: bool,  # noqa: FBT001 - the others are positional too.
) -> bool:
    """Whether a copy runs the statement itself before it is compared.

    It does if the write changes referenced keys or virtual tables, or if its triggers would fire
    anyway, provided that the statement chooses the same rows on each shard. One that may not is
    refused if it concerns a virtual table, or keys to which sharded tables refer.
    """
    name = context.table_of(write.relation).name
    table = next(each for each in tables if each.relation.name == name)
    key = {each.name.lower() for each in table.key}
    changes_keys = bool(table.children and (write.replaces or write.assigned & key))
    is_required = any(each.is_virtual or (changes_keys and each.referenced) for each in tables)
    # The copier would turn a trigger's REPLACE into a DELETE, whose cascade is not refused.
    if context.engine == "sqlite" and any(each.referenced for each in tables if each is not table):
        codes = [code for each in tables for code in triggers_of(context, each.relation)]
        text = " ".join((write.text, *codes))
        is_required |= bool(codes) and any(may_replace(context, it.relation, text) for it in tables)
    if not (is_required or changes_keys or fires_triggers):
        return False
    if is_required and not is_repeatable(context, write.text):
        raise refused(
            f"this write to {name} has to run on every shard, but it has random values or a LIMIT",
            "Select the keys and values first, and pass them as parameters.",
        )
    return is_repeatable(context, write.text)


def _changed_rows(
    table: CopiedTable, shard: str, write: Write, before: list[Row] | None, count: int
) -> Rows | None:
    """Read the rows that were expected to change. Returns None if others may have changed.

    `before` has the keys that `write.source` selected beforehand, or is None if `write.keys` is to
    be used. `count` is the statement's row count. A deleted key gets an empty list.
    """
    if not table.relation.primary_key or write.assigned & {c.name.lower() for c in table.key}:
        return None
    if before is not None:
        rows = table.read(shard, before)
        # If the statement counted more rows than were selected, it has changed unknown ones. An
        # update must also leave each selected key in place, since a row that is not found again may
        # now have a key that is unknown.
        is_complete = count <= len(before) and (not write.assigned or len(rows) == len(before))
        return {key: [] for key in before} | rows if is_complete else None

    def condition(_: Run, keys: Sequence[Row]) -> str:
        names = [table.quote(each.name) for each in table.key]
        values = [map(table.typed, key, table.key, strict=False) for key in keys]
        if len(names) == 1:
            return f"{names[0]} IN ({', '.join(next(each) for each in values)})"
        return " OR ".join(
            " AND ".join(map("{} = {}".format, names, each, strict=False)) for each in values
        )

    rows = table.read_where(shard, write.keys, condition)
    return rows if write.keys and len(rows) == len(write.keys) else None


def _may_cascade(context: Context, target: Relation, write: Write) -> bool:
    """Whether the write may set off a referential action."""
    referenced = {
        name.lower()
        for child in context.catalog.relations.values()
        for key in child.foreign_keys
        if key.changes_child
        for name in key.parent_columns or target.primary_key
    }
    has_computed = bool(triggers_of(context, target)) or any(c.is_generated for c in target.columns)
    updates_key = write.assigned and referenced and (has_computed or write.assigned & referenced)
    return bool(write.deletes or write.replaces or updates_key)


def _changed_tables(context: Context, target: Relation, *, cascades: bool) -> list[Relation]:
    """The reference tables in which the triggers and foreign keys of `target` can change rows."""
    catalog = context.catalog
    changed: dict[str, Relation] = {}
    pending = [target]
    while pending:
        relation = pending.pop()
        # `cascades` describes only the statement itself. Once `changed` has a table, further writes
        # are involved, and any of them may cascade. `[1:]` leaves out `relation` itself.
        children = catalog.changed_with(relation)[1:] if cascades or changed else []
        # Leave out the table's own partitions too, whose `parent` it is. They would count as a
        # further change of the table itself.
        reached = [each for each in children if each.parent != relation.name]
        # A foreign key from the table to itself does change further rows of it.
        if cascades and any(
            k.has_action and catalog.find("", k.parent) is relation for k in relation.foreign_keys
        ):
            reached.append(relation)
        for code in triggers_of(context, relation):
            uses = reach(catalog, code)
            reached += catalog.relations.values() if uses.unknown else uses.writes.values()
        for table in map(context.table_of, reached):
            if table.scheme == "reference" and table.name not in changed:
                changed[table.name] = catalog.relations[table.name]
                pending.append(changed[table.name])
    return list(changed.values())


def may_replace(context: Context, relation: Relation, head: str) -> bool:
    """Whether a statement that starts with `head` may delete the rows with which it conflicts."""
    definition = context.catalog.definitions.get(f"table {relation.name}", "")
    is_default = context.engine == "sqlite" and re.search(r"(?i)CONFLICT\s+REPLACE", definition)
    return bool(is_default or re.search(_REPLACES, head))


def may_change_key(context: Context, relation: Relation) -> bool:
    """Whether a trigger may give a new row another primary key than the statement does."""
    key = {name.lower() for name in relation.primary_key}
    return any(
        key & words(code, context.engine)
        or named(context.catalog, code).calls & context.catalog.routines.keys()
        for code in triggers_of(context, relation)
    )
