"""Requests for the writer, and the queue in which they wait. Use it from the event loop.

A paused queue refuses new transactions but accepts primacy's own records. A closed one accepts
nothing.

The `Inbox` has three queues: jobs that wait to start a transaction, further requests of the
transaction that holds the writer (`held`), and the server's own records (`own`).

The *writer* is the one connection that writes, and the *pipeline* runs the jobs on it. A *group* is
several jobs that commit in one SQLite transaction. A `Run` request has statements, and an `End`
request ends the client's transaction.
"""

import asyncio
import math
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass

import msgspec

from primacy.engines.sqlite.server.calls import ClientCalls
from primacy.engines.sqlite.storage.temporary import EMPTY, Image
from primacy.errors import PrimacyError
from primacy.replication.log.record import Kind
from primacy.runtime.loops import call_not_before
from primacy.sqlwire.protocol import Branch, ConnectionState, Done, End, Failure, Run

Answer = Done | Failure

AGAIN = "Connect again: the driver finds the primary."
WRITES_DISABLED = "writes are disabled"


class Job(msgspec.Struct, eq=False):
    """One request for the writer. Answered exactly once: `answer` is called in the event loop."""

    request: Run | End
    deadline_s: float
    """The job is not started after this time."""
    answer: Callable[[Answer], None]
    owner: object
    """The session that submitted the job."""
    is_withdrawn: bool = False
    """The job was cancelled. Set by the event loop and checked before the job starts."""
    state: ConnectionState = ConnectionState()
    data_version: Callable[[], int] = int
    """Returns the client's value of `PRAGMA data_version`. The default returns 0."""
    is_outdated: Callable[[], bool] | None = None
    """If the client has an unfinished query, returns whether data has been committed since."""
    has_written: bool = False
    """Its transaction changed the database. Set before the answer."""
    has_timed_out: bool = False
    begins: bool = False
    """It opens a transaction that holds the writer."""
    map_version: int = 0
    """The version of the shard map to check against the fence, or 0."""
    directive: str = ""
    """A step of two-phase commit, for the transaction named `transaction`."""
    transaction: str = ""
    on_release: Callable[[], None] | None = None
    """Called if its transaction gives up the writer after it, before anything else commits."""
    calls: ClientCalls | None = None
    temporary: Image = EMPTY
    """The client's temporary database."""
    new_temporary: Image | None = None
    """Replaces `temporary` if the job succeeds. Set before the answer."""
    temporary_refusal: str = ""
    """Why the request may not define temporary objects."""
    is_private: bool = False
    """It has functions or temporary tables, so it is taken alone, and runs in a thread."""


@dataclass(slots=True, eq=False)
class Own:
    """An internal request, answered once on the event loop with the log's end or an error."""

    kind: Kind | None
    """The record to write: a marker, or a heartbeat, which waits for acknowledgements.

    None writes nothing, and is answered once all work begun earlier has finished.
    """
    answer: Callable[[int | PrimacyError], None]


@dataclass(slots=True)
class Left:
    """The client of an open transaction is gone."""

    owner: object


