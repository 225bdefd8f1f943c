"""Keep a few minutes of write rate, lag and election data for the dashboard's charts."""

import contextlib
from collections import deque
from collections.abc import Sequence

import msgspec

from primacy.clock import Clock
from primacy.coordination.api import Store
from primacy.coordination.records import read, read_prefix
from primacy.errors import PrimacyError
from primacy.model import NodeId
from primacy.replication.records import (
    NODES_PREFIX,
    PRIMARY_KEY,
    NodeStatus,
    PrimaryRecord,
)

SAMPLE_EVERY_S = 2.0
SAMPLES_KEPT = 300


class Sample(msgspec.Struct, frozen=True, kw_only=True):
    """One point of each chart. Unknown values are left out, so that charts show a gap."""

    at_s: float
    write_rate: float | None
    """Growth of the primary's log per second, in the engine's position unit."""
    lag_s: dict[str, float]
    """The lag of each replica."""
    epoch: int | None
    term: int
    """The store's election term, which grows with each election of its leader."""


class Sampler:
    """Samples the nodes' published status at a fixed rate, however many pages are open."""

    def __init__(self) -> None:
        self.samples: deque[Sample] = deque(maxlen=SAMPLES_KEPT)
        self._previous: dict[NodeId, NodeStatus] = {}

    async def run(self, store: Store, clock: Clock) -> None:
        while True:
            await clock.sleep(SAMPLE_EVERY_S)
            with contextlib.suppress(PrimacyError, msgspec.DecodeError):
                primary, _ = await read(store, PRIMARY_KEY, PrimaryRecord, is_serializable=True)
                nodes = await read_prefix(store, NODES_PREFIX, NodeStatus, is_serializable=True)
                term = (await store.status()).term
                self.add(primary, list(nodes.values()), term=term, at_s=clock.wall_s())

    def add(
        self, primary: PrimaryRecord | None, nodes: Sequence[NodeStatus], *, term: int, at_s: float
    ) -> None:
        # Without a primary nothing is written. With one, the rate needs two of its reports.
        rate = 0.0 if primary is None else None
        lag_s: dict[str, float] = {}
        for node in nodes:
            previous = self._previous.get(node.node)
            if primary is None or previous is None or node.wall_s <= previous.wall_s:
                continue
            if node.node != primary.node:
                lag_s |= {} if node.lag_s is None else {node.node: node.lag_s}
            elif node.received.epoch == previous.received.epoch:
                written = max(0, node.received.sequence - previous.received.sequence)
                rate = round(written / (node.wall_s - previous.wall_s), 1)
        self._previous = {node.node: node for node in nodes}
        epoch = None if primary is None else primary.epoch
        if self.samples:  # The answer may come from a member that is behind.
            term = max(term, self.samples[-1].term)
        self.samples.append(Sample(at_s=at_s, write_rate=rate, lag_s=lag_s, epoch=epoch, term=term))
