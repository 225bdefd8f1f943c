"""Decides what to do next about programs that a package update has replaced. No I/O.

The agent that takes the step and the check that explains a wait both call `next_step`. Hosts are
updated at different times, so each step concerns one node and is chosen afresh.

A *series* is a major version of the database. A node's `replacement` describes the new programs,
and is *settled* once their files have stopped changing. The `ack_nodes` of a policy are those that
count for durability, including the primary.
"""

from collections.abc import Iterator

import msgspec

from primacy.cluster.control.health import health_problems
from primacy.cluster.control.node_health import is_reporting, node_problem
from primacy.cluster.control.status_snapshot import ClusterStatus
from primacy.cluster.left_behind import lasting, left_behind, named, remedies
from primacy.cluster.policy import DEGRADE_ADVICE, Policy
from primacy.cluster.view import StoreView
from primacy.model import NodeId
from primacy.node.policy import policy as configured_policy
from primacy.operations.evidence import Evidence
from primacy.operations.membership.change import JOB_GROUP
from primacy.replication.records import NodeStatus
from primacy.replication.upgrade import numbers_of, series_of
from primacy.verification.records import JOB_KIND as COMPARISON

UPDATE_GROUP = "update"
"""It is not the group of node changes, so that a failed update never holds up a repair."""
UNDER_WAY = "Wait: the cluster restarts its servers by itself, beginning with the replicas."
"""The remedy while the update needs nobody."""


class UpdateStep(msgspec.Struct, frozen=True, kw_only=True):
    """The restart of a replica, or with `successor` the switchover away from the primary."""

    node: NodeId
    version: str
    bin_dir: str
    successor: NodeId | None = None


class Wait(msgspec.Struct, frozen=True):
    reason: str
    remedy: str


def is_minor_update(status: NodeStatus) -> bool:
    """Whether the running server's programs have been replaced, within its major version.

    `status.replacement` describes such programs. A downgrade does not count.
    """
    running, installed = status.version, status.installed_version
    if status.replacement is None or series_of(installed) != series_of(running):
        return False
    return numbers_of(installed) >= numbers_of(running)


def next_step(evidence: Evidence) -> UpdateStep | Wait | None:
    """Return the next step, the reason to wait, or None if no server has a minor update to take.

    The replicas restart first. The primary then hands over to an updated replica, and restarts as a
    replica in a later step.
    """
    snapshot = evidence.status
    due = [
        snapshot.nodes[node]
        for node in evidence.config.data_nodes
        if is_reporting(snapshot, node) and is_minor_update(snapshot.nodes[node])
    ]
    if not due:
        return None
    if wait := next(_waits_for_others(evidence), None):
        return wait
    if (problems := unhealthy(evidence)) or snapshot.primary is None:
        return Wait(problems[0], "Repair that first. The update then continues by itself.")
    policy = _policy(evidence).led_by(snapshot.primary.node)
    # A replica that serves others goes after them, so that none has to follow a newer version.
    upstreams = {each.upstream for each in due}
    primary = snapshot.primary.node
    status = min(due, key=lambda each: (each.node == primary, each.node in upstreams, each.node))
    if wait := _would_block(evidence, policy, status.node):
        return wait
    if status.replacement is None or not status.replacement.is_settled:
        return Wait(f"the files on {status.node} have only just changed", UNDER_WAY)
    if any(each.node == status.node and each.start_problems for each in evidence.vitals):
        return Wait(f"{status.node} could not start again", "Repair that first.")
    successor = _successor(snapshot, policy, status) if status.node == primary else None
    if isinstance(successor, Wait):
        return successor
    return UpdateStep(
        node=status.node,
        version=status.installed_version,
        bin_dir=status.replacement.bin_dir,
        successor=successor,
    )


