"""The router: it follows the store, keeps the current view and owns the ports.

A linearizable read confirms the view four times per lease. After one lease without confirmation,
read-write connections are closed. Every session sees a new view before it reads another byte.

The *view* is the router's copy of the cluster's records. Its `open_epoch` is the primary's epoch
once that can enable writes, and None otherwise. To *review* the sessions is to let each decide
again whether it may go on. A router may consist of several processes, its *siblings*, each with a
`Router` and with a *slot* of shared memory. To *drain* a node is to move the sessions off its
database before that stops.

A session is *movable* if session mode (`mode`) can carry it to another server, and a request is
*held* while it waits in the router for a server. A *survey* is a question to the routers about
their sessions. A field that ends in `_mod` is the revision of a record, or 0 if there is none.
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field, replace

import msgspec

from primacy.clock import Clock
from primacy.coordination.api import Put, Store, Txn
from primacy.coordination.pagination import read_all
from primacy.errors import Compacted, PrimacyError
from primacy.model import Address, NodeId, Revision
from primacy.net.allowed import AllowedClients
from primacy.net.network import PLAIN, Network
from primacy.net.threads import refresh
from primacy.net.unix_users import ANYONE, UnixUsers
from primacy.replication.records import (
    DRAINED_PREFIX,
    PREFIX,
    PRIMARY_KEY,
    ROUTERS_PREFIX,
    SessionCounts,
)
from primacy.routing.departures import report_departures
from primacy.routing.listeners import ListenerLimits, Listeners, PortKind
from primacy.routing.load import SAMPLE_S, Load
from primacy.routing.moving.mode import SessionMode
from primacy.routing.pacing import Pacer
from primacy.routing.pipe import Gate
from primacy.routing.reachability import Reachability, report_problem
from primacy.routing.refusals import RefusalEncoder
from primacy.routing.remote.protocol import ClusterSettings
from primacy.routing.remote.server import RemoteService
from primacy.routing.reports import HELD_REPLIES_KEY
from primacy.routing.route import (
    RoutePolicy,
    draining_nodes,
    is_confirmed,
    is_switching,
    state_of_rw,
)
from primacy.routing.session import Permits, Session, SessionContext
from primacy.routing.siblings import Siblings
from primacy.routing.status_socket import RouterStatus as RouterStatus
from primacy.routing.survey import Surveyor
from primacy.routing.view import (
    RouterView,
    confirmed,
    followed,
    listed,
    with_closing_time,
    with_election_time,
)
from primacy.telemetry import Event, Sink

RECONNECT_S = 0.1
RECONNECT_MAX_S = 0.5
"""Bounds of the delay before asking the store again. The store client itself waits for a leader."""

PAGE_POLL_S = 0.01
"""The interval for polling the deadline page, which has no notifications.

One task polls for all sessions, and only while some are waiting for it to open.
"""

DRAIN_POLL_S = 0.002

RESOLVE_EVERY_S = 10.0
"""How often the peers' names are looked up in advance, since any peer may be the next primary."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RouterSettings:
    """The configuration of one router. A port of 0 selects any free port."""

    node: NodeId
    databases: Mapping[NodeId, Address]
    """The database address of every data node. The router connects only to the local one."""
    peer_addresses: Mapping[NodeId, Address]
    """The peer port of every router, including this one."""
    rw: Address
    ro: Address
    peer: Address | None
    """The addresses on which this router listens. On an application's host it has no peer port."""
    policy: RoutePolicy
    encode_refusal: RefusalEncoder
    """Encodes refusals in the database's protocol."""
    hold_s: float = 10.0
    send_proxy_header: bool = True
    session_type: type[Session] = Session
    network: Network = PLAIN
    secret: bytes = field(default=b"", repr=False)
    """The cluster secret, by which routers recognise each other without TLS."""
    limits: ListenerLimits = field(default_factory=ListenerLimits)
    allowed: AllowedClients = field(default_factory=lambda: AllowedClients(None))
    unix_users: UnixUsers = ANYONE
    """Whom the read-write and read-only ports admit. It is set if they demand no password."""
    mode: SessionMode | None = None
    """Moves the sessions of this router's own clients. Without it, their bytes pass through."""
    shared: Callable[[], ClusterSettings] | None = None
    """What it tells routers on application hosts. Without it, they are refused."""
    app_name: str = ""
    """Its own name, if it is one of those."""
    siblings: Siblings = field(default_factory=Siblings)
    gate: Gate | None = None


