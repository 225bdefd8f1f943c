"""Read past changes of primary and each node's recent decisions from the store."""

from collections import defaultdict
from collections.abc import Iterable, Mapping

from primacy.cluster.causes import cause_of
from primacy.cluster.control.answers import (
    DecisionsAnswer,
    HistoryAnswer,
    decision_answer,
    epoch_answer,
)
from primacy.cluster.control.audit import read_changes
from primacy.cluster.control.roster import Roster
from primacy.coordination.api import Store
from primacy.coordination.pagination import read_all
from primacy.coordination.records import read_prefix
from primacy.model import NodeId
from primacy.replication.records import (
    CAUSES_PREFIX,
    DECISIONS_PREFIX,
    HISTORY_PREFIX,
    SESSIONS_PREFIX,
    Decision,
    EndReport,
    HistoryRecord,
    SessionCounts,
    decoded,
)


async def read_history(store: Store, *, limit: int) -> HistoryAnswer:
    """Return the last `limit` epochs and changes, oldest first."""
    found = await read_all(store, HISTORY_PREFIX)
    past = sorted((decoded(HistoryRecord, each.value) for each in found.items), key=_epoch)
    reports = [
        decoded(EndReport, each.value) for each in (await read_all(store, CAUSES_PREFIX)).items
    ]
    # Pair each epoch's record with the one before it, which the cause of the change refers to.
    pairs = list(zip([None, *past], past, strict=False))[-limit:]
    # Each router counts by epoch the sessions that it has moved or ended. Add them up.
    sessions: dict[int, SessionCounts] = defaultdict(SessionCounts)
    for of_router in (await read_prefix(store, SESSIONS_PREFIX, dict[int, SessionCounts])).values():
        for epoch, counts in of_router.items():
            sessions[epoch] += counts
    return HistoryAnswer(
        epochs=[
            epoch_answer(each, *cause_of(each, before, reports), sessions=sessions[each.epoch])
            for before, each in pairs
        ],
        changes=await read_changes(store, limit=limit),
    )


async def read_decisions(
    store: Store, roster: Roster, *, last: int, node: str | None = None
) -> dict[NodeId, list[Decision]]:
    """Return the most recent decisions of `node`, or of every node."""
    wanted = roster.members if node is None else (roster.node(node),)
    prefix = DECISIONS_PREFIX if node is None else f"{DECISIONS_PREFIX}{node}/"
    newest = newest_decisions((await read_prefix(store, prefix, Decision)).values(), last)
    return {name: newest.get(name, []) for name in wanted}


def newest_decisions(decisions: Iterable[Decision], count: int) -> dict[NodeId, list[Decision]]:
    """Return the last `count` decisions of each node, oldest first."""
    made: dict[NodeId, list[Decision]] = {}
    for each in sorted(decisions, key=lambda decision: (decision.node, decision.number)):
        made.setdefault(each.node, []).append(each)
    return {node: of_node[-count:] for node, of_node in made.items()}


def decisions_answer(decisions: Mapping[NodeId, list[Decision]]) -> DecisionsAnswer:
    return DecisionsAnswer(
        nodes={node: [decision_answer(each) for each in made] for node, made in decisions.items()}
    )


def _epoch(record: HistoryRecord) -> int:
    return record.epoch
