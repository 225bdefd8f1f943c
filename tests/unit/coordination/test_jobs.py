"""Jobs resume where they stopped, exclude each other by group, and can be cancelled."""

import asyncio
import functools

import pytest

from primacy.clock import SystemClock
from primacy.coordination.jobs import FINISHED_KEPT, Jobs, Step
from primacy.coordination.memory import MemoryStore
from primacy.errors import Conflict, LeaseLost, NotFound, Rejected, Unavailable


def in_loop(test):
    return functools.wraps(test)(lambda **fixtures: asyncio.run(test(**fixtures)))


@pytest.fixture
def jobs():
    return Jobs(MemoryStore(SystemClock()), SystemClock())


async def fail(run):
    raise Unavailable("no space", hint="Free some.")


async def count(run):
    await run.save(count=run.job.data.get("count", 0) + 1)


@in_loop
async def test_failed_job_resumes_at_the_failed_step(jobs):
    job = await jobs.create("k", "title", {"to": ("a",)}, group="g")
    with pytest.raises(Unavailable):
        await jobs.run(job.id, [Step("one", count), Step("two", fail)])
    with pytest.raises(Conflict, match=job.id):
        await jobs.create("k", "other", {}, group="g")
    again = await jobs.create("k", "title", {"to": ("a",)}, group="g")
    assert (again.id, again.state, again.error) == (job.id, "failed", "no space. Free some.")
    done = await jobs.run(job.id, [Step("one", fail), Step("two", count)])
    assert (done.state, done.data) == ("done", {"count": 2})
    assert await jobs.unfinished() == []


async def reject(run):
    raise Rejected("it is impossible", hint="Give up.")


@pytest.mark.parametrize(("cancels", "state"), [(True, "cancelled"), (False, "failed")])
@in_loop
async def test_a_rejected_step_can_cancel_its_job(jobs, cancels, state):
    job = await jobs.create("k", "title", {})
    with pytest.raises(Rejected, match="impossible"):
        await jobs.run(job.id, [Step("one", reject, count, cancels_if_rejected=cancels)])
    job = await jobs.get(job.id)
    assert (job.state, job.data.get("count")) == (state, 1 if cancels else None)


@in_loop
async def test_a_job_that_dies_while_it_cancels_itself_is_resumed_to_finish_that(jobs):
    async def die(run):
        raise asyncio.CancelledError

    job = await jobs.create("k", "title", {})
    with pytest.raises(asyncio.CancelledError):
        await jobs.run(job.id, [Step("one", reject, die, cancels_if_rejected=True)])
    assert await jobs.is_interrupted(await jobs.get(job.id))
    with pytest.raises(Rejected, match="cancelled: it is impossible"):
        await jobs.run(job.id, [Step("one", fail, count, cancels_if_rejected=True)])
    job = await jobs.get(job.id)
    assert (job.state, job.data["count"]) == ("cancelled", 1)


@in_loop
async def test_cancel_fences_the_runner_and_undoes_started_steps(jobs):
    started, go = asyncio.Event(), asyncio.Event()

    async def wait(run):
        started.set()
        await go.wait()

    steps = [Step("one", wait, undo=count), Step("two", fail, undo=fail)]
    job = await jobs.create("k", "title", {})
    assert await jobs.is_interrupted(job)
    runner = asyncio.create_task(jobs.run(job.id, steps))
    await started.wait()
    assert not await jobs.is_interrupted(job)
    await jobs.cancel(job.id, steps)
    go.set()
    with pytest.raises(LeaseLost, match="was cancelled"):
        await runner
    job = await jobs.get(job.id)
    assert (job.state, job.data) == ("cancelled", {"count": 1})


@in_loop
async def test_irreversible_step_cannot_be_cancelled(jobs):
    steps = [Step("one", fail, is_irreversible=True)]
    job = await jobs.create("k", "title", {})
    with pytest.raises(Unavailable):
        await jobs.run(job.id, steps)
    with pytest.raises(Rejected, match="cannot be undone"):
        await jobs.cancel(job.id, steps)


@in_loop
async def test_old_finished_jobs_are_removed(jobs):
    unfinished = await jobs.create("k", "title", {})
    done = [
        await jobs.run((await jobs.create("k", "title", {})).id, [])
        for _ in range(FINISHED_KEPT + 2)
    ]
    assert await jobs.all() == [unfinished, *done[1:]]
    with pytest.raises(NotFound):
        await jobs.get(done[0].id)
