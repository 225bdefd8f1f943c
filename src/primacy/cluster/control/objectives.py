"""Measures the recovery point and recovery time against `rpo_s` and `rto_s`. No I/O.

The recovery point is the age of the oldest acknowledged write that a failure now would lose. The
recovery time is the length of the current outage or, if there is none, of the last failover.

An `ObjectiveAnswer` has, in this order, the objective's name, its target, the measured seconds or
None if there is no measurement, whether it is met, and a description.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from primacy.cluster.control.answers import ObjectiveAnswer
from primacy.cluster.view import StoreView
from primacy.model import NodeId
from primacy.replication.records import HistoryRecord

SILENT_AFTER_S = 3.0
"""Nodes report every second. After this long, the age of a report counts as lag or outage."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Objectives:
    """The configured targets, and the nodes on which they depend."""

    rpo_s: float | None = None
    rto_s: float | None = None
    replicas: tuple[NodeId, ...] = ()
    """The nodes whose data would be used after the primary is lost."""
    dr_nodes: tuple[NodeId, ...] = ()
    """The disaster-recovery nodes, unless another location acknowledges every write."""


def measure(
    objectives: Objectives, store: StoreView, history: Iterable[HistoryRecord]
) -> list[ObjectiveAnswer]:
    """Return one entry for each configured objective."""
    answers = []
    if objectives.rpo_s is not None:
        answers.append(_recovery_point(objectives.rpo_s, objectives, store))
    if objectives.rto_s is not None:
        measured_s = _outage_s(store, objectives.replicas)
        detail = "writes are unavailable now"
        if store.durability is None:
            measured_s = None
            detail = "no primary was seen"
        elif measured_s is None:
            measured_s, detail = _last_failover(history)
        is_met = measured_s is None or measured_s <= objectives.rto_s
        answers.append(ObjectiveAnswer("rto", objectives.rto_s, measured_s, is_met, detail))
    return answers


def describe(objective: ObjectiveAnswer) -> str:
    measured = "" if objective.measured_s is None else f", measured {objective.measured_s:g} s"
    verdict = "MISSED" if not objective.is_met else "met" if measured else "not measured"
    name = objective.name.upper()
    return f"{name} {objective.target_s:g} s: {verdict}{measured} ({objective.detail})"


def _recovery_point(target_s: float, objectives: Objectives, store: StoreView) -> ObjectiveAnswer:
    """Measure the lag of the best asynchronous replica and of the best disaster-recovery node.

    The larger one counts. With synchronous replication and no such nodes, the result is 0.
    """
    record = store.durability
    if record is None:
        return ObjectiveAnswer("rpo", target_s, None, is_met=True, detail="no primary was seen")
    groups = {}
    if record.acks == 0:
        groups["asynchronous replica"] = set(objectives.replicas) - {record.primary.node}
    if objectives.dr_nodes:
        groups["disaster-recovery node"] = set(objectives.dr_nodes)
    worst_s = 0.0
    detail = "every acknowledged write is on a replica"
    for kind, nodes in groups.items():
        lags = [(_lag_s(store, node), node) for node in nodes & store.nodes.keys()]
        if not lags:
            return ObjectiveAnswer("rpo", target_s, None, is_met=False, detail=f"no {kind} reports")
        lag_s, node = min(lags)
        if lag_s >= worst_s:
            worst_s = lag_s
            detail = f"the lag of the {kind} {node}"
    # A lag of zero at this moment does not promise that no write can be lost.
    if groups and target_s == 0:
        detail = "asynchronous replication cannot guarantee it"
    is_met = not groups or (target_s > 0 and worst_s <= target_s)
    return ObjectiveAnswer("rpo", target_s, round(worst_s, 1), is_met, detail)


def _silence_s(store: StoreView, node: NodeId) -> float:
    """Return the age of the node's last report, or 0 if that is within the normal interval."""
    silent_s = store.silent_for_s.get(node, 0.0)
    return silent_s if silent_s > SILENT_AFTER_S else 0.0


def _lag_s(store: StoreView, node: NodeId) -> float:
    return (store.nodes[node].lag_s or 0.0) + _silence_s(store, node)


def _outage_s(store: StoreView, nodes: Iterable[NodeId]) -> float | None:
    """Return the time since `nodes` last saw a heartbeat of the primary.

    Return None while the primary accepts writes, or if none of them has seen a heartbeat.
    """
    primary = store.nodes.get(store.primary.node) if store.primary else None
    if primary is not None and not (
        primary.is_read_only or primary.waiting_commits or _silence_s(store, primary.node)
    ):
        return None
    ages_s = [
        status.heartbeat_age_s + _silence_s(store, node)
        for node in nodes
        if (status := store.nodes.get(node)) is not None and status.heartbeat
    ]
    return round(min(ages_s), 1) if ages_s else None


def _last_failover(history: Iterable[HistoryRecord]) -> tuple[float | None, str]:
    """Return the duration of the last failover, or None if there was none, and a description."""
    failovers = [each for each in history if each.kind == "failover" and each.steps_s]
    if not failovers:
        return None, "no failover yet; run `primacy drill`"
    last = max(failovers, key=lambda each: each.epoch)
    return round(sum(last.steps_s.values()), 1), f"the failover to epoch {last.epoch}"
