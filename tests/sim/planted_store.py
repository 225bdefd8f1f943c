"""Mutants of the store and its disks, leases and clients."""

import math
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from typing import Any  # Arguments that are passed through as they came.

import msgspec

from primacy.cluster.primary_lease import PrimaryLease
from primacy.consensus.machine import Effect, Entry, Event, Persist, ReadReady, SnapshotMeta
from primacy.consensus.raft.election import Election
from primacy.consensus.raft.log import Log
from primacy.consensus.raft.messages import Message
from primacy.consensus.raft.node import State
from primacy.consensus.raft.reads import Reads
from primacy.consensus.raft.replication import Replication
from primacy.coordination.api import Lease, LeaseId, WatchBatch
from primacy.coordination.embedded.commands import Failure, Outcome, Renewed, Write
from primacy.coordination.embedded.kv import Kv
from primacy.coordination.embedded.leases import LeaseStamps, LeaseTable
from primacy.coordination.embedded.member import StoreMember
from primacy.coordination.embedded.requests import (
    ClientRequest,
    MemberEffect,
    MemberEvent,
    RenewLease,
    Reply,
)
from primacy.coordination.embedded.sessions import SessionRecord, Sessions
from primacy.coordination.lease_keeper import LeaseKeeper
from primacy.errors import LeaseLost, OutcomeUnknown, Unavailable
from primacy.model import LogIndex
from primacy.sim.core.disk import Disk
from primacy.sim.store.member_files import MemberFiles
from primacy.sim.store.member_host import SeenRaft
from primacy.sim.store.store_client import SimStore

# ---- Disks


class ForgetsVotes(MemberFiles):
    """Persists the term but not the vote."""

    def persist(self, write: Persist, received: dict[SnapshotMeta, tuple[bytes, ...]]) -> None:
        if write.hard is not None:
            forgotten = msgspec.structs.replace(write.hard, voted_for=None)
            write = msgspec.structs.replace(write, hard=forgotten)
        super().persist(write, received)


class AnswersBeforeFsync(Disk):
    """Reports a write as complete before its fsync."""

    def write(self, commit: Callable[[], None], then: Callable[[], None] | None = None) -> None:
        super().write(commit)
        if then is not None:
            self._world.after(0.0, self._owner, then)


class IgnoresFailedFsync(Disk):
    """Retries a failed fsync, which succeeds without the pages that the kernel dropped."""

    def _fail(self, why: str) -> None:
        if self.is_full:
            super()._fail(why)
            return
        failed, self._syncing = self._syncing, []
        self._keep_some(failed)
        if self._waiting:
            self._sync()
        self._report_done(failed)


class ServesRot(MemberFiles):
    """Reads a damaged log without verifying its checksums."""

    def check(self) -> None:
        return


class KeepsItsName(MemberFiles):
    """A wiped voter returns with its old incarnation."""

    def __init__(self, incarnation: str) -> None:
        super().__init__(incarnation.partition("-")[0])


# ---- Raft


class CountsOldTerms(Replication):
    """Commit by counting an entry of an older term (Raft, figure 8)."""

    def advance_commit(self) -> None:
        start_index, self.term_start_index = self.term_start_index, type(self.term_start_index)(0)
        super().advance_commit()
        self.term_start_index = start_index


class RaftThatCountsOldTerms(SeenRaft):
    def step(self, now_s: float, event: Event[Message]) -> list[Effect[Message]]:
        self._replication.__class__ = CountsOldTerms
        return super().step(now_s, event)


class ReadsAtOnce(Reads):
    """A read index is taken before the new leader's no-op is committed."""

    def _start(self) -> None:
        start_index = self._replication.term_start_index
        self._replication.term_start_index = LogIndex(0)
        super()._start()
        self._replication.term_start_index = start_index


class RaftThatReadsAtOnce(SeenRaft):
    def step(self, now_s: float, event: Event[Message]) -> list[Effect[Message]]:
        self._reads.__class__ = ReadsAtOnce
        return super().step(now_s, event)


