"""The leader's side of a membership change, by joint consensus.

A group starts with the members in the configuration file. The first change stores that
configuration in the log. From then on the log and the snapshots decide, and the file supplies only
addresses.

The leader reads the wanted voters and learners from the key `cluster/membership/target` and
approaches them in steps:

1. It sends `Invite` to each missing node, which answers `Join` with its incarnation.
2. It appends a configuration with that disk as a learner. Its heartbeats name the disk, which
   admits it.
3. When the new voters have caught up and a majority of them responds, it appends a joint
   configuration. Elections, commits and reads now need majorities of both the old and the new
   voters.
4. When that is committed, it appends the new configuration. If it is no longer a voter, it hands
   over after the commit.

A configuration applies as soon as it is appended, and truncation restores the previous one. The
next is appended only after it, and an entry of the leader's term, are committed.

A member's configuration may be out of date. It therefore follows any leader and answers any
candidate, even as a learner, and it may campaign until its own removal is committed. The leader or
candidate counts only the disks that its own configuration names. Replacing a disk is a removal
followed by an addition.
"""

from collections.abc import Iterable

from primacy.consensus.membership import Membership, Target
from primacy.consensus.raft.core import Core
from primacy.consensus.raft.election import Election
from primacy.consensus.raft.messages import Invite
from primacy.consensus.raft.replication import Replication
from primacy.model import NodeId


class Reconfiguration:
    """Moves the configuration towards `target`. Call its methods only on a leader."""

    def __init__(self, core: Core, replication: Replication, election: Election) -> None:
        self._core = core
        self._replication = replication
        self._election = election
        self._due_s = 0.0
        self._caught_up_index = 0
        """The commit index one heartbeat ago. A learner that has it counts as caught up."""
        self.target: Target | None = None

    def advance(self) -> None:
        """Take the next step, if one is possible. Acts at most once per heartbeat interval."""
        core, current = self._core, self._core.membership
        if core.now_s < self._due_s or not self._may_change():
            return
        self._due_s = core.now_s + core.timing.heartbeat_s
        if current.outgoing:
            self._append(current.voters, current.learners)
        elif core.node not in current.voters:
            self._election.leave_to_another()
        elif self.target is not None:
            self._approach(self.target)
        self._caught_up_index = core.commit_index

    def on_join(self, sender: NodeId, incarnation: str) -> None:
        """Add an invited node as a learner. A learner that has lost its disk is dropped first."""
        current = self._core.membership
        if not self._is_settled():
            return
        if sender in self._missing_nodes():
            self._append(current.voters, (*current.learners, sender), new={sender: incarnation})
        elif sender in current.learners and current.incarnations[sender] != incarnation:
            self._append(current.voters, set(current.learners) - {sender})

    def _may_change(self) -> bool:
        core = self._core
        needed_index = max(core.membership_index, self._replication.term_start_index)
        return core.commit_index >= needed_index and self._election.transfer_to is None

    def _is_settled(self) -> bool:
        """Whether the configuration is stored, committed, not joint, and has this leader."""
        current = self._core.membership
        is_member = self._core.node in current.voters
        return current.is_stored and not current.outgoing and is_member and self._may_change()

    def _missing_nodes(self) -> list[NodeId]:
        target_nodes = () if self.target is None else (*self.target.voters, *self.target.learners)
        return sorted(set(target_nodes) - set(self._core.membership.members))

    def _approach(self, target: Target) -> None:
        """Take one step: store the initial configuration, drop learners, or change the voters.

        Missing nodes are invited meanwhile, and `on_join` adds them.
        """
        core, current = self._core, self._core.membership
        if not current.is_stored:
            disks = core.incarnations | {core.node: core.incarnation}
            self._append(current.voters, disks.keys() & current.learners, new=disks)
            return
        for node in self._missing_nodes():
            core.send(node, Invite(core.term, core.incarnation))
        target_nodes = {*target.voters, *target.learners}
        if not target_nodes.issuperset(current.learners):
            self._append(current.voters, target_nodes.intersection(current.learners))
        elif set(target.voters) != set(current.voters) and self._are_ready(target.voters):
            learners = target_nodes.intersection(current.members).difference(target.voters)
            self._append(target.voters, learners, outgoing=current.voters)

    def _are_ready(self, voters: tuple[NodeId, ...]) -> bool:
        """Whether all promoted learners, and a majority of `voters`, respond and have caught up."""
        core = self._core
        needed_index = max(self._caught_up_index, core.membership_index)
        since_s = core.now_s - core.timing.election_timeout_min_s
        ready_nodes = {core.node} | {
            peer
            for peer, progress in core.progress.items()
            if progress.match_index >= needed_index and progress.heard_at_s >= since_s
        }
        promoted_nodes = set(voters) - set(core.membership.voters)
        return promoted_nodes <= ready_nodes and Membership(voters).is_quorum(ready_nodes)

    def _append(
        self,
        voters: Iterable[NodeId],
        learners: Iterable[NodeId],
        *,
        outgoing: tuple[NodeId, ...] = (),
        new: dict[NodeId, str] | None = None,
    ) -> None:
        """Append a configuration that names each member's disk. `new` adds to the known disks."""
        names = Membership(tuple(sorted(set(voters))), tuple(sorted(learners)), outgoing)
        known_disks = self._core.membership.incarnations | (new or {})
        disks = {node: known_disks.get(node, "unknown") for node in names.members}
        self._replication.configure(Membership(names.voters, names.learners, outgoing, disks))
