"""Tracks the results that an application is still reading, so that it cannot lose an update.

On a file, such a cursor keeps its snapshot, and its connection cannot write once another one has
committed. Here each write names the oldest of these snapshots, and the server refuses it likewise.
"""

from collections import deque
from typing import NamedTuple, Protocol
from weakref import WeakSet

from primacy.sqlwire.protocol import Done, Row
from primacy.sqlwire.tokens import token_in


class Snapshot(NamedTuple):
    """The state of the database that a query has seen."""

    token: str
    transaction: int
    """The value of `UnreadResults.transaction` when the query ran."""


class Results(Protocol):
    rows: deque[Row]
    cursor: int
    snapshot: Snapshot | None


class UnreadResults:
    def __init__(self) -> None:
        self.transaction = 0
        """The number of the connection's latest transaction."""
        self._written_token = ""
        """Its last commit that changed data. Every snapshot advances to that, as on a file."""
        self.held: list[Snapshot] = []
        """The snapshots from which rows of `executemany` may stem that have not been sent yet."""
        self._results: WeakSet[Results] = WeakSet()

    def add(self, results: Results, token: str) -> None:
        results.snapshot = Snapshot(token, self.transaction)
        self._results.add(results)

    def note(self, done: Done) -> None:
        if done.has_written:
            self._written_token = done.token

    def snapshots(self) -> list[Snapshot]:
        found = []
        for each in list(self._results):
            if each.snapshot is not None and (each.rows or each.cursor):
                found.append(each.snapshot)
            else:
                self._results.discard(each)
        return found

    def read_at(self, *, is_in_transaction: bool) -> int | None:
        """Return the log index of the oldest snapshot, if there is one.

        A query of the open transaction does not count, since that holds the lock or repeats it.
        """
        if not (self._results or self.held):
            return None
        places = [
            token_in(token).place
            for token, transaction in self.snapshots() + self.held
            if not (is_in_transaction and transaction == self.transaction)
        ]
        return max(min(places), token_in(self._written_token).place) if places else None

    def forget_transaction(self) -> None:
        """Keep the cursors of a lost transaction from hindering its next attempt."""
        for each in self._results:
            if each.snapshot is not None and each.snapshot.transaction == self.transaction:
                each.snapshot = None
