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
"""The relative weight of each fault in the runs that test membership.

The first four are defined here, and the others in other modules.
"""

CHECKS_PER_LEASE = 100
"""How often `_when` tests its condition in the time of one lease."""
OPERATOR_LOOKS_AFTER_S = 30.0
"""How long after `heal` the simulated operator wipes the members that have not rejoined."""


class MembershipFaults:
    def __init__(self, context: FaultContext) -> None:
        self._context = context
        # The number of targets written so far, and the encoded value of the latest.
        self._serial = 0
        self._value = b""
        # While `_replace_voter` is in progress, no other fault writes a target. `_is_healed` says
        # that the run's faults have ended, so steps that are still scheduled must do no harm.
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
        # A serial of 0 means that the members were never changed. A replacement in progress ends by
        # asking for all nodes itself.
        if self._serial and not self._is_replacing:
            self._want(self._context.names)
        if self._serial:
            self._context.after(OPERATOR_LOOKS_AFTER_S, self._empty_unwilling_disks)

    def _empty_unwilling_disks(self) -> None:
        """Wipe the members that cannot join again, as an operator would.

        A member of the initial configuration may be removed before any later configuration has
        reached it. It can then rejoin only with an empty disk.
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
            # The leader's configuration lacks this member, but the member still goes by the initial
            # one, in which it was admitted. `is_stored` is true only of a configuration from the
            # log.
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
        # The delay starts as soon as a leader has applied the new target.
        self._when(lambda _: True, lambda: context.after(delay_s, cut))

    def _replace_voter(self, name: NodeId) -> None:
        """Wipe the disk of a voter, remove it, and add the empty disk under the same name.

        This takes three targets in turn: all nodes, all but `name` after the wipe, and all again.
        """
        context = self._context
        others = [each for each in context.names if each != name]

        def wipe() -> None:
            # A member records its admission by listing itself in `hard.incarnations`, on its disk.
            # One that was never admitted cannot vote, just like a wiped one, and the group may not
            # survive two of those. So the wipe happens only if all have been admitted.
            disks = {each: node.member.files for each, node in context.nodes.items()}
            if not self._is_healed and all(each in disks[each].hard.incarnations for each in disks):
                context.nodes[name].crash_agent()
                context.nodes[name].member.wipe()
                # Start the agent again after a random delay between 0.02 s and one lease.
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
        # The remaining data nodes must suffice for a primary and `acks` replicas.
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

        The leader may have begun another change just before it applied this target. Raft uses a
        configuration as soon as it is appended, so a wipe could then cost the leader its majority.
        The latest one in its log must therefore equal the one that its store has applied.
        """

        def is_reached(member: StoreMember) -> bool:
            applied, raft = member.kv.membership, member.raft
            if applied is None or not isinstance(raft, Raft) or raft.membership != applied:
                return False
            # `outgoing` has the old voters for as long as a change is in progress.
            return not applied.outgoing and not applied.learners and list(applied.voters) == voters

        self._want(voters)
        self._when(is_reached, then)

    def _when(self, holds: Callable[[StoreMember], bool], then: Callable[[], None]) -> None:
        """Call `then` once a leader has applied the latest target and satisfies `holds`."""
        context = self._context
        leader = self._context.leader()
        member = None if leader is None else context.nodes[leader].member.member
        item = None if member is None else member.kv.get(TARGET_KEY)
        if member and item and item.value == self._value and holds(member):
            then()
        else:
            context.after(context.ttl_s / CHECKS_PER_LEASE, self._when, holds, then)
