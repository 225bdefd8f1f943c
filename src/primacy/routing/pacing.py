"""Pace new connections to one server, so that a crowd of clients cannot overwhelm it.

After a failover all clients reconnect at once. Passed on together, they would overflow the server's
listen queue and starve its host. They wait at the router instead, in order of arrival, for as long
as the server keeps answering.

A *turn* is the permission to have one connection that the server has not answered yet.
"""

import asyncio
import math
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager

from primacy.routing.pipe import ServerOwner, ServerSide

UNANSWERED_MAX = 64
"""Connections to one server that wait for its first byte or, if it greets, for their login."""
EXTENSION_MAX_S = 300.0
"""How much longer than usual a client waits while the server answers other clients."""


class Pacer:
    """The queue in front of one server. Times are on the event loop's clock."""

    def __init__(self, processes: int = 1) -> None:
        """Each of a router's `processes` has a queue, and an equal share of the turns."""
        self.turns = asyncio.Semaphore(UNANSWERED_MAX // processes)
        self._own_turns = asyncio.Semaphore(UNANSWERED_MAX // processes)
        self.answered_at_s = -math.inf

    async def take_turn(self, *, is_forwarded: bool) -> ExitStack:
        """Wait for a turn, which lasts until the result is closed.

        Another router forwards only a limited number of clients at a time, so `_own_turns` limits
        how many of this router's own clients may queue for `turns`. Otherwise the forwarded clients
        would wait behind all of them, and their router would give up.
        """
        with ExitStack() as turn:
            for queue in (self.turns,) if is_forwarded else (self._own_turns, self.turns):
                await queue.acquire()
                turn.callback(queue.release)
            return turn.pop_all()

    def note_answer(self) -> None:
        self.answered_at_s = asyncio.get_running_loop().time()

    def extended(self, deadline_s: float, timeout_s: float) -> float:
        """Postpone a deadline until the server has answered nobody for `timeout_s`.

        The result is never earlier than `deadline_s`, and at most `EXTENSION_MAX_S` later.
        """
        return max(deadline_s, min(self.answered_at_s + timeout_s, deadline_s + EXTENSION_MAX_S))

    @asynccontextmanager
    async def timeout(self, deadline_s: float, timeout_s: float) -> AsyncIterator[asyncio.Timeout]:
        """Raise `TimeoutError` in the block at the deadline, which later answers postpone."""
        loop = asyncio.get_running_loop()
        timer: asyncio.TimerHandle

        def postpone_or_expire() -> None:
            nonlocal timer
            if (until_s := self.extended(deadline_s, timeout_s)) > loop.time():
                timer = loop.call_at(until_s, postpone_or_expire)
            elif not limit.expired():
                limit.reschedule(until_s)

        async with asyncio.timeout(None) as limit:
            timer = loop.call_at(self.extended(deadline_s, timeout_s), postpone_or_expire)
            try:
                yield limit
            finally:
                timer.cancel()


class LoginWatcher(ServerSide):
    """The socket to a server that speaks first, and so does its real work after its first byte.

    The client keeps its turn until `is_over` is set. That happens at the first reply after the
    greeting for which `continues_login` is false.
    """

    def __init__(self, owner: ServerOwner, continues_login: Callable[[bytes], bool]) -> None:
        super().__init__(owner)
        self._continues_login = continues_login
        self.is_over = asyncio.Event()

    def _receive(self, data: bytes) -> None:
        if self.has_answered and not self.is_over.is_set() and not self._continues_login(data):
            self.is_over.set()
        super()._receive(data)

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_over.set()
        super().connection_lost(exc)


def is_tls_handshake(reply: bytes) -> bool:
    """Whether the data begins with the header of a TLS handshake record."""
    return reply.startswith(b"\x16\x03")
