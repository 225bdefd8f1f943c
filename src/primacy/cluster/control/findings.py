"""The findings that the store's cluster records show, without I/O.

`primacy.health.doctor` adds those that need the configuration or other records.

`snapshot` holds the records as one reader saw them. Its `stores` are the statuses of the store's
members that answered, and `untrusted` the members with which TLS failed. Each `_of_...` function
yields the findings about one subject.

A cluster is *degraded* while writes wait for fewer replicas than the policy asks. `snapshot.policy`
is an operator's override of the durability policy, and `configured` the policy of the configuration
file.
"""

from collections.abc import Iterable, Iterator
from statistics import median

import msgspec

from primacy.cluster.control.answers import ObjectiveAnswer
from primacy.cluster.control.display import when
from primacy.cluster.control.diverged import diverged_answer, diverged_line
from primacy.cluster.control.left_behind import left_behind_findings, unreplicated_findings
from primacy.cluster.control.node_health import (
    HELD,
    is_reporting,
    is_seen_alive,
    node_problem,
    role,
)
from primacy.cluster.control.objectives import describe, measure
from primacy.cluster.control.status_snapshot import ClusterStatus
from primacy.cluster.retention import BEFORE_HORIZON
from primacy.cluster.view import StoreView
from primacy.codes import FindingCode
from primacy.model import Epoch, Finding, NodeId, Role, Severity
from primacy.replication.records import DivergedRecord
from primacy.replication.suspicion import BY_OPERATOR, CRASHED, SUSPECTED_DONOR
from primacy.runtime.features import STOP_AND_START

WRONG_CLOCK_S = 60.0
"""Far more than the age of a live node's status. `primacy doctor` measures smaller errors."""
CUT_OFF_REMEDY = (
    "Check this machine's connection to the hosts, or run `primacy status` on one of them. If the"
    " nodes are down, start them. On deployed hosts, `primacy deploy` also repairs them."
)


def cluster_findings(snapshot: ClusterStatus) -> list[Finding]:
    """List the findings, most urgent first."""
    return [
        *_of_cluster(snapshot),
        *_of_held_replica(snapshot),
        *unreplicated_findings(snapshot),
        *_of_nodes(snapshot),
        *_of_clocks(snapshot),
        *_of_policy(snapshot),
        *_of_durability(snapshot),
        *_of_requests(snapshot),
        *left_behind_findings(snapshot),
    ]


def objectives(snapshot: ClusterStatus) -> list[ObjectiveAnswer]:
    """Measure the configured recovery objectives."""
    silent_for_s = {
        node: snapshot.read_at_s - status.wall_s
        for node, status in snapshot.nodes.items()
        if not is_seen_alive(snapshot, node)
    }
    store = StoreView(
        primary=snapshot.primary,
        durability=snapshot.durability,
        nodes=snapshot.nodes,
        silent_for_s=silent_for_s,
    )
    return measure(snapshot.objectives, store, snapshot.history)


def _problem(
    code: str, name: str, status: Severity, message: str, remedy: str, node: NodeId | None = None
) -> Finding:
    """Make a finding that counts as a problem. `name` is the check under which it is listed."""
    return Finding(name, status, message, remedy, is_problem=True, code=code, node=node)


