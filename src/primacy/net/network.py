"""Listening and connecting, with or without TLS, for every TCP protocol of primacy.

An application protocol sees a connection only after the TLS handshake and the check of the peer's
certificate. `names.py` resolves host names.
"""

import asyncio
from collections.abc import Callable
from enum import Enum, auto
from typing import Literal, cast

import msgspec

from primacy import telemetry
from primacy.errors import Rejected
from primacy.model import Address
from primacy.net.threads import open_transport, resolve
from primacy.net.tls import SNIFF_BYTES, Kind, Tls, TlsSession, is_client_hello, untrusted
from primacy.net.tls_transport import TlsTransport, start_tls
from primacy.net.tunnels import routed
from primacy.net.unix_users import ANYONE, UnixUsers
from primacy.telemetry import Event, Sink

Factory = Callable[[], asyncio.Protocol]

Mode = Literal["off", "allow", "prefer", "require"]
"""`allow` and `prefer` accept both plain and TLS connections; `prefer` and `require` open TLS
connections. Nodes in neighbouring modes work together, so a running cluster can change modes."""

BACKLOG = 8192
"""After a failover, all clients connect at once. `net.core.somaxconn` may lower this."""
HANDSHAKE_S = 10.0
HANDSHAKES_MAX = 512
"""Unfinished handshakes on one port. Beyond this, the oldest is closed."""

REPORT_EVERY_S = 1.0
"""A port logs at most one refused connection in this time."""


class Admit(Enum):
    """Which TLS clients a port accepts."""

    NODES = auto()
    """Only those with a node's certificate."""
    NODES_AND_ADMINS = auto()
    CLIENTS = auto()
    """All; the application protocol authenticates them."""
    UNWRAPPED = auto()
    """The server speaks first, and the application protocol starts TLS later."""


class Network(msgspec.Struct, frozen=True, kw_only=True):
    """How one process listens and connects. The default is plain TCP."""

    mode: Mode = "off"
    tls: Tls | None = None
    listen_host: str = ""
    """The address to bind, if it differs from the advertised one."""
    unix_users: UnixUsers = ANYONE
    """Whom a port admits if it demands no credential. Its protocol sends the refusal."""

    @property
    def client_tls(self) -> Tls | None:
        """The credentials for outgoing connections, or None if they are not encrypted."""
        return self.tls if self.mode in ("prefer", "require") else None

    @property
    def requires_tls(self) -> bool:
        return self.mode == "require"

    def local(self, address: Address) -> Address:
        """Where a process on this host reaches the node's own advertised `address`."""
        host = "127.0.0.1" if self.listen_host in ("0.0.0.0", "::") else self.listen_host
        return Address(host or address.host, address.port)

    async def listen(  # noqa: PLR0913 - each is an option of the port.
        self,
        address: Address,
        factory: Factory,
        *,
        name: str,
        admit: Admit = Admit.NODES,
        events: Sink = telemetry.ignore,
        tls_required: bytes = b"",
        keeps_nodes: bool = False,
        wrap: Callable[[Factory, Sink], Factory] | None = None,
    ) -> asyncio.Server:
        """Open the port called `name`, or raise `Rejected`. The host `::` includes IPv4.

        `tls_required` is the protocol's error message for a client that should have used TLS.
        With `keeps_nodes`, the connections of nodes outlast their certificate authority.
        `wrap` adds a protocol between TCP and TLS.
        """
        host = self.listen_host or address.host
        try:
            secured = self.secured(
                factory,
                admit=admit,
                events=events,
                tls_required=tls_required,
                keeps_nodes=keeps_nodes,
            )
            return await asyncio.get_running_loop().create_server(
                secured if wrap is None else wrap(secured, events),
                ["::", "0.0.0.0"] if host == "::" else await resolve(host),
                address.port,
                backlog=BACKLOG,
            )
        except OSError as error:
            where = Address(host, address.port)
            raise Rejected(
                f"the {name} port cannot listen on {where}: {error.strerror or error}",
                hint="Stop the program that uses the port, or configure another address.",
            ) from error

    def secured(
        self,
        factory: Factory,
        *,
        admit: Admit,
        events: Sink,
        tls_required: bytes = b"",
        keeps_nodes: bool = False,
    ) -> Factory:
        """Wrap a server's protocol factory so that it accepts what the mode permits."""
        if self.tls is None:
            return factory
        self.tls.context(is_server=True)  # Unusable files fail now, not at the first client.
        if admit is Admit.UNWRAPPED:
            return factory
        port = _Port(self.tls, self.requires_tls, admit, factory, events, tls_required, keeps_nodes)
        return lambda: _Handshake(port)

    async def connect[P: asyncio.Protocol](
        self, address: Address, protocol: P, *, tcp_s: float | None = None
    ) -> P:
        """Connect `protocol` to a node. Raises `OSError`; the caller sets the overall timeout."""
        return await connect(address, protocol, self.client_tls, tcp_s=tcp_s)


