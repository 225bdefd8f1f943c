"""The router's read-write, read-only and peer ports.

Each accepted connection becomes a `Session`. A client beyond the limits gets an error at once. The
peer port accepts only other routers, which must send a PROXY header in time.

The *peer port* is where another router forwards its clients, or sends requests of its own. The
header's `Purpose` tells these apart. An *app router* is a router on an application's host. A router
may consist of several processes, its *siblings*, which share the limits.

A session `is_passing` once a server has answered it, and is *held* or *queued* until then. In
session mode it is *movable*, which means that the router can carry it to another server. A
`ClientSide` is the client's socket, and its `early` bytes arrived before there was a session.
"""

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from enum import Enum
from typing import Any

from primacy.errors import Rejected
from primacy.model import Address
from primacy.net.allowed import refusal_for
from primacy.net.network import PLAIN, Admit
from primacy.net.proxy import Ends
from primacy.net.tls import Kind
from primacy.net.tls_transport import TlsTransport, identity_of
from primacy.net.unix_users import ANYONE, GONE, UnixUsers
from primacy.replication.records import AppRouterRecord
from primacy.routing.moving.mode import SessionMode
from primacy.routing.pipe import ClientSide, ends_of
from primacy.routing.proxyprotocol import Header, Purpose, decode
from primacy.routing.refusals import Refusal
from primacy.routing.remote.protocol import key_of
from primacy.routing.remote.server import RemoteService
from primacy.routing.route import Intent
from primacy.routing.session import Arrival, BaseSession, Outcome, SessionContext
from primacy.routing.siblings import Parcel
from primacy.runtime.tasks import Work
from primacy.telemetry import Event, Sink

HEADER_TIMEOUT_S = 2.0
"""A peer router sends its header with the first packet."""
CONNECTIONS_MAX = 100_000
"""More than a database accepts, so that by default the database's own limit applies."""
AUXILIARY_MAX = 256
"""Other routers' cancel requests and questions may exceed the limit by this many connections."""

AnySession = BaseSession[Any]


class PortKind(Enum):
    RW = "rw"
    RO = "ro"
    PEER = "peer"


@dataclass(frozen=True, slots=True, kw_only=True)
class ListenerLimits:
    connections_max: int = CONNECTIONS_MAX
    """The limit for all ports together, including queued connections."""
    held_max: int = CONNECTIONS_MAX
    """The limit on connections that are waiting for a database."""
    refusals_max: int = 10_000
    """Clients beyond those limits whose protocol needs a handshake before the error.

    Any further ones get the error without the handshake, and may not show its text.
    """
    advice: str = ""
    """What to do about `connections_max`, appended to the error."""


@dataclass(slots=True)
class Counts:
    """The router's counters since it started. Only the event loop's thread updates them."""

    opened: int = 0
    held: int = 0
    """Connections that had to wait for a database."""
    refused: int = 0
    cut: int = 0
    """Established connections that the router has ended."""
    from_clients_bytes: int = 0
    to_clients_bytes: int = 0


