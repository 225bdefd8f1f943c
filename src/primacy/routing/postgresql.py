"""A PostgreSQL client's connection through the router.

The client speaks first, and cancels a query by opening a second connection that gets no answer.
TLS passes through unchanged, so only the first packet of an encrypted connection can be read.
"""

import asyncio
import zlib
from dataclasses import replace

from primacy.routing.pipe import ServerOwner, ServerSide
from primacy.routing.postgresql_wire import (
    CANCEL_REQUEST,
    HEADER_BYTES,
    CancelledCommitDetector,
    RefusalDialogue,
    error_response,
)
from primacy.routing.proxyprotocol import Purpose
from primacy.routing.route import Destination, Intent, Question, ToDatabase
from primacy.routing.session import Session

__all__ = ["CommitWatcher", "PostgresSession", "error_response"]

FIRST_PACKET_S = 60.0
REFUSAL_S = 10.0
"""The time that a refused client has to negotiate encryption and send its startup packet."""


class CommitWatcher(ServerSide):
    """Resets the connection instead of reporting the success of an unreplicated commit."""

    parses_messages = True

    def __init__(self, owner: ServerOwner) -> None:
        super().__init__(owner)
        self._detector = CancelledCommitDetector()
        self.has_cut = False

    def _receive(self, data: bytes) -> None:
        if self._detector.feed(data) and self.other is not None:
            self.has_cut = True
            self.other.abort()
            self.abort()
        else:
            super()._receive(data)


class PostgresSession(Session):
    """A client connection to PostgreSQL."""

    client_speaks_first = True
    _request = b""

    async def send_error(self, error: bytes) -> None:
        dialogue = RefusalDialogue(error, self._context.server_tls)
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + REFUSAL_S
        while not self._client.is_gone and loop.time() < deadline_s:
            self._woken.clear()
            self._client.write(dialogue.receive(self._client.take_early()))
            if dialogue.is_done:
                return
            await self._wait_for_wake(deadline_s)

    def _server_side(self, found: Destination) -> ServerSide:
        """Only the router beside the primary watches for cancelled commits."""
        is_read_here = self._purpose is Purpose.CLIENT
        if isinstance(found, ToDatabase) and found.epoch is not None and is_read_here:
            return CommitWatcher(self)
        return super()._server_side(found)

    async def _reach(self) -> str | None:
        self._request = await self._first_request()
        if not self._request or (self._request == CANCEL_REQUEST and not await self._may_cancel()):
            self._client.close()
            return None
        return await super()._reach()

    async def _try(self, found: Destination, deadline_s: float) -> bool:
        is_done = await super()._try(found, deadline_s)
        if self._request == CANCEL_REQUEST:  # Sent again, it would cancel the next query.
            self._client.close()
            return True
        return is_done

    async def _until_ended(self) -> None:
        await super()._until_ended()
        if isinstance(self._server, CommitWatcher) and self._server.has_cut:
            self._cut = "a commit stopped waiting for replicas, so its outcome is unknown"

    def _question(self) -> Question:
        """Choose a replica by the client's address, so that a cancel request finds its query."""
        return replace(super()._question(), turn=zlib.crc32(self._arrival.ends.client[0].encode()))

    async def _may_cancel(self) -> bool:
        """Hold a cancel request while commits are blocked, since it could end one's wait."""
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + self._context.hold_s
        while self._are_commits_blocked():
            if self._client.is_gone or loop.time() >= deadline_s:
                return False
            self._woken.clear()
            await self._wait_for_wake(deadline_s)
        return True

    def _are_commits_blocked(self) -> bool:
        return self._arrival.intent is Intent.RW and self._context.view().has_waiting_commits

    async def _first_request(self) -> bytes:
        """Return the code of the client's first packet, or nothing if none arrives."""
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + FIRST_PACKET_S
        while len(early := self._client.early or b"") < HEADER_BYTES:
            if self._client.is_gone or loop.time() >= deadline_s:
                return b""
            self._woken.clear()
            await self._wait_for_wake(deadline_s)
        return bytes(early[4:HEADER_BYTES])
