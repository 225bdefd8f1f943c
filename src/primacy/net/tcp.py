"""The TCP transport for consensus messages. See `docs/contributors/formats/wire.md`.

Each member opens one connection to each peer for sending, and receives on the connections that its
peers opened. Messages on a connection keep their order. Sending never waits: without a connection
or queue space, a message is dropped and counted. Senders are authenticated only with TLS.
"""

import asyncio
import random
import socket
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from types import TracebackType
from typing import cast

import msgspec

from primacy import telemetry
from primacy.clock import Clock
from primacy.errors import Corrupt, Rejected
from primacy.model import Address, NodeId
from primacy.net.keepalive import Keepalive, set_keepalive
from primacy.net.names import is_literal
from primacy.net.network import PLAIN, Network
from primacy.net.tls_transport import identity_of
from primacy.net.unix_users import GONE
from primacy.net.versions import Versions
from primacy.pauses import doubling
from primacy.telemetry import Event, Sink
from primacy.wire import FrameDecoder, encode_frame

QUEUE_BYTES_MAX = 64 << 20
"""The send buffer per peer, beyond which messages are dropped. It exceeds Raft's window."""

UNAUTHENTICATED_BYTES_MAX = 1024
"""How much a connection may buffer before it has identified itself."""

CONNECTIONS_MAX = 64
"""The limit on incoming connections. Further ones are closed at once."""

UNAUTHENTICATED_TIMEOUT_S = 5.0
"""How long a connection may take to identify itself."""

BACKOFF_MIN_S = 0.02
BACKOFF_MAX_S = 1.0
CONNECT_TIMEOUT_S = 2.0
SILENT_PEER_MS = 3000
"""How long the kernel waits for a peer's acknowledgement before it gives the connection up."""

VERSIONS = Versions("peer", 1, 1)


class Hello(msgspec.Struct, frozen=True, array_like=True, tag="hello"):
    version: int
    cluster: str
    sender: NodeId
    newest: int = 0
    """The sender speaks the versions from `version` to this one."""
    recipient: str = ""
    """Whom the sender means to reach, if it has used a host name."""


class Accepted(msgspec.Struct, frozen=True, array_like=True, tag="accepted"):
    """The answer to a `Hello` that offers more than one version."""

    version: int


@dataclass
class TransportCounts:
    """The transport's counters since it started."""

    sent: int = 0
    received: int = 0
    dropped_unconnected: int = 0
    dropped_full: int = 0
    refused_connections: int = 0
    connects: int = 0


OnMessage = Callable[[NodeId, bytes], None]


