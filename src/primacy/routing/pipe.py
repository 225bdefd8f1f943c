"""Copy bytes between a client and a server, with back-pressure and half-close.

A socket is read only while the other one's write buffer is below `HIGH_WATER_BYTES`. Each chunk for
the client passes only if `may_pass()` is true; after that, buffered data is dropped too. A client
that half-closes before a server has answered is treated as gone.

Each socket is a `Side`, and `other` is the opposite one. A client's *early* bytes are those that it
sends before a server has answered.

`may_pass()` is false once the deadline page no longer permits the primary's epoch. The reply *gate*
can also hold a server's chunk for a while, until the replicas have every commit that it may show.
"""

import asyncio
import socket
from abc import abstractmethod
from collections.abc import Callable
from enum import Enum, auto
from typing import Protocol, cast

from primacy.model import Epoch
from primacy.net.backlog import PIECE_BYTES, Backlog
from primacy.net.proxy import Ends
from primacy.net.resets import reset_on_close
from primacy.net.silence import SilenceWatch

HIGH_WATER_BYTES = 256 * 1024
LOW_WATER_BYTES = 64 * 1024
"""Write buffer limits per direction. One more chunk of up to `HIGH_WATER_BYTES` can be added."""

EARLY_BYTES_MAX = 16 * 1024
"""How much a client may send before a server answers.

It is kept for replay to another server. MariaDB clients send nothing, and a PROXY header has at
most 528 bytes.
"""

CLIENT_SILENT_S = 120.0
"""Clients get more time than servers, because their network may pause for a minute."""


class PauseReason(Enum):
    """The reasons for which reading from a socket is paused."""

    OTHER_IS_FULL = auto()
    EARLY_IS_FULL = auto()
    SWITCHOVER = auto()
    BACKLOG = auto()
    """A large read is still being handled, in pieces that let other connections take turns."""
    REPLY_GATE = auto()
    """A reply is held until the replicas have every commit that it may show."""


class Gate(Protocol):
    """What a router needs of the gates in `reply_gate/`."""

    # Whether the clients of read-only ports pass freely even if they reach the primary.
    exempts_readers: bool

    @property
    def held_count(self) -> int: ...

    def set_epoch(self, epoch: Epoch | None) -> None: ...

    async def run(self) -> None: ...

    # If it returns False, the gate keeps the chunk and delivers it later through `resume_with`.
    def admits(self, server: Side, data: bytes) -> bool: ...

    # Waits for the end of the gate's next commit of its own.
    async def after_barrier(self) -> None: ...

    # Says why replies are held, if that has lasted.
    def problem(self) -> str: ...


class Side(asyncio.Protocol):
    """One socket of a session. It calls `on_change` whenever its owner may need to act."""

    parses_messages = False
    """Whether input costs time for each message, so that a large read has to be divided."""

    def __init__(self, on_change: Callable[[], None]) -> None:
        self._on_change = on_change
        self._transport: asyncio.Transport | None = None
        self._holds: set[PauseReason] = set()
        self._backlog: Backlog | None = None
        self._has_ended = False
        """The other end has sent EOF."""
        self._silent_s = CLIENT_SILENT_S
        self._silence: SilenceWatch | None = None
        self.was_silent = False
        """Whether the connection ended because the other host acknowledged nothing."""
        self.gate: Gate | None = None
        """Set on a socket whose input may have to wait for the replicas."""
        self.other: Side | None = None
        self.is_gone = False
        self.byte_count = 0
        """The number of bytes received from this socket and forwarded."""

    @property
    def transport(self) -> asyncio.Transport:
        if self._transport is None:
            raise ConnectionError("not connected yet")
        return self._transport

    @property
    def is_open(self) -> bool:
        return not (self._transport is None or self.is_gone or self._transport.is_closing())

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport = cast(asyncio.Transport, transport)  # uvloop's transport is not a subclass.
        self._transport = transport
        transport.set_write_buffer_limits(high=HIGH_WATER_BYTES, low=LOW_WATER_BYTES)
        sock = transport.get_extra_info("socket")
        if sock is not None:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._silence = SilenceWatch(sock, self._silent_s, self._on_silence)
        if self._holds:
            transport.pause_reading()
        self._on_change()

    def limit_silence(self, silent_s: float) -> None:
        """Set for how long the other host may be silent, before or after connecting."""
        self._silent_s = silent_s
        if self._silence is not None and self.is_open:
            self._silence.set_limit(silent_s)

    def _on_silence(self) -> None:
        self.was_silent = True
        self.abort()

    def data_received(self, data: bytes) -> None:
        if self.gate is None or self.gate.admits(self, data):
            self._receive_in_pieces(data)

    def resume_with(self, data: bytes) -> None:
        """Handle a chunk that the gate has held. The deadline page is checked only now."""
        if not self.is_open:
            return
        try:
            self._receive_in_pieces(data)
        except BaseException:
            self.abort()  # As the event loop does if `data_received` fails.
            raise
        self.release(PauseReason.REPLY_GATE)

    def _receive_in_pieces(self, data: bytes) -> None:
        if len(data) <= PIECE_BYTES:
            self._receive(data)
            return
        size = PIECE_BYTES if self.parses_messages else len(data)
        pieces = (data[start : start + size] for start in range(0, len(data), size))
        self.hold(PauseReason.BACKLOG)
        self._backlog = Backlog(self.transport, pieces, self._receive, self._end_backlog)
        self._backlog.work()

    def _end_backlog(self) -> None:
        self._backlog = None
        self.release(PauseReason.BACKLOG)

    @abstractmethod
    def _receive(self, data: bytes) -> None:
        """Handle the next piece of input."""

    def eof_received(self) -> bool:
        """Pass a half-close on. Returning True keeps this socket open for writing."""
        self._has_ended = True
        if self.other is not None:
            self.other.end_writing()
        self._on_change()
        return self.other is not None

    def connection_lost(self, exc: Exception | None) -> None:
        """Close the other side in the same way: cleanly, or with a reset."""
        self.is_gone = True
        self.was_silent |= isinstance(exc, TimeoutError)
        self._silence = None
        if self.other is not None:
            if exc is None and not self.was_silent:
                self.other.close()
            else:
                self.other.abort()
        self._on_change()

    def pause_writing(self) -> None:
        if self.other is not None:
            self.other.hold(PauseReason.OTHER_IS_FULL)

    def resume_writing(self) -> None:
        if self.other is not None:
            self.other.release(PauseReason.OTHER_IS_FULL)

    def hold(self, reason: PauseReason) -> None:
        """Pause reading until every reason has been released."""
        self._holds.add(reason)
        if self.is_open and self.transport.is_reading():
            self.transport.pause_reading()

    def release(self, reason: PauseReason) -> None:
        if reason not in self._holds:
            return
        self._holds.discard(reason)
        if not self._holds and self.is_open:
            self.transport.resume_reading()

    def write(self, data: bytes | bytearray) -> None:
        if self.is_open:
            self.transport.write(data)
            if self._silence is not None:
                self._silence.note_write()

    def end_writing(self) -> None:
        """Half-close the socket, or close it if the other direction has ended too."""
        if not self.is_open:
            return
        if self._has_ended:
            self.transport.close()
        else:
            self.transport.write_eof()
            if self._silence is not None:
                self._silence.note_write()

    def close(self) -> None:
        """Close the socket after sending the buffered data."""
        if self._transport is not None:
            self._transport.close()

    def abort(self) -> None:
        """Reset the connection, discarding data buffered here and in the kernel."""
        if self._transport is None:
            return
        reset_on_close(self._transport.get_extra_info("socket"))
        self._transport.abort()


