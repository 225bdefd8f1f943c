"""Mutants of membership changes: the mistakes that Raft implementations are known for."""

from dataclasses import replace

import msgspec

from primacy.consensus.membership import Membership
from primacy.consensus.raft.admission import Admission
from primacy.consensus.raft.core import Core
from primacy.consensus.raft.reconfiguration import Reconfiguration
from primacy.consensus.raft.replication import Replication
from primacy.sim.store.member_host import SeenRaft


def raft_with(part, mutant):
    class Mutated(SeenRaft):
        def __init__(self, *arguments, **more):
            super().__init__(*arguments, **more)
            getattr(self, part).__class__ = mutant

    return Mutated


class SkipsJointConsensus(Reconfiguration):
    def _append(self, voters, learners, *, outgoing=(), new=None):
        super()._append(voters, learners, new=new)


class OverlapsChanges(Reconfiguration):
    def _may_change(self):
        return True


class CommitsByNewVotersOnly(Replication):
    def quorum(self, membership):
        return Membership(membership.voters)

    def advance_commit(self):
        genuine = self._core.membership
        self._core.membership = self.quorum(genuine)
        super().advance_commit()
        self._core.membership = genuine


class CountsLearners(CommitsByNewVotersOnly):
    def quorum(self, membership):
        return Membership(membership.voters + membership.learners, (), membership.outgoing)


class KeepsTruncatedConfiguration(Core):
    def _drop_memberships_from(self, index):
        return


class IgnoresConfigurationOfSnapshot(Core):
    def _restore_membership(self, index, membership):
        super()._restore_membership(index, self.membership)


class AdmitsAnyDisk(Admission):
    def _is_addressed_here(self, sender, message):
        own = msgspec.structs.replace(message, to_incarnation=self._core.incarnation)
        return super()._is_addressed_here(sender, own)


class RestartsWithInitialVoters(SeenRaft):
    def __init__(self, node, voters, timing, restored, *arguments, **more):
        restored = replace(restored, membership=None)
        super().__init__(node, voters, timing, restored, *arguments, **more)


RAFTS = {
    "no-joint-consensus": raft_with("_reconfiguration", SkipsJointConsensus),
    "overlapping-changes": raft_with("_reconfiguration", OverlapsChanges),
    "outgoing-voters-ignored": raft_with("_replication", CommitsByNewVotersOnly),
    "learners-counted": raft_with("_replication", CountsLearners),
    "truncated-configuration-kept": raft_with("_core", KeepsTruncatedConfiguration),
    "snapshot-configuration-ignored": raft_with("_core", IgnoresConfigurationOfSnapshot),
    "restart-with-initial-voters": RestartsWithInitialVoters,
    "empty-disk-takes-old-place": raft_with("_admission", AdmitsAnyDisk),
}
