"""Holds the local primary's replies while they might show a commit that the replicas lack.

A PostgreSQL commit stays invisible while it waits for replicas. If the wait is cancelled, or its
session is terminated, the commit becomes visible at once. A retry then finds its row, has nothing
to write, and is confirmed, although a failover could still remove the row. MariaDB does the same
after a hard `KILL`, and even confirms the commit. `mariadb_barrier.py` says what differs there.

A *doubt* is a sign in the server's log that such a wait may have been interrupted (`witness.py`).
A *barrier* is a small commit that the router makes itself (`barrier.py`).

1. Each time a chunk has been read from the primary, look for new doubts.
2. If any doubt is not cleared yet, keep the chunk and stop reading from its socket.
3. A barrier that the replicas acknowledge clears the doubts that were known when it began.
4. Deliver the chunk once the doubts of step 1 are cleared. Later ones do not delay it.

The server writes its warning before the commit becomes visible, so step 1 finds the doubt of every
commit that the chunk can depend on. A look before the read, or on a timer, would not. The barrier
comes after that commit in the WAL, so the replicas that have the barrier have the commit too.

If a barrier finds that warnings might not reach the log, the gate is *blind*. Every chunk then
counts as a doubt, until a barrier finds the log in order again.

The agent adds a doubt to the log when commits that did not wait for replicas have gone without
them for too long (`engines/postgresql/unreplicated.py`). When a replica's connection breaks, chunks
wait for a barrier or for `VERDICT_S`, so that the agent can do so before any more are confirmed.

Every routed connection to a primary passes through the router on its host. Each process of that
router has a gate of its own, and relies on no other.

Cancel requests wait for a barrier as well. Safety does not depend on that, but while the replicas
are away, it keeps one client's timeout from closing the gate on all readers.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import NamedTuple

from primacy.clock import Clock
from primacy.model import Epoch
from primacy.pauses import doubling
from primacy.routing.pipe import PauseReason, Side
from primacy.routing.reply_gate.witness import Witness

FOLLOW_EVERY_S = 1.0
"""An idle gate looks at the log this often, to clear its doubts while the replicas are there."""
VERDICT_S = 1.0
RETRY_FIRST_S = 0.005
RETRY_MAX_S = 0.25
REPORTED_AFTER_S = 1.0


class WritesLocked(OSError):
    """A session's lock blocks the barrier, and that session may be waiting for a held reply."""


class _Chunk(NamedTuple):
    server: Side
    data: bytes


