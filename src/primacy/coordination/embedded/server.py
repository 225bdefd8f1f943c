"""A running member of the embedded store, with its disk, peer connections and client port.

It runs until it is cancelled or the disk fails, and can be run again after `DiskFull`. Acknowledged
writes survive a crash. Its directory must belong to this node alone.

It connects three parts: `StoreMember` is the pure state machine, `MachineHost` gives it a disk,
timers and peers, and `StoreListener` serves the clients.

`Kv` is the store's replicated state, its keys and leases. `Restored` is what was read from the disk
at the start. A snapshot's index of 0 means that there is none.
"""

import asyncio
import math
import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

import msgspec

from primacy.clock import Clock
from primacy.consensus.interface import Algorithm
from primacy.consensus.machine import (
    Excluded,
    Install,
    LeaderChanged,
    LinksLossy,
    Persist,
    Send,
    SendSnapshot,
    SnapshotMeta,
    TransferLeadership,
)
from primacy.consensus.paxos import messages as paxos
from primacy.consensus.paxos.node import MultiPaxos
from primacy.consensus.raft.messages import Message
from primacy.consensus.raft.node import Raft, Restored, Timing
from primacy.coordination.embedded.commands import LEASE_TTL_MIN_S
from primacy.coordination.embedded.kv import Kv
from primacy.coordination.embedded.listener import StoreListener
from primacy.coordination.embedded.member import MemberLimits, StoreMember
from primacy.coordination.embedded.requests import (
    Changes,
    ClientRequest,
    MemberEffect,
    Replaced,
    Reply,
    SnapshotDue,
)
from primacy.coordination.embedded.snapshot_chunks import Restorer, membership_of
from primacy.model import Address, NodeId
from primacy.net.network import PLAIN, Network
from primacy.net.tcp import TcpTransport
from primacy.runtime.member.host import HostCounts, MachineHost
from primacy.runtime.member.packet_loss import LossWindow
from primacy.runtime.member.snapshots import SnapshotStore
from primacy.runtime.member.storage import MemberStorage
from primacy.runtime.stalls import StallMeter
from primacy.runtime.tcp_statistics import sent_and_lost_packets
from primacy.telemetry import Event, Sink

_ENCODER = msgspec.msgpack.Encoder()
_MESSAGE_TYPES = {"raft": Message, "paxos": paxos.Message}


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreSettings:
    """The settings of one member. `members` has every peer address, including its own."""

    cluster: str
    node: NodeId
    members: Mapping[NodeId, Address]
    client_address: Address
    """The address on which the member listens for clients."""
    directory: Path
    timing: Timing
    consensus: Algorithm = "raft"
    non_voters: frozenset[NodeId] = frozenset()
    cluster_id: str = ""
    """Distinguishes a recovered cluster from the one of the same name that it came from."""
    network: Network = PLAIN
    secret: bytes = field(default=b"", repr=False)
    """The cluster secret, which signs the tickets of store users."""
    limits: MemberLimits = field(default_factory=MemberLimits)
    ttl_min_s: float = LEASE_TTL_MIN_S
    """The shortest lease. It must be the same on all members, and only tests lower it."""


def ignore_leader(_: NodeId) -> None:
    """The default `on_leader` callback, which does nothing."""


