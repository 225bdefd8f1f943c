"""Compares the uses of a server's types on shards with the same uses in one database.

A *round* creates a table for each of some types, with attributes and values that its seed chooses,
and runs the statements of `type_uses.py` on them. An error is an acceptable outcome, unless the
type and the use are both ordinary. A result that one database would not give is never acceptable.
"""

import math
import re
from collections import Counter
from contextlib import contextmanager, suppress
from itertools import batched, islice
from random import Random
from typing import NamedTuple

from tests.integration.sharding.queries import dataset, server_types
from tests.integration.sharding.queries.harness import Pair
from tests.integration.sharding.queries.statements import for_engine
from tests.integration.sharding.queries.type_uses import (
    EXPRESSIONS,
    ORDINARY_STATEMENTS,
    STATEMENTS,
)

from primacy.driver.exceptions import Error, NotSupportedError
from primacy.sharding.map.model import Table

ROWS = 12
TYPES_PER_ROUND = 45
_OPERAND = re.compile(r"<(\w.*?(?<! )|\(SELECT.*?\))>")


class Sample(NamedTuple):
    table: str
    declaration: str
    values: list[str]


class _Undo(Exception):
    """Ends a transaction with a rollback."""


class TypeComparison:
    def __init__(self, pair):
        self.types = server_types.types_of(pair)
        self.outcomes = Counter()
        self._engine = engine = pair.engine
        self._pair = Pair(engine, pair.sessions, pair.whole)
        self.router = self._pair.router
        self._ordinary = list(for_engine(ORDINARY_STATEMENTS, engine))
        self._statements = self._ordinary + list(for_engine(STATEMENTS, engine))
        self._expressions = list(for_engine(EXPRESSIONS.replace("; ", ";\n"), engine))

    def of_ordinary_uses(self, declarations, values=None):
        """Yield the differences and the errors of all ordinary statements with these types."""
        random = Random(0)
        with self._tables(declarations, random, values) as samples:
            for sample in samples:
                for template in self._ordinary:
                    sql = _filled(_OPERAND.sub(r"\1", template), sample, sample, random)
                    yield self._difference(sql, [sample], may_fail=False)

    def of_all_types(self, seed, statement_count):
        """Yield the differences of about so many random statements, spread over all the types."""
        names = Random(seed).sample(self.types.names, len(self.types.names))
        for part in batched(names, TYPES_PER_ROUND, strict=False):
            yield from self.of_round(seed, part, math.ceil(statement_count / len(names)))

    def of_round(self, seed, names, uses_per_type):
        """Yield the differences of random statements with the types of these names."""
        random = Random(f"{seed} {names}")
        declarations = [self.types.declaration(each, random) for each in names]
        declarations += server_types.ORDINARY[self._engine]
        with self._tables(declarations, random) as samples:
            for sample in samples[: len(names)]:
                for _ in range(uses_per_type):
                    other = random.choice([each for each in samples if each is not sample])
                    sql = self._statement(sample, other, random)
                    found = self._difference(sql, [sample, other], may_fail=True)
                    yield found and f"seed {seed}: {found}"

    def of_statements(self, declarations, templates, *, may_fail):
        """Yield the differences of given statements, in which `{o}` has the second type."""
        random = Random(0)
        with self._tables(declarations, random) as samples:
            for each in templates:
                sql = _filled(each, samples[0], samples[-1], random)
                yield self._difference(sql, samples, may_fail=may_fail)

    def of_values(self, values, answered, refused=()):
        """Like `of_samples`, for tables of the types and values in a dictionary."""
        with self.table_of(values) as samples:
            yield from self.of_samples(samples, answered, refused)

    def of_samples(self, samples, answered, refused):
        """Yield the differences of `answered`, and each of `refused` that is not refused."""
        for template in (*answered, *refused):
            sql = _filled(template, samples[0], samples[-1], Random(0))
            found = self._difference(sql, samples, may_fail=False)
            if template in answered:
                yield found
            elif not isinstance(_outcome(self._pair, self._pair.atomic, sql), NotSupportedError):
                yield found or f"{sql}\n  was not refused"

    def table_of(self, values):
        """Create a table for each type in a dictionary, with its values."""
        return self._tables(list(values), Random(0), values)

    def _statement(self, sample, other, random):
        """Most expressions do not apply to a given type, so prefer a statement that is valid."""
        for _ in range(8):
            sql = _filled(self._with_expression(random), sample, other, random)
            if random.random() < 0.05 or server_types.accepts(self._pair.whole, f"EXPLAIN {sql}"):
                break
        return sql

    def _with_expression(self, random):
        expression = "x" if random.random() < 0.25 else f"({random.choice(self._expressions)})"
        template = random.choice(self._statements)
        return _OPERAND.sub(lambda match: re.sub(r"\bx\b(?!')", match[1], expression), template)

    @contextmanager
    def _tables(self, declarations, random, values=None):
        """Create and fill a table for each type. The last of several is a reference table."""
        pair = self._pair
        names = [f"typed{n}" for n in range(len(declarations))]
        tables = [Table(name=each, scheme="hash", key="id", keyspace="hash") for each in names]
        if len(tables) > 2:
            tables[-1] = Table(name=names[-1], scheme="reference")
        try:
            pair.create(
                list(map(_definition, names, declarations, strict=True)), tables, dataset.KEYSPACES
            )
            pair.router.forget()
            with pair.atomic():
                samples = [
                    self._fill(
                        name,
                        each,
                        values[each] if values else self._values(name, each, random),
                        random,
                    )
                    for name, each in zip(names, declarations, strict=True)
                ]
            yield samples
        finally:
            for session in (*pair.sessions.values(), pair.whole):
                for name in names if self._engine == "sqlite" else [", ".join(names)]:
                    session.execute(f"DROP TABLE IF EXISTS {name}")

    def _values(self, table, declaration, random):
        groups = random.sample(server_types.VALUES, len(server_types.VALUES))
        groups = [random.sample(each, min(len(each), 5)) for each in groups] + server_types.VALUES
        accepted = self.types.accepted(declaration, table, groups)
        values = list(islice(accepted, server_types.VALUES_PER_TYPE))
        assert values, f"{declaration} accepts none of the values"
        return values

    def _fill(self, table, declaration, values, random):
        whole = self._pair.whole
        whole.execute(f"DELETE FROM {table}")
        column = [*values, "NULL", *random.choices(values, k=ROWS)][:ROWS]
        random.shuffle(column)
        rows = {n: f"({n}, {random.randint(1, ROWS + 1)}, {v}" for n, v in enumerate(column, 1)}
        whole.execute(f"INSERT INTO {table} (id, k, v) VALUES {'), '.join(rows.values())})")
        first_equal = {}
        with suppress(Error):  # The type may have no equality.
            pairs = f"{table} a JOIN {table} b ON a.v = b.v"
            first_equal = dict(whole.query(f"SELECT a.id, min(b.id) FROM {pairs} GROUP BY a.id"))
        whole.execute(f"DELETE FROM {table}")
        listed = ", ".join(
            f"{row}, {column[first_equal.get(n, n) - 1]})" for n, row in rows.items()
        )
        for database in (whole, self._pair):
            database.execute(f"INSERT INTO {table} VALUES {listed}")
        return Sample(table, declaration, values)

    def _difference(self, sql, samples, *, may_fail):
        pair = self._pair
        expected = _outcome(pair.whole, pair.whole.transaction, sql)
        actual = _outcome(pair, pair.atomic, sql)
        if isinstance(actual, Error):
            is_valid = not isinstance(expected, Error)
            self.outcomes["refused" if is_valid else "invalid"] += 1
            problem = f"raised {actual.what}" if is_valid and not may_fail else None
        elif isinstance(expected, Error):
            problem = f"did not raise {expected.what}"
        else:
            self.outcomes["compared"] += 1
            problem = _first_mismatch(actual, expected, is_sum=bool(re.search(r"sum\(|avg\(", sql)))
        if problem and self._depends_on_plan(sql, actual):
            self.outcomes["open"] += 1
            return None
        types = ", ".join(
            f"{each.table}: {each.declaration} ({', '.join(v[:30] for v in each.values)})"
            for each in samples
            if each.table in sql
        )
        return problem and f"{sql}\n  with {types}\n  {problem[:300]}"

    def _depends_on_plan(self, sql, actual):
        """Whether one server also gives this result, if it reads the rows from temporary tables.

        Some comparisons of unlike types in MariaDB and MySQL give other results through an index.
        """
        if not self._engine.startswith("m") or isinstance(actual, Error):
            return False
        if not sql.startswith("SELECT"):
            return False
        tables = sorted(set(re.findall(r"typed\d+", sql)))
        copies = ", ".join(f"{each} AS (SELECT * FROM whole.{each} LIMIT 99)" for each in tables)
        again = _outcome(self._pair.whole, None, f"WITH {copies} {sql}")
        return not isinstance(again, Error) and not _first_mismatch(actual, again, is_sum=False)


