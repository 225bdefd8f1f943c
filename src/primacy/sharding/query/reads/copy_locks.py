"""Takes an exclusive lock on a row of a reference table on every copy.

A shared lock, such as that of a foreign key, then needs only the copy at hand.

Every shard has a *copy* of a reference table. The query also selects the primary keys of the rows
that it locks, and those rows are then locked on every shard in name order. If it joins a sharded
table, it first runs without its locks to learn the keys, so that two such queries cannot deadlock.

If the keys cannot be selected, as in a grouped query, the whole query runs on every copy instead.
That requires it to read only reference tables and to choose the same rows each time. Any other such
query is refused.
"""

from collections.abc import Iterator, Sequence

from sqlglot import exp

from primacy.sharding.query.analysis.locks import locked_sources, wait_option
from primacy.sharding.query.analysis.names import Names, Source
from primacy.sharding.query.api import Result, Row
from primacy.sharding.query.context import Plan, Run, Step
from primacy.sharding.query.copies import CopiedTable
from primacy.sharding.query.reads.plan import ReadPlan
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.sql.parameters import Values
from primacy.sharding.query.sql.syntax import Editor, clauses, has_span, span


def locked_copies(names: Names) -> Iterator[tuple[exp.Lock, Source]]:
    """The reference tables that FOR UPDATE or FOR NO KEY UPDATE applies to."""
    for lock, source in locked_sources(names) if len(names.context.map.shards) > 1 else ():
        if lock.args.get("update") and source.table and source.table.scheme == "reference":
            yield lock, source


def unlockable(source: Source) -> Exception:
    return refused(
        f"this statement would lock only one copy of {source.table and source.table.name}, which is"
        " a reference table",
        "Lock its rows with a plain SELECT ... FOR UPDATE first, or use FOR SHARE.",
    )


class CopyLocks(Plan):
    """Runs the query with the rows' primary keys as further columns, and locks their copies."""

    writes = True

    def __init__(self, names: Names) -> None:
        self._names = names
        self._locks = list(locked_copies(names))
        self._is_local = not any(each.is_partial for each in names.sources)
        """Whether it reads only reference tables, so that any shard can answer it."""
        # In sqlglot's tree, `wait` is False for SKIP LOCKED.
        self._skips = any(each.args.get("wait") is False for each in names.tree.find_all(exp.Lock))
        self._has_keys = all(self._is_identifiable(*each) for each in self._locks)
        is_repeatable = self._is_local and not (self._skips or names.is_volatile(names.tree))
        if not (self._has_keys or is_repeatable):
            raise unlockable(self._locks[0][1])
        # The query with its key columns, and its plan, from the first execution.
        self._prepared: tuple[str, Plan] | None = None

    def _is_identifiable(self, lock: exp.Lock, source: Source) -> bool:
        """Whether the primary key of the locked table can be added to the select list."""
        names = self._names
        tree = names.tree
        if lock.parent is not tree or not isinstance(tree, exp.Select):
            return False
        is_grouped = clauses(tree, "distinct", "group") or names.aggregates(*tree.expressions)
        is_renamed = any(clauses(each, "columns") for each in clauses(source.node, "alias"))
        return bool(
            source in names.scope(tree).sources
            and source.relation
            and source.relation.primary_key
            and tree.expressions
            and has_span(tree.expressions[-1])
            and not (is_grouped or is_renamed)
        )

    def single_shard(self, _values: Values, /) -> None:
        return None

    def execute(self, run: Run) -> Result:
        shards = sorted(run.context.map.shards)
        with run.shards.atomic():
            if not self._has_keys:  # Every copy can answer it, and lock its own rows.
                return run.shards.write([run.request(each, self._names.text) for each in shards])[0]
            tables = [CopiedTable(run, s.relation) for _, s in self._locks if s.relation]
            text, plan = self._prepared = self._prepared or self._with_keys(tables)
            done: list[set[Row]] = [set() for _ in tables]
            if unlocked := self._without_locks(text):  # Locking in order avoids deadlocks.
                self._lock(run, tables, list(run.collect([run.execute(unlocked)])), done)
            result = run.execute(text, plan)
            rows = list(run.collect([result]))
            self._lock(run, tables, rows, done)
        # Remove the key columns that were added at the end.
        end = -sum(len(each.key) for each in tables)
        return Result((result.description or ())[:end], [row[:end] for row in rows], len(rows))

    def _with_keys(self, tables: list[CopiedTable]) -> tuple[str, Plan]:
        """Return the query with the tables' primary keys as its last columns, and its plan."""
        names = self._names
        keys = [
            table.output(column, f"{table.quote(source.alias)}.")
            for table, (_, source) in zip(tables, self._locks, strict=True)
            for column in table.key
        ]
        editor = Editor(names.text)
        last = names.tree.expressions[-1]
        items = (f", {sql} AS _key{number}" for number, sql in enumerate(keys))
        editor.replace(last, editor.of(last) + "".join(items))
        return str(editor), ReadPlan(Names(names.context, str(editor)))

    def _without_locks(self, text: str) -> str:
        """A query for the rows that will probably be locked, or "" if it would not help."""
        names = self._names
        # A local query runs on `first_shard`. If that is also first by name, its own locks are
        # already in order.
        is_in_order = (
            self._is_local and min(names.context.map.shards) == names.context.map.first_shard
        )
        if is_in_order or self._skips or names.is_volatile(names.tree):
            return ""
        start, end = span(clauses(names.tree, "locks")[0])
        return text.removesuffix(names.text[start:]) + names.text[end:]

    def _lock(
        self, run: Run, tables: list[CopiedTable], rows: Sequence[Row], done: list[set[Row]]
    ) -> None:
        """Lock on every shard the keys with which `rows` end, except those already in `done`."""
        start = -sum(len(each.key) for each in tables)
        for table, (lock, _), locked in zip(tables, self._locks, done, strict=True):
            keys = {row[start:][: len(table.key)] for row in rows}
            start += len(table.key)
            # A NULL key comes from an outer join that found no row.
            new = [each for each in keys - locked if None not in each]
            locked.update(new)
            clause = "FOR NO KEY UPDATE" if lock.args.get("key") else "FOR UPDATE"
            if lock.args.get("wait"):  # SKIP LOCKED would leave a copy of a returned row unlocked.
                clause += wait_option(self._names, lock)
            for shard in sorted(run.context.map.shards):
                table.lock_rows(shard, new, clause)

    def explain(self, run: Run) -> list[Step]:
        if self._has_keys and (query := ReadPlan(self._names)).single_shard(run.values) is None:
            query.explain(run)  # It may be refused.
        action = "run the query, and lock its rows of reference tables on every copy"
        return [Step(action, sorted(run.context.map.shards), self._names.text)]
