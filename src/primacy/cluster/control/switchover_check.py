"""Refuses planned work before its first step if its switchover would be refused.

The primary has the last word (`planner/plan_primary.py`), but says it only when the switchover is
due, which may be after the replicas have restarted. Commands therefore apply the same rule in
advance. This also protects a primary of release 0.8.0, which does not refuse for unlogged tables.
"""

from collections.abc import Collection
from contextlib import suppress

from msgspec.structs import replace

from primacy.clock import Clock
from primacy.cluster.control.roster import Roster
from primacy.cluster.left_behind import LeftBehind, left_behind, named, refused, remedies
from primacy.cluster.surveyor import ask_for_survey
from primacy.cluster.suspects import read_suspects
from primacy.coordination.api import Store
from primacy.coordination.records import read, read_prefix
from primacy.errors import Conflict, OutcomeUnknown, Unavailable
from primacy.model import NodeId
from primacy.replication.records import (
    NODES_PREFIX,
    PRIMARY_KEY,
    NodeStatus,
    PrimaryRecord,
    node_key,
)

COPIES_WITHIN_S = 20.0
"""How long to wait for a replica's copy of a failover slot, as the primary would."""
POLL_S = 0.5
STATUS_POLLS = 6
FORCE = "To accept the loss, add --force."


class WouldLeaveBehind(Conflict):
    """Planned work was refused because of what its switchover would lose."""

    def __init__(self, obstacles: list[LeftBehind], way_through: str = FORCE) -> None:
        super().__init__(
            f"the switchover would leave behind {named(each.what for each in obstacles)}",
            hint=f"{remedies(obstacles)} {way_through}",
        )
        self.obstacles = obstacles


async def refresh_local_objects(store: Store, roster: Roster, clock: Clock) -> None:
    """Try to make the primary's status list the objects that it has now."""
    if not roster.has_surveys:
        return
    with suppress(Unavailable, OutcomeUnknown):
        primary, _ = await read(store, PRIMARY_KEY, PrimaryRecord)
        if primary and (surveyed := await ask_for_survey(store, primary.node, clock)) is not None:
            for _ in range(STATUS_POLLS):
                status, _ = await read(store, node_key(NODES_PREFIX, primary.node), NodeStatus)
                if status is None or status.local_objects == surveyed:
                    return
                await clock.sleep(POLL_S)


async def check_switchover(
    store: Store, roster: Roster, clock: Clock, targets: Collection[NodeId] = ()
) -> None:
    """Raise `WouldLeaveBehind` unless one of `targets` could take over without `--force`.

    By default, they are all the nodes that may become primary.
    """
    primary, _ = await read(store, PRIMARY_KEY, PrimaryRecord)
    targets = targets or sorted(set(roster.voting_data_nodes) - roster.never_promote)
    if primary is None or not (targets := [each for each in targets if each != primary.node]):
        return
    surveyed = await ask_for_survey(store, primary.node, clock) if roster.has_surveys else None
    deadline_s = clock.now_s() + COPIES_WITHIN_S
    while True:
        statuses = (await read_prefix(store, NODES_PREFIX, NodeStatus)).values()
        nodes = {each.node: each for each in statuses}
        if surveyed is not None and primary.node in nodes:
            nodes[primary.node] = replace(nodes[primary.node], local_objects=surveyed)
        suspects = await read_suspects(store)
        if primary.node in suspects and suspects[primary.node].is_wrong:
            return
        lacking = (left_behind(nodes, suspects, primary.node, each) for each in targets)
        obstacles = min(
            (refused(each, refuses_stranding=roster.refuses_stranding) for each in lacking), key=len
        )
        if not obstacles:
            return
        if clock.now_s() > deadline_s or not all(each.is_being_copied for each in obstacles):
            raise WouldLeaveBehind(obstacles)
        await clock.sleep(POLL_S)
