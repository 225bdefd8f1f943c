"""What the database must contain, computed from the clients' requests and answers alone.

Each table has one writer, which gives the table up at its first error. A table therefore has
one possible state, or two if the outcome of its last transaction is unknown.
"""

import zlib
from collections.abc import Container, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, fields

from tests.integration.crash import computed
from tests.integration.crash.dialects import Sqlite, column

from primacy.driver import Unavailable

COMMITS = "commits"
"""The table of small commits. It has several writers, and each row is a transaction."""
CONTENDED = ("accounts", "transfers")
ELSEWHERE = ("_primacy", "sqlite_", computed.PREFIX)
"""The beginnings of the names of tables that are not the bulk jobs'."""


@dataclass(frozen=True)
class Table:
    rows: Mapping[int, tuple] = field(default_factory=dict)
    """By id, the values of the other columns, with a checksum in place of `body`."""
    columns: tuple[str, ...] = ("id", "n", "body")
    indexes: frozenset[str] = frozenset()
    partitions: int = 0


def checksum(body: str) -> int:
    return zlib.crc32(body.encode())


def read_tables(connection, dialect: Sqlite) -> dict[str, Table]:
    tables = {}
    names = {each for each in column(connection, dialect.tables) if not each.startswith(ELSEWHERE)}
    for name in names - {*dialect.numbered, *CONTENDED}:
        indexes = column(connection, dialect.indexes.format(table=name))
        partitions = dialect.partitions and column(
            connection, dialect.partitions.format(table=name)
        )
        cursor = connection.cursor()
        cursor.execute(f"SELECT * FROM {name}")
        columns = tuple(each[0] for each in cursor.description)
        rows = [(key, (n, checksum(body), *added)) for key, n, body, *added in cursor.fetchall()]
        tables[name] = Table(dict(rows), columns, frozenset(indexes), len(partitions))
        assert len(tables[name].rows) == len(rows), f"{name} has a row twice"
    return tables


class Rows:
    """A table to which each transaction adds one row."""

    def __init__(self) -> None:
        self.rows: dict[int, tuple] = {}
        self.unknown: dict[int, tuple] = {}

    @contextmanager
    def adding(self, key: int, row: tuple) -> Iterator[None]:
        self.unknown[key] = row
        try:
            yield
        except Unavailable:
            del self.unknown[key]
            raise
        self.rows[key] = self.unknown.pop(key)

    def decide(self, present: Container[int]) -> None:
        self.rows |= {key: row for key, row in self.unknown.items() if key in present}
        self.unknown.clear()


class Ledger:
    """The SQLite driver's `Unavailable` promises that nothing was done. Other errors do not."""

    def __init__(self) -> None:
        self.tables: dict[str, list[Table | None]] = {}
        """The possible states of each table, where None means that it does not exist."""
        self.commits = Rows()
        self.transfers = Rows()
        self.computed: dict[str, computed.Known] = {}
        self.seen: set[int] = set()
        """The commits that a client has read on a primary, and that must therefore remain."""

    @contextmanager
    def changing(self, after: Mapping[str, Table | None]) -> Iterator[None]:
        """Record a transaction. If the block raises, its outcome is unknown."""
        for name, table in after.items():
            self.tables.setdefault(name, [None]).append(table)
        try:
            yield
        except Unavailable:
            for name in after:
                self.tables[name].pop()
            raise
        self.tables |= {name: [table] for name, table in after.items()}

    def decide(self, copy: Mapping[str, Table]) -> list[bool]:
        """Take the unknown outcomes from one copy, so that all others must agree with it.

        Returns whether each of the unknown bulk transactions has taken effect.
        """
        self.commits.decide(copy.get(COMMITS, Table()).rows)
        outcomes = []
        for name, states in self.tables.items():
            if len(states) > 1 and copy.get(name) in states:
                outcomes.append(copy.get(name) == states[-1])
                states[:] = [copy.get(name)]
        return outcomes

    def differences(self, copy: Mapping[str, Table]) -> Iterator[str]:
        expected = {**self.tables, COMMITS: [Table(self.commits.rows)]}
        if gone := self.seen - {*copy.get(COMMITS, Table()).rows, *self.commits.rows}:
            yield f"{COMMITS} lacks rows that a client has read: {sorted(gone)}"
        for name in sorted({*expected, *copy}):
            actual, states = copy.get(name), expected.get(name, [None])
            if actual not in states:
                yield f"{name} " + ", or else ".join(_difference(actual, each) for each in states)


def _difference(actual: Table | None, expected: Table | None) -> str:
    if actual is None:
        return "is missing"
    if expected is None:
        return f"should not exist, and has {len(actual.rows)} rows"
    for name in (each.name for each in fields(Table) if each.name != "rows"):
        if getattr(actual, name) != getattr(expected, name):
            return f"has the {name} {getattr(actual, name)} instead of {getattr(expected, name)}"
    kinds = {
        "missing": expected.rows.keys() - actual.rows.keys(),
        "surplus": actual.rows.keys() - expected.rows.keys(),
        "wrong": {key for key, row in actual.rows.items() if expected.rows.get(key, row) != row},
    }
    return "has " + " and ".join(
        f"{len(keys)} {kind} rows (ids {min(keys)} to {max(keys)})"
        for kind, keys in kinds.items()
        if keys
    )
