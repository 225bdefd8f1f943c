"""One client connection through the router.

A session waits for a route, connects, and waits for the server's first byte. Until then it can try
another server without the client noticing, and after `hold_s` it sends an error. Once that byte has
passed, the session ends when either side does.

`BaseSession` finds the server, and is shared with session mode. `Session` copies the bytes in `tcp`
mode. `found` is always a destination that `route` has chosen: this node's database, or the router
of another node. It has an `epoch` only if it is the primary.

A session's `Intent` is read-write or read-only. Its `Purpose` tells a plain client from a *movable*
session, which another router runs in session mode, and from an *auxiliary* connection, which a
router makes for itself. A `Pacer` limits how many connections wait for one server's first answer.
"""

import asyncio
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import dataclass, field
from typing import Protocol, assert_never

from primacy.clock import Clock
from primacy.model import Address, Epoch, NodeId
from primacy.net.keepalive import SILENT_S
from primacy.net.network import PLAIN, Network
from primacy.net.proxy import Ends
from primacy.net.tls import Tls
from primacy.pauses import doubling
from primacy.replication.records import AppRouterRecord
from primacy.routing.link import Link
from primacy.routing.pacing import LoginWatcher, Pacer
from primacy.routing.pipe import ClientSide, Gate, PauseReason, ServerSide, Side
from primacy.routing.proxyprotocol import Forwarded, Purpose, encode
from primacy.routing.refusals import Refusal, RefusalEncoder
from primacy.routing.route import (
    Destination,
    Hold,
    Intent,
    Question,
    Refuse,
    RoutePolicy,
    ToDatabase,
    ToPeer,
    is_confirmed,
    is_primary_held,
    is_switching,
    reason_to_close,
    route,
)
from primacy.routing.siblings import Siblings
from primacy.routing.view import RouterView
from primacy.telemetry import Event, Sink

CONNECT_TIMEOUT_S = 2.0
"""The time allowed for the TCP connection. A TLS handshake counts as waiting for the answer.

A handshake that is given up stays in a busy router's listen queue, where it delays every later one.
"""
ANSWER_TIMEOUT_S = 3.0
"""The time allowed to connect and receive the first byte, even if `hold_s` is shorter.

Another replica is then tried. The primary has no alternative, so it also gets the rest of `hold_s`.
These times count from the server's latest answer to any client.
"""
AUXILIARY_S = 10.0
"""The limit for a request that the router makes on a connection of its own."""
RETRY_FIRST_S = 0.02
RETRY_MAX_S = 0.5
"""Bounds of the delay before retrying a server that refused. A view change ends the delay."""


class Permits(Protocol):
    """The deadline page of this host."""

    def permits(self, epoch: int) -> bool:
        """Whether a response from `epoch` may be sent now."""
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class SessionContext:
    """What every session of a router shares."""

    here: NodeId
    policy: RoutePolicy
    hold_s: float
    """How long a client may wait for a database."""
    send_proxy_header: bool
    encode_refusal: RefusalEncoder
    session_type: type[Session]
    network: Network
    secret: bytes = field(repr=False)
    databases: Mapping[NodeId, Address]
    peer_addresses: Mapping[NodeId, Address]
    permits: Permits
    await_page: Callable[[], None]
    """Requests a review of the waiting sessions when the deadline page opens."""
    clock: Clock
    events: Sink
    view: Callable[[], RouterView]
    next_turn: Callable[[], int]
    """Counts up, to choose replicas in round-robin order."""
    pacers: Mapping[NodeId, Pacer] = field(default_factory=lambda: defaultdict(Pacer))
    siblings: Siblings = field(default_factory=Siblings)
    app_name: str = ""
    """Set on an application's host, where `secret` is this router's own key."""
    outage: Callable[[], str] = str
    """Returns the reason if the primary has been out of reach for longer than `hold_s`."""
    gate: Gate | None = None
    """Holds the local primary's replies while a failover could make them untrue."""

    @property
    def silent_s(self) -> float:
        """How long a node may be silent. A long lease says that its network can pause that long."""
        return max(SILENT_S, self.policy.ttl_s)

    @property
    def server_tls(self) -> Tls | None:
        """The certificate with which the router answers a client. Only a node has one."""
        return None if self.app_name else self.network.tls


