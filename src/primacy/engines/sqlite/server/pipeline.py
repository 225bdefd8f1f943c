"""The primary's only writer: runs queued requests in groups, and commits each group.

Requests that arrive during a commit form the next group. No response is sent, and no COMMIT is run,
before the group's records are durable and acknowledged. If they cannot be acknowledged the pipeline
ends in doubt. If the disk fails or the file is damaged it ends broken, and the process stops.

It is one task on the event loop. Small writes run there, and all others in the writer's thread,
where they can be interrupted.

A *job* is a client's request, and an `Own` is the server's own, such as a heartbeat. A transaction
that fails is undone alone. If SQLite rolls back the whole group, the request that caused it fails,
and the others run again. `spec.Limits` bounds the group and the queue.

A request is either a *whole* transaction, or part of an *interactive* one, which holds the writer
across several requests. The inbox has three queues: the waiting jobs, `held` for the interactive
transaction, and `own`. A *quick* job is small enough for the event loop. A *directive* is a step of
two-phase commit. `_kept` is the table that keeps the results of requests with idempotency keys.
"""

import asyncio
from functools import partial
from typing import cast

import apsw
from msgspec.structs import replace

from primacy.engines.sqlite.server import participant, transaction_limits
from primacy.engines.sqlite.server.committer import Committer, InDoubt, State
from primacy.engines.sqlite.server.execution import (
    done_of,
    enter_client,
    is_quick,
    is_vacuum,
    job_failure,
    run_alone,
)
from primacy.engines.sqlite.server.failures import ERRORS, SlowClient, failure_of
from primacy.engines.sqlite.server.group import GROUP_BYTES_MAX, Group
from primacy.engines.sqlite.server.idempotency import IdempotencyTable
from primacy.engines.sqlite.server.interactive import InteractiveTransaction, expired
from primacy.engines.sqlite.server.jobs import (
    AGAIN,
    WRITES_DISABLED,
    Inbox,
    Job,
    Own,
    rejection_of,
    too_late,
)
from primacy.engines.sqlite.storage.failures import RECLONE, GroupLost, is_damage
from primacy.engines.sqlite.storage.recorder import Change
from primacy.errors import Conflict, PrimacyError
from primacy.replication.log.record import Kind
from primacy.runtime.files import DiskFull
from primacy.sqlwire.protocol import Done, Failure, Run

QUICK_JOBS_MAX = 256
"""More requests than this would hold up the event loop, however small each one is."""


