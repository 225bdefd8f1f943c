"""A transaction that a client conducts statement by statement. It holds the only writer, so it ends
soon, one way or another:

    begin --> [statements] --COMMIT--> logged, acknowledged, committed
                 |
                 +-- ROLLBACK, idle or in all too long, its client is gone --> undone

Runs in the writer's thread, from its first request to its last.
"""

import apsw
from msgspec.structs import replace

from primacy.engines.sqlite.server.committer import Committer
from primacy.engines.sqlite.server.execution import done_of, job_failure, run_undoably
from primacy.engines.sqlite.server.failures import ERRORS, failure_of
from primacy.engines.sqlite.server.jobs import Inbox, Job, Left
from primacy.engines.sqlite.storage.failures import GroupLost, TooLarge, is_damage
from primacy.sqlwire.protocol import Branch, Done, End, Failure, Run


class _Undo(Exception):
    """Leaves the storage's transaction the way that undoes it."""


class _Holding:
    def __init__(self, committer: Committer, inbox: Inbox, owner: object) -> None:
        self._committer = committer
        self._inbox = inbox
        self._owner = owner
        self._writer = committer.writer
        self._until_s = committer.clock.now_s() + committer.limits.transaction_total_s

    def conduct(self, first: Job) -> Job | None:
        """Until COMMIT: its job. None: undone, and whoever had to know was told."""
        if not self._run(first, is_first=True):
            return None
        while self._writer.is_in_group:
            left_s = self._until_s - self._committer.clock.now_s()
            idle_s = self._committer.limits.transaction_idle_s
            job = self._inbox.take_held(min(left_s, idle_s))
            match job:
                case None:
                    return None  # Its session learns from the next request; see `expired`.
                case Left():
                    if job.owner is self._owner:
                        return None
                case Job(owner=owner) if owner is not self._owner:
                    self._committer.answer(job, expired(job.request.number))
                case Job(request=End(is_commit=True)):
                    return job
                case Job(request=End()):
                    self._committer.answer(job, _ended(job.request.number))
                    return None
                case Job() if not self._run(job):
                    return None
                case _:
                    pass
        return None

    def _run(self, job: Job, *, is_first: bool = False) -> bool:
        """False: the transaction is over. What fails as its beginning leaves nothing to hold the
        writer for; but whom a constraint refused may go by that, as in sqlite3 (INSERT, else
        UPDATE)."""
        request = job.request
        if not isinstance(request, Run):
            return True
        is_open = True
        self._writer.client.enter(job.state, job.data_version, is_in_transaction=True)
        self._committer.runs(job)
        try:
            answer = run_undoably(self._writer, request)
            sql = request.statements[0].sql if request.describe else None
            description = None if sql is None else self._writer.describe(sql)
        except ERRORS as error:
            is_open = (
                self._writer.is_in_group
                and not isinstance(error, TooLarge)
                and (not is_first or isinstance(error, apsw.ConstraintError))
            )
            failure = job_failure(job, error, self._writer, self._committer.limits.statement_s)
            if isinstance(error, GroupLost | TooLarge):
                failure = replace(failure, what=f"the transaction was rolled back: {failure.what}")
            self._committer.answer(job, replace(failure, is_in_transaction=is_open))
            if is_damage(error):
                raise
        else:
            done = done_of(
                answer, request.number, self._writer.client.state, token="", is_in_transaction=True
            )
            self._committer.answer(job, replace(done, description=description))
        finally:
            self._committer.runs(None)
        return is_open


def hold(committer: Committer, inbox: Inbox, first: Job) -> None:
    """`first` begins it. What ends the pipeline is raised."""
    if not committer.has_space([first]) or not committer.is_wanted(first):
        return
    writer = committer.writer
    writer.begin()
    commit: Job | None = None
    change = None
    try:
        with writer.transaction():
            commit = _Holding(committer, inbox, first.owner).conduct(first)
            if commit is None:
                raise _Undo
        change = writer.change()
    except _Undo:
        writer.rollback()
        return
    except ERRORS as error:  # A deferred constraint, found at the end: it is undone.
        writer.rollback()
        if commit is not None:
            committer.answer(commit, failure_of(error, commit.request.number))
        if is_damage(error):
            raise
        return
    if commit is None:
        return
    if change is None:
        writer.rollback()
        committer.answer(commit, _ended(commit.request.number, token=_now(committer)))
    elif committer.commit_changes([change], [commit]):
        commit.has_written = True
        committer.answer(commit, _ended(commit.request.number, token=_now(committer)))


def expired(number: int) -> Failure:
    """To the first request after a transaction was undone without its client."""
    return Failure(
        number,
        Branch.CONFLICT,
        "the transaction was rolled back: it was idle or open for too long",
        "Call rollback() and run it again from its beginning. The limits are "
        "sqlite.transaction_idle_s and sqlite.transaction_total_s.",
    )


def _ended(number: int, *, token: str = "") -> Done:
    return Done(number, None, [], 0, -1, 0, token, is_in_transaction=False)


def _now(committer: Committer) -> str:
    return committer.token_at(committer.end_index)
