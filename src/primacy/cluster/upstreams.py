"""Chooses the node that a replica replicates from: the primary or another replica. No I/O.

Members of the sync set always replicate from the primary. A cascading replica stays out of the sync
set unless too few other nodes can acknowledge. Nodes decide independently, so the replication
protocol refuses temporary cycles and the replica retries. Without such a configuration, a replica
follows another only to avoid being cloned from wrong data (`_holder_of_earlier_log`).

    upstreams = {d: c}    a --> b          c down:  a --> b    b and c down:
                          a --> c --> d             a --> d    a --> d, acknowledging

`policy.upstreams` maps each *cascading* replica to the replica that it is configured to follow,
here d to c. An arrow is the flow of the log from the primary a. `policy.ack_nodes` are the nodes
that are normally eligible for the sync set, and the *passive* ones never are.
"""

import math
from collections.abc import Mapping

from primacy.cluster.policy import Policy
from primacy.cluster.view import View, is_silent
from primacy.engines.api import Replication
from primacy.model import NodeId
from primacy.replication import topology
from primacy.replication.records import NodeStatus, PrimaryRecord
from primacy.replication.topology import Attachment, Replica, Shape, TopologyPolicy

UNSERVED_AFTER_S = 1.0
"""How long replication may be down before another upstream is tried, whatever the store shows."""

UNSERVED_AFTER_MAX_S = 16.0
"""That time doubles whenever an upstream has failed to serve, since it may only be slow."""

PASSED_OVER_S = 30.0
"""How long to avoid an upstream that failed. Each retry can cost the time above."""


def upstream_of(view: View, policy: Policy, record: PrimaryRecord) -> Attachment:
    """Return this node's upstream and the reason for choosing it."""
    if (holder := _holder_of_earlier_log(view, policy, record)) is not None:
        reason = f"{record.node} lacks the log that this node needs, and its data is wrong"
        return Attachment(node=view.node, upstream=holder, reason=reason)
    if not policy.upstreams:
        return Attachment(node=view.node, upstream=record.node, reason="it leads")
    if view.engine.checks is not None and view.engine.checks.needs_primary:
        reason = "a check of a schema change has to come from the primary itself"
        return Attachment(node=view.node, upstream=record.node, reason=reason)
    counted = ack_nodes(view, policy)
    replicas = [
        Replica(
            node=node,
            serves=_serves(view, policy, record, node),
            is_member=node in counted or _is_named(view, node),
        )
        for node in policy.data_nodes
        if node != record.node
    ]
    wanted = TopologyPolicy(shape=Shape.CASCADE, preferred=policy.upstreams)
    return topology.plan(record.node, replicas, wanted)[view.node]


def _holder_of_earlier_log(view: View, policy: Policy, record: PrimaryRecord) -> NodeId | None:
    """Return a replica from which to fetch the log that a primary with wrong data lacks.

    A clone's log begins at its copy, so a node that is further behind cannot follow it. Such a node
    is normally cloned, but here that could replace the last intact data. It therefore tries each
    replica first, and follows one that has the log until it has reached the primary's epoch.
    """
    store = view.store
    if record.node not in view.lacking_log or view.engine.applied.epoch >= record.epoch:
        return None
    if not store.is_wrong(record.node) or store.is_wrong(view.node) or _is_named(view, view.node):
        return None
    candidates = (
        node
        for node in policy.data_nodes
        if node not in (view.node, record.node, *view.lacking_log, *policy.delayed)
        and _has_log_to_serve(view, policy, record, node)
    )
    return next(candidates, None)


def ack_nodes(view: View, policy: Policy) -> tuple[NodeId, ...]:
    """Return the nodes eligible for the sync set, adding cascading ones if too few are healthy."""
    elected = view.store.primary
    if elected is not None:
        policy = policy.led_by(elected.node)
    if not policy.upstreams:
        return policy.ack_nodes
    usable = [
        node
        for node in policy.ack_nodes
        if elected is not None and node != elected.node and _is_direct(view, policy, node)
    ]
    if len(usable) >= policy.acks:
        return policy.ack_nodes
    eligible = {
        *policy.ack_nodes,
        *(policy.upstreams.keys() - policy.never_promote - policy.passive),
    }
    return tuple(node for node in policy.data_nodes if node in eligible)


def follows(policy: Policy, record: PrimaryRecord, status: NodeStatus) -> bool:
    """Whether the node replicates the current epoch, directly or through another replica."""
    is_cascaded = status.node in policy.upstreams and status.upstream is not None
    return status.following_epoch == record.epoch and (
        status.upstream == record.node or is_cascaded
    )


def _is_direct(view: View, policy: Policy, node: NodeId) -> bool:
    """Whether the node is a usable direct replica, tolerating a brief interruption."""
    unfit_s = view.store.unfit_for_s.get(node, 0.0)
    is_known = node in view.store.nodes and not is_silent(view, policy, node)
    is_fit = is_known and unfit_s < policy.member_out_after_s
    return is_fit and not _is_about_to_stop(view, node) and _is_caught_up(view, policy, node)


