"""Runs an UPDATE of the shard key by deleting the rows and inserting them on their new shards.

On PostgreSQL, a row that keeps its shard is updated in place, so that a statement which waits for
it finds its new version. `key_locks.py` protects those that leave. If a row might stay and yet be
deleted and inserted, the table is locked instead, so that other writers wait before they look.

The constructor derives the statements for these steps, which run in one transaction:

1. Lock the rows that the UPDATE matches.
2. Select their new values.
3. Delete the rows that are *leaving*, and run the UPDATE itself for any others.
4. Insert the leaving rows, each on the shard of its new key.

Take a table `t (id, tenant, note)` on PostgreSQL, with the primary key `id` and the shard key
`tenant`. `UPDATE t SET tenant = 7 WHERE note = 'x'` matches row 1 of tenant 3, and row 2 of tenant
5, which is on the shard of 7 already. The statements are, in outline:

    SELECT 1 FROM t WHERE note = 'x' FOR UPDATE
    SELECT id, 7, note, tenant, id FROM t WHERE note = 'x'    -- the new values, then the old key
    DELETE FROM t WHERE (note = 'x') AND (tenant, id) IN ((3, 1))
    UPDATE t SET tenant = 7 WHERE note = 'x'                  -- only row 2 is left
    INSERT INTO t (id, tenant, note) VALUES (1, 7, 'x')

The WHERE clause is evaluated several times, and a row that appeared after step 2 would be deleted
without being inserted. The steps' row counts are therefore compared, and a difference raises
`Conflict`.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

from sqlglot import exp

from primacy.driver.exceptions import Conflict, IntegrityError
from primacy.sharding.map.model import Column
from primacy.sharding.query.analysis.expansion import source_span
from primacy.sharding.query.analysis.names import Names, Source
from primacy.sharding.query.api import Result
from primacy.sharding.query.catalog.model import Relation
from primacy.sharding.query.context import Context, Run, Step
from primacy.sharding.query.copies import table_sql
from primacy.sharding.query.intermediate.base import with_all_digits
from primacy.sharding.query.key_locks import key_locks, lock_keys, obstacle_to_moving
from primacy.sharding.query.reads.values import Value
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.sql.accounting import account_for
from primacy.sharding.query.sql.lexer import syntax_error, top_level, words
from primacy.sharding.query.sql.syntax import clauses, span, subqueries
from primacy.sharding.query.writes.conversions import fetch_for_columns
from primacy.sharding.query.writes.determinism import is_nondeterministic
from primacy.sharding.query.writes.dispatch import total
from primacy.sharding.query.writes.insert import InsertPlan
from primacy.sharding.query.writes.insert_syntax import parse_insert
from primacy.sharding.query.writes.sequences import check_assignable, uses_sequence

LEAVING_ROWS_MAX = 1000
"""How many leaving rows one DELETE names, if other rows stay."""


class _Row(NamedTuple):
    new_values: list[Value]
    old_key: list[Value]
    """The shard key, and then the rest of the primary key. Empty if no row can stay."""


class KeyChange:
    """The plan of one such UPDATE. Creating it refuses a statement that cannot be run in this way.

    `target` is the updated table, and `assigned` maps each assigned column to the SQL of its value.
    """

    def __init__(self, names: Names, target: Source, assigned: dict[str, str]) -> None:
        context = names.context
        tree = names.tree
        relation = target.relation
        assert relation is not None
        if problem := _problem(names, relation, assigned):
            raise refused(
                f"rows of {relation.name} cannot move to another shard, because {problem}",
                "Insert the new rows and delete the old ones in one transaction.",
            )
        # Refuse any clause but these, in sqlglot's names: "this" is the table, and "expressions"
        # the assignments. ORDER BY can be ignored: it only keeps new keys from meeting old ones,
        # and the old rows are deleted first.
        account_for(tree, "this", "expressions", "where", "returning", "order", "hint")
        columns = [each for each in relation.columns if not each.is_generated]
        if unknown := assigned.keys() - {context.column_key(each.name) for each in columns}:
            raise syntax_error(f"{relation.name} has no assignable column {min(unknown)}")
        quoted = [context.quote(each.name) for each in columns]
        table = names.text[slice(*source_span(target))]
        where, returning = (
            " ".join(map(names.text_of, clauses(tree, each))) for each in ("where", "returning")
        )
        alias = context.quote(target.alias)
        key = context.quote(context.table_of(relation).key)
        self._text = names.text
        self._relation = relation
        self._locks = key_locks(context, [relation])
        self._may_rows_stay = _may_rows_stay(names, relation, assigned)
        self._key_columns = _key_columns(context, relation) if self._may_rows_stay else []
        self._where = " ".join(names.text_of(each.this) for each in clauses(tree, "where"))
        self._has_subquery = bool(subqueries(*tree.iter_expressions()))
        selected = [
            *(_new_value(context, relation, each, assigned) for each in columns),
            *(context.quote(each.name) for each in self._key_columns),
        ]
        self._columns = columns
        self._select = f"SELECT {', '.join(selected)} FROM {table} {where}"
        self._table = table
        self._delete = f"DELETE {alias if context.is_mysql else ''} FROM {table} {where}"
        self._lock = f"SELECT 1 FROM {table} {where} FOR UPDATE"
        self._name = name = ".".join(
            context.quote(names.name(each)) for each in clauses(target.node, "db", "this")
        )
        head = f"INSERT INTO {name} ({', '.join(quoted)})"
        if context.engine == "sqlite":
            # SQLite has no FOR UPDATE, but any write takes the shard's lock.
            self._lock = f"DELETE FROM {table} WHERE 0"
        elif context.engine == "postgresql":
            head = f"INSERT INTO {name} AS {alias} ({', '.join(quoted)}) OVERRIDING SYSTEM VALUE"
        else:  # Only a locking read sees the latest rows under REPEATABLE READ.
            self._select += " FOR UPDATE"
        # This query is never run. It only completes the INSERT, which gets its rows later.
        text = f"{head} SELECT {key} {returning}"
        self._insert = InsertPlan(
            context, parse_insert(text, top_level(text, names.engine), names.engine), relation
        )
        self._assigned = [
            (relation, each) for each in columns if context.column_key(each.name) in assigned
        ]
        self._shard_key_at = quoted.index(key)

    @property
    def _must_leave_together(self) -> bool:
        return self._has_subquery or not self._relation.primary_key

    def execute(self, run: Run, update: Callable[[Run], Result]) -> Result:
        """`update` runs the statement itself on the shards of its rows."""
        for relation, column in self._assigned:
            check_assignable(run, relation, column)
        context = run.context
        reason = "A row that changes its shard needs the SELECT, DELETE and INSERT privileges."
        with run.shards.atomic(), run.checked_by_server(self._text, reason):
            shards = sorted(context.map.shards_of(context.table_of(self._relation)))
            lock_keys(run, self._locks, shards, is_exclusive=True)
            may_rewrite_any = self._must_leave_together or not self._may_rows_stay
            if may_rewrite_any and context.engine == "postgresql":
                table_lock = f"LOCK TABLE {self._name} IN EXCLUSIVE MODE"
                run.shards.write([run.request(each, table_lock) for each in shards])
            locked = run.execute(self._lock)
            count = sum(1 for _ in locked.rows)
            rows = self._fetch_rows(run)
            if any(row.new_values[self._shard_key_at].value is None for row in rows):
                raise IntegrityError("a shard key cannot be NULL", hint="Assign a value.")
            # On SQLite, the locking statement returns no result whose rows could be counted.
            if locked.description and count != len(rows):
                raise _rows_added()
            leaving = self._leaving(run, rows)
            staying_count = len(rows) - len(leaving)
            self._remove(run, leaving, is_all=not staying_count)
            results = [update(run)] if staying_count else []
            if staying_count and results[0].rowcount != staying_count:
                raise _rows_added()
            # If no row matches, an INSERT of none still gives the columns for RETURNING.
            if leaving or not rows:
                results.append(self._insert.insert_values(run, (row.new_values for row in leaving)))
            return replace(total(results), lastrowid=None)

    def _fetch_rows(self, run: Run) -> list[_Row]:
        width = len(self._columns)
        columns = self._columns + self._key_columns
        selected = fetch_for_columns(run, self._select, columns, are_locked=True)
        return [_Row(each[:width], each[width:]) for each in selected]

    def _leaving(self, run: Run, rows: list[_Row]) -> list[_Row]:
        """The rows to delete and insert, which are normally those whose shard changes.

        In two cases, all leave if any does. A subquery would be run again after the DELETE, and
        could then give other results. And without a primary key, the DELETE could not tell a
        leaving row from one that stays.
        """
        if not self._may_rows_stay or not rows:
            return rows
        old = self._insert.shards_of_keys(run, [row.old_key[0] for row in rows])
        new = self._insert.shards_of_keys(run, [row.new_values[self._shard_key_at] for row in rows])
        leaving = [row for row, one, other in zip(rows, old, new, strict=True) if one != other]
        return rows if leaving and self._must_leave_together else leaving

    def _remove(self, run: Run, rows: list[_Row], *, is_all: bool) -> None:
        """Delete the leaving rows, and raise `Conflict` if a different number is found.

        With `is_all`, the statement's WHERE clause selects them.
        """
        if rows and self._relation.has_row_security:
            name = run.bind(table_sql(run.context, self._relation))
            sql = f"SELECT pg_catalog.row_security_active({name}::pg_catalog.text)"
            if next(iter(run.on_coordinator(sql).rows))[0]:
                raise refused(
                    f"rows of {self._relation.name} cannot move to another shard, because its"
                    " policies would judge a DELETE and an INSERT instead of the UPDATE",
                    "Insert the new rows and delete the old ones in one transaction.",
                )
        count = run.execute(self._delete).rowcount if is_all else self._delete_by_key(run, rows)
        if count != len(rows):
            raise _rows_added()

    def _delete_by_key(self, run: Run, rows: list[_Row]) -> int:
        """Delete the rows in batches, and return how many were found."""
        count = 0
        columns = ", ".join(run.context.quote(each.name) for each in self._key_columns)
        for start in range(0, len(rows), LEAVING_ROWS_MAX):
            part = Run(run.context, run.shards, dict(run.values))
            keys = (row.old_key for row in rows[start : start + LEAVING_ROWS_MAX])
            listed = ", ".join(f"({', '.join(each.sql(part) for each in key)})" for key in keys)
            where = f"({self._where or 'true'}) AND ({columns}) IN ({listed})"
            count += part.execute(f"DELETE FROM {self._table} WHERE {where}").rowcount
        return count

    def explain(self, run: Run) -> list[Step]:
        run.explain(self._lock)  # It may be refused.
        return [
            *run.explain(self._select),
            *run.explain(self._delete),
            Step("insert each row on its new shard"),
        ]


def _rows_added() -> Conflict:
    return Conflict(
        "another transaction has added rows that the UPDATE matches", hint="Run it again."
    )


def _may_rows_stay(names: Names, relation: Relation, assigned: dict[str, str]) -> bool:
    """Whether the rows that keep their shard can be updated in place.

    The UPDATE computes their values a second time, so it must arrive at the same key, and must not
    draw from a sequence.
    """
    context = names.context
    new_key = assigned[context.column_key(context.table_of(relation).key)]
    is_repeatable = not is_nondeterministic(context, new_key)
    is_postgresql = context.engine == "postgresql"
    return is_postgresql and is_repeatable and not uses_sequence(context, names.text)


def _key_columns(context: Context, relation: Relation) -> list[Column]:
    """The columns of `_Row.old_key`."""
    key = context.table_of(relation).key
    by_name = {each.name: each for each in relation.columns}
    return [by_name[name] for name in dict.fromkeys([key, *relation.primary_key])]


def _new_value(
    context: Context, relation: Relation, column: Column, assigned: dict[str, str]
) -> str:
    """Return the SQL of a column's new value: its assignment, its ON UPDATE value, or itself."""
    value = assigned.get(context.column_key(column.name)) or relation.on_update.get(column.name)
    value = value or context.quote(column.name)
    return with_all_digits(value) if context.is_mysql and column.type.startswith("float") else value


def _problem(names: Names, relation: Relation, assigned: dict[str, str]) -> str:
    """Say why the UPDATE cannot become a DELETE and an INSERT, or return ""."""
    tree = names.tree
    if obstacle := obstacle_to_moving(names.context, relation):
        return obstacle
    is_plain = len(names.scope(tree).sources) == 1 and not clauses(
        tree, "limit", "with_", "alternative"
    )
    ignores = "IGNORE" in names.text[: span(tree.this)[0]].upper()
    if ignores or not is_plain or any(map(names.is_volatile, clauses(tree, "where"))):
        return "the UPDATE has a join, LIMIT, conflict clause or random condition"
    if any(
        each.find(exp.Bracket, exp.Dot)
        for item in tree.expressions
        for each in clauses(item, "this")
    ):
        return "the UPDATE assigns to a part of a column"
    earlier: set[str] = set()
    for name, value in assigned.items():
        if value.upper() in ("", "DEFAULT"):
            return f"the value of {name} is not a plain expression"
        if names.context.is_mysql and earlier & words(value, names.engine):
            return f"the value of {name} depends on an earlier assignment"
        earlier.add(name)
    return ""
