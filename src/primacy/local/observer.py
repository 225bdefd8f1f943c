"""Watch a local cluster's records in the store and report changes as a timeline."""

import asyncio
import random
from collections.abc import Callable, Mapping

from primacy.clock import Clock
from primacy.cluster.action_titles import title_of
from primacy.cluster.control.health import health_problems
from primacy.cluster.view import StoreView
from primacy.cluster.view_builder import Records
from primacy.config import load
from primacy.coordination.api import Change, Store
from primacy.coordination.embedded.client import StoreClient
from primacy.coordination.pagination import read_all
from primacy.errors import PrimacyError, Unavailable
from primacy.local.nodes import LocalCluster
from primacy.model import NodeId, Revision
from primacy.node.store.external import external_store
from primacy.replication.durability import shown
from primacy.replication.records import (
    DECISIONS_PREFIX,
    DURABILITY_KEY,
    HISTORY_PREFIX,
    PREFIX,
    PRIMARY_KEY,
    Decision,
    DurabilityRecord,
    HistoryRecord,
    PrimaryRecord,
    decoded,
)

Narrate = Callable[[str, str], None]
"""Prints one line of the timeline, given its source and its text."""


class ClusterObserver:
    """Follows a cluster's store. Start `run` in a task, then use `wait_until`."""

    def __init__(self, cluster: LocalCluster, *, clock: Clock, narrate: Narrate) -> None:
        self._clock = clock
        self._narrate = narrate
        # The records are read as an agent would read them, but on behalf of no node.
        self._records = Records(NodeId(""), clock.now_s())
        self._changed = asyncio.Event()
        self.nodes = tuple(name for name, node in cluster.nodes.items() if not node.is_witness)
        self._counted = [name for name in self.nodes if not cluster.nodes[name].upstream]
        """The nodes that belong in the sync set or are primary: all but cascading replicas."""
        addresses = {name: node.address("store_port") for name, node in cluster.nodes.items()}
        self._client = StoreClient(addresses, clock, random.Random())
        self.store: Store = self._client
        self._ack_sites: Mapping[NodeId, str] = {}
        self._config_path = cluster.config_path
        self.primaries: dict[int, tuple[NodeId, float]] = {}
        """Each epoch's primary, and the wall-clock time at which its record was first seen."""
        self.history: dict[int, HistoryRecord] = {}

    async def run(self) -> None:
        config = load(self._config_path)
        self._ack_sites = config.ack_sites
        async with external_store(config) if config.store.url else self._client as self.store:
            while True:
                try:
                    found = await read_all(self.store, PREFIX)
                    self._records.load(found.items, found.revision, self._clock.now_s())
                    self._note_primary(self.view().primary)
                    self._changed.set()
                    async with self.store.watch(
                        PREFIX, is_prefix=True, from_revision=Revision(found.revision + 1)
                    ) as batches:
                        async for batch in batches:
                            self._apply(batch.changes, batch.revision)
                except PrimacyError:
                    await self._clock.sleep(0.1)

    def _apply(self, changes: tuple[Change, ...], revision: Revision) -> None:
        for change in changes:
            self._report_change(change)
        self._records.apply(changes, revision, self._clock.now_s())
        self._changed.set()

    def _report_change(self, change: Change) -> None:
        if change.key == PRIMARY_KEY and change.after is None:
            self._narrate("store", "no primary: the lease expired or was released")
        elif change.after is None:
            return
        elif change.key == PRIMARY_KEY:
            record = decoded(PrimaryRecord, change.after.value)
            self._note_primary(record)
            self._narrate("store", f"{record.node} is elected primary for epoch {record.epoch}")
        elif change.key == DURABILITY_KEY:
            durability = decoded(DurabilityRecord, change.after.value)
            # The record of an earlier epoch is of no interest once a later primary is known.
            if durability.epoch >= max(self.primaries, default=0):
                self._narrate(
                    "store", f"epoch {durability.epoch}: writes wait for {shown(durability)}"
                )
        elif change.key.startswith(HISTORY_PREFIX):
            history = decoded(HistoryRecord, change.after.value)
            self.history[history.epoch] = history
            if history.lost_count:
                self._narrate(history.node, f"{history.lost_count} diverged transaction(s) saved")
        elif change.key.startswith(DECISIONS_PREFIX):
            decision = decoded(Decision, change.after.value)
            if decision.action != "Wait":
                self._narrate(decision.node, f"{title_of(decision.action)}: {decision.reason}")

    def _note_primary(self, record: PrimaryRecord | None) -> None:
        if record is not None:
            self.primaries.setdefault(record.epoch, (record.node, self._clock.wall_s()))

    def view(self) -> StoreView:
        return self._records.view(self._clock.now_s(), self._clock.wall_s())

    @property
    def primary(self) -> NodeId | None:
        """The primary that has completed its promotion, according to the store."""
        view = self.view()
        if view.primary is None or view.durability is None:
            return None
        return view.primary.node if view.durability.epoch == view.primary.epoch else None

    def problems(self) -> list[str]:
        """Return the cluster's health problems.

        A replica outside the sync set counts as one, unless it is a cascading replica or acks is 0.
        """
        view = self.view()
        acks = view.durability.acks if view.durability else 0
        return health_problems(view, self.nodes, self._counted if acks else (), self._ack_sites)

    def lag(self) -> int:
        """Return how far the slowest replica has yet to apply, in the engine's position unit."""
        view = self.view()
        primary = view.nodes.get(view.primary.node) if view.primary else None
        if primary is None:
            return 0
        applied = [status.applied.sequence for status in view.nodes.values()]
        return max(0, primary.received.sequence - min(applied))

    async def wait_until(self, holds: Callable[[], bool], what: str, within_s: float) -> None:
        """Wait for a condition. On timeout, raise `Unavailable` with the health problems."""
        deadline_s = self._clock.now_s() + within_s
        while not holds():
            left_s = deadline_s - self._clock.now_s()
            if left_s <= 0:
                raise Unavailable(
                    f"timed out after {within_s:.0f} s waiting for {what}: "
                    f"{'; '.join(self.problems()) or 'all nodes are healthy'}",
                    hint="Run the demo with --keep and read the agents' logs.",
                )
            self._changed.clear()
            try:
                async with asyncio.timeout(min(left_s, 0.5)):
                    await self._changed.wait()
            except TimeoutError:
                continue
