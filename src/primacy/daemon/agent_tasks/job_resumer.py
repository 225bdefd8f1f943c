"""Continues interrupted jobs that asked for it, in a child process of the agent.

The child keeps slow steps out of the process that renews the lease. If several agents start one,
the job's lock lets only one of them run at a time.
"""

import asyncio
import contextlib
import sys

import msgspec

from primacy.coordination.guarantees import DeclaredStore
from primacy.coordination.jobs import Jobs
from primacy.errors import PrimacyError
from primacy.node.components import Components, rng

CHECK_EVERY_S = 5.0


async def resume_jobs(parts: Components, store: DeclaredStore) -> None:
    """Run until cancelled. A job is resumed when two checks in a row find it interrupted."""
    jobs = Jobs(store, parts.clock)
    random = rng()
    interrupted_before: set[str] = set()
    while True:
        # The pause varies, so that the agents seldom start a child at the same time.
        await parts.clock.sleep(CHECK_EVERY_S * (0.5 + random.random()))
        with contextlib.suppress(PrimacyError, OSError, msgspec.DecodeError):
            resumable_jobs = [job for job in await jobs.unfinished() if job.auto_resume]
            interrupted = {job.id for job in resumable_jobs if await jobs.is_interrupted(job)}
            for job_id in sorted(interrupted & interrupted_before):
                await _resume(parts, job_id)
            interrupted_before = interrupted


async def _resume(parts: Components, job_id: str) -> None:
    arguments = ["jobs", "resume", "--config", str(parts.path), "--", job_id]
    child = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", "-m", "primacy.cli.main", *arguments),
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.DEVNULL,
    )
    try:
        await child.wait()
    finally:
        if child.returncode is None:
            child.kill()