PLAIN = Network()


async def connect[P: asyncio.Protocol](
    address: Address, protocol: P, tls: Tls | None = None, *, tcp_s: float | None = None
) -> P:
    """Connect `protocol` to `address`, over TLS if credentials are given.

    `tcp_s` limits the wait for the other host's kernel. It does not limit the TLS handshake, which
    also waits for the server's process.
    """
    # An open SSH tunnel to that address takes its place.
    address = routed(address)
    session = None if tls is None else TlsSession(tls, is_server=False)
    # With TLS, a dummy holds the socket until the handshake hands it to `protocol`.
    first = _Attempt(protocol if session is None else asyncio.Protocol())
    async with asyncio.timeout(tcp_s):
        try:
            raw = await open_transport(address.host, address.port, lambda: first)
        except asyncio.CancelledError:
            first.report_loss()
            raise
    if session is not None:
        await start_tls(raw, session, protocol)
    return protocol


class _Attempt(asyncio.Protocol):
    """Hands a new connection to its protocol.

    If the attempt is cancelled just after that, uvloop closes the socket without telling the
    protocol, and the transport does not even say that it is closing.
    """

    def __init__(self, protocol: asyncio.Protocol) -> None:
        self._protocol = protocol
        self._transport: asyncio.BaseTransport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport
        transport.set_protocol(self._protocol)
        self._protocol.connection_made(transport)

    def report_loss(self) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._protocol.connection_lost(ConnectionAbortedError("the attempt was given up"))


def peer_address(transport: asyncio.BaseTransport) -> str:
    """The other end's host and port, for messages."""
    name = transport.get_extra_info("peername")
    return str(Address(name[0], name[1])) if name else "unknown"


class _Port(msgspec.Struct):
    """The settings of one listener, and the state that its handshakes share."""

    tls: Tls
    requires_tls: bool
    admit: Admit
    factory: Factory
    events: Sink
    tls_required: bytes
    keeps_nodes: bool
    pending: dict[_Handshake, asyncio.TimerHandle] = {}
    """The unfinished handshakes, oldest first, each with the timer that ends it."""
    quiet_until_s: float = 0.0
    """Until this time, no further refusal is logged."""


class _Handshake(asyncio.Protocol):
    """An accepted connection, until it is refused or handed to the application protocol."""

    def __init__(self, port: _Port) -> None:
        self._port = port
        self._head = b""
        self._client = ""
        self._raw: asyncio.Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._raw = cast(asyncio.Transport, transport)
        self._client = peer_address(transport)
        pending = self._port.pending
        if len(pending) >= HANDSHAKES_MAX:
            next(iter(pending)).refuse("too many unfinished handshakes")
        loop = asyncio.get_running_loop()
        pending[self] = loop.call_later(HANDSHAKE_S, self.refuse, "the handshake timed out")

    def connection_lost(self, _error: Exception | None) -> None:
        self._finish()

    def data_received(self, data: bytes) -> None:
        """Tell from the first bytes whether the client uses TLS, and start, refuse or pass on."""
        self._head += data
        if len(self._head) < SNIFF_BYTES:
            return
        if is_client_hello(self._head):
            session = TlsSession(self._port.tls, is_server=True, keeps_nodes=self._port.keeps_nodes)
            TlsTransport(session, self._on_ready, self.refuse).take_over(self._raw, self._head)
        elif self._port.requires_tls:
            self._raw.write(self._port.tls_required)
            self.refuse("the client does not use TLS")
        else:
            protocol = self._hand_over(self._raw)
            if not self._raw.is_closing():
                protocol.data_received(self._head)

    def refuse(self, reason: object) -> None:
        port = self._port
        now_s = asyncio.get_running_loop().time()
        if self in port.pending and now_s >= port.quiet_until_s:
            port.quiet_until_s = now_s + REPORT_EVERY_S
            port.events(Event("connection-refused", {"client": self._client, "why": str(reason)}))
        self._finish()
        self._raw.abort()

    def _on_ready(self, transport: TlsTransport) -> None:
        """After the TLS handshake, check the peer's kind of certificate. Raising refuses it."""
        peer = transport.session.peer
        kind = None if peer is None else peer.kind
        if kind is Kind.DATABASE:
            raise untrusted("this port does not accept a database server's certificate")
        if self._port.admit is Admit.NODES and kind is not Kind.NODE:
            raise untrusted("this port requires a node's certificate")
        if self._port.admit is Admit.NODES_AND_ADMINS and kind not in (Kind.NODE, Kind.ADMIN):
            raise untrusted("this port requires a node's or an administrator's certificate")
        self._hand_over(transport)

    def _hand_over(self, transport: asyncio.Transport) -> asyncio.Protocol:
        self._finish()
        protocol = self._port.factory()
        transport.set_protocol(protocol)
        protocol.connection_made(transport)
        return protocol

    def _finish(self) -> None:
        if timer := self._port.pending.pop(self, None):
            timer.cancel()