class ReadsWithoutARound(Reads):
    """A leader serves reads without confirming its leadership with a majority."""

    def settle(self) -> None:
        if self._core.state is State.LEADER:
            ready = [ReadReady(each, self._core.commit_index) for each in self._confirming]
            self._core.effects += ready
            self._confirming = []
        super().settle()


class RaftThatReadsWithoutARound(SeenRaft):
    def step(self, now_s: float, event: Event[Message]) -> list[Effect[Message]]:
        self._reads.__class__ = ReadsWithoutARound
        return super().step(now_s, event)


class CutByDuplicates(Log):
    """A delayed duplicate batch truncates the entries that follow it."""

    __slots__ = ()

    def new_of(self, entries: Sequence[Entry]) -> Sequence[Entry]:
        new = super().new_of(entries)
        if new or not entries or entries[-1].index >= self.last_index:
            return new
        return entries[-1:]


class RaftCutByDuplicates(SeenRaft):
    def step(self, now_s: float, event: Event[Message]) -> list[Effect[Message]]:
        self.log.__class__ = CutByDuplicates
        return super().step(now_s, event)


class LooksAtNoLog(Election):
    """Votes for the first candidate, regardless of its log."""

    def _is_up_to_date(self, last_term: int, last_index: int) -> bool:
        return True


class RaftThatVotesForAnybody(SeenRaft):
    def step(self, now_s: float, event: Event[Message]) -> list[Effect[Message]]:
        self._election.__class__ = LooksAtNoLog
        return super().step(now_s, event)


class LooksAtTheLength(Election):
    """Compares logs by length before the term of their last entry."""

    def _is_up_to_date(self, last_term: int, last_index: int) -> bool:
        log = self._core.log
        return (last_index, last_term) >= (log.last_index, log.last_term)


class RaftThatVotesForTheLongest(SeenRaft):
    def step(self, now_s: float, event: Event[Message]) -> list[Effect[Message]]:
        self._election.__class__ = LooksAtTheLength
        return super().step(now_s, event)


class CountsUnsynced(Replication):
    """A leader counts itself for an entry as soon as it is appended, before its own fsync."""

    def advance_commit(self) -> None:
        core = self._core
        stable_index, core.stable_index = core.stable_index, core.log.last_index
        super().advance_commit()
        core.stable_index = stable_index


class RaftThatCountsUnsynced(SeenRaft):
    def step(self, now_s: float, event: Event[Message]) -> list[Effect[Message]]:
        self._replication.__class__ = CountsUnsynced
        return super().step(now_s, event)


# ---- State machine and clients


class RenewsFromMemory(StoreMember):
    """A leader confirms a renewal before its entry is applied."""

    def step(self, now_s: float, event: MemberEvent) -> list[MemberEffect]:
        if isinstance(event, ClientRequest) and isinstance(event.body, RenewLease):
            lease = event.body.lease
            known = self.kv.leases.get(lease)
            if self.raft.state is State.LEADER and known is not None:
                hidden = ClientRequest(-event.request_id, event.body)
                effects = self._without_hidden(super().step(now_s, hidden))
                return [*effects, Reply(event.request_id, Renewed(Lease(lease, known.ttl_s)))]
        return self._without_hidden(super().step(now_s, event))

    def _without_hidden(self, effects: list[MemberEffect]) -> list[MemberEffect]:
        return [each for each in effects if not (isinstance(each, Reply) and each.request_id < 0)]


class ForgetsAnswers(Sessions):
    """Executes a retried request again."""

    def answer_to(self, write: Write) -> Outcome | None:
        known = super().answer_to(write)
        return known if isinstance(known, Failure) else None


class ForgetsOneEarly(Sessions):
    """Discards the cached response to the oldest outstanding write."""

    def answer_to(self, write: Write) -> Outcome | None:
        known = super().answer_to(write)
        session = self._sessions.get(write.session)
        if known is None and session is not None:
            session.answers.pop(session.floor, None)
        return known