def _of_cluster(snapshot: ClusterStatus) -> Iterator[Finding]:
    if not snapshot.has_majority:
        remedy = _no_majority_remedy(snapshot)
        yield _problem(
            FindingCode.NO_MAJORITY, "availability", "critical", _no_majority(snapshot), remedy
        )
    elif snapshot.is_outdated:
        message = (
            "the cluster needs a stopped upgrade from its older release: a node of this release"
            " serves nothing until all have started with it"
        )
        yield _problem(
            FindingCode.UPGRADE_INCOMPLETE, "availability", "critical", message, STOP_AND_START
        )
    elif snapshot.primary is None and set(snapshot.members) - snapshot.witnesses:
        remedy = _no_primary_remedy(snapshot)
        yield _problem(
            FindingCode.NO_PRIMARY, "availability", "critical", _no_primary(snapshot), remedy
        )
    if snapshot.pause is not None:
        why = f" ({snapshot.pause.reason})" if snapshot.pause.reason else ""
        message = f"paused since {when(snapshot.pause.wall_s)}{why}: no failover until `resume`"
        yield _problem(
            FindingCode.PAUSED, "availability", "warning", message, "Run `primacy resume`."
        )
    if snapshot.durability is not None and snapshot.durability.is_degraded:
        yield _problem(
            FindingCode.DEGRADED,
            "durability",
            "warning",
            "degraded: no replica acknowledges, so new writes exist only on the primary",
            degraded_remedy(snapshot.durability.primary.node, has_primary=bool(snapshot.primary)),
        )


def _no_majority_remedy(snapshot: ClusterStatus) -> str:
    if snapshot.external_store:
        return f"Repair {snapshot.external_store}, or the network connection to it."
    if snapshot.untrusted and not snapshot.stores:
        return (
            "Use the cluster's current certificates on this host. If they have expired,"
            " `primacy deploy` renews them. If this directory is outdated, run"
            " `primacy config fetch`."
        )
    if not snapshot.stores:
        return CUT_OFF_REMEDY
    if snapshot.untrusted:
        return "Renew the certificates with `primacy deploy`, and start any missing node."
    if _is_first_start(snapshot):
        return "Start the missing nodes. If they run, open the ports between the hosts."
    return "Start or reconnect the missing nodes. If they are gone, see `primacy recover`."


def _no_primary_remedy(snapshot: ClusterStatus) -> str:
    if snapshot.pause:
        return "Run `primacy resume`."
    if snapshot.durability is not None and snapshot.durability.is_degraded:
        return degraded_remedy(snapshot.durability.primary.node, has_primary=False)
    if snapshot.durability is not None and any(it.unchecked for it in snapshot.nodes.values()):
        former = snapshot.durability.primary.node
        return (
            f"Start {former}, which has the result of a schema change that a replica may lack. If"
            f" it is gone for good, give that up with `primacy failover --accept-loss {former}`."
        )
    return "An election takes a few seconds. If this lasts, repair the nodes listed here."


def degraded_remedy(writer: str, *, has_primary: bool) -> str:
    """Say how to end a degradation, during which only `writer` has received the writes."""
    if has_primary:
        return "Start or repair a replica. Synchronous replication then resumes by itself."
    return (
        f"Start {writer}, which has the newest writes. If it is gone for good, give them up with"
        f" `primacy failover --accept-loss {writer}`."
    )


def _of_held_replica(snapshot: ClusterStatus) -> Iterator[Finding]:
    """Report the replica that stays stopped with the old version after a major upgrade.

    It is a problem only if another data node is lost and the primary is missing or unhealthy,
    because finishing the upgrade would let the replica stand in. Otherwise it is a reminder.
    """
    if (held := snapshot.held) is None or not snapshot.has_majority:
        return
    lost = [n for n in snapshot.members if n not in {held, *snapshot.stores, *snapshot.witnesses}]
    if lost and (snapshot.primary is None or node_problem(snapshot, snapshot.primary.node)):
        message = f"{held} {HELD}, so it cannot stand in for {_names(lost)}"
        remedy = f"Start {_names(lost)}, or run `primacy upgrade --finish`."
        yield _problem(FindingCode.HELD_REPLICA_NEEDED, "availability", "critical", message, remedy)
    else:
        remedy = "Run `primacy upgrade --finish`, or go back with `--rollback --accept-loss`."
        yield Finding("versions", "warning", f"{held} {HELD}", remedy)