@dataclass(frozen=True, slots=True)
class Arrival:
    """How the connection came in.

    `ends` has the client's address. `forwarded` is set if another router has sent the connection,
    and `app_router` if that router is on an application's host.
    """

    intent: Intent
    ends: Ends
    forwarded: Forwarded | None
    app_router: AppRouterRecord | None = None


@dataclass(frozen=True, slots=True)
class Outcome:
    """How a session ended. At most one of the reasons is set.

    `refused` says why it got no server, and `cut` why the router ended it later.
    """

    refused: str | None = None
    cut: str | None = None


class BaseSession[ClientT: Side](ABC):
    """Finds a server for a client. One task runs `run`, and `review` may be called at any time."""

    def __init__(self, client: ClientT, arrival: Arrival, context: SessionContext) -> None:
        self._client = client
        self._arrival = arrival
        self._context = context
        self._purpose = arrival.forwarded.purpose if arrival.forwarded else Purpose.CLIENT
        self._woken = asyncio.Event()
        self._destination: Destination | None = None
        self._cut: str | None = None
        # The replicas that have failed to answer this session.
        self._avoid: set[NodeId] = set()
        self._last_problem = ""
        self.was_held = False
        """Whether the session had to wait for a database."""
        self.is_passing = False
        """Whether a server has answered. Until then the connection counts as queued."""

    @property
    @abstractmethod
    def byte_counts(self) -> tuple[int, int]:
        """The bytes received from the client and the bytes sent to it."""

    @property
    @abstractmethod
    def delays_drain(self) -> bool:
        """Whether it is a movable session that is still connected to this node's database."""

    @abstractmethod
    def review(self) -> None:
        """Close, pause or resume the session as the current view requires."""

    @abstractmethod
    async def run(self) -> Outcome: ...

    @abstractmethod
    async def _try(self, found: Destination, deadline_s: float) -> bool:
        """Try one server. Return True if it has taken the session or the client has left."""

    async def turn_away(self, error: bytes) -> None:
        """Answer a client for which there is no room. A cancel request needs none, and is served.

        This runs instead of `run`, and the caller closes the connection.
        """
        self._client.write(error)

    @property
    def intent(self) -> Intent:
        return self._arrival.intent

    def wake(self) -> None:
        self._woken.set()

    def _reason_not_to_wait(self) -> str:
        """Return why a new client is refused at once, or an empty string.

        That happens in a long outage, so that the client tries its next host.
        """
        context = self._context
        if self._arrival.forwarded is not None or not (outage := context.outage()):
            return ""
        question = Question(here=context.here, intent=self.intent)
        found = route(question, context.view(), context.policy, now_s=self._now_s())
        has_replica = isinstance(found, Destination) and found.epoch is None
        return "" if has_replica else outage

    async def _reach(self) -> str | None:
        """Find a server. Return None once one answers or the client leaves, or else an error."""
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + self._context.hold_s
        pauses = doubling(RETRY_FIRST_S, RETRY_MAX_S)
        while not self._client.is_gone:
            self._woken.clear()
            deadline_s = self._hold_until_s(deadline_s)
            view = self._context.view()
            found = route(self._question(), view, self._context.policy, now_s=self._now_s())
            match found:
                case Refuse(reason):
                    return reason
                case Hold(reason):
                    wait_until_s = deadline_s
                    self._note_hold(reason)
                case ToDatabase() if not self._is_permitted(found):
                    self._note_hold(f"{found.node} is opening epoch {found.epoch}")
                    self._context.await_page()
                    wait_until_s = deadline_s
                case ToDatabase() | ToPeer():
                    if await self._try(found, deadline_s):
                        return None
                    changed = self._context.view() is not view
                    pause_s = next(pauses)
                    wait_until_s = loop.time() + (0.0 if changed else pause_s)
                case _:
                    assert_never(found)
            deadline_s = self._hold_until_s(deadline_s)  # An attempt can be held beyond it.
            if loop.time() >= deadline_s:
                return self._gate_problem() or self._last_problem
            await self._wait_for_wake(min(wait_until_s, deadline_s))
        return None

    def _gate_problem(self) -> str:
        gate = self._context.gate
        problem = gate.problem() if gate is not None and self.intent is Intent.RW else ""
        return problem and f"the router holds the primary's replies, because {problem}"

    @property
    def _is_reader(self) -> bool:
        """Whether the client has used a read-only port, of this router or of another."""
        forwarded = self._arrival.forwarded
        return self.intent is Intent.RO or (forwarded is not None and forwarded.is_reader)

    def _gate_for(self, found: Destination) -> Gate | None:
        """The gate applies to clients that can write, at the router beside the primary."""
        gate = self._context.gate
        if gate is None or self._purpose is Purpose.AUXILIARY or not isinstance(found, ToDatabase):
            return None
        return None if self._is_reader and (gate.exempts_readers or not found.epoch) else gate

    def _note_hold(self, reason: str) -> None:
        self._last_problem = reason
        if not self.was_held:
            self.was_held = True
            fields = {"intent": self._arrival.intent.value, "reason": reason}
            self._context.events(Event("router-held", {**fields}))

    def _hold_until_s(self, deadline_s: float) -> float:
        """Return the deadline for finding a server. A subclass may postpone it."""
        return deadline_s

    async def _connect(self, server: Side, found: Destination) -> None:
        """Connect `server`. After a failure it is not open, and `_last_problem` has the reason."""
        address = self._address_of(found)
        if address is None:
            self._last_problem = f"{found.node} is not in this router's configuration"
            return
        self._last_problem = f"{found.node} closed the connection before it answered"
        network = self._context.network if isinstance(found, ToPeer) else PLAIN
        server.limit_silence(self._context.silent_s)
        try:
            await network.connect(address, server, tcp_s=CONNECT_TIMEOUT_S)
        except TimeoutError:
            self._last_problem = f"{found.node} ({address}) does not accept connections"
        except OSError as error:
            self._last_problem = f"{found.node} ({address}) cannot be reached: {error}"

    async def _open(self, server: Link, found: Destination, purpose: Purpose) -> None:
        """Connect `server` and send any PROXY header. Raises `OSError` if that fails."""
        await self._connect(server, found)
        if not server.is_open:
            raise ConnectionRefusedError(self._last_problem)
        server.write(self._preface(found, purpose))

    @asynccontextmanager
    async def _auxiliary(
        self, found: Destination, purpose: Purpose = Purpose.AUXILIARY
    ) -> AsyncIterator[Link]:
        """Open a further connection to a server. Raises `OSError`, also after `AUXILIARY_S`."""
        async with asyncio.timeout(AUXILIARY_S):
            with closing(Link(lambda: None, None)) as link:
                await self._open(link, found, purpose)
                yield link

    async def _send(self, request: bytes, found: Destination, purpose: Purpose) -> None:
        """Return once the receiver has closed the connection, which means that it has acted."""
        with suppress(OSError):
            async with self._auxiliary(found, purpose) as link:
                link.write(request)
                await link.read(1)

    def _address_of(self, found: Destination) -> Address | None:
        match found:
            case ToDatabase(node, _):
                address = self._context.databases.get(node)
                return None if address is None else self._context.network.local(address)
            case ToPeer(node, _):
                return self._context.peer_addresses.get(node)
            case _:
                assert_never(found)

    def _preface(self, found: Destination, purpose: Purpose = Purpose.CLIENT) -> bytes:
        """Return the PROXY header that identifies the client, if one is needed."""
        ends = self._arrival.ends
        match found:
            case ToDatabase():
                return encode(ends) if self._context.send_proxy_header else b""
            case ToPeer(_, epoch):
                intent = Intent.RO if epoch is None else Intent.RW
                context = self._context
                is_reader = self.intent is Intent.RO
                forwarded = Forwarded(
                    intent, epoch or Epoch(0), purpose, context.app_name, is_reader
                )
                return encode(ends, forwarded, context.secret)
            case _:
                assert_never(found)

    def _is_permitted(self, found: Destination) -> bool:
        """Whether replies from `found` may pass now. For a primary, its lease must hold."""
        match found:
            case ToDatabase(_, epoch):
                return epoch is None or self._context.permits.permits(epoch)
            case ToPeer(_, None):
                return True
            case ToPeer():  # The peer checks its page. This router checks its view's age.
                view = self._context.view()
                return is_confirmed(view, self._context.policy, now_s=self._now_s())
            case _:
                assert_never(found)

    def may_pass(self) -> bool:
        """Whether the server's replies may be sent to the client at this moment."""
        return self._destination is not None and self._is_permitted(self._destination)

    def _is_switching(self) -> bool:
        view, drain_s = self._context.view(), self._context.policy.drain_s
        return is_switching(view, now_s=self._now_s(), drain_s=drain_s)

    def _question(self) -> Question:
        forwarded = self._arrival.forwarded
        return Question(
            here=self._context.here,
            intent=self._arrival.intent,
            is_forwarded=forwarded is not None,
            asked_epoch=forwarded.epoch if forwarded is not None else Epoch(0),
            turn=self._context.next_turn() if self._arrival.intent is Intent.RO else 0,
            avoid=frozenset(self._avoid),
            is_auxiliary=self._purpose is Purpose.AUXILIARY,
        )

    def _now_s(self) -> float:
        return self._context.clock.boottime_s()

    async def _wait_for_wake(self, until_s: float) -> None:
        """Wait for a wake-up since the last `clear`, or until `until_s` on the loop's clock."""
        try:
            async with asyncio.timeout_at(until_s):
                await self._woken.wait()
        except TimeoutError:
            return