class FreezesNoAnswers(Sessions):
    """Snapshots omit the cached responses."""

    def frozen(self) -> Iterator[SessionRecord]:
        return (msgspec.structs.replace(each, answers=()) for each in super().frozen())


def member_with(sessions: type[Sessions]) -> type[StoreMember]:
    """Return a store member class that uses `sessions`."""

    def plant(kv: Kv) -> None:
        kv._sessions.__class__ = sessions  # noqa: SLF001 - the mutation.

    class Planted(StoreMember):
        def __init__(self, *arguments: Any, **more: Any) -> None:
            super().__init__(*arguments, **more)
            plant(self.kv)

        def installed(self, now_s: float, meta: SnapshotMeta, kv: Kv) -> list[MemberEffect]:
            plant(kv)
            return super().installed(now_s, meta, kv)

    return Planted


class StampsWhileLeading(LeaseStamps):
    """Only the leader records renewal times.

    The next leader therefore counts a lease from its grant, or from when that member last led.
    """

    member: StoreMember

    def applied(self, now_s: float, index: LogIndex, renewed: Sequence[LeaseId]) -> None:
        if self.member.raft.state is not State.LEADER:
            renewed = [lease for lease in renewed if lease not in self._renewed_s]
        super().applied(now_s, index, renewed)

    def lead(self, *, has_renewals_in_memory: bool) -> None:
        self.noted.forget(lambda _: True)
        super().lead(has_renewals_in_memory=False)

    def ended(self, now_s: float) -> list[Any]:
        self._rebuild()
        return super().ended(now_s)


class CutsLeases(StoreMember):
    def __init__(self, *arguments: Any, **more: Any) -> None:
        super().__init__(*arguments, **more)
        stamps = self._stamps
        stamps.__class__ = StampsWhileLeading
        stamps.member = self  # type: ignore[attr-defined]  # Its class was just replaced.


class StampsFromTheGrave(LeaseStamps):
    """Treats all leases as expired after a restart or a snapshot."""

    def installed(self, now_s: float, table: LeaseTable) -> None:
        super().installed(now_s, table)
        self._renewed_s = {each.lease: now_s - each.ttl_s for each in table}
        self._appended_s = dict.fromkeys(self._appended_s, -math.inf)
        self.noted.unknown_until_s = -math.inf
        self._rebuild()


class CutsLeasesAfterRestarts(StoreMember):
    def __init__(self, *arguments: Any, **more: Any) -> None:
        super().__init__(*arguments, **more)
        stamps = self._stamps
        stamps.__class__ = StampsFromTheGrave
        stamps.installed(self._now_s, self.kv.leases)


class SkippingClient(SimStore):
    """A watch leaves out a batch now and then."""

    async def _batches(self, *arguments: Any, **more: Any) -> AsyncIterator[WatchBatch]:
        count = 0
        async for batch in super()._batches(*arguments, **more):
            count += 1
            if count % 50:
                yield batch


# ---- Lease holder


class CountsFromReply(LeaseKeeper):
    """The deadline counts from when the answer arrives, not from when the renewal was sent."""

    async def _attempt(self) -> None:
        try:
            await self._store.renew(self.lease)
        except LeaseLost as error:
            self._lose(error.what)
        except Unavailable, OutcomeUnknown:
            return
        else:
            self._extend(self._clock.boottime_s())


class FencesLate(LeaseKeeper):
    """Gives the guard a deadline later than the lease's expiry."""

    def _deadline_from(self, sent_at_s: float) -> float:
        return sent_at_s + 1.1 * self.ttl_s


class TrustsTheReply(PrimaryLease):
    def _keep(self, keeper: LeaseKeeper) -> None:
        keeper.__class__ = CountsFromReply
        super()._keep(keeper)


class HoldsTooLong(PrimaryLease):
    def _keep(self, keeper: LeaseKeeper) -> None:
        keeper.__class__ = FencesLate
        super()._keep(keeper)
