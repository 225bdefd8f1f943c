"""The transactions that have run but are not logged yet, and will share one commit.

The pipeline opens a group, runs requests in it, and adds each one's answer and changes. `flush`
commits them all with one sync and one wait for the replicas (see `committer.py`). It then sends the
answers, each with the token of its own position in the log.
"""

from itertools import accumulate

import apsw
from msgspec.structs import force_setattr

from primacy.engines.sqlite.server.committer import QUICK_BYTES_MAX, Committer
from primacy.engines.sqlite.server.failures import failure_of
from primacy.engines.sqlite.server.jobs import Answer, Inbox, Job
from primacy.engines.sqlite.storage.recorder import Change
from primacy.errors import PrimacyError
from primacy.replication.log.record import Kind
from primacy.runtime.files import DiskFull
from primacy.sqlwire.protocol import Branch, Done, End, Failure

GROUP_BYTES_MAX = 8 << 20
"""The size limit of a group.

Syncing much more at once could take so long that the disk would count as hung.
"""

COLLECT_S = 0.02
"""For how long a group keeps taking requests that are already waiting."""


class Group:
    """One open SQLite transaction on the writer. Nothing in it is answered before `flush`."""

    def __init__(self, committer: Committer, inbox: Inbox) -> None:
        self._committer = committer
        self._inbox = inbox
        self.is_committing = False
        self._reset()

    def _reset(self) -> None:
        self.is_open = False
        self.is_quick = True
        """All of its work was small enough for the event loop."""
        self.opened_s = 0.0
        self.size_bytes = 0
        self.changes: list[Change] = []
        self.answers: list[tuple[Job, Answer, int]] = []
        """Each job and its answer, with the number of changes up to and including its own."""

    @property
    def is_due(self) -> bool:
        """Whether to commit now instead of taking further requests.

        That is so if the group is large or old enough, or if the writer has one client's temporary
        tables, which no other client may see.
        """
        committer = self._committer
        return (
            self.size_bytes > GROUP_BYTES_MAX
            or committer.writer.temporary.is_in_use
            or len(self.answers) >= committer.limits.group_max
            or committer.clock.now_s() - self.opened_s > COLLECT_S
        )

    async def open(self) -> None:
        await self._committer.begin()
        self.is_open = True
        self.opened_s = self._committer.clock.now_s()

    def outdates(self, job: Job) -> bool:
        """Whether another transaction has changed data since the job's unfinished query."""
        return job.is_outdated is not None and (
            job.is_outdated() or any(each.has_written for each, _, _ in self.answers)
        )

    def add(self, job: Job, answer: Answer, change: Change | None) -> None:
        """Add a job that has run, with its answer and the change to log, if it has made one."""
        if change is not None:
            self.changes.append(change)
            self.size_bytes += len(change.payload)
            job.has_written = True
            if change.kind is not Kind.CHECKPOINT:
                force_setattr(answer, "has_written", True)  # noqa: FBT003 - it has no keywords.
            if change.parts is not None:
                self.size_bytes += change.parts.size_bytes
        job.new_temporary = self._committer.writer.saved_temporary
        self.answers.append((job, answer, len(self.changes)))

    async def flush(self) -> bool:
        """Commit and answer. Returns False if the disk was full; other errors end the pipeline."""
        committer = self._committer
        answers = self.answers
        changes = self.changes
        is_quick = self.is_quick and self.size_bytes <= QUICK_BYTES_MAX
        # A change is one record, or several if it is large. `indexes[n]` is the log's end after the
        # first n changes.
        record_counts = (1 if each.parts is None else each.parts.part_count for each in changes)
        indexes = list(accumulate(record_counts, initial=committer.end_index))
        self._reset()
        self.is_committing = True
        try:
            if changes:
                await committer.commit_changes(changes, is_quick=is_quick)
            else:
                await committer.call(committer.writer.rollback, is_quick=is_quick)
        except DiskFull as error:
            for job, _, _ in answers:
                job.has_written = False
                job.answer(failure_of(error, job.request.number))
            return False
        except (PrimacyError, apsw.Error, OSError) as error:
            for job, _, _ in answers:  # Number 0 closes the connection.
                job.answer(Failure(0, Branch.OUTCOME_UNKNOWN, str(error), "Connect again."))
            raise
        finally:
            self.is_committing = False
        for job, answer, change_count in answers:
            if type(answer) is Done:
                force_setattr(answer, "token", f"{committer.token_prefix}{indexes[change_count]}")
            job.answer(answer)
        return True

    async def abandon(self) -> None:
        """Roll everything back. Whole requests run again, and interactive transactions fail."""
        jobs = [job for job, _, _ in self.answers]
        self._reset()
        await self._committer.worker.run(self._committer.writer.rollback)
        for job in jobs:
            job.has_written = False
            if isinstance(job.request, End):
                job.answer(rolled_back(job))
        self._inbox.put_back([job for job in jobs if not isinstance(job.request, End)])


def rolled_back(job: Job) -> Failure:
    return Failure(
        job.request.number,
        Branch.UNAVAILABLE,
        "the transaction was rolled back, because the commit that it shared with others failed",
        "Call rollback() and run it again from its beginning.",
    )
