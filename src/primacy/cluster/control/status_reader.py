"""Read a `ClusterStatus` from the store, or from one member if there is no majority."""

import asyncio
from collections.abc import Mapping
from dataclasses import replace

from primacy.clock import Clock
from primacy.cluster.control.answers import ClusterAnswer
from primacy.cluster.control.requests import ControlContext
from primacy.cluster.control.roster import Roster
from primacy.cluster.control.status import answer_of
from primacy.cluster.control.status_snapshot import ClusterStatus, snapshot_of
from primacy.coordination.api import KeyValue, RangeResult, Store, StoreStatus
from primacy.coordination.pagination import read_all
from primacy.errors import OutcomeUnknown, Unavailable, Untrusted
from primacy.model import NodeId
from primacy.replication.backup_proofs import PROOF_KEY
from primacy.replication.records import (
    CAUSES_PREFIX,
    DIVERGED_PREFIX,
    DURABILITY_KEY,
    EPOCH_KEY,
    FAILOVER_KEY,
    HISTORY_PREFIX,
    NODES_PREFIX,
    PAUSE_KEY,
    POLICY_KEY,
    PRIMARY_KEY,
    ROUTERS_PREFIX,
    SWITCHOVER_KEY,
)
from primacy.replication.suspicion import SUSPECTS_PREFIX
from primacy.replication.upgrade import UPGRADE_KEY
from primacy.runtime.features import LEVEL_KEY
from primacy.verification.records import SUMMARY_KEY

ANSWER_WITHIN_S = 2.0
"""A member that takes longer to respond is shown as unreachable."""

READ_WITHIN_S = 4.0
"""Longer than an election. After this, the store is reported as having no majority."""

KEYS = (
    PROOF_KEY,
    EPOCH_KEY, PRIMARY_KEY, DURABILITY_KEY, POLICY_KEY, PAUSE_KEY, SWITCHOVER_KEY, FAILOVER_KEY,
    UPGRADE_KEY, SUMMARY_KEY, LEVEL_KEY,
)  # fmt: skip
PREFIXES = (
    ROUTERS_PREFIX, NODES_PREFIX, HISTORY_PREFIX, DIVERGED_PREFIX, CAUSES_PREFIX, SUSPECTS_PREFIX,
)  # fmt: skip


async def read_items(store: Store, *, is_serializable: bool = False) -> list[KeyValue]:
    """Read the keys that the status needs. The reads may see different revisions.

    With `is_serializable`, a member answers from its own copy, which needs no majority.
    """

    async def read(key: str) -> RangeResult:
        if key in PREFIXES and not is_serializable:
            return await read_all(store, key)
        # A single member returns one page: further pages need a leader.
        return await store.range(key, is_prefix=key in PREFIXES, is_serializable=is_serializable)

    items: list[KeyValue] = []
    # The reads run at the same time, because each may take two round trips between regions.
    for found in await asyncio.gather(*map(read, (*KEYS, *PREFIXES)), return_exceptions=True):  # noqa: TID251 - a group would wrap the errors.
        if isinstance(found, BaseException):
            raise found
        items += found.items
    return items


async def read_answer(context: ControlContext) -> ClusterAnswer:
    """Read the cluster's status together with all findings."""
    snapshot = await read_snapshot(
        context.roster, context.store, context.singles, clock=context.clock
    )
    return answer_of(snapshot, await context.examine(snapshot) if context.examine else None)


async def read_snapshot(
    roster: Roster, store: Store, singles: Mapping[NodeId, Store], *, clock: Clock
) -> ClusterStatus:
    """Read the cluster's status. Unreachable members are reported in it and raise no error.

    `singles` holds a connection to each individual member.
    """
    stores, untrusted = await poll_members(singles)
    base = ClusterStatus(
        cluster=roster.cluster,
        members=roster.members,
        witnesses=roster.witnesses,
        position_unit=roster.position_unit,
        configured=roster.durability,
        read_at_s=clock.wall_s(),
        stores=stores,
        untrusted=untrusted,
        placements=roster.placements,
        objectives=roster.objectives,
        external_store=roster.external_store,
    )
    if not stores and not roster.external_store:
        return replace(base, has_majority=False)
    try:
        async with asyncio.timeout(READ_WITHIN_S):
            return snapshot_of(base, await read_items(store))
    except Unavailable, OutcomeUnknown, TimeoutError:
        return await _read_stale_copy(base, singles)


async def read_statuses(singles: Mapping[NodeId, Store]) -> dict[NodeId, StoreStatus]:
    """Return the status of each member that answers."""
    stores, _ = await poll_members(singles)
    return stores


async def poll_members(
    singles: Mapping[NodeId, Store],
) -> tuple[dict[NodeId, StoreStatus], dict[NodeId, str]]:
    """Return the members' statuses, and the reason for each certificate that was refused."""
    stores: dict[NodeId, StoreStatus] = {}
    untrusted: dict[NodeId, str] = {}

    async def ask(node: NodeId) -> None:
        try:
            async with asyncio.timeout(ANSWER_WITHIN_S):
                stores[node] = await singles[node].status()
        except Untrusted as error:
            untrusted[node] = str(error).rstrip(".")
        except Unavailable, OutcomeUnknown, TimeoutError:
            pass  # A member without an entry is shown as unreachable.

    async with asyncio.TaskGroup() as tasks:
        for node in singles:
            tasks.create_task(ask(node))
    return stores, untrusted


async def _read_stale_copy(base: ClusterStatus, singles: Mapping[NodeId, Store]) -> ClusterStatus:
    """Read the possibly stale local copy of the most advanced reachable member."""
    furthest = sorted(base.stores.values(), key=lambda each: each.applied_index, reverse=True)
    for status in furthest:
        try:
            async with asyncio.timeout(ANSWER_WITHIN_S):
                items = await read_items(singles[status.node], is_serializable=True)
        except Unavailable, OutcomeUnknown, TimeoutError:
            continue
        return replace(snapshot_of(base, items), has_majority=False, source=status.node)
    return replace(base, has_majority=False)