class StoreServer:
    """A store member. Start `run` in a task; `member` is available once `is_open` is set."""

    def __init__(
        self,
        settings: StoreSettings,
        *,
        clock: Clock,
        rng: random.Random,
        events: Sink,
        on_leader: Callable[[NodeId], None] = ignore_leader,
        is_primary: Callable[[], bool] = lambda: False,
    ) -> None:
        """Create the server.

        `rng` randomises election and reconnect delays, and does not affect safety. `on_leader`
        is called with each new leader, which may be this member. While `is_primary` returns true,
        lossy links do not make this member give up its leadership, because the node's own renewals
        would then have to cross them.
        """
        self._settings = settings
        self._on_leader = on_leader
        self._is_primary = is_primary
        self._clock = clock
        self._rng = rng
        self._events = events
        self._member: StoreMember | None = None
        self._host: MachineHost[Message, ClientRequest, MemberEffect] | None = None
        self._listener: StoreListener | None = None
        self._snapshots: SnapshotStore | None = None
        self._installs: asyncio.Queue[SnapshotMeta] = asyncio.Queue()
        self._transport: TcpTransport | None = None
        self.incarnation = ""
        """The id of this member's disk, known once `is_open` is set."""
        self.is_open = asyncio.Event()
        """Set once the peer and client ports are open. The store may not have a leader yet."""

    @property
    def member(self) -> StoreMember | None:
        return self._member

    @property
    def counts(self) -> HostCounts:
        """The host's counters since it started, or zeros before that."""
        return self._host.counts if self._host is not None else HostCounts()

    @property
    def stalls(self) -> StallMeter | None:
        """The event loop's stall meter, or None before the server has started."""
        return self._host.stalls if self._host is not None else None

    def update_peers(self) -> None:
        """Call after the mapping `settings.members` has changed."""
        if self._transport is not None:
            self._transport.set_peers(self._peers())

    def _peers(self) -> dict[NodeId, Address]:
        return {n: a for n, a in self._settings.members.items() if n != self._settings.node}

    def transfer_leadership(self, to: NodeId) -> None:
        """Try to transfer leadership to `to`, if this member is the leader."""
        if self._host is not None:
            self._host.post(TransferLeadership(to))

    async def run(self) -> None:
        """Run the member until cancelled. It can be run again after `DiskFull`.

        Raises `Rejected` if a port is in use or the directory belongs to another node, `Conflict`
        if the directory is locked, and `Corrupt` if it is damaged. Errors after startup are wrapped
        in an `ExceptionGroup`.
        """
        settings = self._settings
        storage = await asyncio.to_thread(
            MemberStorage.open,
            settings.directory,
            cluster=settings.cluster,
            node=settings.node,
            algorithm=settings.consensus,
            sink=self._events,
        )
        with storage:
            self._snapshots = storage.snapshots
            kv = await asyncio.to_thread(self._restored_state, storage.restored)
            self.incarnation = storage.identity.incarnation
            transport = TcpTransport(
                settings.node,
                cluster=f"{settings.cluster}/{settings.cluster_id}".rstrip("/"),
                listen=settings.members[settings.node],
                peers=self._peers(),
                network=settings.network,
                clock=self._clock,
                rng=self._rng,
                sink=self._events,
            )
            member = self._assembled(storage.restored, kv)
            host = MachineHost[Message, ClientRequest, MemberEffect](
                member,
                storage=storage,
                transport=transport,
                encode=_ENCODER.encode,
                decode=msgspec.msgpack.Decoder(_MESSAGE_TYPES[settings.consensus]).decode,
                clock=self._clock,
                on_effect=self._on_effect,
                membership_of=membership_of,
                probe_every_s=settings.timing.election_timeout_max_s,
                sink=self._events,
            )
            listener = StoreListener(
                member,
                settings.client_address,
                self._clock,
                post=host.post,
                disk_wait_s=host.disk_wait_s,
                network=settings.network,
                secret=settings.secret,
                events=self._events,
            )
            self._member = member
            self._host = host
            self._listener = listener
            async with listener, transport, asyncio.TaskGroup() as tasks:
                tasks.create_task(host.run(), name="store-host")
                tasks.create_task(listener.run(), name="store-listener")
                tasks.create_task(self._install_received(), name="store-install")
                tasks.create_task(self._report_lossy_links(transport), name="store-links")
                self.is_open.set()
                await self._lend_transport(transport)

    def watchers_below(self, level: int, key: str) -> list[str]:
        """The hosts of the clients that watch `key` here, and do not support a feature level."""
        return self._listener.watchers_below(level, key) if self._listener else []

    async def _lend_transport(self, transport: TcpTransport) -> None:
        """Let `update_peers` use the transport for as long as it is open."""
        self._transport = transport
        try:
            self.update_peers()
            await asyncio.Event().wait()
        finally:
            self._transport = None

    async def _report_lossy_links(self, transport: TcpTransport) -> None:
        """Tell a leader which of its links lose packets, so that it can hand over to a peer."""
        timing = self._settings.timing
        window = LossWindow(math.ceil(timing.election_timeout_max_s / timing.heartbeat_s))
        while self._member is not None and self._host is not None:
            await self._clock.sleep(timing.heartbeat_s)
            may_leave = self._member.is_ready_leader and not self._is_primary()
            sockets = transport.sockets() if may_leave else {}
            counters = {
                peer: packets
                for peer, sock in sockets.items()
                if (packets := sent_and_lost_packets(sock))
            }
            if lossy := window.lossy_peers(counters):
                self._host.post(LinksLossy(lossy))

    def _restored_state(self, restored: Restored) -> Kv:
        """Load the initial state, with blocking I/O."""
        if restored.snapshot.index == 0:
            return Kv(ttl_min_s=self._settings.ttl_min_s)
        return self._read_back(restored.snapshot)

    def _read_back(self, meta: SnapshotMeta) -> Kv:
        """Load a snapshot, with blocking I/O. Raises `Corrupt` if it is damaged."""
        restorer = Restorer()
        if self._snapshots is not None:
            for piece in self._snapshots.load(meta):
                restorer.add(piece)
        return Kv.from_restorer(restorer, ttl_min_s=self._settings.ttl_min_s)

    def _assembled(self, restored: Restored, kv: Kv) -> StoreMember:
        """Build the consensus member and the state machine from what was read from the disk."""
        settings = self._settings
        now_s = self._clock.now_s()
        new_raft = partial(Raft, learners=settings.non_voters)
        raft = (MultiPaxos if settings.consensus == "paxos" else new_raft)(
            settings.node,
            tuple(name for name in settings.members if name not in settings.non_voters),
            settings.timing,
            replace(restored, membership=kv.membership),
            self._rng.random,
            now_s,
        )
        return StoreMember(
            settings.node,
            raft,
            kv,
            restored=restored,
            now_s=now_s,
            limits=settings.limits,
            cluster_id=settings.cluster_id,
        )

    # ---- effects from the member ------------------------------------------------------------

    def _on_effect(self, effect: MemberEffect) -> None:
        match effect:
            case Reply():
                self._open_listener.on_reply(effect)
            case Changes():
                self._open_listener.on_changes(effect.batch)
            case Replaced():
                self._open_listener.on_replaced()
            case LeaderChanged(leader, term):
                self._events(Event("store-leader", {"leader": leader, "term": term}))
                if leader is not None:
                    self._on_leader(leader)
            case Excluded(by, reason):
                self._events(Event("store-excluded", {"by": by, "reason": reason}))
            case SnapshotDue():
                self._save()
            case Install(meta):
                self._installs.put_nowait(meta)
            case Send() | Persist() | SendSnapshot():
                raise TypeError(f"the host carries out {type(effect).__name__} itself")

    def _save(self) -> None:
        """Write a snapshot of the member's current state."""
        if self._member is not None and self._host is not None:
            meta, pieces = self._member.freeze()
            self._host.save_snapshot(meta, pieces)

    async def _install_received(self) -> None:
        """Load each received snapshot in a thread, and install it between two steps.

        The member ignores one that has been superseded in the meantime.
        """
        while True:
            meta = await self._installs.get()
            kv = await asyncio.to_thread(self._read_back, meta)
            if self._member is not None and self._host is not None:
                member = self._member
                self._host.call(
                    lambda now_s, member=member, meta=meta, kv=kv: member.installed(  # type: ignore[misc]  # mypy cannot infer a lambda with defaults.
                        now_s, meta, kv
                    )
                )

    @property
    def _open_listener(self) -> StoreListener:
        if self._listener is None:
            raise TypeError("the member replied before its listener existed")
        return self._listener
