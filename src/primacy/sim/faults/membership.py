"""Faults that change the members of the store and the nodes eligible for the sync set.

The *target* is the record that lists the wanted voters and learners, towards which the store's
leader moves. These faults write it as `primacy node` does, but do not wait for one change before
the next. A *passive* node is one that the policy keeps out of the sync set.

A member is *admitted* once the others have accepted its disk, which its *incarnation* identifies.
For a simulated node, `node.member` is the host of its store member, and `node.member.member` the
running member, or None while it is down. `trace.sometimes` records that a run has reached a
situation.
"""

from collections.abc import Callable, Collection
from dataclasses import replace

import msgspec

from primacy.consensus.raft.node import Raft
from primacy.coordination.api import Put
from primacy.coordination.embedded.member import TARGET_KEY, StoreMember
from primacy.model import NodeId
from primacy.sim.faults.context import FaultContext

MEMBERSHIP_FAULTS: dict[str, float] = {
    "change-voters": 4,
    "interrupted-change": 4,
    "replace-voter": 1,
    "drain-node": 2,
    "crash-leader": 1,
    "crash-agent": 2,
    "crash-host": 1,
    "isolate-minority": 2,
    "late-peers": 1,
}
"""The fault mix of the seeds that are about membership."""

CHECKS_PER_LEASE = 100
OPERATOR_LOOKS_AFTER_S = 30.0


class MembershipFaults:
    def __init__(self, context: FaultContext) -> None:
        self._context = context
        # The number of targets written so far, and the encoded value of the latest.
        self._serial = 0
        self._value = b""
        self._is_replacing = self._is_healed = False
        self.kinds: dict[str, Callable[[NodeId], None]] = {
            "change-voters": self._change_voters,
            "interrupted-change": self._interrupt_change,
            "replace-voter": self._replace_voter,
            "drain-node": self._drain,
        }

    def heal(self) -> None:
        """Make every node an active voter again."""
        self._is_healed = True
        for name, node in self._context.nodes.items():
            if node.policy.passive:
                self._set_passive(name, frozenset())
        if self._serial and not self._is_replacing:
            self._want(self._context.names)
        if self._serial:
            self._context.after(OPERATOR_LOOKS_AFTER_S, self._empty_unwilling_disks)

    def _empty_unwilling_disks(self) -> None:
        """Wipe the members that cannot join again, as an operator would.

        A founding member that was removed before it saw any change joins only with an empty disk.
        """
        context = self._context
        leader = context.leader()
        member = None if leader is None else context.nodes[leader].member.member
        if member is None or (group := member.kv.membership) is None:
            return
        for name, node in context.nodes.items():
            own = node.member.member
            if name in group.members or own is None or not isinstance(own.raft, Raft):
                continue
            # It still believes in the initial configuration, of which it was a member.
            if own.raft.is_admitted and not own.raft.membership.is_stored:
                node.crash_agent()
                node.member.wipe()
                context.after(context.ttl_s, context.revive, name)

    def _change_voters(self, _name: NodeId) -> None:
        """Ask for a random set of voters, and make most of the other nodes learners."""
        names, rng = self._context.names, self._context.rng
        if not self._is_replacing:
            voters = rng.sample(names, rng.randint(1, len(names)))
            self._want(voters, [n for n in names if n not in voters and rng.random() < 0.7])

    def _interrupt_change(self, name: NodeId) -> None:
        """Cut the leader off at about the moment when it appends a configuration."""
        context = self._context

        def cut() -> None:
            if not self._is_healed and (leader := context.leader()) is not None:
                context.world.trace.sometimes("membership change interrupted")
                context.cut(context.both_ways(leader))

        self._change_voters(name)
        delay_s = context.rng.choice([0.0, context.ttl_s / 5 * context.rng.random()])
        self._when(lambda _: True, lambda: context.after(delay_s, cut))

    def _replace_voter(self, name: NodeId) -> None:
        """Wipe the disk of a voter, remove it, and add the empty disk under the same name.

        This takes three targets in turn: all nodes, all but `name` after the wipe, and all again.
        """
        context = self._context
        others = [each for each in context.names if each != name]

        def wipe() -> None:
            # A voter that was never admitted is as good as wiped, and two are too many.
            disks = {each: node.member.files for each, node in context.nodes.items()}
            if not self._is_healed and all(each in disks[each].hard.incarnations for each in disks):
                context.nodes[name].crash_agent()
                context.nodes[name].member.wipe()
                context.later(0.02, context.ttl_s, context.revive, name)
            self._change_to(others, add_again)

        def add_again() -> None:
            context.world.trace.sometimes("voter replaced")
            self._is_replacing = False
            self._want(context.names)

        if not self._is_replacing:
            self._is_replacing = True
            self._change_to(context.names, wipe)

    def _drain(self, name: NodeId) -> None:
        """Make one node passive. The agents learn of it at different times."""
        context = self._context
        if name in context.data and len(context.data) - 1 > context.nodes[name].policy.acks:
            context.world.trace.sometimes("node drained")
            for each in context.data:
                context.later(0.0, context.ttl_s, self._set_passive, each, frozenset({name}))

    def _set_passive(self, name: NodeId, passive: frozenset[NodeId]) -> None:
        node = self._context.nodes[name]
        node.set_policy(replace(node.policy, passive=frozenset() if self._is_healed else passive))

    def _want(self, voters: Collection[NodeId], learners: Collection[NodeId] = ()) -> None:
        """Queue a write of the target with these voters and learners."""
        self._serial += 1  # Tells this write apart from earlier ones that are still queued.
        target = {"voters": sorted(voters), "learners": sorted(learners), "serial": self._serial}
        self._value = msgspec.msgpack.encode(target)
        self._context.write(Put(TARGET_KEY, self._value))

    def _change_to(self, voters: list[NodeId], then: Callable[[], None]) -> None:
        """Ask for these voters, and call `then` once no other configuration is in effect.

        The leader may have begun another change just before it applied this target. That takes
        effect at once, and the loss of a disk could then cost it its majority.
        """

        def is_reached(member: StoreMember) -> bool:
            now = member.kv.membership
            if now is None or not isinstance(member.raft, Raft) or member.raft.membership != now:
                return False
            # `outgoing` has the old voters for as long as a change is in progress.
            return not now.outgoing and not now.learners and list(now.voters) == voters

        self._want(voters)
        self._when(is_reached, then)

    def _when(self, holds: Callable[[StoreMember], bool], then: Callable[[], None]) -> None:
        """Wait until a leader has applied the latest target and its state satisfies `holds`."""
        context = self._context
        leader = self._context.leader()
        member = None if leader is None else context.nodes[leader].member.member
        item = None if member is None else member.kv.get(TARGET_KEY)
        if member and item and item.value == self._value and holds(member):
            then()
        else:
            context.after(context.ttl_s / CHECKS_PER_LEASE, self._when, holds, then)
