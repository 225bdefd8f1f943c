"""Collect a node's `Facts` from its agent, deadline page, store member and router.

The store is read with `is_serializable`, which takes the local member's copy without asking the
leader. Whatever the member does not return in time is None.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path

from primacy.backup.state import BackupState, read_state
from primacy.clock import Clock
from primacy.cluster.control.objectives import Objectives
from primacy.cluster.control.roster import Placement
from primacy.cluster.snapshot import SnapshotSlot
from primacy.coordination.api import Store, StoreStatus
from primacy.coordination.records import read
from primacy.engines.api import PositionUnit
from primacy.errors import OutcomeUnknown, Unavailable
from primacy.model import NodeId
from primacy.multiprimary.status import SiteStatus, site_status
from primacy.routing.status_socket import read_router_status
from primacy.runtime.page import PageReader, PageState, boottime_ns
from primacy.runtime.processes import boot_id
from primacy.verification.records import SUMMARY_KEY, Summary
from primacy.web.facts import Facts, PageFacts, ProcessFacts

MEMBER_WITHIN_S = 1.0
"""The local store member is in this process, so a slower response means a stalled loop."""

NS_PER_S = 1e9


@dataclass(frozen=True, slots=True, kw_only=True)
class Node:
    """The identity, timeouts and paths of the local node."""

    cluster: str
    name: NodeId
    is_witness: bool
    lease_ttl_s: float
    status_stale_after_s: float
    page: Path | None
    """The path of the deadline page, or None on a witness."""
    router: Path
    """The socket of this host's router."""
    position_unit: PositionUnit = "transactions"
    placement: Placement = field(default_factory=Placement)
    objectives: Objectives = field(default_factory=Objectives)


class FactCollector:
    """Collects the state of the local node. Use each instance from one event loop."""

    def __init__(
        self,
        node: Node,
        *,
        snapshots: SnapshotSlot,
        count: Callable[[], ProcessFacts],
        member: Store,
        clock: Clock,
    ) -> None:
        """`member` is a store client that connects only to this node's member.

        `snapshots` holds what the agent last observed, and `count` returns its process's counters.
        """
        self._node = node
        self._snapshots = snapshots
        self._process_facts = count
        self._member = member
        self._clock = clock
        self._page = PageFactsReader(node.page)

    @property
    def node(self) -> NodeId:
        return self._node.name

    @property
    def is_witness(self) -> bool:
        return self._node.is_witness

    def facts(self) -> Facts:
        """Return the facts that are available without waiting or reading the store."""
        node = self._node
        snapshot = self._snapshots.newest
        return Facts(
            cluster=node.cluster,
            node=node.name,
            is_witness=node.is_witness,
            lease_ttl_s=node.lease_ttl_s,
            status_stale_after_s=node.status_stale_after_s,
            position_unit=node.position_unit,
            placement=node.placement,
            objectives=node.objectives,
            findings=self._snapshots.findings,
            vitals=self._snapshots.vitals,
            snapshot=snapshot,
            snapshot_age_s=0.0
            if snapshot is None
            else max(0.0, self._clock.now_s() - snapshot.at_s),
            page=self._page(),
            process=self._process_facts(),
        )

    async def facts_with_member(self) -> Facts:
        return replace(self.facts(), store=await self._member_status())

    async def facts_with_router(self) -> Facts:
        return replace(self.facts(), router=await read_router_status(self._node.router))

    async def all_facts(self) -> Facts:
        facts = replace(await self.facts_with_router(), store=await self._member_status())
        if facts.store:
            facts = replace(facts, backup=await self._backup(), comparison=await self._comparison())
        return replace(facts, site=await self._site()) if facts.is_primary else facts

    async def _site(self) -> SiteStatus | None:
        try:
            async with asyncio.timeout(MEMBER_WITHIN_S):
                return await site_status(self._member, self._clock.wall_s(), is_serializable=True)
        except Unavailable, OutcomeUnknown, TimeoutError:
            return None

    async def _backup(self) -> BackupState | None:
        try:
            async with asyncio.timeout(MEMBER_WITHIN_S):
                return await read_state(self._member, is_serializable=True)
        except Unavailable, OutcomeUnknown, TimeoutError:
            return None

    async def _comparison(self) -> Summary | None:
        try:
            async with asyncio.timeout(MEMBER_WITHIN_S):
                return (await read(self._member, SUMMARY_KEY, Summary, is_serializable=True))[0]
        except Unavailable, OutcomeUnknown, TimeoutError:
            return None

    async def _member_status(self) -> StoreStatus | None:
        try:
            async with asyncio.timeout(MEMBER_WITHIN_S):
                return await self._member.status()
        except Unavailable, OutcomeUnknown, TimeoutError:
            return None


class PageFactsReader:
    """Reads the deadline page when called. The page is absent until the guard creates it."""

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self._reader: PageReader | None = None
        self._boot = boot_id()

    def __call__(self) -> PageFacts:
        if self._reader is None:
            if self._path is None:
                return PageFacts()
            try:
                self._reader = PageReader(self._path)
            except Unavailable:
                return PageFacts()
        page = self._reader.read()
        # A page from before the last reboot has a deadline on a clock that no longer runs.
        if page.boot != self._boot:
            return PageFacts(state="closed", epoch=page.epoch)
        # Read the clock after the page, so that a stall in between cannot extend the deadline.
        remaining_s = max(0.0, (page.deadline_ns - boottime_ns()) / NS_PER_S)
        return PageFacts(
            state=page.state.name.lower(),
            epoch=page.epoch,
            left_s=remaining_s if page.state is not PageState.CLOSED else 0.0,
        )
