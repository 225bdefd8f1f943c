"""`primacy backup create` outlasts a brief outage of the store."""

import math

import pytest

from primacy.clock import SystemClock
from primacy.coordination.jobs import Jobs, Step
from primacy.coordination.memory import MemoryStore
from primacy.errors import Unavailable
from primacy.operations.backup import request
from primacy.operations.backup.base_job import request_backup


class FailingStore(MemoryStore):
    """The next `failures` reads get no answer."""

    failures = 0

    async def range(self, *arguments, **options):
        if self.failures:
            self.failures -= 1
            raise Unavailable("the store did not answer", hint="")
        return await super().range(*arguments, **options)


@pytest.fixture
def jobs():
    return Jobs(FailingStore(SystemClock()), SystemClock())


async def finished_backup(jobs):
    """Return the job as it was before it ran."""
    job = await request_backup(jobs)
    await jobs.run(job.id, [Step("Copy", lambda run: run.save(id="b1"))])
    return job


async def test_a_requested_backup_is_followed_through_an_outage(jobs):
    job = await finished_backup(jobs)
    jobs.store.failures = 2
    assert (await request.wait_for_end(jobs, job, print)).state == "done"


async def test_a_lasting_outage_is_reported_as_such(jobs, monkeypatch):
    monkeypatch.setattr(request, "START_WITHIN_S", 0.1)
    job = await finished_backup(jobs)
    jobs.store.failures = math.inf
    with pytest.raises(Unavailable, match="the store did not answer"):
        await request.wait_for_end(jobs, job, print)
