"""What the router knows about PostgreSQL's protocol.

The client speaks first, and cancels a query by opening a second connection that gets no answer.
TLS passes through unchanged, so only the first packet of an encrypted connection can be read.
"""

import asyncio
import struct
import zlib
from dataclasses import replace

from primacy.routing.pipe import ServerSide
from primacy.routing.refusals import Refusal
from primacy.routing.route import Destination, Intent, Question
from primacy.routing.session import Session

HEADER_BYTES = 8
FIRST_PACKET_S = 60.0
REFUSAL_S = 2.0
CANCEL_REQUEST = struct.pack("!I", 80877102)
SSL_REQUEST = struct.pack("!I", 80877103)
GSS_REQUEST = struct.pack("!I", 80877104)

CANCELLED_COMMIT = b"\0RSyncRepWaitForLSN\0\0"
"""The end of the warning that precedes the success message of a commit that stopped waiting."""

_SQLSTATE = {Refusal.NO_DATABASE: "57P03", Refusal.TOO_MANY: "53300"}


def error_response(refusal: Refusal, message: str) -> bytes:
    """Encode a fatal ErrorResponse message."""
    fields = ("SFATAL", "VFATAL", f"C{_SQLSTATE[refusal]}", "M" + message.replace("\0", ""))
    body = "\0".join(fields).encode() + b"\0\0"
    return b"E" + struct.pack("!I", len(body) + 4) + body


class CommitWatcher(ServerSide):
    """Resets the connection instead of reporting the success of an unreplicated commit."""

    _tail = b""
    has_cut = False

    def data_received(self, data: bytes) -> None:
        seen = self._tail + data
        if CANCELLED_COMMIT in seen and self.other is not None:
            self.has_cut = True
            self.other.abort()
            self.abort()
        else:
            self._tail = seen[-len(CANCELLED_COMMIT) :]
            super().data_received(data)


class PostgresSession(Session):
    """A client connection to PostgreSQL."""

    server_side = CommitWatcher
    _request = b""

    async def _reach(self) -> str | None:
        self._request = await self._next_request(FIRST_PACKET_S)
        if not self._request or (self._request == CANCEL_REQUEST and not await self._may_cancel()):
            self._client.close()
            return None
        refused = await super()._reach()
        if refused is not None and self._arrival.forwarded is None:
            await self._decline_encryption()
        return refused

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
        deadline_s = loop.time() + self._around.hold_s
        while self._are_commits_blocked():
            if self._client.is_gone or loop.time() >= deadline_s:
                return False
            self._news.clear()
            await self._news_until(deadline_s)
        return True

    def _are_commits_blocked(self) -> bool:
        view = self._around.view()
        seen = view.nodes.get(view.primary.node) if view.primary else None
        is_write = self._arrival.intent is Intent.RW
        return is_write and seen is not None and seen.status.waiting_commits > 0

    async def _next_request(self, within_s: float) -> bytes:
        """Return the code of the client's pending packet, or nothing if none arrives."""
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + within_s
        while len(early := self._client.early or b"") < HEADER_BYTES:
            if self._client.is_gone or loop.time() >= deadline_s:
                return b""
            self._news.clear()
            await self._news_until(deadline_s)
        return bytes(early[4:HEADER_BYTES])

    async def _decline_encryption(self) -> None:
        """Drivers show an error's text only if it answers the startup packet."""
        declined = [GSS_REQUEST] if self._around.network.tls else [GSS_REQUEST, SSL_REQUEST]
        while self._request in declined and self._client.early is not None:
            declined.remove(self._request)
            del self._client.early[:HEADER_BYTES]
            self._client.write(b"N")
            self._request = await self._next_request(REFUSAL_S)