class ClientSide(Side):
    """The client's socket. It keeps the first bytes until a server has answered."""

    def __init__(self, on_change: Callable[[], None]) -> None:
        super().__init__(on_change)
        self.early: bytearray | None = bytearray()
        """The bytes to replay. None once a server has answered, when a retry is no longer safe."""

    def _receive(self, data: bytes) -> None:
        self.byte_count += len(data)
        if self.early is not None:
            self.early += data
            if len(self.early) > EARLY_BYTES_MAX:
                self.hold(PauseReason.EARLY_IS_FULL)
            if self.other is None:
                self._on_change()
        if self.other is not None:
            self.other.write(data)

    def eof_received(self) -> bool:
        """Close at once if no server has answered yet: the client has given up its place."""
        return self.early is None and super().eof_received()

    def join(self, server: ServerSide, preface: bytes) -> None:
        """Link the two sockets, and send `preface`, any PROXY header, and then the early bytes."""
        server.write(preface)
        if self.early:
            server.write(self.early)
        self.other = server
        server.other = self

    def drop_server(self) -> None:
        """Drop a server that has not answered; the client notices nothing."""
        server, self.other = self.other, None
        if server is not None:
            server.other = None
            server.abort()
        self.release(PauseReason.OTHER_IS_FULL)

    def take_early(self) -> bytes:
        """Remove and return the early bytes, for a client that the router answers itself."""
        data = bytes(self.early or b"")
        self.early = bytearray()
        self.release(PauseReason.EARLY_IS_FULL)
        return data

    def discard_early(self) -> None:
        """Discard the early bytes, now that a server has answered."""
        self.early = None
        self.release(PauseReason.EARLY_IS_FULL)


class ServerOwner(Protocol):
    """The session that opened a server socket and decides whether its data is forwarded."""

    def wake(self) -> None: ...

    def may_pass(self) -> bool:
        """Whether the next chunk may be sent to the client."""
        ...

    def on_connected(self, server: ServerSide) -> None:
        """Link the two sockets immediately, since the server's greeting may arrive next."""
        ...

    def on_answered(self) -> None:
        """Called just before the server's first byte is forwarded."""
        ...

    def on_withheld(self) -> None:
        """Called when data from the server was dropped because `may_pass` was false."""
        ...


class ServerSide(Side):
    """The socket to the database or to a peer router."""

    def __init__(self, owner: ServerOwner) -> None:
        super().__init__(owner.wake)
        self._owner = owner
        self.has_answered = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._owner.on_connected(self)

    def _receive(self, data: bytes) -> None:
        client = self.other
        if client is None:
            return
        if not self._owner.may_pass():
            self._owner.on_withheld()
            return
        if not self.has_answered:
            self.has_answered = True
            self._owner.on_answered()
        self.byte_count += len(data)
        client.write(data)

    def eof_received(self) -> bool:
        """Treat EOF before the first byte as a refusal, and hide it from the client."""
        if not self.has_answered:
            return False
        if not self._owner.may_pass():
            self._owner.on_withheld()
            return False
        return super().eof_received()

    def connection_lost(self, exc: Exception | None) -> None:
        """Keep the client open if the server never answered, so that another can be tried."""
        if not self.has_answered:
            self.is_gone = True
            self._on_change()
            return
        super().connection_lost(exc)


def ends_of(side: Side) -> Ends:
    """Return the socket's two addresses, without the IPv6 scope and flow fields."""
    client = side.transport.get_extra_info("peername") or ("0.0.0.0", 0)
    local = side.transport.get_extra_info("sockname") or ("0.0.0.0", 0)
    return Ends((client[0], client[1]), (local[0], local[1]))