def unhealthy(evidence: Evidence) -> list[str]:
    """List what keeps the cluster from sparing a server. A witness has none, and may be down."""
    snapshot, config = evidence.status, evidence.config
    problems = [
        f"{node} is not healthy ({problem.description})"
        for node in config.data_nodes
        if (problem := node_problem(snapshot, node))
    ]
    view = StoreView(primary=snapshot.primary, durability=snapshot.durability, nodes=snapshot.nodes)
    policy = _policy(evidence)
    if snapshot.primary is not None:
        policy = policy.led_by(snapshot.primary.node)
    expected = policy.ack_nodes if policy.acks else ()
    return problems or health_problems(view, config.data_nodes, expected, config.ack_sites)


def _policy(evidence: Evidence) -> Policy:
    """Return the configured policy, with any durability that is set in the store in its place."""
    return configured_policy(evidence.config).under(evidence.status.policy)


def _waits_for_others(evidence: Evidence) -> Iterator[Wait]:
    """Yield the jobs and the states of the cluster that go before an update."""
    for job in sorted(evidence.jobs, key=lambda job: job.group != UPDATE_GROUP):
        if job.kind == COMPARISON and job.params.get("is_background"):
            continue  # It may take hours, and outlasts restarts and switchovers.
        name = f"job {job.id} ({job.title})"
        if job.state == "running":
            remedy = "Wait for it to end, or see `primacy jobs`."
            yield Wait(f"{name} is running", UNDER_WAY if job.group == UPDATE_GROUP else remedy)
        elif job.group in (UPDATE_GROUP, JOB_GROUP):
            remedy = f"Remove the cause and run `primacy jobs resume {job.id}`."
            yield Wait(f"{name} has failed", remedy)
    if evidence.status.pause is not None:
        yield Wait("the cluster is paused", "Run `primacy resume`.")
    # A replica is still held on the old version, for a rollback.
    if evidence.status.held is not None:
        yield Wait("a major upgrade is unfinished", "Run `primacy upgrade --finish`.")


def _would_block(evidence: Evidence, policy: Policy, node: NodeId) -> Wait | None:
    """Return a reason to wait if writes would stop while `node` restarts."""
    if list(evidence.config.candidates) == [node]:
        reason = f"no other node can be primary, so writes would stop while {node} restarts"
        return Wait(reason, restart_by_hand(evidence, node))
    # Neither the primary nor the restarting node can acknowledge.
    left = max(0, len(policy.ack_nodes) - 2)
    if node in policy.ack_nodes and policy.acks > left and policy.on_timeout == "block":
        return Wait(
            f"writes need {policy.acks} acknowledgement(s), and would stop while {node} restarts",
            f"To let them go on, {DEGRADE_ADVICE}",
        )
    return None


def restart_by_hand(evidence: Evidence, node: NodeId) -> str:
    """The remedy for a primary that no other node can relieve."""
    unit = f"primacy-{evidence.config.cluster.name}-{node}-guard"
    return f"At a quiet time, stop and start the node. With systemd: `systemctl restart {unit}`."


def _successor(snapshot: ClusterStatus, policy: Policy, primary: NodeStatus) -> NodeId | Wait:
    """Return the updated replica that should take over, or the reason to wait for one.

    A switchover must leave nothing behind, that is, no object that only the primary has.
    """
    cascading = policy.upstreams.keys() - policy.ack_nodes
    barred = {primary.node, *policy.never_promote, *cascading}
    updated = [
        node
        for node in policy.data_nodes
        if node not in barred
        and snapshot.nodes[node].replacement is None
        and series_of(snapshot.nodes[node].version) == series_of(primary.version)
        and numbers_of(snapshot.nodes[node].version) >= numbers_of(primary.installed_version)
    ]
    if not updated:
        return Wait(
            f"no replica that could take over runs version {primary.installed_version} yet",
            "Install the update on the other hosts.",
        )
    losses = {
        node: lasting(left_behind(snapshot.nodes, snapshot.suspects, primary.node, node))
        for node in updated
    }
    best = min(updated, key=lambda node: (len(losses[node]), -policy.weight(node), node))
    if lost := losses[best]:
        return Wait(
            f"a switchover would leave behind {named(each.what for each in lost)}",
            f"{remedies(lost)} To accept the loss once, run `primacy switchover --force --to"
            f" {best}`.",
        )
    return best
