"""Leader election among a fixed set of processes, with Bully or Ring and no store.

A partition or a long pause can produce two leaders, and there is no fencing token. Use it only
for work that may safely run twice; otherwise use `primacy.coordination.election`.
"""

import asyncio
import contextlib
import hashlib
import random
from collections.abc import AsyncIterator, Callable, Mapping
from typing import Any, Literal
from urllib.parse import urlsplit

import msgspec

from primacy import telemetry
from primacy.clock import Clock, SystemClock
from primacy.consensus.elections import bully, ring
from primacy.consensus.elections.base import Elector
from primacy.consensus.machine import Event, LeaderChanged, Received, Send, Tick
from primacy.consensus.raft.timing import Timing
from primacy.errors import Rejected
from primacy.model import Address, NodeId
from primacy.net.tcp import BACKOFF_MAX_S, TcpTransport

PEERS_MAX = 64
TIMEOUT_MIN_S, TIMEOUT_MAX_S = 0.1, 3600.0
RECONNECT_S = 1.5 * BACKOFF_MAX_S
"""How long peers may take to connect to a process that has just started."""

_ALGORITHMS: dict[str, tuple[type[Elector[Any]], object]] = {
    "bully": (bully.Bully, bully.Message),
    "ring": (ring.Ring, ring.Message),
}


class PeerElection:
    """This process's view of an election. `peer_election` creates it."""

    def __init__(self, elector: Elector[Any], transport: TcpTransport, clock: Clock) -> None:
        self._elector = elector
        self._transport = transport
        self._clock = clock
        self._changed = asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None
        """The timer of the next tick. It is None while the election is not running."""

    @property
    def leader(self) -> int | None:
        """The leader's id, or None while no leader is known."""
        leader = self._elector.leader
        return None if leader is None or self._timer is None else int(leader)

    @property
    def is_leader(self) -> bool:
        return self.leader == int(self._elector.node)

    async def elected(self) -> None:
        """Wait until this process is the leader."""
        while not self.is_leader:
            await self._changed.wait()

    async def deposed(self) -> None:
        """Wait until this process is not the leader."""
        while self.is_leader:
            await self._changed.wait()

    async def changes(self) -> AsyncIterator[int | None]:
        """Yield the current leader and then each new one. A slow reader sees only the latest."""
        while True:
            seen = self.leader
            yield seen
            while self.leader == seen:
                await self._changed.wait()

    @contextlib.asynccontextmanager
    async def running(self, decode: Callable[[bytes], object]) -> AsyncIterator[None]:
        """Drive the state machine from the transport and a timer for the length of the block."""

        def receive(sender: NodeId, payload: bytes) -> None:
            if self._timer is not None:
                with contextlib.suppress(msgspec.DecodeError):
                    self._step(Received(sender, decode(payload)))

        self._transport.deliver_to(receive)
        await self._transport.__aenter__()
        try:
            self._step(Tick())
            yield
        finally:
            self._cancel_timer()
            self._notify()
            # The transport's task group would wrap the caller's error in an ExceptionGroup.
            await self._transport.__aexit__(None, None, None)

    def _step(self, event: Event[Any]) -> None:
        now_s = self._clock.now_s()
        for effect in self._elector.step(now_s, event):
            if isinstance(effect, Send):
                self._transport.send(effect.to, msgspec.msgpack.encode(effect.message))
            elif isinstance(effect, LeaderChanged):
                self._notify()
        self._cancel_timer()
        delay_s = self._elector.wake_at_s - now_s
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._step, Tick())

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _notify(self) -> None:
        self._changed.set()
        self._changed.clear()


@contextlib.asynccontextmanager
async def peer_election(
    algorithm: Literal["bully", "ring"],
    node_id: int,
    peers: Mapping[int, str],
    *,
    timeout_s: float = 2.0,
    events: telemetry.Sink = telemetry.ignore,
) -> AsyncIterator[PeerElection]:
    """Take part in an election for the length of the block. The highest live id wins.

    `peers` maps every id, including `node_id`, to "host:port". All processes must use the same
    ids and algorithm. An election starts after the leader has been silent for between 1 and 1.5
    times `timeout_s`. The traffic is neither encrypted nor authenticated.

    Raises `Rejected` for invalid arguments or if this process cannot listen on its address.
    """
    _validate(algorithm, node_id, peers, timeout_s)
    addresses = {NodeId(str(each)): parse_address(peers[each]) for each in sorted(peers)}
    node = NodeId(str(node_id))
    nodes = tuple(addresses)
    clock = SystemClock()
    generator = random.Random()
    transport = TcpTransport(
        node,
        # Processes with another algorithm or other ids get another name, and cannot connect.
        cluster=f"{algorithm}-{hashlib.sha256(','.join(nodes).encode()).hexdigest()[:8]}",
        listen=addresses.pop(node),
        peers=addresses,
        clock=clock,
        rng=generator,
        sink=events,
    )
    kind, message_type = _ALGORITHMS[algorithm]
    # The heartbeat interval, and the shortest and longest election timeouts.
    timing = Timing(timeout_s / 4, timeout_s, 1.5 * timeout_s)
    elector = kind(node, nodes, timing, generator.random, clock.now_s() + RECONNECT_S)
    election = PeerElection(elector, transport, clock)
    async with election.running(msgspec.msgpack.Decoder(message_type).decode):
        yield election


def parse_address(text: str) -> Address:
    """Parse "host:port" or "[IPv6 address]:port"."""
    with contextlib.suppress(ValueError):
        parts = urlsplit(f"//{text}")
        if parts.hostname and parts.port and parts.netloc == text and parts.username is None:
            return Address(parts.hostname.encode("idna").decode(), parts.port)
    raise Rejected(f"{text[:80]!r} is not an address", hint="Write HOST:PORT.")


def _validate(algorithm: str, node_id: int, peers: Mapping[int, str], timeout_s: float) -> None:
    if algorithm not in _ALGORITHMS:
        raise Rejected(f"unknown election algorithm {algorithm!r}", hint="Use bully or ring.")
    if len(peers) > PEERS_MAX:
        raise Rejected(f"there are {len(peers)} peers", hint=f"The limit is {PEERS_MAX}.")
    if node_id not in peers:
        raise Rejected(
            f"id {node_id} is not among the peers", hint="List every process, including this one."
        )
    if len(set(peers.values())) < len(peers):
        raise Rejected("two peers have the same address", hint="Give each its own port.")
    if not TIMEOUT_MIN_S <= timeout_s <= TIMEOUT_MAX_S:
        raise Rejected(
            f"a timeout of {timeout_s} s is out of range",
            hint=f"Use {TIMEOUT_MIN_S:g} to {TIMEOUT_MAX_S:g} seconds.",
        )
