"""The writer's thread: from a client's transaction to an acknowledged commit.

    execute (of all that waits)            each undone alone where it fails
      -> append to the log                 from here on nothing can be taken back
      -> one sync, the network in parallel
      -> acknowledgements                  what arrives meanwhile is the next group
      -> the deadline page
      -> position row, COMMIT
      -> answers

    taking --commit cannot be acknowledged--> in doubt: takes nothing more, the log decides later
     |  ^  \
     |  |   +--sync or COMMIT failed--------> broken: the process stops, and replays at its start
     |  |   +--a page of the file is damaged --> the same: a replica's is whole
     v  |
    paused: primacy's own records are taken, a client's requests are not

Promises  No answer before its record is durable and acknowledged; no COMMIT before that either.
          Every job is answered once, or its connection is cut with the outcome unknown.
Assumes   The writer and the log are this thread's alone while it runs (readers of the log aside).
"""

import threading
from collections.abc import Sequence

import apsw
from msgspec.structs import replace

from primacy.engines.sqlite.server.committer import Committer, InDoubt, State, too_late
from primacy.engines.sqlite.server.execution import done_of, job_failure, run_alone
from primacy.engines.sqlite.server.failures import ERRORS, failure_of
from primacy.engines.sqlite.server.idempotency import IdempotencyTable
from primacy.engines.sqlite.server.interactive import expired, hold
from primacy.engines.sqlite.server.jobs import Answer, Inbox, Job, Own
from primacy.engines.sqlite.storage.failures import RECLONE, GroupLost, is_damage
from primacy.engines.sqlite.storage.recorder import Change
from primacy.errors import Conflict, PrimacyError
from primacy.replication.log.record import Kind
from primacy.runtime.files import DiskFull
from primacy.sqlwire.protocol import Branch, Failure, Run

AGAIN = "Connect again: the driver finds the primary."
DOORS_CLOSED = "writes are disabled"

GROUP_BYTES_MAX = 8 << 20
"""Of the log, and the transaction that goes beyond it: a sync of more could take so long that the
disk is taken for one that hangs."""

_Executed = tuple[Job, Answer, Change | None]


