"""The kinds of long operations, and how `primacy jobs` lists, resumes and cancels them."""

import importlib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

from primacy.clock import SystemClock
from primacy.config import Config
from primacy.coordination.jobs import Job, Jobs, Report, Step
from primacy.errors import Rejected
from primacy.node.store.access import store_of
from primacy.operations.membership.request import refresh_file

JOB_KINDS: dict[str, str] = {
    "backup": "primacy.operations.backup.base_job",
    "node": "primacy.operations.membership.steps",
    "restore": "primacy.operations.restore.job",
    "shard-move": "primacy.operations.sharding",
    "upgrade": "primacy.operations.upgrade.job",
    "verify": "primacy.operations.verify.job",
}
"""For each kind of job, the module whose `job_steps(config, store, job)` returns its steps."""


async def finish_job(
    config: Config, path: Path, job_id: str, report: Report, *, cancel: bool
) -> Job:
    """Run a job's remaining steps, or undo it. The configuration at `path` is kept current."""
    async with store_of(config) as store:
        jobs = Jobs(store, SystemClock())
        await refresh_file(store, config, path)
        job = await jobs.get(job_id)
        if job.kind not in JOB_KINDS:
            raise Rejected(
                f"job {job.id} is of the unknown kind {job.kind!r}",
                hint="Use the program that started it.",
            )
        module = importlib.import_module(JOB_KINDS[job.kind])
        steps: Sequence[Step] = module.job_steps(config, store, job)
        finish = jobs.cancel if cancel else jobs.run
        job = await finish(job.id, steps, report=report)
        await refresh_file(store, config, path)
        return job


async def describe_jobs(config: Config, job_id: str | None) -> list[dict[str, Any]]:
    """Return one job or all of them as JSON. A job that no process runs is `interrupted`."""
    async with store_of(config) as store:
        jobs = Jobs(store, SystemClock())
        selected_jobs = await jobs.all() if job_id is None else [await jobs.get(job_id)]
        return [
            msgspec.to_builtins(job)
            | {"state": "interrupted" if await jobs.is_interrupted(job) else job.state}
            for job in selected_jobs
        ]