class Inbox:
    """Filled by the sessions and emptied by the pipeline."""

    def __init__(self, waiting_max: int) -> None:
        self.is_refusing = False
        """Paused or closed: no new transaction starts."""
        self.is_aborting = False
        """Transactions that have started are rolled back as well."""
        self.is_closed = False
        self.own: deque[Own] = deque()
        self.held: deque[Job | Left] = deque()
        """The queue of the transaction that holds the writer."""
        self._waiting: deque[Job] = deque()
        self._waiting_max = waiting_max
        self._wakeup: asyncio.Future[None] | None = None
        self._wants_jobs = True
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at_s = math.inf

    @property
    def waiting_count(self) -> int:
        return len(self._waiting)

    @property
    def is_wanted(self) -> bool:
        """Whether a client that has not given up is waiting for the writer."""
        return any(not job.is_withdrawn for job in self._waiting)

    def put(self, job: Job) -> bool:
        """Queue a job. Returns False if the queue is full or refusing."""
        if self.is_refusing or len(self._waiting) >= self._waiting_max:
            return False
        if job.directive:  # It goes first, since it may end a prepared transaction that blocks all.
            self._waiting.appendleft(job)
        else:
            self._waiting.append(job)
        if self._wakeup is not None and self._wants_jobs:
            self.wake()
        return True

    def put_held(self, item: Job | Left) -> bool:
        """Queue an item for the open transaction. Returns False if that is being aborted.

        The transaction then ends, even if the queue is resumed first.
        """
        self.held.append(Left(item.owner) if self.is_aborting else item)
        self.wake()
        return not self.is_aborting

    def put_own(self, own: Own) -> bool:
        """Queue an internal request. Returns False if the inbox is closed."""
        if not self.is_closed:
            self.own.append(own)
            self.wake()
        return not self.is_closed

    def withdraw(self, own: Own) -> bool:
        """Remove an internal request. Returns False if it has started, and so will be answered."""
        if own not in self.own:
            return False
        self.own.remove(own)
        return True

    def put_back(self, jobs: list[Job]) -> None:
        """Make these jobs the next ones, or refuse them if the queue is refusing."""
        if self.is_refusing:
            refuse(jobs, WRITES_DISABLED)
        else:
            self._waiting.extendleft(reversed(jobs))

    def take(self, count_max: int) -> list[Job]:
        """Remove and return up to `count_max` jobs from the front of the queue.

        A job that opens a transaction or is private is always returned alone.
        """
        waiting = self._waiting
        taken = [waiting.popleft()]
        if not (taken[0].begins or taken[0].is_private):
            while waiting and len(taken) < count_max:
                if waiting[0].begins or waiting[0].is_private:
                    break
                taken.append(waiting.popleft())
        return taken

    def take_directive(self) -> Job | None:
        job = next((each for each in self._waiting if each.directive), None)
        if job is not None:
            self._waiting.remove(job)
        return job

    def fail_if_waiting(self, job: Job, failure: Failure) -> None:
        if job in self._waiting:
            self._waiting.remove(job)
            job.answer(failure)

    def take_late(self, by_s: float) -> list[Job]:
        """Remove the jobs whose deadline is no later than `by_s`."""
        late = [job for job in self._waiting if job.deadline_s <= by_s]
        if late:
            self._waiting = deque(job for job in self._waiting if job.deadline_s > by_s)
        return late

    def next_wakeup(self, *, wants_jobs: bool = True) -> asyncio.Future[None]:
        """Completes when something arrives, or at `wake`.

        Without `wants_jobs`, a job that waits to start a transaction does not complete it.
        """
        self._wakeup = asyncio.get_running_loop().create_future()
        self._wants_jobs = wants_jobs
        return self._wakeup

    def wake_within(self, delay_s: float) -> None:
        """Call `wake` after this long or earlier. Most calls find that the timer is set already."""
        at_s = asyncio.get_running_loop().time() + delay_s
        if at_s < self._timer_at_s:
            if self._timer is not None:
                self._timer.cancel()
            self._timer_at_s = at_s
            self._timer = call_not_before(delay_s, self._on_timer)

    def _on_timer(self) -> None:
        self._timer_at_s = math.inf
        self.wake()

    def wake(self) -> None:
        next_wakeup, self._wakeup = self._wakeup, None
        if next_wakeup is not None and not next_wakeup.done():
            next_wakeup.set_result(None)

    def pause(self, reason: str) -> None:
        """Refuse the waiting jobs and all new ones."""
        self.is_refusing = True
        jobs, self._waiting = self._waiting, deque()
        refuse(jobs, reason)

    def abort(self, reason: str) -> None:
        """After `pause`, also refuse the requests of the open transaction."""
        self.is_aborting = True
        # Each queued request is replaced by `Left`, which makes its transaction roll back.
        held, self.held = self.held, deque(Left(each.owner) for each in self.held)
        refuse([each for each in held if isinstance(each, Job)], reason)
        self.wake()

    def resume(self) -> None:
        """Undo `pause` and `abort`, unless the queue is closed."""
        self.is_refusing = self.is_aborting = self.is_closed


def refuse(jobs: Iterable[Job], reason: str) -> None:
    """Answer the jobs with an error that makes their drivers look for the primary."""
    for job in jobs:
        what = f"the request was not started: {reason}"
        job.answer(Failure(job.request.number, Branch.NOT_PRIMARY, what, AGAIN))


def rejection_of(job: Job, now_s: float) -> Failure | None:
    """The answer to a job that must not start any more."""
    if job.is_withdrawn:
        return withdrawn(job)
    return too_late(job) if now_s > job.deadline_s else None


def withdrawn(job: Job) -> Failure:
    what = "the request was cancelled before it started"
    return Failure(job.request.number, Branch.UNAVAILABLE, what, "Nothing was applied.")


def too_late(job: Job) -> Failure:
    return Failure(
        job.request.number,
        Branch.UNAVAILABLE,
        "the request waited too long for the writer and was not started",
        "Nothing was applied; try again. Look for a long or in-doubt transaction, or for "
        "missing replicas in `primacy status`.",
    )