def _of_nodes(snapshot: ClusterStatus) -> Iterator[Finding]:
    for node in snapshot.members:
        if found := node_problem(snapshot, node):
            status: Severity = "critical" if role(snapshot, node) is Role.PRIMARY else "warning"
            message = f"{node}: {found.description}"
            yield _problem(found.code, "availability", status, message, found.remedy, node)
        if is_reporting(snapshot, node):
            for each in snapshot.nodes[node].findings:
                message = f"{node}: {each.message}"
                yield msgspec.structs.replace(each, message=message, node=node)


def _of_clocks(snapshot: ClusterStatus) -> Iterator[Finding]:
    """Name a healthy node whose time differs from that of most. This host's clock breaks a tie."""
    times_s = {
        node: status.wall_s
        for node, status in snapshot.nodes.items()
        if is_seen_alive(snapshot, node) and node_problem(snapshot, node) is None
    }
    if snapshot.primary is None or len(times_s) < 2:
        return
    tie_breaker = [snapshot.read_at_s] if len(times_s) % 2 == 0 else []
    usual_s = median([*times_s.values(), *tie_breaker])
    for node, time_s in times_s.items():
        if abs(time_s - usual_s) > WRONG_CLOCK_S:
            yield _problem(
                FindingCode.CLOCK_WRONG,
                "clock-skew",
                "warning",
                f"{node}: its clock shows {when(time_s)}, but the time is {when(usual_s)}",
                f"Correct the clock of {node}, and run NTP on every host.",
                node,
            )


def _of_policy(snapshot: ClusterStatus) -> Iterator[Finding]:
    """Report that writes wait for some replicas, but for fewer than the policy asks."""
    record, policy = snapshot.durability, snapshot.policy or snapshot.configured
    if record and policy and policy.on_timeout == "degrade" and 0 < record.acks < policy.acks:
        message = f"degraded: writes wait for {record.acks} replica(s) instead of {policy.acks}"
        remedy = "Start or repair a replica. The number then rises by itself."
        yield _problem(FindingCode.DEGRADED, "durability", "warning", message, remedy)


def _of_diverged(record: DivergedRecord) -> Finding:
    """Report saved transactions, rows that were not compared, or replaced data."""
    answer = diverged_answer(record)
    dismiss = f"run `primacy diverged dismiss {record.ident}`"
    if not record.why_replaced:
        code, remedy = FindingCode.DIVERGED_SAVED, f"Reapply what you need, then {dismiss}."
    elif answer.is_uncompared:
        code = FindingCode.UNREPLICATED_CHANGE
        remedy = (
            "If the change numbered rows or computed values, check what applications have stored"
            f" about those rows. Then {dismiss}."
        )
    else:
        # These reasons do not point to a faulty disk.
        harmless = (BY_OPERATOR, CRASHED, SUSPECTED_DONOR, BEFORE_HORIZON.text)
        is_sound = any(each in record.why_replaced for each in harmless)
        first = "Save what you need" if is_sound else f"Check the disk of {record.node}"
        code = FindingCode.REPLACED_DATA_KEPT
        deletes = ", which deletes the kept files" if record.path else ""
        remedy = f"{first}. Then {dismiss}{deletes}."
    check = "database" if record.why_replaced else "errant-transactions"
    return _problem(code, check, "warning", diverged_line(answer), remedy, record.node)


