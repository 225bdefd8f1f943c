"""A transaction that a client runs statement by statement, holding the only writer.

A *group* is one SQLite transaction that holds the work of several clients, which is committed
together. This transaction may start on top of a group that has not been committed yet, and then
shares that commit. This lasts only while it promptly sends small writes that succeed and return no
rows except those that they insert. Otherwise it steps aside: it is undone, the group commits, and
its statements run again. It keeps the writer meanwhile, so they give the same results. Thus it
never reads unacknowledged rows, and a slow client cannot delay the commits before it.

Only its row counts and rowids can depend on unacknowledged transactions, and it cannot commit
without them.

The `Inbox` has the clients' requests, each as a `Job`. Its `held` is the queue of this transaction,
and `is_wanted` says that another client is waiting for the writer. `group.answers` is empty unless
other transactions wait for the group's commit. *Quick* work is small enough for the event loop, and
all other work runs in the writer's thread.
"""

from functools import partial

import apsw
from msgspec.structs import replace

from primacy.engines.sqlite.server import participant, transaction_limits
from primacy.engines.sqlite.server.committer import Committer
from primacy.engines.sqlite.server.execution import (
    done_of,
    enter_client,
    is_quick,
    job_failure,
    run_undoably,
)
from primacy.engines.sqlite.server.failures import ERRORS, SlowClient, cancelled, failure_of
from primacy.engines.sqlite.server.group import Group, rolled_back
from primacy.engines.sqlite.server.jobs import Answer, Inbox, Job, Left
from primacy.engines.sqlite.storage.failures import GroupLost, TooLarge, is_damage
from primacy.sqlwire.protocol import (
    LOCK_RELEASED,
    ROLLED_BACK,
    Access,
    Branch,
    Done,
    End,
    Failure,
    Run,
)

SHARE_S = 0.01
"""For how long a group waits for the transaction on top of it."""

QUICK_REQUESTS_MAX = 32