class Session(BaseSession[ClientSide]):
    """A connection whose bytes pass through unchanged."""

    client_speaks_first = False
    """Whether `send_error` has to wait for the client."""
    pauses_for_switchover = True

    def __init__(self, client: ClientSide, arrival: Arrival, context: SessionContext) -> None:
        super().__init__(client, arrival, context)
        self._answered = asyncio.Event()
        self._server: ServerSide | None = None
        # Whether a reply was kept from the client because `may_pass` refused it.
        self._is_withheld = False

    @property
    def byte_counts(self) -> tuple[int, int]:
        return self._client.byte_count, self._server.byte_count if self._server else 0

    @property
    def delays_drain(self) -> bool:
        is_connected = self._destination is not None and not self._client.is_gone
        return is_connected and self._purpose is Purpose.MOVABLE

    def review(self) -> None:
        self._woken.set()
        sender = self._arrival.app_router
        if sender is not None and self._context.view().app_routers.get(sender.name) != sender:
            self._cut_now(f"the router {sender.name} was removed")
        if self._destination is None:
            return
        view = self._context.view()
        now_s = self._now_s()
        reason = reason_to_close(self._destination, view, self._context.policy, now_s=now_s)
        if reason is not None and self.is_passing:
            self._leave_server(reason)
        elif self._destination.epoch is not None and self._is_switching():
            if self.pauses_for_switchover and self._purpose is Purpose.CLIENT:
                self._client.hold(PauseReason.SWITCHOVER)
        else:
            self._client.release(PauseReason.SWITCHOVER)

    async def run(self) -> Outcome:
        try:
            refused = self._reason_not_to_wait() or await self._reach()
            if refused is None:
                await self._until_ended()
                return Outcome(cut=self._cut)
            await self._refuse(refused)
            return Outcome(refused=refused)
        finally:
            if self._server is not None:
                self._server.close()
            self._client.close()

    async def send_error(self, error: bytes) -> None:
        """Deliver a refusal to the client. The caller closes the connection."""
        self._client.write(error)

    def _server_side(self, _found: Destination, /) -> ServerSide:
        """Create the server's socket. A subclass may return one that watches the replies."""
        return ServerSide(self)

    async def _try(self, found: Destination, deadline_s: float) -> bool:
        """Connect to `found` and wait for its first byte. Return False to try another server."""
        pacer = self._context.pacers[found.node]
        timeout_s = ANSWER_TIMEOUT_S
        # `usual_s` is a deadline. The pacer moves it to `timeout_s` after the server's latest
        # answer to any client.
        usual_s = asyncio.get_running_loop().time() + timeout_s
        if found.epoch is not None:
            usual_s = max(usual_s, deadline_s)
            timeout_s = max(timeout_s, self._context.hold_s)
        self._destination = found
        self._is_withheld = False
        self._server = server = self._server_side(found)
        server.gate = self._gate_for(found)
        async with asyncio.TaskGroup() as tasks:
            connecting = tasks.create_task(self._connect_in_turn(server, found, pacer))
            connecting.add_done_callback(lambda _: self.wake())
            while True:
                self._woken.clear()
                until_s = pacer.extended(usual_s, timeout_s)
                is_over = server.has_answered or server.is_gone or self._must_give_up(until_s)
                if is_over or (connecting.done() and not server.is_open):
                    break
                await self._wait_for_wake(until_s)
            if not server.has_answered:  # Cancelling would close a working connection.
                # On cancellation, uvloop closes the socket without telling its protocol. The client
                # is detached first, so that its next bytes are not written to that socket.
                self._server = None
                self._client.drop_server()
                connecting.cancel()
        if server.has_answered:
            self.review()
            return True
        server.abort()
        self._destination = None
        self._client.release(PauseReason.SWITCHOVER)
        if found.epoch is None:
            self._avoid.add(found.node)
        return self._client.is_gone

    def _must_give_up(self, until_s: float) -> bool:
        """Whether to stop waiting for this server's first byte. It notes why in `_last_problem`."""
        if self._client.is_gone or self._is_withheld or self._destination is None:
            return True
        if asyncio.get_running_loop().time() >= until_s:
            self._last_problem = f"{self._destination.node} accepts connections and does not answer"
            return True
        view = self._context.view()
        now_s = self._now_s()
        is_writer = self._destination.epoch is not None and self._purpose is not Purpose.AUXILIARY
        if is_writer and is_primary_held(view, self._context.policy, now_s=now_s):
            self._last_problem = f"a switchover from {self._destination.node} is under way"
            return True
        reason = reason_to_close(self._destination, view, self._context.policy, now_s=now_s)
        self._last_problem = reason or self._last_problem
        return reason is not None

    async def _connect_in_turn(self, server: ServerSide, found: Destination, pacer: Pacer) -> None:
        """Connect once the server's queue allows it, and keep the turn until the server answers.

        A connection that stays unanswered, perhaps by its client's fault, gives up its turn.
        """
        with await pacer.take_turn(is_forwarded=self._arrival.forwarded is not None):
            await self._connect(server, found)
            if server.is_open:
                with suppress(TimeoutError):
                    async with asyncio.timeout(ANSWER_TIMEOUT_S):
                        await self._until_turn_ends(server)

    async def _until_turn_ends(self, server: ServerSide) -> None:
        await (server.is_over if isinstance(server, LoginWatcher) else self._answered).wait()

    def on_connected(self, server: ServerSide) -> None:
        """Join the client to a server's new socket, unless that attempt has been given up."""
        if self._server is server and self._destination is not None:
            self._client.join(server, self._preface(self._destination))
        else:
            server.abort()

    async def _until_ended(self) -> None:
        """Wait until both sockets are closed."""
        while not self._client.is_gone or (self._server and not self._server.is_gone):
            await self._woken.wait()
            self._woken.clear()
        if self._server and self._server.was_silent and self._destination:
            self._cut = self._cut or f"the connection to {self._destination.node} went silent"

    def on_answered(self) -> None:
        """Note the server's first byte. The client's bytes need no longer be kept for a retry."""
        self.is_passing = True
        self._answered.set()
        if self._destination is not None:
            self._context.pacers[self._destination.node].note_answer()
        self._client.discard_early()
        self.wake()

    def on_withheld(self) -> None:
        """Note that `may_pass` has refused a reply. An established session then ends."""
        self._is_withheld = True
        if self.is_passing:
            self._cut_now("the deadline page does not permit its epoch any more")
        self.wake()

    def _leave_server(self, reason: str) -> None:
        """End the session, because the view no longer allows its destination."""
        self._cut_now(reason)

    def _cut_now(self, reason: str) -> None:
        self._cut = self._cut or reason
        self._client.abort()
        if self._server is not None:
            self._server.abort()

    async def _refuse(self, reason: str) -> None:
        """Send the client an error. A peer router gets none, so that it can retry."""
        if self._arrival.forwarded is None:
            text = f"primacy: no database for {self._context.hold_s:.1f} s: {reason}"
            await self.send_error(self._context.encode_refusal(Refusal.NO_DATABASE, text))