class Pipeline:
    """One reign: it is opened for an epoch and never again for another."""

    def __init__(self, committer: Committer) -> None:
        self.committer = committer
        self.state = State.TAKING
        self.inbox = Inbox(committer.limits.waiting_max)
        self._writer = committer.writer
        self._kept = IdempotencyTable(
            keep_s=committer.limits.requests_keep_s, clock=committer.clock
        )
        self._thread = threading.Thread(target=self._run, name="writer", daemon=True)

    # ---- from the event loop ---------------------------------------------------------------

    def start(self) -> None:
        self._thread.start()

    def pause(self, why: str) -> None:
        """Takes nothing of clients, interrupts what runs, and undoes what is not being logged."""
        self._not_begun(self.inbox.pause(), why)
        self._interrupt()

    def resume(self) -> None:
        self.inbox.resume()

    def close(self, why: str) -> None:
        """Takes no more, interrupts what runs, and undoes a group that is still executed; what is
        being logged comes to its end. What was not begun is told so."""
        if self.state is State.TAKING:
            self.state = State.CLOSED
        jobs, own = self.inbox.close()
        self._not_begun(jobs, why)
        for each in own:
            each.answer(Conflict(f"the epoch has ended: {why}", hint="Wait for the next primary."))
        self._interrupt()

    def give_up_late(self, by_s: float) -> None:
        """Who asked would else go away without an answer, and not know that nothing was begun."""
        for job in self.inbox.take_late(by_s):
            job.answer(too_late(job))

    def _not_begun(self, jobs: Sequence[Job], why: str) -> None:
        for job in jobs:
            job.answer(not_begun(job, why))

    def _interrupt(self) -> None:
        running = self.committer.running
        if running is not None:
            self.committer.interrupt(running)

    def join(self) -> None:
        """Blocks until the thread has ended."""
        if self._thread.is_alive():
            self._thread.join()

    # ---- in its thread ---------------------------------------------------------------------

    def _run(self) -> None:
        try:
            self.committer.open_epoch()
            while jobs := self.inbox.take(self.committer.limits.group_max, self._stale):
                if isinstance(jobs, Own):
                    self._write_own(jobs)
                elif jobs[0].begins:
                    hold(self.committer, self.inbox, jobs[0])
                else:
                    self._group(jobs)
        except InDoubt as error:
            self._end(State.IN_DOUBT, str(error))
        except (PrimacyError, apsw.Error, OSError) as error:
            damage = f"the database file is damaged: {error}. {RECLONE}"
            self._end(State.BROKEN, damage if is_damage(error) else str(error))
        except BaseException as error:
            self._end(State.BROKEN, f"{type(error).__name__}: {error}")
            raise

    def _stale(self, job: Job) -> None:
        self.committer.answer(job, expired(job.request.number))

    def _end(self, state: State, why: str) -> None:
        self.state = state
        self.committer.outside.post(lambda: self.committer.outside.ended(state, why))

    def _write_own(self, own: Own) -> None:
        answer = own.answer
        try:
            if own.kind is not None:
                self.committer.commit_own(own.kind, waits=own.kind is Kind.HEARTBEAT)
        except DiskFull as error:
            failure = error
            self.committer.outside.post(lambda: answer(failure))
            return
        except (PrimacyError, apsw.Error, OSError) as error:
            lost = Conflict(f"the epoch has ended: {error}", hint="Wait for the next primary.")
            self.committer.outside.post(lambda: answer(lost))
            raise
        index = self.committer.end_index
        self.committer.outside.post(lambda: answer(index))

    def _group(self, jobs: list[Job]) -> None:
        if not self.committer.has_space(jobs):
            return
        done: list[_Executed] = []
        changes: list[Change] = []
        self._writer.begin()
        if not self._look_after_kept(jobs, changes):
            return
        own_count = len(changes)
        job, lost = self._execute(jobs, done)
        left = jobs[jobs.index(job) + 1 :]
        if lost is not None:
            self._lost(job, [each for each, *_ in done] + left, lost)
            return
        self._put_back(left)
        changes += [change for _, _, change in done if change is not None]
        if not changes:
            self._writer.rollback()
            self._answer_all(done, self.committer.end_index)
            return
        first = self.committer.end_index + own_count
        if self.committer.commit_changes(changes, [job for job, *_ in done]):
            if own_count:
                self._kept.is_prepared()
            self._answer_all(done, first)

    def _execute(
        self, jobs: list[Job], done: list[_Executed]
    ) -> tuple[Job, GroupLost | apsw.Error | None]:
        """As many as one group takes. Returns the last of them; and, where all are undone for its
        sake, why."""
        job, size_bytes = jobs[0], 0
        try:
            for job in jobs:
                if self.committer.is_wanted(job):
                    done.append(self._executed(job))
                    size_bytes += _size_of(done[-1][2])
                if size_bytes > GROUP_BYTES_MAX:
                    break
        except (GroupLost, apsw.Error) as error:
            return job, error
        finally:
            self.committer.runs(None)
        return job, None

    def _lost(self, job: Job, again: list[Job], error: GroupLost | apsw.Error) -> None:
        """All were undone, for the sake of one. The others are the next, if there is a next: damage
        is raised again."""
        self._writer.rollback()
        if self.inbox.is_refusing:
            again.insert(0, job)
        else:
            self.committer.answer(job, self._failure(job, error))
        self._put_back(again)
        if is_damage(error):
            raise error

    def _put_back(self, jobs: list[Job]) -> None:
        """They are the next, if there is a next."""
        for each in self.inbox.put_back(jobs):
            self.committer.answer(each, not_begun(each, DOORS_CLOSED))

    def _executed(self, job: Job) -> _Executed:
        request = job.request
        if not isinstance(request, Run):  # COMMIT of a transaction that has ended meanwhile.
            what = "no transaction is active"
            hint = "It ended before: run it again from its beginning."
            return job, Failure(request.number, Branch.CONFLICT, what, hint), None
        if self.inbox.is_refusing:
            raise GroupLost(DOORS_CLOSED, hint=AGAIN)
        self._writer.client.enter(job.state, job.data_version, is_in_transaction=False)
        self.committer.runs(job)
        try:
            answer, change = run_alone(self._writer, request, self._kept)
        except GroupLost:
            raise
        except ERRORS as error:
            if is_damage(error):
                raise
            if not self._writer.is_in_group or self.inbox.is_refusing:
                raise GroupLost(str(error), hint="Run it again.") from error
            return job, self._failure(job, error), None
        return job, done_of(answer, request.number, self._writer.client.state, token=""), change

    def _failure(self, job: Job, error: BaseException) -> Failure:
        return job_failure(job, error, self._writer, self.committer.limits.statement_s)

    def _look_after_kept(self, jobs: Sequence[Job], changes: list[Change]) -> bool:
        """The table of kept answers, in transactions of its own in front of the clients'. False: it
        failed, all was undone, and the jobs were told so."""
        if not any(isinstance(job.request, Run) and job.request.key for job in jobs):
            return True
        try:
            if self._kept.is_missing:
                with self._writer.transaction():
                    self._kept.prepare(self._writer)
                self._take_change(changes)
                if not changes:  # It was there before this process.
                    self._kept.is_prepared()
            elif self._kept.is_due:
                with self._writer.transaction():
                    self._kept.forget(self._writer)
                self._take_change(changes)
        except ERRORS as error:
            self._writer.rollback()
            for job in jobs:
                self.committer.answer(job, failure_of(error, job.request.number))
            if is_damage(error):
                raise
            return False
        return True

    def _take_change(self, changes: list[Change]) -> None:
        change = self._writer.change()
        if change is not None:
            changes.append(change)

    def _answer_all(self, done: Sequence[_Executed], index: int) -> None:
        """`index`: of the last record before theirs."""
        answers: list[tuple[Job, Answer]] = []
        prefix = self.committer.token_prefix
        for job, answer, change in done:
            job.has_written = change is not None
            index += job.has_written
            if not isinstance(answer, Failure):
                token = f"{prefix}{index}" if index else ""
                answers.append((job, replace(answer, token=token)))
            else:
                answers.append((job, answer))

        def deliver() -> None:
            for job, answer in answers:
                job.answer(answer)

        self.committer.outside.post(deliver)


def _size_of(change: Change | None) -> int:
    return 0 if change is None else len(change.payload)


def not_begun(job: Job, why: str) -> Failure:
    return Failure(
        job.request.number, Branch.NOT_PRIMARY, f"the request was not started: {why}", AGAIN
    )
