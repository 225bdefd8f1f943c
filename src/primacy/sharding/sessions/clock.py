"""Decides when a shard cannot use its own clock, and which time it gets instead.

One server has one time for each statement, and PostgreSQL's `now()` has one for each transaction.
A shard's own clock gives that result if the statement is a single request, and on PostgreSQL if the
shard was also the first to join the transaction. Work on one shard is therefore sent as it is.

Otherwise one shard is asked for the time, when a request first needs it. MariaDB and MySQL are
given it with `SET timestamp`, which also covers their stored code. The other engines have no such
setting, so the time is written into each request, by `analysis/clock.py` and
`writes/clock_defaults.py` of the query layer.
"""

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from typing import NamedTuple, Protocol

from primacy.sharding.engines import DIALECTS
from primacy.sharding.sessions.results import Row


class Times(NamedTuple):
    """Timestamps in UTC, or Unix times on MariaDB and MySQL. They differ only on PostgreSQL."""

    transaction: str
    statement: str


class ShardClock(NamedTuple):
    """What the rewriting of a request may ask of its shard."""

    times: Callable[[], Times]
    check_no_time: Callable[[str], None]
    """Refuses the request if the server finds an invalid value in this variant of it."""


class Transaction(Protocol):
    is_open: bool
    time: str

    @property
    def participants(self) -> Collection[str]: ...


class SharedClock:
    def __init__(
        self, engine: str, transaction: Transaction, ask: Callable[[str, str], Row]
    ) -> None:
        """`ask` returns the row of a query on a shard, which does not join the transaction."""
        self.is_shared = False
        """Whether the running statement takes several requests that need one time."""
        self._query = DIALECTS[engine].time_query
        self._is_per_transaction = engine == "postgresql"
        self._transaction = transaction
        self._ask = ask
        self._times: Times | None = None

    @contextmanager
    def sharing(self) -> Iterator[None]:
        """Give all requests of a block one time."""
        was_shared, self.is_shared = self.is_shared, True
        try:
            yield
        finally:
            self.is_shared = was_shared
            self._times = self._times if was_shared else None

    def overrides(self, shard: str) -> bool:
        """Whether the shard's own clock could give the next request a wrong time."""
        transaction = self._transaction
        if self.is_shared or not (self._is_per_transaction and transaction.is_open):
            return self.is_shared
        return bool(transaction.time) or shard != next(iter(transaction.participants), shard)

    def times(self, shard: str) -> Times:
        """Return the times for a request to `shard`, which is asked if no shard has joined."""
        transaction = self._transaction
        if self._times is not None:
            return self._times
        if transaction.time and not self.is_shared:
            return Times(transaction.time, "")
        row = self._ask(next(iter(transaction.participants), shard), self._query)
        times = Times(transaction.time or str(row[0]), str(row[-1]))
        if self._is_per_transaction:
            transaction.time = times.transaction
        self._times = times if self.is_shared else None
        return times

    def fixed_time(self) -> str:
        """The time of the running statement if it has been read, or else ""."""
        return self._times.statement if self._times else ""
