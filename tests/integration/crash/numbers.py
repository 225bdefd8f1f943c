"""Rows whose values the server generates. No value may be given out twice."""

import itertools
from collections import Counter

from tests.integration.crash.dialects import Sqlite, query

_keys = itertools.count(1)


class Numbers:
    """Each of the dialect's `numbered` tables has the client's key `k`, and generated columns."""

    def __init__(self, dialect: Sqlite) -> None:
        self._dialect = dialect
        self._acknowledged: set[int] = set()

    def create(self, connection) -> None:
        query(connection, *self._dialect.create_numbered)

    def add(self, connection) -> None:
        key = next(_keys)
        query(connection, self._dialect.add_numbered.format(key=key))
        self._acknowledged.add(key)

    def check(self, connection, where: str) -> dict[str, list[tuple]]:
        """Return the tables, so that the copies can be compared."""
        tables = {}
        for name in self._dialect.numbered:
            tables[name] = rows = query(connection, f"SELECT * FROM {name} ORDER BY k")
            missing = self._acknowledged - {row[0] for row in rows}
            assert not missing, f"{where}, {name} has missing rows: {sorted(missing)}"
            for position, values in enumerate(zip(*rows, strict=True), 1):
                repeated = [value for value, count in Counter(values).items() if count > 1]
                assert not repeated, f"{where}, column {position} of {name} repeats {repeated}"
        return tables
