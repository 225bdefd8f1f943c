"""Routes each row of an INSERT to its shard, after filling in ids and computed keys.

If all rows belong to one shard and nothing has to be filled in, that shard gets the statement as it
is (`single_shard`). Otherwise it is taken apart into *cells*, one for each row and column:

1. Add the columns whose defaults the router must *supply*, such as the shard key and ids.
2. Evaluate the *computed* cells once. They are the expressions on which the row's shard depends,
   and those that could give different results on different shards.
3. Generate the missing ids.
4. Send each shard an INSERT with its own rows, all in one transaction.

`INSERT ... SELECT` and `executemany` do this in batches. SQLite's `INSERT OR FAIL` sends its rows
singly, and keeps those before the failing one.

A *reference* table has a full copy on every shard, and an *unsharded* one is on the first shard
only. A cell is SQL text, or a `Value` once it has been evaluated. A `Constant` is a literal or a
parameter, which the text shows as a *marker*. A `Run` is one execution with its parameter values.
"""

import re
from collections.abc import Iterable, Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import cached_property

from primacy.driver.exceptions import DataError, IntegrityError, StatementRefused
from primacy.sharding.map.keys import InvalidKey
from primacy.sharding.map.model import Column
from primacy.sharding.query.analysis.code import named
from primacy.sharding.query.analysis.constants import Constant, constant_of
from primacy.sharding.query.analysis.side_reads import side_reads_of
from primacy.sharding.query.api import Result, SideReads
from primacy.sharding.query.catalog.model import Relation
from primacy.sharding.query.context import Context, Plan, Run, Step
from primacy.sharding.query.reads.values import EXPRESSIONS_PER_QUERY, Value, evaluate
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.sql.lexer import syntax_error, words
from primacy.sharding.query.sql.parameters import MARKER, Values
from primacy.sharding.query.writes.cells import Cell, batches, cell_sql
from primacy.sharding.query.writes.checks import (
    check_defaults,
    check_reads_only_target,
    check_writable,
)
from primacy.sharding.query.writes.conversions import evaluate_for_columns, fetch_for_columns
from primacy.sharding.query.writes.determinism import is_nondeterministic
from primacy.sharding.query.writes.dispatch import total
from primacy.sharding.query.writes.insert_syntax import Insert, conflict_assignments
from primacy.sharding.query.writes.kept_key import is_column
from primacy.sharding.query.writes.reference import (
    ACTION,
    Write,
    may_change_key,
    may_replace,
    write_reference,
)
from primacy.sharding.query.writes.sequences import (
    check_assignable,
    counter_name,
    make_durable,
    sequence_refusal,
    take_ids,
    uses_sequence,
)
from primacy.sharding.sessions.errors import PartlyApplied

_DEFAULT = "DEFAULT"
_INTEGER = re.compile(r"-?[0-9]{1,19}")


