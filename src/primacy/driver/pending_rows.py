"""The rows that `executemany` has taken from its iterator and not yet sent.

They normally travel in one request. An iterator that runs a statement on the same connection must
see the rows that it has already produced, as in sqlite3, so those are sent first.
"""

from collections.abc import Callable

from primacy.driver.effects import Steps
from primacy.driver.exceptions import Error
from primacy.sqlwire.protocol import Parameters


class PendingRows:
    """`send` returns a generator that performs the request and gives the rows changed."""

    def __init__(self, send: Callable[[list[Parameters]], Steps[int]]) -> None:
        self.rows: list[Parameters] = []
        self.rowcount = 0
        self._send = send
        self._error: Error | None = None

    def add(self, row: Parameters) -> None:
        self._check()
        self.rows.append(row)

    def flush(self) -> Steps[None]:
        self._check()
        rows, self.rows = self.rows, []
        if rows:
            try:
                self.rowcount += yield from self._send(rows)
            except Error as error:
                self._error = error
                raise

    def _check(self) -> None:
        """Raise an earlier failure again, to end `executemany` even if its iterator caught it."""
        if self._error is not None:
            raise self._error
