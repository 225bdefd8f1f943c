"""Ask the cluster for a base backup and wait for it, for `primacy backup create`."""

from primacy.backup.state import CREATED_KEY
from primacy.clock import SystemClock
from primacy.config import Config
from primacy.coordination.api import Delete, Txn
from primacy.coordination.jobs import Job, Jobs, Report
from primacy.errors import Unavailable
from primacy.node.store.access import store_of
from primacy.operations.backup.base_job import POLL_S, active_job, lasting_failure, request_backup

START_WITHIN_S = 90.0


async def create_backup(
    config: Config, report: Report, *, new_archive: bool, is_full: bool = False
) -> Job:
    """Return the finished job. Raises `Unavailable` if it fails, is cancelled or never starts."""
    async with store_of(config) as store:
        jobs = Jobs(store, SystemClock())
        if new_archive:
            # Once the cluster forgets that it had an archive, it may create a missing one.
            await store.txn(Txn(then=(Delete(CREATED_KEY),)))
        # Only one backup job can be active, and one that began earlier may lack recent writes.
        earlier = await active_job(jobs)
        if earlier is not None and (await wait_for_end(jobs, earlier, report)).state == "failed":
            await jobs.cancel(earlier.id, ())
        job = await wait_for_end(jobs, await request_backup(jobs, is_full=is_full), report)
    if job.state == "cancelled":
        raise Unavailable("the backup was cancelled", hint="See `primacy jobs`.")
    if job.state == "failed":
        what = f"the backup failed: {job.error.rstrip('.')}"
        raise Unavailable(what, hint="The nodes keep trying; see `primacy jobs`.")
    return job


async def wait_for_end(jobs: Jobs, job: Job, report: Report) -> Job:
    """Follow the job, also through an outage of the store, while some node is seen to run it."""
    running_s = jobs.clock.now_s()
    # After a replica has turned out to be unchecked, the primary takes the backup.
    while job.state == "running" or (
        job.state == "failed" and job.data.get("unchecked") and not lasting_failure(job)
    ):
        report(job.progress or "waiting for a node to start the backup")
        await jobs.clock.sleep(POLL_S)
        is_overdue = jobs.clock.now_s() - running_s > START_WITHIN_S
        try:
            job = await jobs.get(job.id)
            is_interrupted = job.state == "failed" or await jobs.is_interrupted(job)
        except Unavailable:
            if is_overdue:
                raise
            continue
        if not is_interrupted:
            running_s = jobs.clock.now_s()
        elif is_overdue:
            raise Unavailable(
                "no node has started the backup",
                hint="See `primacy status`. Agents read [backup] when they start.",
            )
    return job