class InsertPlan(Plan):
    """The plan of one INSERT. Its constructor refuses what the shards could not run correctly."""

    writes = True

    def __init__(self, context: Context, insert: Insert, relation: Relation) -> None:
        check_writable(context, relation)
        self._context = context
        self._insert = insert
        self._relation = relation
        self._table = table = context.table_of(relation)
        self._is_reference = table.scheme == "reference"
        given = self._given_columns()
        self._width = len(given)
        """How many of the columns the statement gives. The supplied ones follow them."""
        self._columns = given + [
            c for c in relation.columns if c not in given and self._supplies(c)
        ]
        self._key = next((n for n, each in enumerate(self._columns) if each.name == table.key), -1)
        """The index of the shard key among the columns, or -1."""
        self._has_float_key = self._key >= 0 and self._columns[self._key].type.lower().startswith(
            ("real", "floa", "doub")
        )
        """Whether the key is a floating-point column, which only SQLite allows."""
        self._id_columns = [
            n for n, each in enumerate(self._columns) if each.is_auto and self._supplies(each)
        ]
        """The indexes of the columns for which the router generates ids."""
        # The expressions that the upsert clause assigns, by column.
        self._assigned = {
            context.column_key(name): value
            for name, value in conflict_assignments(insert.conflict, context.engine)
        }
        self._conflict_key: Constant | None = None
        """A constant that the upsert assigns to the shard key."""
        self._check_conflict()
        self._stops_at_failure = bool(re.match(r"(?i)INSERT\s+OR\s+FAIL\b", insert.head))
        self._rows = [self._with_defaults(row) for row in insert.rows or ()]
        self._computed = [
            (number, index)
            for number, row in enumerate(self._rows)
            for index, cell in enumerate(row)
            if self._is_computed(index, str(cell))
        ]
        """The row and column of each cell that is evaluated before the rows are sent."""
        # The shard key of each row, or None where it is not a constant.
        self._keys = (
            [self._constant(row[self._key]) for row in self._rows] if table.is_sharded else []
        )
        self._can_pass_through = bool(self._rows) and not self._computed and not self._is_reference
        """Whether the statement can go to a shard as it is, if all its rows belong there."""
        self._can_pass_through &= not self._stops_at_failure or len(self._rows) == 1
        needs_more_than_key = self._id_columns or self._has_float_key or self._conflict_key
        only_key = self._keys[0] if len(self._keys) == 1 else None
        if self._can_pass_through and not needs_more_than_key and only_key and only_key.marker:
            # This one parameter decides the shard, so a caller can route by it alone.
            self.pin = table, only_key.marker

    @property
    def can_batch(self) -> bool:
        """Whether several executions have the same effect as one with all their rows."""
        insert = self._insert
        has_subquery = any("select" in cell.lower() for row in insert.rows or () for cell in row)
        has_clause = insert.conflict or insert.returning or self._stops_at_failure
        # `loss` names what the statement would lose by being taken apart and rebuilt.
        return len(self._rows) == 1 and not (has_clause or has_subquery or insert.loss)

    @property
    def query(self) -> str:
        """The query that supplies its rows, if there is one."""
        return self._insert.query

    @property
    def row_count(self) -> int:
        """The number of rows in its VALUES list, or 0 if a query supplies them."""
        return len(self._rows)

    @property
    def supplied_columns(self) -> list[Column]:
        """The columns that the statement leaves out, and whose defaults are not left to a shard."""
        return self._columns[self._width :]

    def _given_columns(self) -> list[Column]:
        """Return the columns that the statement lists, or else those that its values fill."""
        context = self._context
        insert = self._insert
        if insert.columns is None:
            columns = self._relation.visible_columns
            if context.engine == "sqlite":
                return [each for each in columns if not each.is_generated]
            return (
                columns[: len(insert.rows[0])] if insert.rows and not context.is_mysql else columns
            )
        columns = []
        for name in insert.columns:
            if (column := context.catalog.column(self._relation, name)) is None:
                raise StatementRefused(
                    f"table {insert.table} has no column named {name}", hint="Check the statement."
                )
            columns.append(column)
        return columns

    def _supplies(self, column: Column) -> bool:
        """Whether the router has to provide the column's default."""
        if self._table.scheme == "unsharded" or column.is_generated:
            return False
        default = column.default or ""
        if (
            column.is_auto
            or column.name == self._table.key
            or uses_sequence(self._context, default)
        ):
            return True
        return self._is_reference and is_nondeterministic(self._context, default)

    def _with_defaults(self, given: Iterable[Cell]) -> list[Cell]:
        """Extend a row to all of `_columns`, and write out the defaults that the router supplies.

        An id stays `DEFAULT` until `_fill_ids` replaces it.
        """
        if len(row := list(given)) != self._width:
            raise syntax_error(f"{len(row)} values for {self._width} columns")
        row += [_DEFAULT] * (len(self._columns) - len(row))
        for index, (cell, column) in enumerate(zip(row, self._columns, strict=True)):
            if isinstance(cell, str) and cell.upper() == _DEFAULT:
                is_supplied = not column.is_auto and self._supplies(column)
                row[index] = (column.default or "NULL") if is_supplied else _DEFAULT
        return row

    def _constant(self, cell: Cell) -> Constant | None:
        if isinstance(cell, Value):
            return Constant(literal=cell.value)
        return constant_of(cell, self._context.engine, self._table.key_type)

    def _is_computed(self, index: int, cell: str) -> bool:
        """Whether the expression has to be evaluated before the row is sent."""
        context = self._context
        if cell == _DEFAULT or self._constant(cell):
            return False
        if index == self._key or index in self._id_columns:
            return True
        if "select" in cell.lower() or uses_sequence(context, cell):
            return True
        return self._is_reference and is_nondeterministic(context, cell)

    def _check_conflict(self) -> None:
        """Refuse an upsert clause that one shard could not evaluate alone.

        A constant that it assigns to the shard key is noted in `_conflict_key`.
        """
        context = self._context
        table = self._table
        conflict = self._insert.conflict
        tail = f"{conflict} {self._insert.returning}"
        if "select" in words(tail, context.engine):
            used = context.mentioned(f"{self._insert.ctes} {tail}")
            if any(
                each.is_sharded or each.scheme not in ("reference", table.scheme) for each in used
            ):
                raise refused(
                    "a subquery in an upsert or RETURNING clause can read only reference tables",
                    "Run it first.",
                )
        if "USER" in self._insert.overriding and self._id_columns:
            raise refused("OVERRIDING USER VALUE is not supported", "Leave the column out.")
        query = self._insert.query
        if uses_sequence(context, query) and any(e.is_sharded for e in context.mentioned(query)):
            raise sequence_refusal("a query on a sharded table")
        if self._insert.rows and uses_sequence(context, self._insert.ctes):
            raise refused(
                "a WITH clause before VALUES cannot use a sequence", "Use INSERT ... SELECT."
            )
        if table.is_sharded and uses_sequence(context, tail):
            raise sequence_refusal("an upsert or RETURNING clause")
        assigned = self._assigned
        check_defaults(context, self._relation, assigned)
        value = assigned.get(context.column_key(table.key))
        if value is not None and not is_column(context, value, table.key):
            self._conflict_key = self._constant(value)
            if self._conflict_key is None:
                raise self._key_refusal()
        if context.is_mysql and self._insert.query and assigned:
            check_reads_only_target(context, self._relation, assigned)

    def single_shard(self, values: Values) -> str | None:
        """Return the shard that can run the statement unchanged, or None if `execute` must."""
        if not self._can_pass_through or any(
            self._needs_id(row, n, values) for n in self._id_columns for row in self._rows
        ):
            return None
        try:
            shards = {self._shard_of(each, values) for each in self._keys} or {
                self._context.map.first_shard
            }
        except DataError:
            return None
        self._check_conflict_key(shards, values)
        return shards.pop() if len(shards) == 1 else None

    def is_one_request(self, *executions: Values) -> bool:
        """Whether the rows need only their ids, and all go to one shard in one statement."""
        if not self._can_pass_through or self._conflict_key:
            return False
        if len(self._rows) == len(executions) == 1:
            return True
        rows: list[list[Cell]] = [list(row) for row in self._rows]
        if self._key in self._id_columns or len(list(batches(rows, executions[0]))) > 1:
            return False
        with suppress(DataError, IntegrityError):
            return len({self._shard_of(key, it) for key in self._keys for it in executions}) <= 1
        return False

    def _check_conflict_key(self, owners: Iterable[str], values: Values) -> None:
        """An updated row is on the shard of the row that conflicts with it, and must stay there."""
        if self._conflict_key and {*owners} != {self._shard_of(self._conflict_key, values)}:
            raise self._key_refusal()

    def _key_refusal(self) -> Exception:
        key = self._table.key
        return refused(
            f"an upsert cannot change the shard key {key}", "Leave it out, or use UPDATE."
        )

    def _shard_of(self, key: Constant | None, values: Values) -> str:
        value = key and key.value(values)
        if self._has_float_key and isinstance(value, int | str) and _INTEGER.fullmatch(str(value)):
            value = float(value)  # The column rounds a large integer.
        try:
            return self._context.map.shard_for(self._table, value)
        except InvalidKey as error:
            kind = IntegrityError if value is None else DataError
            raise kind(
                f"{self._table.name}.{self._table.key}: {error.what}", hint=error.hint
            ) from None

    def _needs_id(self, row: list[Cell], index: int, values: Values) -> bool:
        """Whether the cell asks for a generated id. It also tells the counter of a given one."""
        if (constant := self._constant(row[index])) is None:
            return True
        context = self._context
        value = constant.value(values)
        if type(value) is int:
            context.ids.skip(counter_name(context, self._relation, self._columns[index]), value)
        return (value is None and context.engine != "postgresql") or (
            context.is_mysql and value in (0, "0")
        )

    @cached_property
    def side_reads(self) -> SideReads | None:
        """The tables that several shards or queries may read at different moments, if any.

        The INSERT's own query runs on one snapshot, and so do the computed cells if one query can
        evaluate them all. Only what the other expressions read is left.
        """
        insert = self._insert
        is_one_query = len(self._computed) <= EXPRESSIONS_PER_QUERY
        if is_one_query and (not self._table.is_sharded or len(self._rows) == 1):
            return None
        cells = {str(cell) for row in self._rows for cell in row if "(" in str(cell)}
        if is_one_query:
            cells -= {str(self._rows[number][index]) for number, index in self._computed}
        code = " ".join(
            ["" if is_one_query else insert.ctes, *cells, insert.conflict, insert.returning]
        )
        code = " ".join([code, *self._relation.policies.values()])
        relations = named(self._context.catalog, code).reads.values()
        return side_reads_of(self._context, relations, code, is_write=is_one_query)

    def _check_rewritable(self) -> None:
        if loss := self._insert.loss:
            raise refused(
                f"an INSERT that no single shard can run as it is cannot have {loss}",
                "Pass the complete values as parameters.",
            )

    def execute(self, run: Run) -> Result:
        """Take the statement apart, and run the steps in the module's introduction."""
        self._check_rewritable()
        insert = self._insert
        if insert.query and insert.columns is None and self._context.engine == "postgresql":
            # The query may fill only the leading columns.
            names = [each.name for each in self._columns[: len(run.describe(insert.query))]]
            return InsertPlan(
                self._context, replace(insert, columns=names), self._relation
            ).execute(run)
        is_single = len(self._rows) == 1 and not self._is_reference
        with nullcontext() if is_single else run.shards.atomic():
            try:
                if not insert.query:
                    return self._store(run, [list(row) for row in self._rows], self._computed)
                given = self._columns[: self._width]
                rows = fetch_for_columns(
                    run, insert.query, given, table=insert.table, is_kept=False
                )
                result = self.insert_values(run, rows)
                if uses_sequence(self._context, insert.query):
                    make_durable(run)
                return result
            # Raise it after the block, which would otherwise undo the rows before the failing one.
            except PartlyApplied as error:
                failure = error
        raise failure

    def insert_values(self, run: Run, given: Iterable[list[Value]]) -> Result:
        """Insert rows that a query has returned, in batches."""
        supplied_indexes = [
            n for n in range(self._width, len(self._columns)) if n not in self._id_columns
        ]
        results = []
        for rows in batches(map(self._with_defaults, given), {}):
            computed = [(number, n) for number in range(len(rows)) for n in supplied_indexes]
            results.append(
                self._store(Run(run.context, run.shards, dict(run.values)), rows, computed)
            )
        return total(results)

    def execute_many(self, run: Run, executions: list[Values]) -> Result:
        """Run all executions as one INSERT with a row for each. Requires `can_batch`."""

        def rebound(values: Values) -> list[Cell]:
            return [
                MARKER.sub(lambda match: run.bind(values[match[1]]), str(each))
                for each in self._rows[0]
            ]

        computed = [
            (number, index) for number in range(len(executions)) for _, index in self._computed
        ]
        return self._store(run, list(map(rebound, executions)), computed)

    def _store(self, run: Run, rows: list[list[Cell]], computed: list[tuple[int, int]]) -> Result:
        """Complete the rows and send them. `computed` has the places of the cells to evaluate."""
        ctes = self._insert.ctes
        expressions = [
            f"({ctes} SELECT {rows[r][c]})" if ctes else str(rows[r][c]) for r, c in computed
        ]
        uses_a_sequence = any(uses_sequence(self._context, each) for each in set(expressions))
        with run.shards.atomic() if uses_a_sequence else nullcontext():
            values = evaluate_for_columns(run, expressions, [self._columns[n] for _, n in computed])
            for (number, index), value in zip(computed, values, strict=True):
                rows[number][index] = value
            if uses_a_sequence:
                make_durable(run)
        ids = [self._fill_ids(run, rows, index) for index in self._id_columns]
        overriding = self._insert.overriding
        # An identity column accepts the router's ids only with OVERRIDING SYSTEM VALUE. That would
        # also admit the application's own values, so those are checked first.
        if any(ids) and self._context.engine == "postgresql":
            for index, generated in () if overriding else zip(self._id_columns, ids, strict=True):
                if len(generated) < len(rows):
                    check_assignable(run, self._relation, self._columns[index])
            overriding = "OVERRIDING SYSTEM VALUE"
        names = ", ".join(self._context.quote(each.name) for each in self._columns)
        head = f"{self._insert.head} ({names}) {overriding}"
        if not rows:
            # Run an empty INSERT all the same, for the columns of RETURNING and for any errors.
            query = f"SELECT {names} FROM {self._insert.name_sql} WHERE 1 = 0"
            empty_insert = f"{head} {query} {self._insert.returning}"
            return total(run.shards.write([run.request(run.coordinator, empty_insert)]))
        if self._stops_at_failure:
            return self._send_singly(run, head, rows)
        result = total([self._send(run, head, batch) for batch in batches(rows, run.values)])
        # MySQL reports the first id that the statement has generated.
        if ids and ids[0] and self._context.is_mysql and not self._insert.conflict:
            result.lastrowid = ids[0][0]
        return result

    def _send_singly(self, run: Run, head: str, rows: list[list[Cell]]) -> Result:
        """SQLite's INSERT OR FAIL keeps the rows before the one that fails."""
        try:
            results = []
            for row in rows:
                with run.shards.atomic() if self._is_reference else nullcontext():
                    results.append(self._send(run, head, [row]))
        except IntegrityError as error:
            # OR FAIL does not apply to foreign keys, whose failure undoes the whole statement.
            if getattr(error, "sqlite_errorname", "") == "SQLITE_CONSTRAINT_FOREIGNKEY":
                raise
            raise PartlyApplied(error) from error
        return total(results)

    def _fill_ids(self, run: Run, rows: list[list[Cell]], index: int) -> Sequence[int]:
        """Generate ids for the rows that lack one in column `index`, and return those ids."""
        missing = [row for row in rows if self._needs_id(row, index, run.values)]
        if self._context.is_mysql:
            missing = self._without_kept_zeros(run, missing, index)
        ids = take_ids(run, self._relation, self._columns[index], len(missing))
        for row, value in zip(missing, ids, strict=True):
            row[index] = Value(value)
        return ids

    def _without_kept_zeros(self, run: Run, rows: list[list[Cell]], index: int) -> list[list[Cell]]:
        """Leave out the rows whose id is 0 if MySQL's NO_AUTO_VALUE_ON_ZERO makes that a value."""
        constants = (self._constant(row[index]) for row in rows)
        is_zero = [each is not None and each.value(run.values) in (0, "0") for each in constants]
        if any(is_zero):
            [(mode,)] = run.on_coordinator("SELECT @@sql_mode").rows
            if "NO_AUTO_VALUE_ON_ZERO" in mode:
                return [row for row, zero in zip(rows, is_zero, strict=True) if not zero]
        return rows

    def shards_of_keys(self, run: Run, keys: Iterable[Value]) -> list[str]:
        """Return the shard on which a row with each of these keys would be stored."""
        padding: list[Cell] = [_DEFAULT] * self._key
        return self._owners(run, [[*padding, each] for each in keys])

    def _owners(self, run: Run, rows: list[list[Cell]]) -> list[str]:
        """The shard of each row. Keys that the column would round are first cast by a server."""
        context = self._context
        key_index = self._key
        key_type = self._table.key_type
        if not self._table.is_sharded:
            return [context.map.first_shard] * len(rows)
        try:
            return [self._shard_of(self._constant(row[key_index]), run.values) for row in rows]
        except DataError:
            if key_type is None or key_type.kind not in context.dialect.castable_key_kinds:
                raise
        # A cast to varchar(n) would cut off a value that the column refuses.
        type_name = "pg_catalog.text" if key_type.kind == "text" else self._columns[key_index].type
        casts = [f"CAST({cell_sql(run, row[key_index])} AS {type_name})" for row in rows]
        for row, value in zip(rows, evaluate(run, casts), strict=True):
            row[key_index] = value
        return [self._shard_of(self._constant(row[key_index]), run.values) for row in rows]

    def _send(self, run: Run, head: str, rows: list[list[Cell]]) -> Result:
        """Send each shard its rows, or write them to all copies of a reference table."""
        owners = self._owners(run, rows)
        self._check_conflict_key(owners, run.values)
        cells = [[cell_sql(run, each) for each in row] for row in rows]
        by_shard: dict[str, list[str]] = {each: [] for each in sorted(set(owners))}
        for owner, row in zip(owners, cells, strict=True):
            by_shard[owner].append(f"({', '.join(row)})")
        tail = f"{self._insert.conflict} {self._insert.returning}"
        texts = [f"{head} VALUES {', '.join(part)} {tail}" for part in by_shard.values()]
        if self._is_reference:
            return write_reference(run, self._as_write(texts[0], rows, cells))
        requests = list(map(run.request, by_shard, texts, strict=False))
        results = dict(zip(by_shard, run.shards.write(requests), strict=True))
        result = total(list(results.values()))
        last_owner = next((each for each in reversed(owners) if results[each].rowcount), owners[-1])
        result.lastrowid = results[last_owner].lastrowid
        if len(returned := list(result.rows)) == len(rows):  # Restore the order of the VALUES list.
            numbers = sorted(range(len(rows)), key=owners.__getitem__)
            result.rows = [row for _, row in sorted(zip(numbers, returned, strict=True))]
        return result

    def _as_write(self, text: str, rows: list[list[Cell]], cells: list[list[str]]) -> Write:
        """Describe an INSERT into a reference table, with its rows' primary keys if they are sure.

        They are not if a trigger can change them, or if a row can conflict on another unique key.
        """
        context = self._context
        relation = self._relation
        replaces = may_replace(context, relation, self._insert.head)
        write = Write(relation, text, frozenset(map(str.lower, self._assigned)), replaces=replaces)
        names = [each.name for each in self._columns]
        if not set(relation.primary_key) <= set(names) or may_change_key(context, relation):
            return write
        if (replaces or self._assigned) and len(relation.unique_keys) > 1:
            return write
        positions = list(map(names.index, relation.primary_key))
        if not all(self._constant(row[n]) for row in rows for n in positions):
            return write
        return replace(write, keys=[tuple(row[n] for n in positions) for row in cells])

    def explain(self, run: Run) -> list[Step]:
        self._check_rewritable()
        steps = run.explain(self._insert.query) if self._insert.query else []
        steps += [Step("evaluate once", sql=str(self._rows[r][c])) for r, c in self._computed]
        for each in {step.sql for step in steps[len(steps) - len(self._computed) :]}:
            if "select" in each.lower():  # Its subquery may be refused.
                run.explain(f"{self._insert.ctes} SELECT {each}")
        shards = list(self._context.map.shards_of(self._table))
        generated = [
            n
            for n in self._id_columns
            if n >= self._width or any(self._needs_id(row, n, run.values) for row in self._rows)
        ]
        if generated:
            steps.append(Step("generate ids"))
        if self._keys and all(self._keys) and self._key not in generated:
            shards = sorted(set(self._owners(run, [list(each) for each in self._rows])))
            self._check_conflict_key(shards, run.values)
        # `ACTION` is the text of the step that writes to a reference table.
        action = ACTION if self._is_reference else "insert each row on its shard"
        return [*steps, Step(action, shards, self._insert.head)]
