"""Shows in a status what a change of primary would leave behind. No I/O.

Some objects, such as logical replication slots, are not carried by the log, and so are *left
behind* on a former primary. `cluster/left_behind.py` compares two nodes. This module applies it to
the primary and each possible successor, and words the result as answers and findings.

It also reports a dispute about data that clients have seen on one node, the *origin*. Its *side* is
that node and the copies that have the same data. See `replication/suspicion.py`.
"""

from collections import defaultdict
from collections.abc import Iterator

from primacy.cluster.control.answers import LeftBehindAnswer, SlotAnswer
from primacy.cluster.control.left_slots import left_slot_findings
from primacy.cluster.control.node_health import is_reporting
from primacy.cluster.control.roster import Placement
from primacy.cluster.control.status_snapshot import ClusterStatus
from primacy.cluster.left_behind import SERIOUS, UNREPLICATED, LeftBehind, left_behind, named
from primacy.codes import FindingCode
from primacy.model import Finding, NodeId
from primacy.replication.records import FAILOVER_SLOT, LOGICAL_SLOT
from primacy.replication.suspicion import opponents, origins


def left_behind_answers(snapshot: ClusterStatus) -> list[LeftBehindAnswer]:
    """List each thing that the primary has and a possible successor lacks, with those nodes."""
    if snapshot.primary is None:
        return []
    missing_on: dict[LeftBehind, list[str]] = defaultdict(list)
    for node in _successors(snapshot):
        for each in left_behind(snapshot.nodes, snapshot.suspects, snapshot.primary.node, node):
            missing_on[each].append(node)
    return [
        LeftBehindAnswer(what=each.what, harm=each.harm, missing_on=nodes, remedy=each.remedy)
        for each, nodes in missing_on.items()
    ]


def slot_answers(snapshot: ClusterStatus) -> list[SlotAnswer]:
    """Say for each of the primary's logical slots whether it would survive a failover."""
    if snapshot.primary is None or snapshot.primary.node not in snapshot.nodes:
        return []
    missing_on = {each.what: each.missing_on for each in left_behind_answers(snapshot)}
    has_successor = any(_successors(snapshot))
    answers = []
    for slot in snapshot.nodes[snapshot.primary.node].local_objects:
        if slot.kind not in (FAILOVER_SLOT, LOGICAL_SLOT):
            continue
        reason = ""
        if nodes := missing_on.get(str(slot)):
            reason = f"no ready copy on {', '.join(nodes)}"
        elif not has_successor:
            reason = "no replica could take over"
        elif snapshot.durability is None or not snapshot.durability.acks:
            reason = "replication is asynchronous"
        answers.append(SlotAnswer(name=slot.name, is_protected=not reason, reason=reason))
    return answers


def _successors(snapshot: ClusterStatus) -> Iterator[NodeId]:
    """Yield the sync set, even if it is down, and the ordinary direct replicas that are running."""
    primary = snapshot.primary and snapshot.primary.node
    sync_set = {each.node for each in snapshot.durability.members} if snapshot.durability else set()
    for node in snapshot.members:
        placement = snapshot.placements.get(node, Placement())
        if node == primary or node in snapshot.witnesses or placement.purpose or placement.is_dr:
            continue
        if node in sync_set or (is_reporting(snapshot, node) and not placement.is_cascading):
            yield node


def left_behind_findings(snapshot: ClusterStatus) -> Iterator[Finding]:
    """Warn about what a change of primary would destroy or strand, and about slots already left."""
    groups: dict[tuple[str, str], list[str]] = defaultdict(list)
    for each in left_behind_answers(snapshot):
        # `unreplicated_findings` reports the changes that were not replicated.
        if each.harm in SERIOUS and not each.what.startswith(UNREPLICATED):
            groups[" or ".join(each.missing_on), each.remedy].append(each.what)
    for (nodes, remedy), names in groups.items():
        message = f"not protected against a change of primary to {nodes}: {named(names)}"
        yield Finding("database", "warning", message, remedy)
    yield from left_slot_findings(snapshot)


def unreplicated_findings(snapshot: ClusterStatus) -> Iterator[Finding]:
    """Say which copy clients have seen, and how to decide for it or against it."""
    for origin, mark in snapshot.suspects.items():
        # `seen_on` is the node on which clients have seen the data. Every copy in the dispute has a
        # mark, so report only for the first node of that side.
        side = origins(mark.seen_on, snapshot.suspects)
        if side[:1] != [origin]:
            continue
        others = opponents(mark, snapshot.suspects)
        copies = f", which also replaces the data of {', '.join(side[1:])}" if side[1:] else ""
        names = ", ".join(others)
        how, first = f"from which {names} may differ", ""
        # A majority has voted against the origin, but replicas can share a mistake.
        if mark.is_vote:
            how = f"which differs from that of {names}, and either side may be wrong"
            first = _how_to_save(snapshot, side + others)
        yield Finding(
            "writers",
            "critical",
            f"clients have seen the data of {origin}, {how}: {mark.detail}",
            f"{first}{_how_to_keep(snapshot, side, others)}. To discard the data of {origin}, run"
            f" `primacy reinit {origin} --yes`{copies}. If you have backups, then run `primacy"
            " backup create`. If the copies are equal after all, or once you have dropped what"
            " differs, `primacy verify` clears this.",
            is_problem=True,
            code=FindingCode.UNREPLICATED_CHANGE,
            item=origin,
        )


def _stopped(snapshot: ClusterStatus, nodes: list[NodeId]) -> list[NodeId]:
    """Return those of `nodes` that have stopped applying, because the log does not fit the rows."""
    return [node for node in nodes if (status := snapshot.nodes.get(node)) and status.mismatch]


def _how_to_save(snapshot: ClusterStatus, disputed: list[NodeId]) -> str:
    """Say how to find the rows that a decision for either side would discard."""
    advice = "Each side may have rows that you need, so first save"
    if stopped := _stopped(snapshot, disputed):
        names = ", ".join(stopped)
        return (
            f"{advice} a dump of each. `primacy verify` cannot compare a stopped node ({names}). "
        )
    return f"{advice} those of every table that `primacy verify` lists. "


def _how_to_keep(snapshot: ClusterStatus, side: list[NodeId], others: list[NodeId]) -> str:
    """Give the commands that keep the data of `side` and replace that of the `others`."""
    # A working replica cannot leave the sync set until another one can take its place.
    working = {node for node, each in snapshot.nodes.items() if each.is_healthy_replica}
    working |= {snapshot.primary.node} if snapshot.primary else set()
    steps = [f"`primacy reinit {node} --yes`" for node in sorted(others, key=working.__contains__)]
    if snapshot.primary is None or snapshot.primary.node not in side:
        stopped = _stopped(snapshot, side)
        # A disputed node that has diverged keeps its data, and so does not follow the primary.
        stopped += [node for node, each in snapshot.nodes.items() if each.is_diverged]
        running = [node for node in side if node not in stopped]
        if not running:
            return f"{side[0]} has stopped and cannot take over, so copy any rows that you need"
        steps.insert(0, f"`primacy switchover --to {running[0]}`")
    return f"To keep the data of {side[0]}, run {', then '.join(steps)}"