def _is_about_to_stop(view: View, node: NodeId) -> bool:
    """Whether a task will stop the node's server as soon as enough other nodes acknowledge."""
    task = view.store.tasks.get(node)
    return task is not None and task.kind != "restart-agent"


def _is_caught_up(view: View, policy: Policy, node: NodeId) -> bool:
    """Whether the node acknowledges, or has caught up far enough to join the sync set."""
    status = view.store.nodes[node]
    elected = view.store.primary
    primary = None if elected is None else view.store.nodes.get(elected.node)
    if primary is None or (status.acknowledges and _is_named(view, node)):
        return True
    return primary.received.sequence - status.applied.sequence <= policy.join_lag_max


def _is_named(view: View, node: NodeId) -> bool:
    """Whether the durability record has the node's present data in the sync set."""
    status = view.store.nodes.get(node)
    durability = view.store.durability
    known = None if status is None else status.incarnation
    incarnation = view.incarnation if node == view.node else known
    return durability is not None and durability.names(node, incarnation)


def _serves(view: View, policy: Policy, record: PrimaryRecord, node: NodeId) -> bool:
    """Whether another replica could use `node` as its upstream now."""
    return node not in view.passed_over and _has_log_to_serve(view, policy, record, node)


def _has_log_to_serve(view: View, policy: Policy, record: PrimaryRecord, node: NodeId) -> bool:
    """Whether `node` reports that it replicates the current epoch."""
    status = view.store.nodes.get(node)
    return (
        status is not None
        and status.is_healthy_replica
        and status.following_epoch == record.epoch
        and not is_silent(view, policy, node)
    )


class FailedUpstreams:
    """Tracks upstreams that recently failed to serve this node.

    The link between two nodes can fail while both look healthy in the store.
    """

    def __init__(self) -> None:
        self._unserved: tuple[NodeId, float] | None = None
        """The upstream that is not delivering, and since when."""
        self._failed_at_s: dict[NodeId, float] = {}
        self._purged_at_s: dict[NodeId, float] = {}
        self._diverged_at_s: dict[NodeId, float] = {}
        self._patience_s: dict[NodeId, float] = {}
        """How long each upstream may deliver nothing, if that is no longer `UNSERVED_AFTER_S`."""

    def observe(self, replication: Replication, now_s: float) -> None:
        """Count the upstream as failed if it delivers nothing for too long or lacks the log."""
        upstream = replication.upstream
        if upstream is None or replication.is_receiving:
            self._unserved = None
            return
        if replication.is_purged:
            self._purged_at_s[upstream] = now_s
        if replication.is_diverged:
            self._diverged_at_s[upstream] = now_s
        if self._unserved is None or self._unserved[0] != upstream:
            self._unserved = upstream, now_s
        since_s, patience_s = self._unserved[1], self._patience_s.get(upstream, UNSERVED_AFTER_S)
        # It has already been counted as failed during this outage.
        has_failed = self._failed_at_s.get(upstream, -math.inf) >= since_s
        if has_failed or replication.is_purged or now_s - since_s >= patience_s:
            self._failed_at_s[upstream] = now_s
            if not has_failed:
                self._patience_s[upstream] = min(2 * patience_s, UNSERVED_AFTER_MAX_S)

    def passed_over(self, nodes: Mapping[NodeId, NodeStatus], now_s: float) -> frozenset[NodeId]:
        """Return the upstreams to avoid.

        One that reports itself unhealthy is forgotten, so that it is retried as soon as it
        recovers.
        """
        for node in [each for each in self._failed_at_s if not _reports_healthy(nodes, each)]:
            del self._failed_at_s[node]
            self._patience_s.pop(node, None)
        recent = (each for each, at_s in self._failed_at_s.items() if now_s - at_s < PASSED_OVER_S)
        return frozenset(recent)

    def lacking_log(self, primary: PrimaryRecord | None, now_s: float) -> frozenset[NodeId]:
        """Return the upstreams that have recently been unable to send the log that was needed.

        The primary also counts if it has taken this node to be diverged, because a new clone of
        MariaDB says that of a node that is merely behind. Trying a replica does no harm to a node
        that has really diverged, since no engine attaches such a node to any upstream.
        """
        refusals = list(self._purged_at_s.items())
        if primary is not None and primary.node in self._diverged_at_s:
            refusals.append((primary.node, self._diverged_at_s[primary.node]))
        return frozenset(node for node, at_s in refusals if now_s - at_s < PASSED_OVER_S)


def _reports_healthy(nodes: Mapping[NodeId, NodeStatus], node: NodeId) -> bool:
    return node in nodes and nodes[node].is_healthy_replica
