"""Remembers the sessions that were left during a write, until the primary has ended them.

Such a write may still be on its way, in the writer's queue, or hidden while it waits for replicas.
A later request must not run before its outcome is certain, or a read would miss it and a write
could be overwritten by it.

`Core` calls `note` when it gives up on a response. Before its next request outside a transaction it
calls `settle`, which asks the primary to end the noted sessions and waits for the answer. Pooled
connections share the notes, because the application's next request may use any of them.

A session is identified by the nonce in the server's `Greeting`. `Steps` is a generator that yields
its I/O for the caller to perform.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import lru_cache

from primacy.driver.effects import Steps
from primacy.driver.target import Target, Wanted
from primacy.errors import MAY_STILL_APPLY
from primacy.model import Address
from primacy.sqlwire.protocol import Access, Done, End, Failure, Greeting, Request, Run

READ_FIRST = (
    "Read on this connection to find out, which waits until the outcome is certain,"
    " or use an idempotency key."
)

POOLS_MAX = 1000
"""The number of databases for which a process keeps a shared record."""


@dataclass(slots=True)
class _Record:
    """The abandoned sessions of one connection, or of a pool. Threads may share it."""

    sessions: set[bytes] = field(default_factory=set)
    """Each is identified by its greeting's nonce. A connection adds at most one at a time."""
    latest: bytes = b""
    """The last one added. It stays, so that every connection of a pool learns of it."""


@lru_cache(maxsize=POOLS_MAX)
def _pool_record(_hosts: tuple[Address, ...], _database: str) -> _Record:
    """Return the one record that the cache keeps for these arguments."""
    return _Record()


class AbandonedWrites:
    """The abandoned writes that one connection has to wait for.

    Only the primary can settle them, so a connection that may reach a replica notes nothing.
    """

    def __init__(self, target: Target) -> None:
        self._target = target
        self._record = _Record()
        self._settled = b""
        """The record's `latest` when this connection last settled it."""
        self.hint = MAY_STILL_APPLY
        """The advice for the request that was noted last."""

    def join_pool(self) -> None:
        """Share the record with this process's other pooled connections to the database."""
        if self._target.wanted is Wanted.PRIMARY:
            self._record = _pool_record(self._target.hosts, self._target.database)

    @property
    def must_settle(self) -> bool:
        return self._record.latest != self._settled

    def note(self, request: Request, greeting: Greeting | None, *, is_in_transaction: bool) -> None:
        """Call this if a request may have been sent, and its response will never be read."""
        if isinstance(request, Run):
            is_autocommit = request.begin is Access.NONE and not is_in_transaction
            may_commit = is_autocommit and not request.is_read
        else:
            may_commit = isinstance(request, End) and request.is_commit
        self.hint = MAY_STILL_APPLY
        if not may_commit or self._target.wanted is not Wanted.PRIMARY:
            return
        if greeting is not None:
            self._record.sessions.add(greeting.nonce)
            self._record.latest = greeting.nonce
            self.hint = READ_FIRST

    def settle(self, ask: Callable[[list[bytes]], Steps[Done | Failure]]) -> Steps[Failure | None]:
        """Have the primary end the sessions. Returns its refusal, or None on success."""
        record = self._record
        latest, sessions = record.latest, record.sessions.copy()
        if sessions:
            answer = yield from ask(list(sessions))
            if isinstance(answer, Failure):
                return answer
        record.sessions.difference_update(sessions)
        self._settled = latest
        return None
