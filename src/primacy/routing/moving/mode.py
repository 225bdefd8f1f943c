"""What the movable sessions of one router share: their upkeep and their counts.

`SessionMode` runs three background tasks:

- *Upkeep* has idle sessions read their state, so that they can survive a crash, and reconnects
  those that have no server.
- When a switchover is announced, idle sessions are *released*: they leave their server before
  writes pause.
- The numbers of moved and ended sessions are written to the store, for `primacy history`.

`context.view()` is the router's current copy of the cluster's records. Its `announced_mod` is
nonzero while a switchover has been requested and has not begun.

A router may run as several processes, which are each other's *siblings*.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, closing, suppress
from typing import Any, Protocol

import msgspec

from primacy.coordination.api import Put, Store, Txn
from primacy.coordination.records import read
from primacy.errors import PrimacyError
from primacy.model import Epoch
from primacy.net.network import PLAIN
from primacy.replication.records import SESSIONS_PREFIX, SessionCounts
from primacy.routing.link import Link
from primacy.routing.moving.reasons import Ended, Moved
from primacy.routing.pipe import ClientSide
from primacy.routing.reports import BlockingCode, SessionReport
from primacy.routing.route import FAILOVER_TTLS
from primacy.routing.session import AUXILIARY_S as AUXILIARY_S
from primacy.routing.session import Arrival, BaseSession, SessionContext
from primacy.routing.siblings import Parcel

LOGIN_S = 60.0
"""The time that a client has for TLS and its login."""
POLL_S = 0.02
IDLE_S = 0.5
"""A session's state is read once it has sent nothing for this long."""
REST_FACTOR = 4
"""After reading a state, the router rests this many times as long, to bound the servers' load."""
UPKEEP_S = 1.0
"""How long one session can delay the upkeep of the others."""
RELEASE_AFTER_S = 0.2
"""Sessions that send nothing for this long after a switchover is requested leave their server."""
RELEASES_AT_ONCE = 8
PUBLISH_EVERY_S = 0.5
EPOCHS_KEPT = 100
"""The store keeps the counts of this many epochs."""


@asynccontextmanager
async def local_link(context: SessionContext) -> AsyncIterator[Link]:
    """Connect to this node's database. Raises `OSError`."""
    if (address := context.databases.get(context.here)) is None:
        raise ConnectionRefusedError(f"{context.here} has no database")
    with closing(Link(lambda: None, None)) as link:
        yield await PLAIN.connect(context.network.local(address), link)


class Kept(Protocol):
    """A session, as the background tasks and `primacy sessions` see it."""

    def is_due(self) -> bool:
        """Whether the session should read its state or reconnect. Called at intervals."""
        ...

    async def upkeep(self) -> bool:
        """Read the state or reconnect. Return whether the session has read its state."""
        ...

    def note_idle(self) -> None: ...

    async def release(self) -> None:
        """Leave the server if the client has sent nothing since `note_idle`."""
        ...

    async def describe(self) -> SessionReport: ...

    def comes_from(self, client: str) -> bool: ...

    async def end(self) -> SessionReport: ...