class Router:
    """`run` serves until cancelled. `listening` is set once all ports are open."""

    def __init__(
        self,
        settings: RouterSettings,
        *,
        store: Store,
        clock: Clock,
        permits: Permits,
        events: Sink,
    ) -> None:
        self._settings = settings
        self._store = store
        self._clock = clock
        self._permits = permits
        self._events = events
        self._view = RouterView()
        self._watching: asyncio.Timeout | None = None
        """A timeout around the running watch, which `_bound_lag` fires to restart it."""
        self._read_revision = Revision(0)
        self._turn = 0
        self._listeners: Listeners | None = None
        self._page_awaited = asyncio.Event()
        self._rw_changed = asyncio.Event()
        self._announced = asyncio.Event()
        """Set when a switchover has been requested but has not begun."""
        self._surveyed = asyncio.Event()
        """Set when the surveys in the store change."""
        self._was_rw_open = False
        self._load = Load()
        self._rw: tuple[object, ...] = ()
        """The last result of `state_of_rw`: the state that established sessions depend on."""
        self._context = self._session_context()
        self._reachability = Reachability(self._context)
        self.listening = asyncio.Event()
        self.addresses: dict[PortKind, Address] = {}
        """The bound address of each port, once `listening` is set."""

    @property
    def view(self) -> RouterView:
        return self._view

    async def run(self) -> None:
        """Serve until cancelled, which ends all sessions. Raises `Rejected` if it cannot listen."""
        mode, shared, siblings = self._settings.mode, self._settings.shared, self._settings.siblings
        remote = None
        if mode is not None and shared is not None:
            remote = RemoteService(self._context, self._store, mode, shared)
        async with AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
            listeners = Listeners(
                self._context,
                self._settings.limits,
                is_allowed=self._settings.allowed.admits,
                tasks=tasks,
                events=self._events,
                mode=mode,
                remote=remote,
                unix_users=self._settings.unix_users,
            )
            wanted = {
                PortKind.RW: self._settings.rw,
                PortKind.RO: self._settings.ro,
                PortKind.PEER: self._settings.peer,
            }
            for port_kind, where in wanted.items():
                if where is not None:
                    self.addresses[port_kind] = await listeners.open(port_kind, where, stack)
            self._listeners = listeners
            tasks.create_task(self._follow())
            tasks.create_task(self._confirm(tasks))
            tasks.create_task(self._resolve_peers())
            tasks.create_task(self._poll_page())
            tasks.create_task(self._measure_load(listeners))
            self._start_surveyor(tasks)
            self._reachability.note_view()
            tasks.create_task(self._reachability.probe())
            if siblings.count > 1:
                tasks.create_task(siblings.receive(self._events))
            if self._settings.peer is not None and siblings.is_first:
                key, problem = ROUTERS_PREFIX + self._settings.node, self._reachability.problem
                tasks.create_task(report_problem(self._store, self._clock, key, problem))
            if (gate := self._settings.gate) is not None:
                tasks.create_task(gate.run())
                tasks.create_task(
                    report_problem(self._store, self._clock, HELD_REPLIES_KEY, gate.problem)
                )
            if mode is not None:
                context, store = self._context, self._store
                mode.start(tasks, context, store)
                tasks.create_task(self._drain(listeners))
                tasks.create_task(
                    report_departures(context, store, self._announced, listeners.count_movable)
                )
            self.listening.set()
            await asyncio.Event().wait()

    def _start_surveyor(self, tasks: asyncio.TaskGroup) -> None:
        surveyor = Surveyor(self._context, self._store, self._settings.mode)
        if self._settings.siblings.is_first:
            tasks.create_task(surveyor.answer(self._surveyed))
            if self._settings.mode is not None:
                tasks.create_task(surveyor.follow_stored_code())

    async def _measure_load(self, listeners: Listeners) -> None:
        while True:
            self._load.sample(self._clock.now_s(), time.thread_time(), listeners.open_count)
            await self._clock.sleep(SAMPLE_S)

    def status(self) -> RouterStatus:
        view = self._view
        now_s = self._clock.boottime_s()
        listeners = self._listeners
        counts = listeners.counts_now if listeners is not None else None
        age_s = now_s - view.confirmed_at_s
        return RouterStatus(
            node=self._settings.node,
            is_rw_open=self._is_rw_open(),
            primary=view.primary.node if view.primary is not None else None,
            epoch=view.primary.epoch if view.primary is not None else 0,
            confirmed_age_s=age_s if age_s != float("inf") else None,
            open_connections=listeners.open_count if listeners is not None else 0,
            held_connections=listeners.held_count if listeners is not None else 0,
            opened=counts.opened if counts else 0,
            held=counts.held if counts else 0,
            refused=counts.refused if counts else 0,
            cut=counts.cut if counts else 0,
            from_clients_bytes=counts.from_clients_bytes if counts else 0,
            to_clients_bytes=counts.to_clients_bytes if counts else 0,
            sessions=self._settings.mode.counts if self._settings.mode else SessionCounts(),
            unreachable=self._reachability.problem(),
            processes=self._settings.siblings.count,
            busy=self._load.busy,
            was_saturated=self._clock.now_s() < self._load.saturated_until_s,
            held_replies=self._settings.gate.held_count if self._settings.gate else 0,
            is_listening=self.listening.is_set(),
        )

    def _session_context(self) -> SessionContext:
        settings = self._settings
        return SessionContext(
            here=settings.node,
            policy=settings.policy,
            hold_s=settings.hold_s,
            send_proxy_header=settings.send_proxy_header,
            session_type=settings.session_type,
            encode_refusal=settings.encode_refusal,
            network=settings.network,
            secret=settings.secret,
            databases=settings.databases,
            peer_addresses=settings.peer_addresses,
            permits=self._permits,
            await_page=self._page_awaited.set,
            clock=self._clock,
            events=self._events,
            view=lambda: self._view,
            next_turn=self._next_turn,
            pacers=defaultdict(lambda: Pacer(settings.siblings.count)),
            siblings=settings.siblings,
            app_name=settings.app_name,
            outage=self._outage,
            gate=settings.gate,
        )

    def _outage(self) -> str:
        return self._reachability.outage()

    def _next_turn(self) -> int:
        """Count the read-only sessions, so that they take the replicas in turn."""
        self._turn += 1
        return self._turn

    async def _poll_page(self) -> None:
        """Wake waiting sessions when the deadline page opens. View changes wake them too."""
        while True:
            await self._page_awaited.wait()
            self._page_awaited.clear()
            while self._is_opening_here():
                await self._clock.sleep(PAGE_POLL_S)
            if self._listeners is not None:
                self._listeners.review(is_rw_changed=False)

    async def _drain(self, listeners: Listeners) -> None:
        """Tell the agents when no movable session is left on this node's database."""
        node, policy, siblings = self._settings.node, self._settings.policy, self._settings.siblings
        reported = Revision(0)
        while True:
            self._rw_changed.clear()
            now_s = self._clock.boottime_s()
            if state_of_rw(self._view, policy, now_s=now_s) != self._rw:
                self._set_view(self._view)
            # The revision of the request to drain. It equals `reported` if there is no new one.
            request = draining_nodes(self._view, policy, now_s=now_s).get(node, reported)
            if self._has_drained(request, is_empty=request != reported and listeners.is_drained()):
                with suppress(PrimacyError):
                    if siblings.is_first:
                        put = Put(DRAINED_PREFIX + node, msgspec.msgpack.encode(request))
                        await self._store.txn(Txn(then=(put,)))
                    reported = request
            if request != reported:
                await self._clock.sleep(DRAIN_POLL_S)
            elif is_switching(self._view, now_s=now_s, drain_s=policy.drain_s):
                await self._clock.sleep(PAGE_POLL_S)  # Holding and resuming alternate.
            else:
                await self._rw_changed.wait()

    def _has_drained(self, request: Revision, *, is_empty: bool) -> bool:
        """Whether no process of this router has a movable session here, or will admit one.

        On the primary the view notes the end of the drain, and then no held request is let through.
        That waits until all processes are empty, since a transaction in one may depend on a request
        in another. Other routers go on letting held requests through now and then.

        Each process publishes two revisions in its slot: `emptied` is the request for which it has
        no movable session just now, and `drained` the one for which it will admit none again.
        """
        own, slots = self._settings.siblings.own, self._settings.siblings.slots
        if own.drained != request:
            own.emptied = request if is_empty else 0
        if not is_empty or any(each.emptied != request for each in slots):
            return False
        if own.drained != request:
            if self._view.primary and self._view.primary.node == self._settings.node:
                self._view = replace(self._view, drained_mod=request)
            own.drained = request
        return all(each.drained == request for each in slots)

    def _is_opening_here(self) -> bool:
        """Whether the store shows this node as a ready primary, but its page is not open yet."""
        view, epoch = self._view, self._view.open_epoch
        if view.primary is None or epoch is None or view.primary.node != self._settings.node:
            return False
        return not self._permits.permits(epoch)

    async def _resolve_peers(self) -> None:
        """Keep the peers' addresses current, and log each new problem with a name."""
        logged: dict[NodeId, str] = {}
        while True:
            hosts = {node: each.host for node, each in self._settings.peer_addresses.items()}
            for node, name in zip(hosts, await refresh(hosts.values()), strict=True):
                if (problem := name.problem) and problem != logged.get(node):
                    fields = {"node": str(node), "host": name.host, "error": problem}
                    self._events(Event("router-host-unknown", {**fields}))
                logged[node] = problem
            await self._clock.sleep(RESOLVE_EVERY_S)

    async def _follow(self) -> None:
        """Keep the view up to date, reloading the records after any store error."""
        pause_s = RECONNECT_S
        while True:
            confirmed_at_s = self._view.confirmed_at_s
            try:
                await self._list_and_watch()
            except Compacted as error:
                self._events(Event("router-watch-restarted", {"why": error.what}))
            except PrimacyError as error:
                self._events(Event("router-store-unreachable", {"why": error.what}))
                has_answered = self._view.confirmed_at_s > confirmed_at_s
                pause_s = RECONNECT_S if has_answered else min(2 * pause_s, RECONNECT_MAX_S)
                await self._clock.sleep(pause_s)

    async def _list_and_watch(self) -> None:
        sent_at_s = self._clock.boottime_s()
        found = await read_all(self._store, PREFIX)
        now_s = self._clock.boottime_s()
        self._set_view(listed(self._view, found, sent_at_s=sent_at_s, now_s=now_s))
        following = self._store.watch(
            PREFIX, is_prefix=True, from_revision=type(found.revision)(found.revision + 1)
        )
        try:
            async with asyncio.timeout(None) as self._watching, following as batches:
                async for batch in batches:
                    self._set_view(followed(self._view, batch, now_s=self._clock.boottime_s()))
        except TimeoutError:
            self._events(Event("router-watch-restarted", {"why": "it is behind the store"}))
        finally:
            self._watching = None

    def _bound_lag(self, revision: Revision) -> None:
        """Restart the watch if it lags while clients wait for a primary.

        `revision` is that of the latest linearizable read. The watch lags if it has not reached the
        revision of the read before.
        """
        earlier, self._read_revision = self._read_revision, revision
        is_behind = self._view.revision < earlier and self._view.open_epoch is None
        if is_behind and self._watching is not None and not self._watching.expired():
            self._watching.reschedule(0)

    async def _confirm(self, tasks: asyncio.TaskGroup) -> None:
        """Confirm the view with a linearizable read in every quarter of the TTL.

        A read may take a whole TTL, after which its answer would be too old to confirm anything. If
        one is still open after its period, the next period adds a read with a short timeout,
        because a timeout makes the store's client try a different member.
        """
        ttl_s = self._settings.policy.ttl_s
        await self._clock.sleep(min(RECONNECT_MAX_S, ttl_s / 4))
        is_overdue = False
        while True:
            is_stale = self._clock.boottime_s() - self._view.confirmed_at_s >= ttl_s
            read = tasks.create_task(self._read_primary(within_s=ttl_s))
            async with asyncio.TaskGroup() as period:
                if is_overdue:
                    period.create_task(self._read_primary(within_s=ttl_s / 4))
                await self._clock.sleep(min(RECONNECT_MAX_S, ttl_s / 4) if is_stale else ttl_s / 4)
            is_overdue = not read.done()

    async def _read_primary(self, *, within_s: float) -> None:
        """Confirm the view with one linearizable read of the primary's record.

        Sessions are reviewed even if the read fails, so that they notice a stale view.
        """
        sent_at_s = self._clock.boottime_s()
        try:
            async with asyncio.timeout(within_s):
                primary = await self._store.range(PRIMARY_KEY)
        except PrimacyError, TimeoutError:
            self._set_view(self._view)
        else:
            self._set_view(confirmed(self._view, primary, sent_at_s=sent_at_s))
            self._bound_lag(primary.revision)

    def _set_view(self, view: RouterView) -> None:
        """Adopt `view`, and tell the sessions and tasks that depend on it.

        Passing the current view again re-evaluates the state that depends on the time.
        """
        for key in view.unreadable if view is not self._view else ():
            self._events(Event("router-record-unreadable", {"key": key}))
        open_epoch = self._view.open_epoch
        if view.surveys != self._view.surveys:
            self._surveyed.set()
        if self._settings.mode and view.announced_mod not in (0, self._view.announced_mod):
            self._settings.mode.announced.set()
            self._announced.set()
        view = with_closing_time(view, self._view)
        self._view = view = with_election_time(view, self._view, now_s=self._clock.boottime_s())
        rw = state_of_rw(view, self._settings.policy, now_s=self._clock.boottime_s())
        self._reachability.note_view()
        if self._settings.gate is not None:
            is_here = view.primary is not None and view.primary.node == self._settings.node
            self._settings.gate.set_epoch(view.open_epoch if is_here else None)
        was_rw, self._rw = self._rw, rw
        if self._listeners is not None:
            self._listeners.review(
                is_rw_changed=rw != was_rw, is_opening_changed=view.open_epoch != open_epoch
            )
        if rw != was_rw:
            self._rw_changed.set()
        is_rw_open = self._is_rw_open()
        if is_rw_open != self._was_rw_open:
            self._was_rw_open = is_rw_open
            status = self.status()
            name = "router-rw-opened" if is_rw_open else "router-rw-closed"
            self._events(Event(name, {"primary": status.primary, "epoch": status.epoch}))

    def _is_rw_open(self) -> bool:
        now_s = self._clock.boottime_s()
        confirmed_now = is_confirmed(self._view, self._settings.policy, now_s=now_s)
        return confirmed_now and self._view.open_epoch is not None
