"""Mutants of the store that misjudge what is durable, committed or already answered."""

from collections.abc import Iterator
from typing import Any  # Arguments that are passed through as they came.

import msgspec

from primacy.consensus.machine import Effect, Event, SnapshotReceived
from primacy.consensus.raft.core import Core
from primacy.consensus.raft.election import Election
from primacy.consensus.raft.messages import Heartbeat, Message, VoteRequest
from primacy.consensus.raft.replication import Replication
from primacy.coordination.api import LeaseId
from primacy.coordination.embedded.commands import Outcome, Write
from primacy.coordination.embedded.leases import LeaseTable
from primacy.coordination.embedded.member import StoreMember
from primacy.coordination.embedded.sessions import SessionRecord, Sessions
from primacy.model import LogIndex, NodeId, Term
from primacy.sim.store.member_host import SeenRaft

# ---- Durability


class AppliesUnsynced(Core):
    """Applies committed entries before they are durable on this member's disk."""

    def apply_committed(self) -> None:
        stable_index, self.stable_index = self.stable_index, self.log.last_index
        super().apply_committed()
        self.stable_index = stable_index


class RaftThatAppliesUnsynced(SeenRaft):
    def step(self, now_s: float, event: Event[Message]) -> list[Effect[Message]]:
        self._core.__class__ = AppliesUnsynced
        return super().step(now_s, event)


class TrustsReplacedEntries(Core):
    """Treats new entries as durable because the entries they replace were."""

    def _void_stability_from(self, index: int) -> None:
        return


class RaftThatTrustsReplacedEntries(SeenRaft):
    def step(self, now_s: float, event: Event[Message]) -> list[Effect[Message]]:
        self._core.__class__ = TrustsReplacedEntries
        return super().step(now_s, event)


class RaftThatForgetsItsInstall(SeenRaft):
    """Does not reset the log after a crash that interrupted the installation of a snapshot."""

    def __init__(self, *arguments: Any, **more: Any) -> None:
        super().__init__(*arguments, **more)
        self._core._unsaved_snapshot = None  # noqa: SLF001 - the mutation.


# ---- Agreement


class TellsAllOfTheCommit(Replication):
    """Heartbeats carry the full commit index, even to followers whose entries differ."""

    def heartbeat(self) -> None:
        core = self._core
        self.round += 1
        for peer in core.progress:
            core.send(peer, Heartbeat(core.term, core.incarnation, core.commit_index, self.round))
        self.heartbeat_due_s = core.now_s + core.timing.heartbeat_s

    def on_heartbeat(self, commit_index: LogIndex) -> None:
        super().on_heartbeat(LogIndex(min(commit_index, self._core.log.last_index)))


class RaftThatTellsAllOfTheCommit(SeenRaft):
    def step(self, now_s: float, event: Event[Message]) -> list[Effect[Message]]:
        self._replication.__class__ = TellsAllOfTheCommit
        return super().step(now_s, event)


class KeepsItsLog(Replication):
    """Keeps a log that covers a received snapshot's index, even if the terms differ."""

    def on_snapshot(self, event: SnapshotReceived) -> None:
        core, meta = self._core, event.meta
        if core.log.term_at(meta.index) is not None:
            core.commit_to(meta.index)
        super().on_snapshot(event)


class RaftThatKeepsItsLog(SeenRaft):
    def step(self, now_s: float, event: Event[Message]) -> list[Effect[Message]]:
        self._replication.__class__ = KeepsItsLog
        return super().step(now_s, event)


class VotesAgain(Election):
    """Grants more than one vote in a term."""

    def on_vote_request(self, sender: NodeId, message: VoteRequest) -> None:
        if message.term == self._core.term:
            self._core.voted_for = None
        super().on_vote_request(sender, message)


class RaftThatVotesAgain(SeenRaft):
    def step(self, now_s: float, event: Event[Message]) -> list[Effect[Message]]:
        self._election.__class__ = VotesAgain
        return super().step(now_s, event)


# ---- State


class ForgetsItsVote(Core):
    """Forgets its vote when it becomes a follower within the same term."""

    def follow(self, term: Term, leader: NodeId | None) -> None:
        if term == self.term:
            self.voted_for = None
        super().follow(term, leader)


class RaftThatForgetsItsVote(SeenRaft):
    def step(self, now_s: float, event: Event[Message]) -> list[Effect[Message]]:
        self._core.__class__ = ForgetsItsVote
        return super().step(now_s, event)


class PassesBelowTheFloor(Sessions):
    """Executes a delayed write that its client has abandoned."""

    def answer_to(self, write: Write) -> Outcome | None:
        session = self._sessions.get(write.session)
        if session is None or write.sequence >= session.floor:
            return super().answer_to(write)
        return session.answers.get(write.sequence)


class FreezesNoFloor(Sessions):
    """Snapshots omit which requests the clients have abandoned."""

    def frozen(self) -> Iterator[SessionRecord]:
        return (msgspec.structs.replace(each, floor=0) for each in super().frozen())


class KeepsKeys(LeaseTable):
    """A key still expires with its first lease after it was deleted or given another lease."""

    def detach(self, lease: LeaseId, key: str) -> None:
        return


class MemberThatKeepsKeys(StoreMember):
    def __init__(self, *arguments: Any, **more: Any) -> None:
        super().__init__(*arguments, **more)
        self.kv.leases.__class__ = KeepsKeys