class Listeners:
    """Opens the ports and tracks their sessions.

    `is_peer` says whether an address is that of a node, and `is_allowed` whether `router.allow`
    admits a client. `mode` is None outside session mode. `remote` answers the requests of app
    routers, and is None if this router serves none.
    """

    def __init__(  # noqa: PLR0913 - one argument per dependency.
        self,
        context: SessionContext,
        limits: ListenerLimits,
        *,
        is_allowed: Callable[[Ends], bool],
        tasks: asyncio.TaskGroup,
        events: Sink,
        mode: SessionMode | None = None,
        remote: RemoteService | None = None,
        unix_users: UnixUsers = ANYONE,
    ) -> None:
        self._unix_users = unix_users
        self._remote = remote
        self._mode = mode
        self._context = context
        self._siblings = context.siblings
        self._limits = limits
        self._is_allowed = is_allowed
        self._tasks = tasks
        self._events = events
        self._sessions: set[AnySession] = set()
        self._refusal_count = 0
        self.counts = Counts()

    @property
    def open_count(self) -> int:
        return len(self._sessions)

    @property
    def counts_now(self) -> Counts:
        """The counters, including the traffic of open sessions so far."""
        counts = replace(self.counts)
        for session in self._sessions:
            _add_traffic(counts, session)
        return counts

    @property
    def held_count(self) -> int:
        return sum(1 for session in self._sessions if not session.is_passing)

    def is_drained(self) -> bool:
        """Whether no movable session is still connected to this node's database."""
        return not any(session.delays_drain for session in self._sessions)

    def count_movable(self) -> int:
        """Count the sessions that have to leave this node's database before a planned stop."""
        return sum(session.delays_drain for session in self._sessions)

    def review(self, *, is_rw_changed: bool, is_opening_changed: bool = True) -> None:
        """Make the sessions that a change may concern re-check the view.

        Position updates change the view many times a second, and matter only to queued readers.
        Queued writers also wait for the primary to open its epoch.
        """
        for session in tuple(self._sessions):
            if is_rw_changed or (
                not session.is_passing and (is_opening_changed or session.intent is Intent.RO)
            ):
                session.review()

    async def open(self, port_kind: PortKind, where: Address, stack: AsyncExitStack) -> Address:
        """Listen and return the bound address. Only a router's first process has the socket.

        Port 0 picks a free port. Raises `Rejected` if the address cannot be bound.
        """
        # Only an app router has an `app_name`. It has no certificate with which to serve TLS.
        network = PLAIN if self._context.app_name else self._context.network
        peer_admission = Admit.NODES if self._remote is None else Admit.CLIENTS  # See `is_router`.
        secured = network.secured(
            lambda: _NewConnection(self, port_kind).side,
            admit=peer_admission if port_kind is PortKind.PEER else Admit.UNWRAPPED,
            events=self._events,
            keeps_nodes=True,  # Each connection carries a client, which has logged in by itself.
        )
        factory = self._siblings.serving(Parcel[port_kind.name], secured, self._events)
        if not self._siblings.is_first:
            return where
        server = await network.listen(where, factory, name=port_kind.value, admit=Admit.UNWRAPPED)
        stack.callback(server.close)
        port = server.sockets[0].getsockname()[1]
        return Address(where.host, port)

    def admit(self, side: ClientSide, arrival: Arrival) -> AnySession | None:
        """Serve or refuse a client.

        Return the session that has to be woken when the socket changes, or None if there is none.

        An app router's control connection goes to `remote`. Any other connection is refused if
        its address or its Unix user is not admitted or a limit is reached, and otherwise gets a
        session.
        """
        if arrival.forwarded is not None:  # Its transaction may hold locks that others wait for.
            side.limit_silence(self._context.silent_s)
        purpose = arrival.forwarded.purpose if arrival.forwarded else None
        if purpose is Purpose.CONTROL and self._remote and arrival.app_router:
            self._start(self._remote.serve(side, arrival.app_router), side)
            return None
        # `router.allow` has already been applied to a client that another node's router forwards.
        is_first_router = arrival.forwarded is None or arrival.app_router is not None
        if is_first_router and not self._is_allowed(arrival.ends):
            reason = refusal_for(arrival.ends.client[0])
            self._events(Event("router-refused", {"reason": reason}))
            return self._refuse_with(side, arrival, Refusal.NOT_ALLOWED, reason)
        if is_first_router and (reason := self._unix_users.refusal(side.transport)):
            if reason == GONE:
                side.abort()
                return None
            self._events(Event("router-refused", {"reason": reason}))
            return self._refuse_with(side, arrival, Refusal.UNIX_USER, reason)
        if reason := self._take_place(purpose):
            return self._refuse_as_full(side, arrival, reason)
        session = self._new_session(side, arrival)
        self._sessions.add(session)
        self._start(self._serve(session), side)
        return session

    def _new_session(self, side: ClientSide, arrival: Arrival) -> AnySession:
        """Create a movable session if this router manages the client, and otherwise a plain one.

        A client that another router has forwarded is managed there, and only passes through here.
        """
        purpose = arrival.forwarded and arrival.forwarded.purpose
        if self._mode is not None and purpose in (None, Purpose.QUESTION):
            return self._mode.new_session(side, arrival, self._context)
        return self._context.session_type(side, arrival, self._context)

    def _take_place(self, purpose: Purpose | None) -> str:
        """Count one more session and return an empty string, or return why there is no room.

        It is counted before the sum is read, so that two processes cannot both take the last place.
        """
        limits, own_slot = self._limits, self._siblings.own
        own_slot.sessions = len(self._sessions) + 1
        places = limits.connections_max
        if purpose in (Purpose.AUXILIARY, Purpose.QUESTION):
            places += min(AUXILIARY_MAX, limits.refusals_max // 4)  # Descriptors may be scarce.
        # `held_count` visits every session, so a cheaper test precedes it.
        if self._siblings.count_sessions() > places:
            reason = f"{limits.connections_max} connections are open"
        elif len(self._sessions) >= limits.held_max and self.held_count >= limits.held_max:
            reason = f"{limits.held_max} connections wait for a database"
        else:
            return ""
        own_slot.sessions = len(self._sessions)
        return reason

    def _start(self, work: Work, side: ClientSide) -> None:
        try:
            self._tasks.create_task(work)
        except RuntimeError:  # The router is stopping, which a task group shows in no other way.
            work.close()
            side.abort()

    def is_router(self, side: ClientSide, header: Header) -> bool:
        """Whether the sender has a node's certificate or knows the cluster secret."""
        if isinstance(side.transport, TlsTransport):
            holder = identity_of(side.transport)
            if holder is not None and holder.kind is Kind.NODE:
                return True
        elif header.proves(self._context.secret):
            return True
        self._events(Event("router-stranger", {"host": ends_of(side).client[0]}))
        return False

    def app_router(self, name: str, header: Header) -> AppRouterRecord | None:
        """Return the record of the application host's router whose key the header proves."""
        record = self._context.view().app_routers.get(name)
        is_known = record and self._remote and header.proves(key_of(self._context.secret, record))
        return record if is_known else None

    def reject_peer(self, side: ClientSide, reason: str) -> None:
        """Reject a connection to the peer port that is not from a router of this cluster."""
        self.counts.refused += 1
        self._events(Event("router-peer-refused", {"why": reason}))
        side.abort()

    async def _serve(self, session: AnySession) -> None:
        self.counts.opened += 1
        try:
            outcome = await session.run()
            self._record_outcome(session, outcome)
        except Exception as error:  # noqa: BLE001 - one session must not stop the others.
            self._events(Event("router-session-failed", {"error": repr(error)}))
        finally:
            self._sessions.discard(session)
            self._siblings.own.sessions = len(self._sessions)

    def _record_outcome(self, session: AnySession, outcome: Outcome) -> None:
        _add_traffic(self.counts, session)
        if outcome.refused is not None:
            self.counts.refused += 1
            self._events(Event("router-refused", {"reason": outcome.refused}))
        elif outcome.cut is not None:
            self.counts.cut += 1
            _, outbound = session.byte_counts
            self._events(Event("router-cut", {"reason": outcome.cut, "to_client": outbound}))

    def _refuse_as_full(self, side: ClientSide, arrival: Arrival, reason: str) -> AnySession | None:
        """Refuse a client with an error message.

        A forwarded read-only connection is closed without one, so that the sending router can try
        another replica.
        """
        self._events(Event("router-full", {"why": reason}))
        if arrival.forwarded is None or arrival.intent is not Intent.RO:
            message = f"{reason} at this router{self._limits.advice}"
            return self._refuse_with(side, arrival, Refusal.TOO_MANY, message)
        self.counts.refused += 1
        side.close()
        return None

    def _refuse_with(
        self, side: ClientSide, arrival: Arrival, refusal: Refusal, message: str
    ) -> AnySession | None:
        """Return the session that sends the error, if the protocol needs a handshake first."""
        self.counts.refused += 1
        context = self._context
        error = context.encode_refusal(refusal, f"primacy: {message}")
        has_room = self._refusal_count < self._limits.refusals_max // self._siblings.count
        if not (context.session_type.client_speaks_first and has_room):
            side.write(error)
            side.close()
            return None
        self._refusal_count += 1
        if refusal is Refusal.TOO_MANY:
            session = self._new_session(side, arrival)
            answer = session.turn_away
        else:
            session = plain = context.session_type(side, arrival, context)
            answer = plain.send_error
        self._start(self._refuse(answer, side, error), side)
        return session

    async def _refuse(
        self, answer: Callable[[bytes], Work], side: ClientSide, error: bytes
    ) -> None:
        try:
            await answer(error)
        except Exception as failure:  # noqa: BLE001 - one session must not stop the others.
            self._events(Event("router-session-failed", {"error": repr(failure)}))
        finally:
            self._refusal_count -= 1
            side.close()


def _add_traffic(counts: Counts, session: AnySession) -> None:
    """Add a session's bytes to `counts`, and count it as held if it had to wait for a database."""
    inbound, outbound = session.byte_counts
    counts.from_clients_bytes += inbound
    counts.to_clients_bytes += outbound
    counts.held += session.was_held


class _NewConnection:
    """Handles an accepted socket until its session starts, reading any PROXY header."""

    def __init__(self, listeners: Listeners, port_kind: PortKind) -> None:
        self._listeners = listeners
        self._port_kind = port_kind
        self._session: AnySession | None = None
        self._is_done = False
        self._timer: asyncio.TimerHandle | None = None
        self.side = ClientSide(self._on_change)

    def _on_change(self) -> None:
        if self._session is not None:
            self._session.wake()
        elif self.side.is_gone:
            self._end()
        elif not self._is_done:
            self._advance()

    def _advance(self) -> None:
        """Admit a client of a public port at once. On the peer port, wait for the header."""
        ends = ends_of(self.side)
        if self._port_kind is not PortKind.PEER:
            self._enter(Arrival(Intent(self._port_kind.value), ends, None))
            return
        if self._timer is None:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(
                HEADER_TIMEOUT_S, self._refuse, "the PROXY header timed out"
            )
        early = self.side.early
        if early:
            self._read_header(early)

    def _read_header(self, early: bytearray) -> None:
        """Admit or reject a connection to the peer port, once its PROXY header is complete.

        An app router must prove the key in its record. Any other sender must be a node's router.
        """
        try:
            header = decode(bytes(early))
        except Rejected as error:
            self._refuse(error.what)
            return
        if header is None:
            return
        if header.forwarded is None:
            self._refuse("the header does not come from a router")
            return
        app_name = header.forwarded.app_name
        record = self._listeners.app_router(app_name, header) if app_name else None
        if record is None and (app_name or not self._listeners.is_router(self.side, header)):
            self._refuse("the sender is not a router of this cluster")
            return
        del early[: header.byte_count]
        ends = ends_of(self.side) if app_name else header.ends  # Only a node may name a client.
        self._enter(Arrival(header.forwarded.intent, ends, header.forwarded, record))

    def _enter(self, arrival: Arrival) -> None:
        self._end()
        self._session = self._listeners.admit(self.side, arrival)

    def _refuse(self, reason: str) -> None:
        self._end()
        self._listeners.reject_peer(self.side, reason)

    def _end(self) -> None:
        """Stop waiting for a PROXY header."""
        self._is_done = True
        if self._timer is not None:
            self._timer.cancel()