def _definition(table, declaration):
    options = " STRICT" * (" STRICT" in declaration)
    kind = declaration.replace(" STRICT", "")
    return f"CREATE TABLE {table} (id int PRIMARY KEY, k int, v {kind}, u {kind}){options}"


def _filled(template, sample, other, random):
    value = random.choice(sample.values)
    return template.format(t=sample.table, o=other.table, value=value, row=random.randint(1, ROWS))


def _outcome(database, transaction, sql):
    """Return the statement's error or rows. Those of a write are followed by the changed table."""
    try:
        if not (target := re.match(r"(?:INSERT INTO|UPDATE|DELETE FROM) (\w+)", sql)):
            rows = database.query(sql)
            is_ordered = re.search(
                r"(ORDER BY [^()]*(\(.*\)[^()]*)?id|ORDER BY [^()]*|LIMIT \d+)$", sql
            )
            return rows if is_ordered else sorted(rows, key=repr)
        with suppress(_Undo), transaction():
            rows = sorted(database.query(sql), key=repr)
            rows += database.query(f"SELECT * FROM {target[1]} ORDER BY id")
            raise _Undo
    except Error as error:
        return error
    return rows


def _first_mismatch(actual, expected, *, is_sum):
    """Values must have the same type and digits, except for the last ones of floating sums."""

    def is_same(one, other):
        if is_sum and isinstance(one, float) and isinstance(other, float):
            return repr(one) == repr(other) or math.isclose(one, other, rel_tol=1e-5)
        return repr(one) == repr(other)

    if len(actual) != len(expected):
        return f"{len(actual)} rows instead of {len(expected)}"
    for row, wanted in zip(actual, expected, strict=True):
        if len(row) != len(wanted) or not all(map(is_same, row, wanted, strict=True)):
            return f"{str(row)[:140]} instead of {wanted}"
    return None
