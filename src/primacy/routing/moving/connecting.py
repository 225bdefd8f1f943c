"""How a movable session waits for its client's login, and opens connections to servers.

This is the base of `MovableSession`. `BaseSession` chooses a destination, which the code calls
`found`. The session then waits for a *turn* in that server's queue (`../pacing.py`), connects, and
waits for the first byte. The engine's hooks do the login itself.

A destination has an `epoch` only if it is the primary. `_cut` is the reason why the router has to
close the server connection, if it has one, and `_arrival` says how the client came in.
"""

import asyncio
import zlib
from abc import ABC
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import replace

from primacy.errors import Corrupt
from primacy.routing.link import Link
from primacy.routing.moving.hooks import EngineHooks
from primacy.routing.moving.mode import LOGIN_S, POLL_S
from primacy.routing.proxyprotocol import Purpose
from primacy.routing.route import Destination, Question
from primacy.routing.session import ANSWER_TIMEOUT_S, Arrival, BaseSession, SessionContext
from primacy.runtime.wait import wait_until

CATCH_UP_S = 1.0


class ConnectingSession(EngineHooks, BaseSession[Link], ABC):
    def __init__(self, arrival: Arrival, context: SessionContext) -> None:
        super().__init__(Link(self.wake, None), arrival, context)
        self._login_deadline_s = asyncio.get_running_loop().time() + LOGIN_S
        # It becomes False for a replication connection, which is tied to its server.
        self._can_move = True
        self._is_leaving = False
        """Its server is being drained."""
        self._opening: asyncio.Timeout | None = None
        """The limit of a connection that is not open yet, and so cannot be aborted."""

    def _question(self) -> Question:
        """Return the routing request, with the replica chosen by the client's address.

        All reads from one address then go to one replica, where the client can cancel them.
        """
        return replace(super()._question(), turn=zlib.crc32(self._arrival.ends.client[0].encode()))

    @asynccontextmanager
    async def _listening(self) -> AsyncIterator[None]:
        """Bound a wait for the client's login. Close its connection if it is late or invalid."""
        try:
            async with asyncio.timeout_at(self._login_deadline_s):
                yield
        except (Corrupt, OSError) as error:
            if isinstance(error, Corrupt):
                self._client.write(self._login_error(f"primacy: {error.what}"))
            self._client.close()
            raise ConnectionAbortedError("the client did not log in") from None

    async def _catch_up(self, has_caught_up: Callable[[], Awaitable[bool]]) -> None:
        """Wait for a replica to have what the session has read, or give it up for another."""
        clock = self._context.clock
        if not await wait_until(has_caught_up, clock, within_s=CATCH_UP_S, every_s=POLL_S):
            raise ConnectionAbortedError("it is behind what the session has already read")

    @asynccontextmanager
    async def _called_in_turn(
        self, server: Link, found: Destination, deadline_s: float, *, is_new: bool
    ) -> AsyncIterator[None]:
        """Wait for a turn, connect, and enter the block once the server has sent its first byte.

        The time limits are those of `tcp` mode. The caller logs in within the block. A server that
        speaks first has done no work for the login yet, so a new client keeps its turn meanwhile,
        unless it is slow.
        """
        loop = asyncio.get_running_loop()
        pacer = self._context.pacers[found.node]
        # The attempt ends at `usual_s`, or later if the server has answered any client within
        # `timeout_s`. There is no alternative to the primary, so it gets more time.
        usual_s, timeout_s = loop.time() + ANSWER_TIMEOUT_S, ANSWER_TIMEOUT_S
        if found.epoch is not None:
            usual_s, timeout_s = max(usual_s, deadline_s), max(timeout_s, self._context.hold_s)
        with await pacer.take_turn(is_forwarded=self._arrival.forwarded is not None) as turn:
            if self._cut or self._is_leaving or not self._client.is_open:
                raise ConnectionAbortedError("it is no longer the place to connect to")
            async with pacer.timeout(usual_s, timeout_s) as self._opening:
                purpose = Purpose.MOVABLE if self._can_move else Purpose.CLIENT
                try:
                    await self._open(server, found, purpose)
                finally:
                    self._opening = None
                self.review()
                await self._call(server)
                while not server.buffer:
                    await server.wait()
            pacer.note_answer()
            if not is_new or self._context.session_type.client_speaks_first:
                turn.close()
            else:
                turn.callback(loop.call_later(ANSWER_TIMEOUT_S, turn.close).cancel)
            yield

    def _abort(self, server: Link) -> None:
        """End the connection to the server, or the attempt to open it."""
        server.abort()
        if self._opening is not None and not self._opening.expired():
            self._opening.reschedule(0)
