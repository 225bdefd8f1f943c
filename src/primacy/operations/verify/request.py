"""Starts a comparison and follows it, for `primacy verify` and for the schedule."""

from collections.abc import Callable
from contextlib import suppress

import msgspec

from primacy.clock import SystemClock
from primacy.cluster.features import require_current
from primacy.config import Config
from primacy.coordination.api import Put, Txn
from primacy.coordination.jobs import Job, Jobs
from primacy.errors import Conflict, OutcomeUnknown, Rejected, Unavailable
from primacy.node.store.access import store_of
from primacy.operations.verify.store_digests import with_members
from primacy.replication.records import encoded
from primacy.verification.differences import Difference
from primacy.verification.progress import Progress
from primacy.verification.records import JOB_KIND, SUMMARY_KEY, Summary

POLL_S = 0.2
STALLED_S = 60.0
"""The command gives up if no node has run the job for this long."""


async def request_comparison(jobs: Jobs, *, mb_s: float, is_background: bool) -> Job:
    """Create the job, which reads at most `mb_s` megabytes a second, or without a limit if 0.

    Raises `Conflict` if another comparison with other settings is running.
    """
    title = "Compare all copies" + (" in the background" if is_background else "")
    params = {"mb_s": mb_s, "is_background": is_background}
    return await jobs.create(JOB_KIND, title, params, group=JOB_KIND)


async def compare_now(
    config: Config, report: Callable[[Job], None], *, mb_s: float
) -> tuple[Summary, list[Difference]]:
    """Compare all copies from the start, in place of a comparison in the background."""
    async with store_of(config) as store:
        await require_current(store)
        jobs = Jobs(store, SystemClock())
        if not config.data_nodes:  # There is no primary to lead a job.
            summary = await with_members(config, store, jobs.clock, None)
            await store.txn(Txn(then=(Put(SUMMARY_KEY, encoded(summary)),)))
            return summary, []
        for job in await jobs.unfinished():
            if job.kind == JOB_KIND and job.params["is_background"]:
                with suppress(Rejected):  # It has just finished.
                    await jobs.cancel(job.id, ())
        job = await request_comparison(jobs, mb_s=mb_s, is_background=False)
        job = await _follow(jobs, job, report)
    if job.state == "cancelled":
        raise Conflict("the comparison was cancelled", hint="See `primacy jobs`.")
    # A job that had no copies to compare has saved no progress.
    progress = msgspec.convert(job.data.get("progress", {"started_at_s": 0.0}), Progress)
    return msgspec.convert(job.data["summary"], Summary), progress.differences


async def _follow(jobs: Jobs, job: Job, report: Callable[[Job], None]) -> Job:
    """Wait for the job, which the primary runs.

    Raises `Unavailable` once it has had no runner, or only errors, for `STALLED_S`.
    """
    last_healthy_s = jobs.clock.now_s()
    last_error = ""
    while not job.is_finished:
        report(job)
        await jobs.clock.sleep(POLL_S)
        with suppress(Unavailable, OutcomeUnknown):  # The store may be electing a leader.
            earlier, job = job, await jobs.get(job.id)
            has_runner = job.state == "running" and not await jobs.is_interrupted(job)
            # New progress means that an earlier error is over.
            if job.data != earlier.data:
                last_error = ""
            last_error = job.error.rstrip(".") or last_error
            if has_runner and not last_error:
                last_healthy_s = jobs.clock.now_s()
        if jobs.clock.now_s() - last_healthy_s > STALLED_S:
            raise Unavailable(
                f"the comparison does not advance: {last_error or 'no primary is leading it'}",
                hint=f"See `primacy status`. The cluster keeps trying until"
                f" `primacy jobs cancel {job.id}`.",
            )
    return job