class Pipeline:
    """Has exclusive use of the writer and the log for one epoch."""

    def __init__(self, committer: Committer) -> None:
        self.committer = committer
        self.state = State.TAKING
        self.inbox = Inbox(committer.limits.waiting_max)
        self.acks = 0
        """For how many replicas a commit waits."""
        self.is_held = False
        """A client's interactive transaction has the writer."""
        self.held_since_s = 0.0
        self._writer = committer.writer
        self._group = Group(committer, self.inbox)
        self._kept = IdempotencyTable(
            keep_s=committer.limits.requests_keep_s, clock=committer.clock
        )
        self._grace: asyncio.TimerHandle | None = None
        """The timer that rolls back the running transaction after `pause`."""
        self._task = asyncio.get_running_loop().create_task(self._run(), name="writer")

    @property
    def is_committing(self) -> bool:
        """Whether readers may see a transaction that has not been answered yet."""
        return self._group.is_committing

    def pause(self, reason: str, *, grace_s: float) -> None:
        """Refuse new transactions, and roll back the running one unless it ends in `grace_s`."""
        self.resume()
        self.inbox.pause(reason)
        self._grace = asyncio.get_running_loop().call_later(grace_s, self._abort, reason)

    def resume(self) -> None:
        if self._grace is not None:
            self._grace.cancel()
        self.inbox.resume()

    def close(self, reason: str) -> None:
        """Stop for good. A commit in flight runs to its end, and everything else is undone."""
        if self.state is State.TAKING:
            self.state = State.CLOSED
        self.inbox.is_closed = True
        self.inbox.pause(reason)
        self._abort(reason)
        while self.inbox.own:
            self.inbox.own.popleft().answer(_epoch_ended(reason))

    async def join(self) -> None:
        await asyncio.wait([self._task])
        self.committer.worker.close()

    def reject_late(self, by_s: float) -> None:
        """Tell clients that their requests did not start, before they stop waiting."""
        for job in self.inbox.take_late(by_s):
            job.answer(too_late(job))

    def abort_slow_calls(self, interval_s: float) -> None:
        """Abort a job that has waited too long for its client's functions.

        That time counts as the transaction's idle time. Call this every `interval_s`.
        """
        committer = self.committer
        job = committer.running
        if job is None or (calls := job.calls) is None:
            return
        now_s = committer.clock.now_s()
        is_blocking = self.inbox.is_wanted
        if is_blocking and calls.blocking_since_s is None:
            calls.blocking_since_s = now_s - interval_s
        deadline_s = transaction_limits.deadline_s(
            committer.limits,
            job.state,
            began_s=self.held_since_s if self.is_held else committer.running_since_s,
            idle_since_s=now_s - calls.waited_s,
            blocking_since_s=calls.blocking_since_s if is_blocking else None,
        )
        if now_s >= deadline_s:
            calls.abort(SlowClient())

    def _abort(self, reason: str) -> None:
        self.inbox.abort(reason)
        if (running := self.committer.running) is not None:
            self.committer.interrupt(running)

    async def _run(self) -> None:
        try:
            await self.committer.open_epoch()
            self.committer.is_prepared = participant.has_prepared(self._writer)
            await self._serve()
        except InDoubt as error:
            self._end(State.IN_DOUBT, str(error))
        except (PrimacyError, apsw.Error, OSError) as error:
            damage = f"the database file is damaged: {error}. {RECLONE}"
            self._end(State.BROKEN, damage if is_damage(error) else str(error))
        except Exception as error:
            self._end(State.BROKEN, f"{type(error).__name__}: {error}")
            raise

    def _end(self, state: State, reason: str) -> None:
        self.state = state
        self.committer.outside.ended(state, reason)

    async def _serve(self) -> None:
        """Do the most urgent work until the pipeline is closed.

        In this order, it refuses the requests of transactions that have expired, commits a group
        that should not wait for more, writes the server's own records, and starts waiting jobs.
        """
        inbox, group = self.inbox, self._group
        while not inbox.is_closed:
            # An open transaction reads this queue itself, so these belong to one that has ended.
            if inbox.held:
                if isinstance(stale := inbox.held.popleft(), Job):
                    stale.answer(expired(stale.request.number))
            elif group.is_open and (
                inbox.own or not (inbox.waiting_count and group.changes) or group.is_due
            ):
                await group.flush()
            elif inbox.own:
                await self._write_own(inbox.own.popleft())
            elif self.committer.is_prepared:
                await self._serve_prepared()
            elif inbox.waiting_count:
                await self._start(inbox.take(self.committer.limits.group_max - len(group.answers)))
            else:
                await inbox.next_wakeup()
        if group.is_open:
            await group.abandon()

    async def _serve_prepared(self) -> None:
        """While a transaction is prepared, run only the steps of two-phase commit."""
        if (job := self.inbox.take_directive()) is None:
            await self.inbox.next_wakeup()
        else:
            await self._start([job])
            await self._flush_directive()

    async def _flush_directive(self) -> None:
        if self._group.is_open and not self.inbox.is_closed:
            await self._group.flush()
        self.committer.is_prepared = participant.has_prepared(self._writer)

    async def _write_own(self, own: Own) -> None:
        try:
            if own.kind is not None:
                await self.committer.commit_own(own.kind, waits=own.kind is Kind.HEARTBEAT)
        except DiskFull as error:
            own.answer(error)
        except (PrimacyError, apsw.Error, OSError) as error:
            own.answer(_epoch_ended(str(error)))
            raise
        else:
            own.answer(self.committer.end_index)

    async def _start(self, jobs: list[Job]) -> None:
        """Run the jobs in the open group, or in a new one. Each is run, refused or put back.

        Only quick jobs may join an open group. If the first job begins an interactive transaction,
        the call returns when that transaction has ended.
        """
        committer = self.committer
        group = self._group
        first = jobs[0]
        has_keys = any(type(job.request) is Run and job.request.key for job in jobs)
        needs_upkeep = has_keys and (self._kept.is_missing or self._kept.is_due)
        is_few = len(jobs) <= QUICK_JOBS_MAX and not needs_upkeep
        quick = is_few and all(is_quick(self._writer, job) for job in jobs)
        if group.is_open and not quick:  # It may take long, or roll the whole group back.
            self.inbox.put_back(jobs)
            await group.flush()
            return
        if not group.is_open:
            if not committer.has_space(jobs) or (not quick and await self._vacuum_among(jobs)):
                return
            if not (quick or await self._load_temporary(jobs)):
                return
            await group.open()
        group.is_quick &= quick
        if not first.begins:
            if not needs_upkeep or await self._maintain_keys(jobs):
                await self._run_whole(jobs, quick=quick)
        elif (failure := self._refusal(first, committer.clock.now_s())) is not None:
            first.answer(failure)
        else:
            transaction = InteractiveTransaction(committer, self.inbox, group)
            self.is_held = True
            self.held_since_s = committer.clock.now_s()
            try:
                await transaction.run(first)
            finally:
                self.is_held = False
            if transaction.is_prepared:
                await self._flush_directive()

    async def _load_temporary(self, jobs: list[Job]) -> bool:
        """Give the writer the temporary database of the next group. On failure, fail the jobs."""
        image = jobs[0].temporary
        try:
            if not self._writer.temporary.holds(image):
                await self.committer.worker.run(partial(self._writer.load_temporary, image))
        except ERRORS as error:
            for job in jobs:
                job.answer(failure_of(error, job.request.number))
            return False
        return True

    def _refusal(self, job: Job, now_s: float) -> Failure | None:
        """Return the failure for a job that is cancelled, late or has an outdated shard map."""
        if job.map_version and (stale := participant.fence_failure(self._writer, job)):
            return stale
        return rejection_of(job, now_s)

    async def _vacuum_among(self, jobs: list[Job]) -> bool:
        """If a job is VACUUM, run it alone, put the others back and return True.

        No group may be open.
        """
        job = next(filter(is_vacuum, jobs), None)
        committer = self.committer
        if job is None:
            return False
        self.inbox.put_back([each for each in jobs if each is not job])
        failure = rejection_of(job, committer.clock.now_s())
        committer.runs(job)
        try:
            if failure is None:
                await committer.worker.run(self._writer.vacuum)
        except ERRORS as error:
            failure = replace(self._failure(job, error), state=job.state)
        finally:
            committer.runs(None)
        if failure is not None:
            job.answer(failure)
            return True
        await self._group.open()
        # A response without rows. The record makes the replicas run VACUUM too.
        done = Done(job.request.number, None, [], 0, -1, 0, "", is_in_transaction=False)
        self._group.add(job, done, Change(Kind.CHECKPOINT, b"", self._writer.schema_hash))
        return True

    async def _run_whole(self, jobs: list[Job], *, quick: bool) -> None:
        """Run requests that are each a whole transaction."""
        group = self._group
        before = len(group.answers)
        try:
            await self.committer.call(partial(self._execute, jobs, quick=quick), is_quick=quick)
        except (GroupLost, apsw.Error) as error:
            # These jobs have no answer yet. The first of them has caused the error.
            left = jobs[len(group.answers) - before :]
            if not self.inbox.is_aborting:
                culprit = left.pop(0)
                culprit.answer(self._failure(culprit, error))
            self.inbox.put_back(left)
            await group.abandon()
            if is_damage(error):
                raise
        else:
            self.inbox.put_back(jobs[len(group.answers) - before :])

    def _execute(self, jobs: list[Job], *, quick: bool) -> None:
        """Run jobs and add them to the group, until it is full. The rest are left unanswered."""
        committer, group = self.committer, self._group
        now_s = committer.clock.now_s()
        try:
            for job in jobs:
                if not quick:
                    committer.runs(job)
                    now_s = committer.running_since_s
                if self.inbox.is_aborting:
                    raise GroupLost(WRITES_DISABLED, hint=AGAIN)
                if (failure := self._refusal(job, now_s)) is not None:
                    group.add(job, failure, None)
                else:
                    self._execute_one(job, cast(Run, job.request))
                if group.size_bytes > GROUP_BYTES_MAX or self._writer.temporary.is_in_use:
                    break
        finally:
            if not quick:
                committer.runs(None)

    def _execute_one(self, job: Job, run: Run) -> None:
        writer = self._writer
        try:
            enter_client(writer, job, is_in_transaction=False)
            if job.directive:
                result = participant.resolve(writer, job, self.committer.clock.wall_s())
                change = writer.change()
            else:
                is_outdated = self._group.outdates(job)
                result, change = run_alone(writer, run, self._kept, is_outdated=is_outdated)
        except ERRORS as error:
            if isinstance(error, GroupLost) or is_damage(error):
                raise
            if not writer.is_in_group or self.inbox.is_aborting:
                raise GroupLost(str(error), hint="Run it again.") from error
            self._group.add(job, self._failure(job, error), None)
        else:
            self._group.add(job, done_of(result, run.number, writer.client.state, token=""), change)

    def _failure(self, job: Job, error: BaseException) -> Failure:
        return job_failure(job, error, self._writer, self.committer.limits.statement_s)

    async def _maintain_keys(self, jobs: list[Job]) -> bool:
        """Create or trim the idempotency table, first in a group. On failure, fail the jobs."""

        def work() -> None:
            with self._writer.transaction():
                (self._kept.prepare if self._kept.is_missing else self._kept.forget)(self._writer)

        try:
            await self.committer.worker.run(work)
        except ERRORS as error:
            await self._group.abandon()
            for job in jobs:
                job.answer(failure_of(error, job.request.number))
            if is_damage(error):
                raise
            return False
        if (change := self._writer.change()) is not None:
            self._group.changes.append(change)
        else:  # An earlier group has committed the table.
            # This call records that the table exists.
            self._kept.is_prepared()
        return True


def _epoch_ended(reason: str) -> Conflict:
    return Conflict(f"the epoch has ended: {reason}", hint="Wait for the next primary.")