def _of_durability(snapshot: ClusterStatus) -> Iterator[Finding]:
    """Report writes that may be lost or are at risk, and routers that cannot reach the primary."""
    last = snapshot.last  # The history record of the newest epoch.
    if last is not None and last.may_have_lost and not _is_settled(snapshot, last.epoch):
        yield _problem(
            FindingCode.WRITES_MAY_BE_LOST,
            "durability",
            "warning",
            f"epoch {last.epoch} may lack acknowledged writes, as the policy allows:"
            f" {last.may_have_lost}",
            "Start the former primary, which then saves them for `primacy diverged list`.",
        )
    # A missed RTO is either in the past or an outage that is already listed.
    for each in objectives(snapshot):
        if each.name == "rpo" and not each.is_met:
            remedy = "Start or repair the lagging replica, or reduce the write load."
            if each.target_s == 0 and snapshot.policy is not None:
                remedy = "Undo the override with `primacy durability reset`."
            yield _problem(FindingCode.RPO_MISSED, "objectives", "critical", describe(each), remedy)
    for message in snapshot.router_problems:
        remedy = "Check the network and the firewall between the two hosts."
        yield _problem(FindingCode.ROUTER_UNREACHABLE, "availability", "warning", message, remedy)
    yield from map(_of_diverged, snapshot.diverged)
    for node in snapshot.nodes.values():
        if node.unexpected_clients:
            yield _problem(
                FindingCode.UNEXPECTED_ACKNOWLEDGER,
                "durability",
                "warning",
                f"{node.node}: {_names(node.unexpected_clients)} acknowledged without being in the"
                " sync set and was disconnected",
                "Make that client read the log without acknowledging it; see"
                " docs/topics/mariadb.md#unexpected-acknowledgers.",
                node.node,
            )


def _of_requests(snapshot: ClusterStatus) -> Iterator[Finding]:
    remedy = "Wait until the request has finished or timed out."
    if snapshot.switchover is not None:
        target = snapshot.switchover.target or "the best replica"
        message = f"a switchover to {target} is under way"
        yield _problem(FindingCode.SWITCHOVER_PENDING, "availability", "warning", message, remedy)
    if snapshot.failover is not None:
        message = f"a failover that accepts the loss of {_names(snapshot.failover.accept_loss)}"
        yield _problem(FindingCode.FAILOVER_PENDING, "availability", "warning", message, remedy)


def _is_settled(snapshot: ClusterStatus, epoch: Epoch) -> bool:
    """Whether the former primary has rejoined.

    By then its diverged transactions have been saved, and are reported separately.
    """
    former = None if snapshot.former is None else snapshot.nodes.get(snapshot.former)
    return former is not None and former.following_epoch >= epoch


def _is_first_start(snapshot: ClusterStatus) -> bool:
    """Whether members of the store answer, but none has ever seen an election."""
    return bool(snapshot.stores) and not any(each.term for each in snapshot.stores.values())


def _no_majority(snapshot: ClusterStatus) -> str:
    if snapshot.external_store:
        return f"{snapshot.external_store} does not answer. Writes stop when the lease expires"
    if snapshot.untrusted and not snapshot.stores:
        return f"the state of the cluster is unknown: {min(snapshot.untrusted.values())}"
    if not snapshot.stores:
        return "no node answers. This machine may be cut off from a cluster that is working"
    missing = _names(node for node in snapshot.members if node not in snapshot.stores)
    count = f"{len(snapshot.stores)} of {len(snapshot.members)} members answer"
    if missing and _is_first_start(snapshot):
        return f"a first start needs all nodes; waiting for {missing}"
    if len(snapshot.stores) > len(snapshot.members) // 2:
        cause = (
            f"the store has no working leader, although {count}."
            " Check the network between them, and look for `store-sync-slow` in their logs"
        )
    else:
        cause = (
            f"the store has no majority: {count}, and without one writes stop."
            f" Start or reconnect {missing}"
        )
    source = f". The status is from {snapshot.source} and may be stale" if snapshot.source else ""
    return cause + source


def _no_primary(snapshot: ClusterStatus) -> str:
    record = snapshot.durability
    why = "`primacy why` shows what each node is waiting for"
    # Nodes that are waiting for the same thing are listed once.
    waiting = {
        each.doing: each.node
        for each in snapshot.nodes.values()
        if each.doing and is_reporting(snapshot, each.node)
    }
    why = "".join(f"{node}: {doing}. " for doing, node in waiting.items()) + why
    if record is None or not record.is_degraded:
        return f"there is no primary now. {why}"
    return (
        f"there is no primary now. {record.primary.node} was running without synchronous replicas,"
        f" so only it is known to have every write. {why}"
    )


def _names(nodes: Iterable[str]) -> str:
    return ", ".join(nodes)
