"""Checks that a simulated cluster recovers by itself once all faults are repaired.

There must be one writable primary with its own durability record. Every other data node must be a
healthy replica in the sync set, and every voter that kept its disk must be up to date. The check
reads disks, connections and the store, not the nodes' own status.

`invariants.primary` is the store's primary record, and the *ledger* has the acknowledged writes and
each epoch's durability record. Each `_in_` method returns what is lacking there, or an empty
string.
"""

from collections.abc import Collection, Mapping

from primacy.cluster.policy import Policy
from primacy.coordination.embedded.member import StoreMember
from primacy.model import Incarnation, Member, NodeId
from primacy.sim.checks.invariants import Invariants
from primacy.sim.node import Node

STORE_LAG_MAX = 50
"""The number of revisions that a member may lag, to allow for those in flight."""


class LivenessCheck:
    """Poll `lacking` until it returns an empty string, which means the cluster has recovered."""

    def __init__(
        self,
        nodes: Mapping[NodeId, Node],
        policy: Policy,
        invariants: Invariants,
        *,
        spoiled: Collection[NodeId],
    ) -> None:
        self._nodes = nodes
        self._policy = policy
        self._invariants = invariants
        self._spoiled = spoiled
        """The voters that have lost their store disk."""
        self._end: tuple[NodeId, int] | None = None
        """The primary and its log's end at the last check, which the replicas must reach."""

    def lacking(self) -> str:
        """Describe what has not recovered yet, or return an empty string."""
        return self._in_store() or self._in_primary() or self._in_replicas()

    def check_whole(self) -> None:
        """Check, after recovery, that the logs agree and have every acknowledged write."""
        record = self._invariants.primary
        if record is None:
            return
        ledger = self._invariants.ledger
        primary = self._nodes[record.node].engine
        ledger.check_end(primary)
        for name in self._policy.data_nodes:
            files = self._nodes[name].engine.files
            end = min(len(files.log), len(primary.files.log))
            if files.log[:end] != primary.files.log[:end]:
                self._invariants.fail(
                    "replica-is-a-prefix",
                    f"{name} differs from {record.node} after all faults were healed",
                )

    def _in_store(self) -> str:
        members: dict[NodeId, StoreMember] = {}
        for name, node in self._nodes.items():
            member = node.member.member
            if member is None or not node.agent_process.is_running:
                return f"the agent of {name} is not running"
            if name in self._spoiled and not member.raft.is_admitted:
                continue  # A voter with a new disk stays excluded until an operator acts.
            members[name] = member
        leaders = [name for name, member in members.items() if member.is_ready_leader]
        if len(leaders) != 1:
            return f"the store is led by {leaders}"
        group = members[leaders[0]].kv.membership
        if group is not None and (group.outgoing or set(group.voters) != set(self._nodes)):
            return f"the store's members are still changing: {group}"
        newest = members[leaders[0]].kv.revision
        for name, member in members.items():
            if member.kv.revision < newest - STORE_LAG_MAX:
                return f"the store's member {name} is at {member.kv.revision} of {newest}"
        return ""

    def _in_primary(self) -> str:
        record = self._invariants.primary
        if record is None:
            return "there is no primary record"
        durability = self._invariants.ledger.durability.get(record.epoch)
        if durability is None:
            return f"{record.node} has no durability record for epoch {record.epoch}"
        node = self._nodes[record.node]
        if not node.engine.process.is_running or node.engine.is_read_only:
            return f"writes are disabled on {record.node}"
        clock = node.router_process.clock
        # The router passes clients on only while the deadline page is open for this epoch.
        if not node.page.passes(record.epoch, clock.local_s(self._invariants.world.now_s)):
            return f"the page of {record.node} is {node.page.state} for epoch {node.page.epoch}"
        others = [
            name for name in self._policy.led_by(record.node).ack_nodes if name != record.node
        ]
        wanted = {Member(name, self._incarnation(name)) for name in others}
        if self._policy.acks == 0:
            wanted = set()
        if durability.acks != self._policy.acks or set(durability.members) != wanted:
            return f"the durability record is {durability}"
        if node.engine.files.excluded:
            return f"{record.node} excludes {sorted(node.engine.files.excluded)}"
        return ""

    def _in_replicas(self) -> str:
        record = self._invariants.primary
        if record is None:
            return "there is no primary record"
        primary = self._nodes[record.node].engine
        # The primary keeps writing, so the replicas are compared with its log at the last check.
        asked, self._end = self._end, (record.node, primary.files.synced)
        if asked is None or asked[0] != record.node:
            return "the primary has just been found"
        for name in self._policy.data_nodes:
            engine = self._nodes[name].engine
            if name == record.node:
                continue
            upstreams = (record.node, self._policy.upstreams.get(name))
            if not engine.process.is_running or engine.receiver.upstream not in upstreams:
                return f"{name} does not follow {record.node}"
            if engine.receiver.observed().error or not engine.receiver.is_connected:
                return f"{name} is not receiving the log: {engine.receiver.observed().error}"
            if engine.files.applied < asked[1]:
                return f"{name} has applied {engine.files.applied} of {asked[1]}"
        return ""

    def _incarnation(self, name: NodeId) -> Incarnation:
        return self._nodes[name].engine.files.incarnation or Incarnation("")