class SessionMode(ABC):
    """The session mode of one router. A subclass creates the sessions of its protocol."""

    def __init__(self) -> None:
        self.sessions: set[Kept] = set()
        self.counts = SessionCounts()
        """Since the router started."""
        self.announced = asyncio.Event()
        """The router sets it when a switchover is requested."""
        self.record_unreplicated: Callable[[str], Awaitable[None]] | None = None
        """On a node, records a write to its database that no other node receives."""
        self._unpublished = SessionCounts()
        self._lost: tuple[Epoch, float] = (Epoch(0), 0.0)
        """The epoch whose primary a session last lost without notice, and when."""

    @abstractmethod
    def new_session(
        self, side: ClientSide, arrival: Arrival, context: SessionContext
    ) -> BaseSession[Any]: ...

    @abstractmethod
    async def read_verifier(self, role: bytes, context: SessionContext) -> bytes:
        """Read a role's stored password from this node's database. Raises `OSError`."""

    async def blocking_code(self, _context: SessionContext) -> list[BlockingCode]:
        """Name the stored code that ends sessions which never call it. Raises `OSError`."""
        return []

    async def emptied_tables(self, _context: SessionContext) -> list[str]:
        """Name the tables here whose rows a change of primary would lose. Raises `OSError`."""
        return []

    def prepare_fork(self) -> None:  # noqa: B027 - only some engines have anything to share.
        """Create what the processes of one router must share."""

    @abstractmethod
    async def answer_sibling(self, question: bytes) -> bytes:
        """Look for a session that another process of this router has asked about.

        Return empty bytes if it is not in this process.
        """

    def start(self, tasks: asyncio.TaskGroup, context: SessionContext, store: Store) -> None:
        """Start the three background tasks, and answer the siblings' questions."""
        context.siblings.handlers[Parcel.FIND] = self.answer_sibling
        tasks.create_task(self._keep(context))
        tasks.create_task(self._release_idle(context))
        tasks.create_task(self._publish_counts(context, store))

    def count(self, reason: Moved | Ended) -> None:
        """Count one session that has moved or ended, under its reason."""
        one = {reason.value: 1}
        added = SessionCounts(moved=one) if isinstance(reason, Moved) else SessionCounts(ended=one)
        self.counts += added
        self._unpublished += added

    def note_loss(self, epoch: Epoch, now_s: float) -> None:
        """Note that a session has lost the primary of `epoch`, so that a failover may follow."""
        self._lost = (epoch, now_s)

    async def _keep(self, context: SessionContext) -> None:
        """Serve idle sessions one at a time. A session with a request does not wait for this.

        Upkeep stops for a switchover, or sessions would return to the server that they have left.
        """
        clock = context.clock
        while True:
            await clock.sleep(IDLE_S)
            for session in [each for each in self.sessions if each.is_due()]:
                view = context.view()
                if view.announced_mod or view.is_switching or view.is_upgrading:
                    break
                began_s = clock.now_s()
                with suppress(TimeoutError):
                    async with asyncio.timeout(UPKEEP_S):
                        has_read = await session.upkeep()
                    if has_read:
                        await clock.sleep(REST_FACTOR * (clock.now_s() - began_s))

    async def _release_idle(self, context: SessionContext) -> None:
        """Have idle sessions leave their server whenever a switchover is announced.

        Reading their states and ending their server processes takes long, so it is done while
        writes go on.
        """

        async def release(sessions: Iterator[Kept]) -> None:
            while context.view().announced_mod and (session := next(sessions, None)):
                with suppress(TimeoutError):
                    async with asyncio.timeout(UPKEEP_S):
                        await session.release()

        while True:
            await self.announced.wait()
            self.announced.clear()
            for session in self.sessions:
                session.note_idle()
            await context.clock.sleep(RELEASE_AFTER_S)
            # The tasks share one iterator, so each session is released by only one of them.
            sessions = iter(tuple(self.sessions))
            async with asyncio.TaskGroup() as tasks:
                for _ in range(RELEASES_AT_ONCE):
                    tasks.create_task(release(sessions))

    async def _publish_counts(self, context: SessionContext, store: Store) -> None:
        """Add the counts to the epoch that the change has led to, once that is known."""
        index = context.siblings.index  # Readers add up all keys with the prefix.
        key = SESSIONS_PREFIX + context.here + (f"/{index}" if index else "")
        while True:
            await context.clock.sleep(PUBLISH_EVERY_S)
            view = context.view()
            epoch, (lost_epoch, lost_at_s) = view.open_epoch, self._lost
            waited_s = context.clock.boottime_s() - lost_at_s
            # After a lost connection, wait for as long as a failover may take to open a new epoch.
            may_fail_over = epoch == lost_epoch and waited_s < FAILOVER_TTLS * context.policy.ttl_s
            is_settled = not view.is_switching and not may_fail_over
            if epoch is None or not is_settled or self._unpublished == SessionCounts():
                continue
            # A lost write is not repeated, so nothing counts twice.
            with suppress(PrimacyError, msgspec.DecodeError):
                stored = (await read(store, key, dict[int, SessionCounts]))[0] or {}
                stored[epoch] = stored.get(epoch, SessionCounts()) + self._unpublished
                self._unpublished = SessionCounts()
                kept = dict(sorted(stored.items())[-EPOCHS_KEPT:])
                await store.txn(Txn(then=(Put(key, msgspec.msgpack.encode(kept)),)))
