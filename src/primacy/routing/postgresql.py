"""A PostgreSQL client's connection through the router.

The client speaks first, and cancels a query by opening a second connection that gets no answer.
TLS passes through unchanged, so only the first packet of an encrypted connection can be read.

This is the session of `tcp` mode, and of connections that another router has forwarded. See
`cancels.py` for when a cancel request is delivered, and `moving/postgresql/` for session mode.
"""

import asyncio
import re
import zlib
from dataclasses import replace

from primacy.routing.cancels import POLL_S, may_cancel
from primacy.routing.pipe import Gate, ServerOwner, ServerSide
from primacy.routing.postgresql_wire import (
    CANCEL_REQUEST,
    HEADER_BYTES,
    CancelledCommitDetector,
    ReadOnlyStartup,
    RefusalDialogue,
    error_response,
)
from primacy.routing.proxyprotocol import Purpose
from primacy.routing.route import Destination, Question, ToDatabase, route
from primacy.routing.session import Session

__all__ = ["CommitWatcher", "PostgresSession", "error_response"]

FIRST_PACKET_S = 60.0
REFUSAL_S = 10.0
"""The time that a refused client has to negotiate encryption and send its startup packet."""
ABANDONED_S = 1.0
"""Some clients close at once after a cancel request. It is dropped if it has not been delivered by
this time, because it would then be likely to hit a later statement."""
_WRITE = re.compile(rb"\bwrite\b", re.IGNORECASE)
_TAIL_BYTES = len(b"write")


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


class ReaderSide(CommitWatcher):
    """The primary's socket for a client of a read-only port, whose session begins read-only.

    An encrypted startup packet cannot be changed. That session can write, so it gets the gate. So
    does one that may have asked for a transaction with READ WRITE.
    """

    def __init__(self, owner: ServerOwner, gate: Gate | None) -> None:
        super().__init__(owner)
        self._startup = ReadOnlyStartup()
        self._gate_of_writers = gate
        self._tail = b""

    def write(self, data: bytes | bytearray) -> None:
        super().write(self._startup.feed(bytes(data)))
        if self.gate is None and (self._startup.has_failed or _WRITE.search(self._tail + data)):
            self.gate = self._gate_of_writers
        self._tail = (self._tail + data[-_TAIL_BYTES:])[-_TAIL_BYTES:]


class PostgresSession(Session):
    """A connection whose bytes pass through, after a look at its first packet."""

    client_speaks_first = True

    async def send_error(self, error: bytes) -> None:
        await self._answer_first_packet(error)

    async def turn_away(self, error: bytes) -> None:
        """Answer a startup packet with `error`, or deliver a cancel request to its server."""
        dialogue = await self._answer_first_packet(error)
        if not dialogue.cancel_request:
            return
        async with asyncio.TaskGroup() as tasks:
            delivery = tasks.create_task(self._pass_on(dialogue.cancel_request))
            await asyncio.wait([delivery], timeout=ABANDONED_S)
            while not (delivery.done() or self._client.is_gone):
                await asyncio.wait([delivery], timeout=POLL_S)
            delivery.cancel()
        self._client.write(dialogue.farewell())

    async def _answer_first_packet(self, error: bytes) -> RefusalDialogue:
        dialogue = RefusalDialogue(error, self._context.server_tls)
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + REFUSAL_S
        while True:
            self._woken.clear()
            self._client.write(dialogue.receive(self._client.take_early()))
            if dialogue.is_done or self._client.is_gone or loop.time() >= deadline_s:
                return dialogue
            await self._wait_for_wake(deadline_s)

    async def _pass_on(self, cancel_request: bytes) -> None:
        """Deliver a cancel request only once, since a repetition could hit the next statement."""
        context, question = self._context, replace(self._question(), is_auxiliary=True)
        destination = route(question, context.view(), context.policy, now_s=self._now_s())
        if isinstance(destination, Destination) and await may_cancel(context, destination):
            await self._send(cancel_request, destination, Purpose.AUXILIARY)

    def _server_side(self, destination: Destination) -> ServerSide:
        """Only the router beside the primary watches for cancelled commits."""
        # Otherwise the router that opened the connection reads the messages itself.
        is_read_here = self._purpose is Purpose.CLIENT
        primary = self._context.view().primary
        is_at_primary = destination.epoch or (primary and primary.node == destination.node)
        if not (isinstance(destination, ToDatabase) and is_at_primary and is_read_here):
            return super()._server_side(destination)
        # Until a primary has opened, its gate can commit no barrier, and would hold every reply.
        gate = self._context.gate if destination.epoch else None
        return ReaderSide(self, gate) if self._is_reader else CommitWatcher(self)

    async def _reach(self) -> str | None:
        """Find a server as usual, unless the client only brings a cancel request."""
        request = await self._first_request()
        if request == CANCEL_REQUEST:
            await self.turn_away(error=b"")  # It needs no session.
        elif request:
            return await super()._reach()
        self._client.close()
        return None

    async def _until_ended(self) -> None:
        await super()._until_ended()
        if isinstance(self._server, CommitWatcher) and self._server.has_cut:
            self._cut = "a commit stopped waiting for replicas, so its outcome is unknown"

    def _question(self) -> Question:
        """Choose a replica by the client's address, so that a cancel request finds its query."""
        return replace(super()._question(), turn=zlib.crc32(self._arrival.ends.client[0].encode()))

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