class TcpTransport:
    """Listens and keeps reconnecting to every peer while used as an async context manager."""

    def __init__(  # noqa: PLR0913 - one argument per dependency.
        self,
        node: NodeId,
        *,
        cluster: str,
        listen: Address,
        peers: Mapping[NodeId, Address],
        clock: Clock,
        rng: random.Random,
        sink: Sink = telemetry.ignore,
        network: Network = PLAIN,
    ) -> None:
        self.counts = TransportCounts()
        self._node = node
        self._cluster = cluster
        self._listen = listen
        self._clock = clock
        self._rng = rng
        self._sink = sink
        self._peers = dict(peers)
        self._outgoing: dict[NodeId, _Outgoing] = {}
        self._incoming: set[_Incoming] = set()
        self._deliver: OnMessage | None = None
        self._server: asyncio.Server | None = None
        self._tasks = asyncio.TaskGroup()
        self._network = network
        # The task that keeps each peer connected. `_outgoing` has only the open connections.
        self._links: dict[NodeId, asyncio.Task[None]] = {}

    def set_peers(self, peers: Mapping[NodeId, Address]) -> None:
        """Replace the peers. Connections to those whose address is unchanged stay open."""
        before, self._peers = self._peers, dict(peers)
        for peer in [each for each in self._links if peers.get(each) != before[each]]:
            self._links.pop(peer).cancel()
        for incoming in self._incoming.copy():
            if incoming.sender is not None and incoming.sender not in peers:
                incoming.close()
        for peer, address in peers.items():
            if self._server is not None and peer not in self._links:
                connecting = self._keep_connected(peer, address)
                self._links[peer] = self._tasks.create_task(connecting, name=f"to-{peer}")

    def version_for(self, to: NodeId) -> int:
        """The protocol version agreed with a peer; the oldest one until it has answered."""
        link = self._outgoing.get(to)
        return VERSIONS.oldest if link is None else link.version

    def deliver_to(self, on_message: OnMessage) -> None:
        """Set the callback for incoming payloads. It must neither block nor raise."""
        self._deliver = on_message

    def send(self, to: NodeId, payload: bytes) -> None:
        """Send a message without waiting, or drop it and count the drop."""
        link = self._outgoing.get(to)
        if link is None:
            self.counts.dropped_unconnected += 1
        else:
            link.send(encode_frame(payload))

    def is_connected(self, to: NodeId) -> bool:
        """Whether a connection to `to` is open. It may have failed without being noticed yet."""
        return to in self._outgoing

    def sockets(self) -> dict[NodeId, socket.socket]:
        """The socket on which this member sends to each connected peer."""
        return {peer: link.socket for peer, link in self._outgoing.items()}

    async def __aenter__(self) -> TcpTransport:
        self._server = await self._network.listen(
            self._listen, lambda: _Incoming(self), name="peer", events=self._sink
        )
        await self._tasks.__aenter__()
        self.set_peers(self._peers)
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if self._server is not None:
            self._server.close()
            self._server = None
        for link in self._links.values():
            link.cancel()
        for outgoing in self._outgoing.copy().values():
            outgoing.abort()
        for incoming in self._incoming.copy():
            incoming.close()
        await self._tasks.__aexit__(kind, error, trace)

    # ---- outgoing -----------------------------------------------------------------------

    async def _keep_connected(self, peer: NodeId, address: Address) -> None:
        pauses = doubling(BACKOFF_MIN_S, BACKOFF_MAX_S)
        was_reported = False
        while True:
            link = _Outgoing(self.counts)
            try:
                async with asyncio.timeout(CONNECT_TIMEOUT_S):
                    await self._network.connect(address, link)
            except (OSError, TimeoutError) as error:
                if not was_reported:
                    was_reported = True
                    self._sink(Event("peer-unreachable", {"peer": peer, "why": str(error)}))
            else:
                was_reported = False
                began_s = self._clock.now_s()
                await self._use(peer, address, link)
                if self._clock.now_s() - began_s >= BACKOFF_MAX_S:  # A short one may be a refusal.
                    pauses = doubling(BACKOFF_MIN_S, BACKOFF_MAX_S)
            await self._clock.sleep(next(pauses) * (0.5 + self._rng.random()))

    async def _use(self, peer: NodeId, address: Address, link: _Outgoing) -> None:
        """Send `Hello`, and then use the connection until it is lost."""
        recipient = "" if is_literal(address.host) else peer
        hello = Hello(VERSIONS.oldest, self._cluster, self._node, VERSIONS.newest, recipient)
        link.send(encode_frame(msgspec.msgpack.encode(hello)))
        self._outgoing[peer] = link
        self.counts.connects += 1
        self._sink(Event("peer-connected", {"peer": peer}))
        try:
            await link.closed.wait()
        finally:
            del self._outgoing[peer]
            link.abort()
        self._sink(Event("peer-disconnected", {"peer": peer}))

    # ---- incoming -----------------------------------------------------------------------

    def accepted(self, connection: _Incoming, transport: asyncio.Transport) -> bool:
        """Register a new connection. Return False if it must be closed."""
        if reason := self._network.unix_users.refusal(transport):
            if reason != GONE:
                self.refuse(reason)
            return False
        if len(self._incoming) >= CONNECTIONS_MAX:
            self.refuse("too many connections")
            return False
        self._incoming.add(connection)
        return True

    def lost(self, connection: _Incoming) -> None:
        """Unregister a closed connection."""
        self._incoming.discard(connection)

    def greeted(self, payload: bytes, transport: asyncio.Transport) -> NodeId | None:
        """Check a connection's first frame. Return its sender, or None to refuse it."""
        try:
            hello = msgspec.msgpack.decode(payload, type=Hello)
            version = VERSIONS.agree(hello.version, hello.newest)
        except msgspec.DecodeError:
            self.refuse("the first frame is not a hello")
            return None
        except Rejected as error:
            self.refuse(error.what)
            return None
        # The node that the peer's certificate names, or None without TLS.
        holder = identity_of(transport)
        if holder is not None and holder.name != hello.sender:
            self.refuse(f"{hello.sender} presented the certificate of {holder}")
        elif hello.cluster != self._cluster:
            self.refuse(f"cluster {hello.cluster}")
        elif hello.recipient not in ("", self._node):
            self.refuse(f"{hello.sender} expects {hello.recipient} at this address")
        elif hello.sender not in self._peers:
            self.refuse(f"unknown sender {hello.sender}")
        else:
            if hello.newest > hello.version:
                transport.write(encode_frame(msgspec.msgpack.encode(Accepted(version))))
            return hello.sender
        return None

    def refuse(self, reason: str) -> None:
        """Count and report a refused connection. The caller closes it."""
        self.counts.refused_connections += 1
        self._sink(Event("connection-refused", {"why": reason[:200]}))

    def received(self, sender: NodeId, payload: bytes) -> None:
        """Deliver a frame that follows the `Hello`."""
        self.counts.received += 1
        if self._deliver is not None:
            self._deliver(sender, payload)


