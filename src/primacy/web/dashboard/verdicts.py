"""Answer the overview's two questions from a status: can I write, and is my data safe?

Each answer is that of the first condition that holds, so the order of the tests decides which of
several problems the page shows.

Findings named "writers" say that a failover would lose some writes. The *comparison* is the last
check of the copies against each other: a copy is "wrong" if it was outvoted or damaged, and
"disputed" if no vote could decide.
"""

from typing import Literal

import msgspec

from primacy.cluster.control.answers import ClusterAnswer, NodeAnswer
from primacy.cluster.control.display import when
from primacy.cluster.control.findings import degraded_remedy
from primacy.codes import FindingCode
from primacy.model import Finding


class Verdict(msgspec.Struct, frozen=True):
    """An answer with its reason and, if something is wrong, what to do. Commands are in `...`."""

    tone: Literal["ok", "warn", "bad"]
    answer: str
    reason: str
    advice: str = ""


def healthy_sync_replicas(status: ClusterAnswer) -> list[str]:
    return [node.node for node in status.nodes if _acknowledges(node)]


def _acknowledges(node: NodeAnswer) -> bool:
    return node.role == "replica" and node.is_in_sync_set and node.is_healthy


def can_write(status: ClusterAnswer) -> Verdict:
    """Answer "Can I write?", testing the store, then the primary, then its replicas."""
    if not status.store.has_majority:
        advice = "Restore the missing nodes, or open the dashboard of a node that can reach them."
        return Verdict("bad", "Not through this node", _sentence(status.problems[0]), advice)
    primary = next((node for node in status.nodes if node.node == status.primary), None)
    if primary is None and status.is_paused:
        reason = "There is no primary, and failovers are paused."
        return Verdict("bad", "No", reason, "Run `primacy resume`.")
    if primary is None:
        advice = "An election takes a few seconds. If this lasts, start the nodes that are down."
        return Verdict("bad", "No", _sentence(status.problems[0]), advice)
    return _of_primary(status, primary)


def _of_primary(status: ClusterAnswer, primary: NodeAnswer) -> Verdict:
    reason = f"Primary {primary.node}: {primary.health}."
    if primary.state in ("unreachable", "unknown"):
        advice = "A failover starts when its lease expires."
        if status.is_paused:
            advice = "Run `primacy resume` to allow a failover."
        return Verdict("bad", "Probably not", reason, advice)
    if primary.waiting_commits:
        advice = "Start or repair a replica, or relax the policy with `primacy durability set`."
        return Verdict("bad", "No, writes are waiting", reason, advice)
    if primary.is_read_only or primary.is_disk_full or primary.state != "running":
        return Verdict("bad", "No", reason, "Run `primacy why` to see what it needs.")
    of_primary = {each.code: each for each in status.findings if each.node == primary.node}
    if full := of_primary.get(FindingCode.CONNECTIONS_EXHAUSTED):
        return Verdict("bad", "Not on a new connection", f"Primary {full.message}.", full.remedy)
    if not primary.is_healthy:
        return Verdict("warn", "Uncertain", reason, "Run `primacy why` for details.")
    if status.durability and len(healthy_sync_replicas(status)) < status.durability.acks:
        reason = "Too few replicas are healthy and in sync to acknowledge writes."
        return Verdict("warn", "Writes may wait", reason, "Start or repair a replica.")
    if low := of_primary.get(FindingCode.CONNECTIONS_LOW):
        return Verdict(
            "warn", "Yes, but connections are low", f"Primary {low.message}.", low.remedy
        )
    return Verdict("ok", "Yes", f"Node {primary.node} is the primary in epoch {status.epoch}.")