class ReplyGate:
    """The gate of one router process. It works while `run` is running."""

    exempts_readers = True

    def __init__(
        self, witness: Witness, barrier: Callable[[], Awaitable[bool]], clock: Clock
    ) -> None:
        """`barrier` returns once the replicas have acknowledged it, or raises `OSError`.

        Its result says whether the gate is blind.
        """
        self._witness = witness
        self._barrier = barrier
        self._clock = clock
        self._epoch: Epoch | None = None
        self._must_reopen = False
        self._may_look = False
        """False while a thread has the witness, or is about to get it."""
        self._is_blind = False
        self._blind_doubts = 0
        self._cleared_doubts = 0
        """The number of doubts that barriers have cleared."""
        self._unsearched: list[_Chunk] = []
        """The chunks for which step 1 has to be done in a thread."""
        self._held: list[tuple[int, _Chunk]] = []
        """The other chunks, each with the value of `_cleared_doubts` that releases it."""
        self._search_wanted = asyncio.Event()
        self._barrier_wanted = asyncio.Event()
        self._next_barrier_ended: asyncio.Event | None = None
        self._closed_since_s: float | None = None
        self._barrier_error = ""

    @property
    def held_count(self) -> int:
        return len(self._unsearched) + len(self._held)

    @property
    def _doubts(self) -> int:
        return self._witness.doubts + self._blind_doubts

    def problem(self) -> str:
        """Say why replies are held, if that has lasted."""
        since_s = self._closed_since_s
        if since_s is None or self._clock.now_s() - since_s < REPORTED_AFTER_S:
            return ""
        if self._barrier_error:
            return f"it cannot check that the replicas have every commit: {self._barrier_error}"
        return "a commit may have become visible before a replica had it"

    def set_epoch(self, epoch: Epoch | None) -> None:
        """Note the epoch in which this node is the primary. Its server may have a new log file."""
        if epoch != self._epoch:
            self._epoch, self._closed_since_s = epoch, None
            self._must_reopen, self._may_look = True, False
            self._search_wanted.set()

    def admits(self, server: Side, data: bytes) -> bool:
        """Return whether a chunk that has just been read may pass. If not, deliver it later."""
        if self._is_blind:
            self._blind_doubts += 1
        if not (self._may_look and self._witness.look()):
            self._unsearched.append(_Chunk(server, data))
            self._search_wanted.set()
        elif self._witness.doubts + self._blind_doubts == self._cleared_doubts:
            return True
        else:
            self._held.append((self._doubts, _Chunk(server, data)))
            self._request_barrier_if_needed()
        server.hold(PauseReason.REPLY_GATE)
        return False

    def add_doubt(self) -> None:
        """Count a sign that the server's log does not show."""
        self._blind_doubts += 1

    async def after_barrier(self) -> None:
        """Wait for the end of a barrier that has not begun yet.

        A failed one counts, so that a server with no free connection still gets cancel requests.
        """
        self._next_barrier_ended = self._next_barrier_ended or asyncio.Event()
        self._barrier_wanted.set()
        await self._next_barrier_ended.wait()

    async def run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._follow_log())
            tasks.create_task(self._commit_barriers())

    async def _follow_log(self) -> None:
        """Search the log for doubts, at intervals and for the chunks in `_unsearched`.

        `Witness.look` does not block, and returns False if it could not finish. `catch_up` then
        does the rest in a thread.
        """
        loop = asyncio.get_running_loop()
        while True:
            timer = loop.call_later(FOLLOW_EVERY_S, self._search_wanted.set)
            if self._epoch is None:
                timer.cancel()
            await self._search_wanted.wait()
            self._search_wanted.clear()
            timer.cancel()
            chunks, self._unsearched = self._unsearched, []  # Later ones need a later search.
            if not (self._may_look and self._witness.look() and self._witness.is_in_place()):
                await self._catch_up()
            self._held += [(self._doubts, chunk) for chunk in chunks]
            self._release()
            self._request_barrier_if_needed()

    async def _catch_up(self) -> None:
        reopen, self._must_reopen, self._may_look = self._must_reopen, False, False
        await asyncio.to_thread(self._witness.catch_up, reopen=reopen)
        if self._witness.has_lost_replica and self._epoch is not None:
            with suppress(TimeoutError):
                async with asyncio.timeout(VERDICT_S):
                    await self.after_barrier()
            await asyncio.to_thread(self._witness.catch_up)
        self._witness.has_lost_replica = False
        self._may_look = not self._must_reopen

    def _request_barrier_if_needed(self) -> None:
        """Start a barrier if this node is the primary and some doubts are not cleared."""
        if self._epoch is not None and self._doubts > self._cleared_doubts:
            self._closed_since_s = self._closed_since_s or self._clock.now_s()
            self._barrier_wanted.set()

    async def _commit_barriers(self) -> None:
        pauses = doubling(RETRY_FIRST_S, RETRY_MAX_S)
        while True:
            await self._barrier_wanted.wait()
            self._barrier_wanted.clear()
            doubts = self._doubts
            ended, self._next_barrier_ended = self._next_barrier_ended, None
            if doubts == self._cleared_doubts and ended is None:
                continue
            try:
                is_blind = await self._barrier()
            except OSError as error:
                self._barrier_error = str(error)
                if isinstance(error, WritesLocked):
                    self._disconnect_held()
                await self._clock.sleep(next(pauses))
            else:
                if is_blind and not self._is_blind:
                    # Chunks that were read during this barrier have not counted as doubts.
                    self._blind_doubts += 1
                    self._held = [(self._doubts, chunk) for _, chunk in self._held]
                self._is_blind, self._cleared_doubts = is_blind, doubts
                pauses = doubling(RETRY_FIRST_S, RETRY_MAX_S)
                self._closed_since_s, self._barrier_error = None, ""
                self._release()
            if ended is not None:
                ended.set()
            self._request_barrier_if_needed()

    def _disconnect_held(self) -> None:
        """End every connection whose reply is held, since the server does not say whose lock it is.

        Releasing a reply instead could confirm a commit that the replicas lack.
        """
        held, self._held = self._held, []
        for _, chunk in held:
            chunk.server.abort()

    def _release(self) -> None:
        """Deliver the chunks whose doubts are cleared, and drop those of closed connections.

        Each gets a callback of its own, so that an error in one session cannot stop the gate.
        """
        held, self._held = self._held, []
        for doubts, chunk in held:
            if doubts <= self._cleared_doubts:
                asyncio.get_running_loop().call_soon(chunk.server.resume_with, chunk.data)
            elif chunk.server.is_open:
                self._held.append((doubts, chunk))