class InteractiveTransaction:
    """Runs from the request that begins the transaction until it joins the group or is undone."""

    def __init__(self, committer: Committer, inbox: Inbox, group: Group) -> None:
        self._committer = committer
        self._inbox = inbox
        self._group = group
        self._writer = committer.writer
        self._scope = self._writer.transaction()
        self._began_s = committer.clock.now_s()
        self._blocking_since_s: float | None = None
        self._shared_requests: list[tuple[Job, Run, Answer]] = []
        """The requests that it has run on top of an uncommitted group, with their answers."""
        self.is_prepared = False
        """Whether it has ended with PREPARE, the first step of a commit across shards."""
        self._damage: BaseException | None = None
        """An error that shows the file to be damaged, and ends the pipeline."""

    async def run(self, first: Job) -> None:
        """Run the client's requests, from `first` until the transaction ends.

        The group must be open. Errors that end the pipeline are raised.
        """
        self._scope.__enter__()
        job: Job | None = first
        request_count = 0
        while job is not None and type(job.request) is Run:
            request_count += 1
            self._group.is_quick &= request_count <= QUICK_REQUESTS_MAX
            answer = await self._run_request(job, job.request)
            job.answer(answer)
            on_release = job.on_release
            # A deferred transaction can give the writer up and continue on a snapshot, either at
            # its own request or because its functions were too slow.
            keeps_writer = answer.is_in_transaction and job.request.begin is not Access.READ
            keeps_writer &= type(answer) is not Failure or answer.what != LOCK_RELEASED
            job = await self._next_job(first.owner) if keeps_writer else None
            if job is None and on_release is not None:
                on_release()
        if job is not None and type(job.request) is End and job.request.is_commit:
            await self._commit(job)
        else:
            if job is not None:
                job.answer(_end_response(job))
            await self._undo()
        if self._group.is_open and (self._damage is not None or not self._writer.is_in_group):
            await self._group.abandon()
        if self._damage is not None:
            raise self._damage

    async def _run_request(self, job: Job, run: Run) -> Answer:
        """Run one request, on top of the group if that is allowed, and else after its commit."""
        quick = is_quick(self._writer, job)
        group = self._group
        if group.answers:
            if quick and not run.is_read:
                answer = self._execute(job, run)
                # The answer may be sent only if it shows no rows of the uncommitted group.
                if type(answer) is Done and (
                    answer.columns is None or self._writer.returns_own_rows(run.statements[-1].sql)
                ):
                    self._shared_requests.append((job, run, answer))
                    return answer
                if self._damage is not None or not self._writer.is_in_group:
                    return answer
            if not await self._yield_writer():
                return rolled_back(job)
        if quick:
            return self._execute(job, run)
        group.is_quick = False
        return await self._committer.worker.run(partial(self._execute_watched, job, run))

    async def _next_job(self, owner: object) -> Job | None:
        """Wait for the client's next request, and let the group commit if that takes too long.

        Returns None if the transaction has to end, which the client learns from its next request.
        """
        inbox = self._inbox
        group = self._group
        now_s = self._committer.clock.now_s
        idle_since_s = now_s()
        while not inbox.is_aborting:
            until_s = self._began_s + SHARE_S if group.answers else self._deadline_s(idle_since_s)
            left_s = until_s - now_s()
            if left_s <= 0:
                # Either the group has waited long enough and commits, or the transaction expires.
                if not (group.answers and await self._yield_writer()):
                    return None
                idle_since_s = now_s()
            elif not inbox.held:
                inbox.wake_within(left_s)
                await inbox.next_wakeup(wants_jobs=not (group.answers or inbox.is_wanted))
            while inbox.held:
                item = inbox.held.popleft()
                # `Left` means that the client has gone. Another owner's job is from an ended
                # transaction.
                if item.owner is owner:
                    return None if isinstance(item, Left) else item
                if isinstance(item, Job):
                    item.answer(expired(item.request.number))
        return None

    def _deadline_s(self, idle_since_s: float) -> float:
        """Return when the transaction expires, which is sooner while another client waits."""
        is_blocking = self._inbox.is_wanted
        if is_blocking and self._blocking_since_s is None:
            self._blocking_since_s = self._committer.clock.now_s()
        return transaction_limits.deadline_s(
            self._committer.limits,
            self._writer.client.state,
            began_s=self._began_s,
            idle_since_s=idle_since_s,
            blocking_since_s=self._blocking_since_s if is_blocking else None,
        )

    async def _yield_writer(self) -> bool:
        """Let the group commit first. Returns False if this transaction could not be restored.

        It is restored by running its requests again, which must give the same answers.
        """
        await self._undo()
        if self._inbox.is_closed or not await self._group.flush() or self._inbox.is_aborting:
            return False
        await self._group.open()
        self._scope.__enter__()
        shared, self._shared_requests = self._shared_requests, []
        return all(self._execute(job, run) == answer for job, run, answer in shared)

    def _execute_watched(self, job: Job, run: Run) -> Answer:
        """Run a request in the writer's thread, where it can be interrupted."""
        self._committer.runs(job)
        try:
            if job.is_withdrawn and run.is_read:  # SQLite has missed that interruption.
                return failure_of(cancelled(), run.number, is_in_transaction=not job.begins)
            return self._execute(job, run)
        finally:
            self._committer.runs(None)

    def _execute(self, job: Job, run: Run) -> Answer:
        """Run a request, and turn an error into an answer that says if the transaction goes on."""
        writer = self._writer
        try:
            enter_client(writer, job, is_in_transaction=True)
            result = run_undoably(writer, run, is_outdated=self._group.outdates(job))
            done = done_of(
                result, run.number, writer.client.state, token="", is_in_transaction=True
            )
            if run.describe:
                return replace(done, description=writer.describe(run.statements[0].sql))
        except ERRORS as error:
            failure = job_failure(job, error, writer, self._committer.limits.statement_s)
            self._damage = error if is_damage(error) else None
            if isinstance(error, SlowClient) and job.on_release is not None:
                return replace(failure, what=LOCK_RELEASED, is_in_transaction=True)
            if self._damage or isinstance(error, TooLarge | SlowClient) or not writer.is_in_group:
                return replace(failure, what=f"{ROLLED_BACK}: {failure.what}")
            # As in sqlite3, a first statement that breaks a constraint leaves a transaction open.
            is_open = not job.begins or isinstance(error, apsw.ConstraintError)
            return replace(failure, is_in_transaction=is_open)
        return done

    async def _commit(self, job: Job) -> None:
        """End the transaction and add it to the group, or prepare it if the job says so."""
        group = self._group
        close = partial(self._scope.__exit__, None, None, None)
        # A directive is a step of two-phase commit, which here is PREPARE.
        if job.directive:
            self.is_prepared = True
            limit = self._committer.limits.transaction_bytes_max
            close = partial(participant.prepare, self._writer, job.transaction, limit)
        try:
            await self._committer.call(close, is_quick=group.is_quick)
        except ERRORS as error:  # A deferred constraint, for example. The storage has undone it.
            self._damage = error if is_damage(error) else None
            job.answer(failure_of(error, job.request.number))
        else:
            group.add(job, _end_response(job), self._writer.change())

    async def _undo(self) -> None:
        if self._writer.is_in_group:
            # Leaving the scope with any exception rolls it back.
            undo = partial(self._scope.__exit__, GroupLost, None, None)
            await self._committer.call(undo, is_quick=self._group.is_quick)


def expired(number: int) -> Failure:
    """The response to a client's first request after its transaction timed out."""
    return Failure(
        number,
        Branch.CONFLICT,
        "the transaction was rolled back: it was idle or open for too long",
        "Call rollback() and run it again from its beginning. The limits are "
        "sqlite.transaction_idle_s and sqlite.transaction_total_s, by default 5 and 30 s while"
        " another client waits to write; PRAGMA time_limit_s raises both.",
    )


def _end_response(job: Job) -> Done:
    """The response to COMMIT or ROLLBACK: no rows, no cursor and no count of rows."""
    return Done(job.request.number, None, [], 0, -1, 0, "", is_in_transaction=False)