def is_data_safe(status: ClusterAnswer) -> Verdict:
    """Answer "Is my data safe?", testing present risks first and then past losses."""
    durability = status.durability
    last_change = status.last_change
    if not status.store.has_majority or durability is None:
        reason = "The current durability state is not available."
        return Verdict("warn", "Unknown", reason, "Keep every node's data directory as it is.")
    if durability.is_degraded:
        reason = f"No replica acknowledges, so recent writes exist only on {durability.primary}."
        advice = degraded_remedy(durability.primary, has_primary=status.primary is not None)
        return Verdict("bad", "At risk", reason, advice)
    for each in status.findings:
        if each.name in ("backup", "writers") and each.is_problem:
            return Verdict("bad", "At risk", _sentence(each.message), each.remedy)
    if durability.acks == 0:
        reason = "Writes do not wait for a replica, so losing the primary can lose recent ones."
        advice = "With a replica running, use `primacy durability set --acks 1`."
        return Verdict("warn", "Not guaranteed", reason, advice)
    if last_change is not None and (last_change.may_have_lost or last_change.accepted_loss):
        reason = f"The change to epoch {last_change.epoch} may have lost acknowledged writes."
        advice = "See `primacy history` and `primacy diverged list`."
        return Verdict("warn", "Check the last failover", reason, advice)
    if any(each.is_uncompared for each in status.diverged):
        reason = "Clients may have seen other values on a former primary."
        return Verdict("warn", "Review needed", reason, "Run `primacy diverged list`.")
    # These are the saved remains of replaced data. `why_replaced` is set if it was damaged.
    if status.diverged:
        reason = (
            "A node's files were damaged or out of date, and have been replaced."
            if all(each.why_replaced for each in status.diverged)
            else "A node had transactions that the primary lacks. They were saved."
        )
        return Verdict("warn", "Review needed", reason, "Run `primacy diverged list`.")
    if risk := next(filter(_is_risk_to_data, status.findings), None):
        answer = "Not every write" if risk.name == "writers" else "Not fully backed up"
        return Verdict("warn", answer, _sentence(risk.message), risk.remedy)
    return _replicated(status, durability.acks)


def _replicated(status: ClusterAnswer, acks: int) -> Verdict:
    """The verdict for a cluster whose writes are all acknowledged by `acks` replicas."""
    reason = f"Every acknowledged write was stored on at least {acks + 1} nodes."
    if "disputed" in _comparison_results(status):
        reason = "The copies of the data differ, and no vote can decide."
        return Verdict("warn", "Review needed", reason, "Run `primacy verify`.")
    if unhealthy := [node.node for node in status.nodes if not node.is_healthy]:
        if status.primary is None or status.primary in unhealthy:
            # A replica that only lacks a primary to receive from needs no repair.
            detached = {
                each.node for each in status.findings if each.code == FindingCode.NOT_RECEIVING
            }
            unhealthy = [node for node in unhealthy if node not in detached]
        advice = f"Start or repair {', '.join(unhealthy)} before another node fails."
        if not unhealthy:
            advice = "The replicas are waiting for a primary."
        return Verdict("warn", "Yes, with less redundancy", reason, advice)
    if missing := _missing_backups(status):
        reason += " Replicas also copy mistakes, such as a dropped table."
        return Verdict("warn", "Yes, but without backups", reason, missing.remedy)
    return Verdict("ok", "Yes", reason)


def safeguards(status: ClusterAnswer) -> list[str]:
    """The facts that accompany every answer to "Is my data safe?"."""
    facts = ["Backups are off."] if _missing_backups(status) else []
    if not status.store.has_majority or sum(each.role != "witness" for each in status.nodes) < 2:
        return facts
    if status.comparison is None:
        return [*facts, "The copies have not been compared yet."]
    results = _comparison_results(status)
    if results & {"wrong", "disputed"}:
        outcome = "and they differed"
    else:
        outcome = "but not in full" if "incomplete" in results else "and they were equal"
    at = when(status.comparison.finished_at_s)
    return [*facts, f"The copies were last compared at {at} UTC, {outcome}."]


def _comparison_results(status: ClusterAnswer) -> set[str]:
    nodes = status.comparison.nodes if status.comparison else {}
    return {each.result for each in nodes.values()}


def _missing_backups(status: ClusterAnswer) -> Finding | None:
    wanted = ("backup", "backups are not configured")
    return next((each for each in status.findings if (each.name, each.message) == wanted), None)


def _is_risk_to_data(finding: Finding) -> bool:
    """Whether backups fail, or a failover would lose some writes (the check `writers`)."""
    return finding.name == "writers" or (finding.name, finding.status) == ("backup", "critical")


def _sentence(text: str) -> str:
    return f"{text[:1].upper()}{text[1:].rstrip('.')}."