class _Outgoing(asyncio.Protocol):
    """A connection that this side has opened. Only `Accepted` comes back on it."""

    def __init__(self, counts: TransportCounts) -> None:
        self.closed = asyncio.Event()
        self._counts = counts
        self._decoder = FrameDecoder(size_max=UNAUTHENTICATED_BYTES_MAX)
        self.version = VERSIONS.oldest
        self.socket: socket.socket
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport = cast(asyncio.Transport, transport)  # uvloop's transport is not a subclass.
        self._transport = transport
        self.socket = transport.get_extra_info("socket")
        set_options(transport)

    def connection_lost(self, _error: Exception | None) -> None:
        self.closed.set()

    def data_received(self, data: bytes) -> None:
        try:
            for payload in self._decoder.feed(data):
                accepted = msgspec.msgpack.decode(payload, type=Accepted)
                self.version = VERSIONS.agree(accepted.version)
        except Rejected, msgspec.DecodeError:
            self.abort()

    def send(self, frame: bytes) -> None:
        transport = self._transport
        if transport is None or transport.is_closing():
            self._counts.dropped_unconnected += 1
        elif transport.get_write_buffer_size() + len(frame) > QUEUE_BYTES_MAX:
            self._counts.dropped_full += 1
        else:
            self._counts.sent += 1
            transport.write(frame)

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()


class _Incoming(asyncio.Protocol):
    """A connection that a peer has opened."""

    def __init__(self, owner: TcpTransport) -> None:
        self._owner = owner
        self._decoder = FrameDecoder()
        self.sender: NodeId | None = None
        self._handshake_timer: asyncio.TimerHandle | None = None
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport = cast(asyncio.Transport, transport)  # uvloop's transport is not a subclass.
        self._transport = transport
        set_options(transport)
        if not self._owner.accepted(self, transport):
            transport.abort()
            return
        loop = asyncio.get_running_loop()
        self._handshake_timer = loop.call_later(UNAUTHENTICATED_TIMEOUT_S, self._on_silence)

    def connection_lost(self, _error: Exception | None) -> None:
        if self._handshake_timer is not None:
            self._handshake_timer.cancel()
        self._owner.lost(self)

    def data_received(self, data: bytes) -> None:
        try:
            payloads = self._decoder.feed(data)
        except Corrupt as error:
            self._owner.refuse(error.what)
            self.close()
            return
        for payload in payloads:
            if self._transport is None or self._transport.is_closing():
                return
            if self.sender is not None:
                self._owner.received(self.sender, payload)
            else:
                self.sender = self._owner.greeted(payload, self._transport)
                if self.sender is None:
                    self.close()
                    return
        if self.sender is None and self._decoder.buffered_bytes > UNAUTHENTICATED_BYTES_MAX:
            self._owner.refuse("a first frame that is too long for a hello")
            self.close()

    def _on_silence(self) -> None:
        if self.sender is None:
            self._owner.refuse("no hello")
            self.close()

    def close(self) -> None:
        if self._transport is not None:
            self._transport.abort()


def set_options(transport: asyncio.Transport) -> None:
    """Disable Nagle's algorithm and enable dead peer detection.

    The kernel also times out a peer that stops reading.
    """
    sock = transport.get_extra_info("socket")
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    # Probe after one idle second, then once a second, three times in all.
    set_keepalive(sock, Keepalive(1, 1, 3, SILENT_PEER_MS))
