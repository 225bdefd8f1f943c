"""Compares a reference table's copies with its rows on the first shard, and makes them equal.

Values are read in a form that can be written back without loss. The rows of a table without a
primary key are identified by all their columns, so one key can stand for several rows.

A reference table has a full copy on every shard, and the first shard's is the *original*. This
module has the SQL, and `writes/copier.py` decides when to run it. `checksums` finds the keys that
differ, `read` fetches their rows from both sides, `compare` turns these into `Changes`, and `send`
applies them. A row starts with its key's columns.

A `Run` sends statements to the shards. Its `bind` takes a value and returns its placeholder.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial
from hashlib import blake2b
from itertools import chain
from typing import Any

from primacy.driver.exceptions import IntegrityError
from primacy.sharding.map.model import Column
from primacy.sharding.query.api import Row
from primacy.sharding.query.catalog.model import ForeignKey, Relation
from primacy.sharding.query.context import Context, Run
from primacy.sharding.sessions.results import size_bytes

Rows = dict[Row, list[Row]]
"""Rows by their key."""

BATCH_ROWS = 250
BATCH_VALUES = 10_000
BATCH_BYTES = 1 << 20


@dataclass
class Changes:
    """What a copy needs to become equal to the original."""

    deleted: list[Row] = field(default_factory=list)
    """Keys."""
    updated: dict[tuple[int, ...], list[Row]] = field(default_factory=lambda: defaultdict(list))
    """The new rows, by the positions of the columns that differ."""
    inserted: list[Row] = field(default_factory=list)

    def __len__(self) -> int:
        return len(self.deleted) + sum(map(len, self.updated.values())) + len(self.inserted)


class CopiedTable:
    """The statements that read and change the copies of one table."""

    def __init__(self, run: Run, relation: Relation, *, is_locked: bool = True) -> None:
        self._run = run
        self._context = context = run.context
        self.relation = relation
        self.quote = context.quote
        self.name = table_sql(context, relation)
        stored = [each for each in relation.columns if not each.is_generated]
        by_name = {each.name: each for each in relation.columns}
        self.key = [by_name[name] for name in relation.primary_key] or stored
        self.columns = self.key + [each for each in stored if each not in self.key]
        self.children = [
            (child, key)
            for child in context.catalog.relations.values()
            for key in child.foreign_keys
            if context.table_of(context.catalog.relations.get(key.parent)).name == relation.name
            or context.map.table(key.parent) is context.table_of(relation)
        ]
        """The foreign keys that refer to this table, each with the table that has it."""
        self.referenced = {
            name.lower()
            for child, key in self.children
            if context.table_of(child).is_sharded
            for name in key.parent_columns or relation.primary_key
        }
        """The columns to which sharded tables refer."""
        definition = context.catalog.definitions.get(f"table {relation.name}", "")
        self.is_virtual = bool(re.match(r"(?i)CREATE\s+VIRTUAL", definition))
        """The rows of SQLite's virtual tables cannot be compared and copied like others."""
        # Only a locking read sees the latest rows under MySQL's REPEATABLE READ.
        self._locking = " LOCK IN SHARE MODE" if context.is_mysql and is_locked else ""

    # Reading.

    def keys(self, shard: str, source: str = "") -> list[Row]:
        """The keys of all rows, or of those that a FROM and WHERE clause select."""
        return list(self._select(self._fresh_run(), shard, self.key, source or self.name))

    def read(self, shard: str, keys: Iterable[Row]) -> Rows:
        return self.read_where(shard, list(keys), self._among)

    def read_where(
        self, shard: str, items: Sequence[Row], condition: Callable[[Run, Sequence[Row]], str]
    ) -> Rows:
        """Read the rows that `condition` selects for each batch of `items`."""
        rows: Rows = {}
        for batch in _batches(items):
            run = self._fresh_run()
            source = f"{self.name} WHERE {condition(run, batch)}"
            part: Rows = defaultdict(list)
            for row in self._select(run, shard, self.columns, source):
                part[row[: len(self.key)]].append(row)
            rows |= part
        return rows

    def checksums(self, shard: str, keys: Iterable[Row] | None = None) -> Counter[Row]:
        """A checksum for each key. Without `keys`, it reads the whole table."""
        sums = Counter[Row]()
        if keys is None:
            rows = self._select(self._fresh_run(), shard, self.columns, self.name)
        else:
            rows = chain.from_iterable(self.read(shard, keys).values())
        for row in rows:
            digest = blake2b(repr(row).encode(), digest_size=12).digest()
            sums[row[: len(self.key)]] += int.from_bytes(digest)
        return sums

    def compare(self, original: Rows, copy: Rows) -> Changes:
        """Return what turns the rows of `copy` into those of `original`."""
        changes = Changes()
        for key in original | copy:
            original_rows = original.get(key, [])
            copy_rows = copy.get(key, [])
            if repr(original_rows) == repr(copy_rows):  # Unlike ==, it tells 1 from 1.0.
                continue
            if len(original_rows) == len(copy_rows) == 1:
                pairs = enumerate(zip(original_rows[0], copy_rows[0], strict=True))
                positions = tuple(n for n, (new, old) in pairs if repr(new) != repr(old))
                changes.updated[positions].append(original_rows[0])
            # The copy has a surplus row. Rows that share a key can only be deleted together.
            elif Counter(map(repr, copy_rows)) - Counter(map(repr, original_rows)):
                changes.deleted.append(key)
                changes.inserted += original_rows
            else:
                changes.inserted += (Counter(original_rows) - Counter(copy_rows)).elements()
        return changes

    def _fresh_run(self) -> Run:
        """A run for one statement, so that its parameters are not kept."""
        run = self._run
        return Run(run.context, run.shards, dict(run.values))

    def _select(self, run: Run, shard: str, columns: list[Column], source: str) -> Iterable[Row]:
        sql = f"SELECT {', '.join(map(self.output, columns))} FROM {source}{self._locking}"
        return run.shards.read([run.request(shard, sql)], stream=True)[0].rows

    def lock_rows(self, shard: str, keys: Sequence[Row], clause: str) -> None:
        """Lock rows in the order of their keys, with a `clause` such as FOR UPDATE."""
        order = ", ".join(self.quote(each.name) for each in self.key)
        for batch in _batches(sorted(keys, key=repr)):
            run = self._fresh_run()
            sql = f"SELECT 1 FROM {self.name} WHERE {self._among(run, batch)} ORDER BY {order}"
            run.shards.write([run.request(shard, f"{sql} {clause}")])

    def output(self, column: Column, qualifier: str = "") -> str:
        """SQL for the column's value, in a form that can be written back."""
        name = qualifier + self.quote(column.name)
        if self._context.engine == "postgresql":
            return f"{name}::pg_catalog.text"
        if not self._context.is_mysql:
            return name
        if column.type.startswith(("date", "time", "json")):
            return f"CAST({name} AS CHAR)"
        if column.type.startswith(("bit", "enum", "set")):
            return f"CAST({name} AS UNSIGNED)"
        return f"CAST({name} AS DOUBLE)" if column.type.startswith("float") else name

    def typed(self, sql: str, column: Column) -> str:
        return f"CAST({sql} AS {column.type})" if self._context.engine == "postgresql" else sql

    def _equals(self, run: Run, column: Column, value: Any) -> str:
        name = self.quote(column.name)
        if value is None:
            return f"{name} IS NULL"
        if self.relation.primary_key:
            return f"{name} = {self.typed(run.bind(value), column)}"
        return f"{self.output(column)} = {run.bind(value)}"  # Not every type has an equality.

    def _matches(self, run: Run, row: Row) -> str:
        return " AND ".join(map(partial(self._equals, run), self.key, row, strict=False))

    def _among(self, run: Run, rows: Sequence[Row]) -> str:
        """Return the condition that selects the keys of these rows."""
        if len(self.relation.primary_key) != 1 or any(row[0] is None for row in rows):
            return " OR ".join(self._matches(run, row) for row in rows)
        values = (self.typed(run.bind(row[0]), self.key[0]) for row in rows)
        return f"{self.quote(self.key[0].name)} IN ({', '.join(values)})"

    # Writing. Each method returns the text of a statement.

    def delete(self, run: Run, keys: Sequence[Row], *, only_unused: bool = False) -> str:
        """Return a DELETE. With `only_unused`, it spares the rows to which others refer."""
        unused = [self._is_unused(*each) for each in self.children] if only_unused else []
        where = " AND ".join([f"({self._among(run, keys)})", *unused])
        return f"DELETE FROM {self.name} WHERE {where}"

    def _is_unused(self, child: Relation, key: ForeignKey) -> str:
        """Return the condition that no row of `child` refers to the row through `key`."""
        quote = self.quote
        parent_columns = key.parent_columns or self.relation.primary_key
        names = ", ".join(map(quote, key.columns))
        equal = " AND ".join(
            f"_child.{quote(child_column)} = {self.name}.{quote(parent)}"
            for child_column, parent in zip(key.columns, parent_columns, strict=True)
        )
        # MySQL can read the table that it changes only through a derived table.
        rows = f"SELECT DISTINCT {names} FROM {table_sql(self._context, child)}"
        return f"NOT EXISTS (SELECT 1 FROM ({rows}) _child WHERE {equal})"

    def update(self, positions: tuple[int, ...], run: Run, rows: Sequence[Row]) -> str:
        """Return an UPDATE that gives `rows` their values in the columns at `positions`.

        MySQL's ON UPDATE columns are assigned too, or the copy would compute its own values.
        """
        conditions = [self._matches(run, row) for row in rows]
        assignments = []
        for index, column in enumerate(self.columns):
            if index in positions or column.name in self.relation.on_update:
                values = [self.typed(run.bind(row[index]), column) for row in rows]
                cases = " ".join(map("WHEN {} THEN {}".format, conditions, values, strict=False))
                value = values[0] if len(rows) == 1 else f"CASE {cases} END"
                assignments.append(f"{self.quote(column.name)} = {value}")
        where = self._among(run, rows)
        return f"UPDATE {self._or_abort}{self.name} SET {', '.join(assignments)} WHERE {where}"

    def insert(self, run: Run, rows: Sequence[Row]) -> str:
        stored = [(n, each) for n, each in enumerate(self.columns) if not each.is_generated]
        names = ", ".join(self.quote(each.name) for _, each in stored)
        tuples = (f"({', '.join(run.bind(row[n]) for n, _ in stored)})" for row in rows)
        overriding = "OVERRIDING SYSTEM VALUE " if self._context.engine == "postgresql" else ""
        values = f"{overriding}VALUES {', '.join(tuples)}"
        return f"INSERT {self._or_abort}INTO {self.name} ({names}) {values}"

    @property
    def _or_abort(self) -> str:
        """Overrides the ON CONFLICT clauses of a SQLite table."""
        return "OR ABORT " if self._context.engine == "sqlite" else ""

    def send(
        self,
        shard: str,
        statement: Callable[[Run, Sequence[Row]], str],
        rows: Sequence[Row],
        *,
        may_retry: bool,
    ) -> IntegrityError | None:
        """Run `statement` for `rows` in batches. Returns the last constraint violation, if any.

        With `may_retry`, a batch that violates a constraint is halved until the offending rows are
        alone, and those are left for a later pass. Without it, the violation is raised.
        """
        needs_savepoint = may_retry and self._context.engine == "postgresql"
        pending = list(_batches(rows))[::-1]
        failure = None
        while pending:
            batch = pending.pop()
            run = self._fresh_run()
            try:
                with run.shards.atomic() if needs_savepoint else nullcontext():
                    run.shards.write([run.request(shard, statement(run, batch))])
            except IntegrityError as error:
                if not may_retry:
                    raise
                failure = error
                if half := len(batch) // 2:
                    pending += [batch[half:], batch[:half]]
        return failure


def table_sql(context: Context, relation: Relation) -> str:
    if context.engine != "postgresql":
        return context.quote(relation.name)
    parts = relation.name.split(".", 1) if "." in relation.name else ["public", relation.name]
    return ".".join(map(context.quote, parts))


def differing_keys(original: Counter[Row], copy: Counter[Row]) -> list[Row]:
    return [key for key in {**original, **copy} if original[key] != copy[key]]


def _batches(rows: Sequence[Row]) -> Iterator[Sequence[Row]]:
    start = 0
    size = 0
    for end, row in enumerate(rows, 1):
        size += sum(map(size_bytes, row))
        count = end - start
        is_full = count >= BATCH_ROWS or count * len(row) >= BATCH_VALUES or size >= BATCH_BYTES
        if is_full or end == len(rows):
            yield rows[start:end]
            start = end
            size = 0
