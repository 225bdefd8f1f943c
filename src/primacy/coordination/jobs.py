"""Jobs: long operations made of idempotent steps, with their progress recorded in a `Store`.

    jobs = Jobs(store, clock)
    job = await jobs.create("backup", "Back up to /mnt/b", {"to": "/mnt/b"})
    await jobs.run(job.id, [Step("copy", copy), Step("verify", verify)], report=print)

A job is run by the process that holds its lock. If that process dies, another one can call `run`
with the same steps: finished steps are skipped, and the interrupted step starts again. Every
update of the record checks the lock, so a former runner cannot overwrite its successor's progress.
"""

import contextlib
import math
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import msgspec
from msgspec.structs import replace

from primacy.clock import Clock
from primacy.coordination.api import (
    Compare,
    Delete,
    Field,
    Op,
    Put,
    Store,
    Test,
    Txn,
    absent,
    holds_value,
    unchanged,
)
from primacy.coordination.guarantees import DeclaredStore
from primacy.coordination.lock import Claim
from primacy.coordination.pagination import read_all
from primacy.errors import Conflict, LeaseLost, NotFound, PrimacyError, Rejected
from primacy.model import Revision
from primacy.runtime.wait import wait_until

RECORDS_PREFIX = "cluster/jobs/records/"
ACTIVE_PREFIX = "cluster/jobs/active/"
LOCKS_PREFIX = "cluster/jobs/locks/"

LOCK_TTL_S = 10.0
PROGRESS_EVERY_S = 1.0
FINISHED_KEPT = 50

_REFUSAL = "refusal"
"""The key in `Job.data` of the reason for which a step has cancelled the job."""
_CANCELLING = "cancelling"
"""The value of `Job.error` while `cancel` is undoing the steps."""

Report = Callable[[str], None]


class Job(msgspec.Struct, frozen=True, kw_only=True):
    """The stored record of a job. It must not contain secrets."""

    id: str
    kind: str
    title: str
    params: dict[str, Any] = {}
    group: str = ""
    """Only one job of a group can be unfinished at a time."""
    auto_resume: bool = False
    """Whether an agent continues the job when its runner has gone."""
    state: Literal["running", "failed", "done", "cancelled"] = "running"
    steps: tuple[str, ...] = ()
    """The names of the steps. It may be empty until the job first runs."""
    steps_done: int = 0
    progress: str = ""
    fraction: float | None = None
    """How much of the current step is complete, from 0 to 1, if known."""
    data: dict[str, Any] = {}
    """Values that steps saved for later steps, or as the result."""
    can_cancel: bool = True
    error: str = ""
    created_at_s: float = 0.0
    updated_at_s: float = 0.0

    @property
    def is_finished(self) -> bool:
        """A failed job is unfinished: it can be resumed or cancelled."""
        return self.state in ("done", "cancelled")


@dataclass(frozen=True, slots=True)
class Step:
    """One step of a job. `run` and `undo` must be safe to repeat after an interruption."""

    name: str
    run: Callable[[JobRun], Awaitable[None]]
    undo: Callable[[JobRun], Awaitable[None]] | None = None
    """Called, last step first, if the job is cancelled after this step has started."""
    is_irreversible: bool = False
    """Once this step has started, the job cannot be cancelled."""
    cancels_if_rejected: bool = False
    """If this step raises `Rejected`, the job is cancelled, whichever process is running it."""


class JobRun:
    """What a step receives: the job's record, and the means to update it."""

    def __init__(self, jobs: Jobs, job: Job, claim: Claim, report: Report) -> None:
        self.job = job
        self.token: Revision = claim.token
        """A fencing token that grows with each runner."""
        lock_key = f"{LOCKS_PREFIX}{job.id}/{claim.keeper.lease:x}"
        self.fence = Compare(lock_key, Field.CREATE, Test.EQUAL, claim.token)
        """True while this runner holds the lock. Add it to a step's own transactions."""
        self._jobs = jobs
        self.report = report
        self._progress_at_s = -math.inf

    async def save(self, **values: object) -> None:
        """Durably add JSON-compatible `values` to `job.data`."""
        await self.update(data=self.job.data | values)

    async def progress(self, text: str, fraction: float | None = None) -> None:
        """Report progress. Call it freely: at most one call a second is recorded."""
        now_s = self._jobs.clock.now_s()
        is_new = (text, fraction) != (self.job.progress, self.job.fraction)
        if is_new and now_s - self._progress_at_s >= PROGRESS_EVERY_S:
            self._progress_at_s = now_s
            self.report(f"  {text}")
            await self.update(progress=text, fraction=fraction)

    async def update(self, **fields: object) -> None:
        """Change fields of the record. Raises `LeaseLost` if the lock was lost."""
        job = replace(self.job, **fields, updated_at_s=self._jobs.clock.wall_s())
        ops: list[Op] = [_put(job)]
        if job.is_finished:
            ops.append(Delete(_active_key(job)))
        compares = (self.fence, holds_value(_active_key(job), job.id.encode()))
        if not (await self._jobs.store.txn(Txn(compares, tuple(ops)))).is_success:
            raise LeaseLost(f"the lock of job {job.id} was lost", hint="See `primacy jobs`.")
        self.job = job


def _no_report(_line: str) -> None:
    return


async def unfinished_jobs(store: Store) -> list[Job]:
    """Return the jobs that are running or have failed."""
    return [
        msgspec.json.decode(record.value, type=Job)
        for active in (await read_all(store, ACTIVE_PREFIX)).items
        for record in (await store.range(RECORDS_PREFIX + active.value.decode())).items
    ]


class Jobs:
    """Creates, lists, runs and cancels the jobs in one store."""

    def __init__(self, store: DeclaredStore, clock: Clock) -> None:
        self.store = store
        self.clock = clock

    async def create(
        self,
        kind: str,
        title: str,
        params: Mapping[str, Any],
        *,
        group: str = "",
        auto_resume: bool = False,
        steps: tuple[str, ...] = (),
    ) -> Job:
        """Record a new job.

        If `group` has an unfinished job with the same kind and parameters, that job is returned,
        so repeating a command resumes it. Any other unfinished job of the group is a `Conflict`.
        With `steps`, only a process whose steps have these names can run the job.
        """
        job = Job(
            id=secrets.token_hex(4),
            kind=kind,
            title=title,
            params=msgspec.json.decode(msgspec.json.encode(dict(params))),
            group=group,
            auto_resume=auto_resume,
            steps=steps,
            created_at_s=self.clock.wall_s(),
            updated_at_s=self.clock.wall_s(),
        )
        await self._prune()
        key = _active_key(job)
        txn = Txn((absent(key),), (Put(key, job.id.encode()), _put(job)))
        while not (await self.store.txn(txn)).is_success:
            for item in (await self.store.range(key)).items:
                other = await self.get(item.value.decode())
                if (other.kind, other.params) == (job.kind, job.params):
                    return other
                raise Conflict(
                    f"job {other.id} ({other.title}) has not finished",
                    hint=f"Wait for it, or run `primacy jobs resume {other.id}` or"
                    f" `primacy jobs cancel {other.id}`.",
                )
        return job

    async def get(self, job_id: str) -> Job:
        for item in (await self.store.range(RECORDS_PREFIX + job_id)).items:
            return msgspec.json.decode(item.value, type=Job)
        raise NotFound(f"there is no job {job_id!r}", hint="`primacy jobs` lists the jobs.")

    async def all(self) -> list[Job]:
        """Unfinished and recently finished jobs, oldest first."""
        items = sorted((await read_all(self.store, RECORDS_PREFIX)).items, key=lambda i: i.create)
        return [msgspec.json.decode(item.value, type=Job) for item in items]

    async def unfinished(self) -> list[Job]:
        return await unfinished_jobs(self.store)

    async def is_interrupted(self, job: Job) -> bool:
        """Whether the job should be running but no process holds its lock."""
        if job.state != "running":
            return False
        return not (await self.store.range(f"{LOCKS_PREFIX}{job.id}/", is_prefix=True)).items

    async def run(self, job_id: str, steps: Sequence[Step], *, report: Report = _no_report) -> Job:
        """Wait for the job's lock, run the remaining steps and return the finished record.

        An error from a step marks the job as failed and is raised again. Cancelling the caller
        leaves the job interrupted. In both cases it can be run again.
        """
        try:
            return await self._run(job_id, steps, report)
        except LeaseLost:
            if await self._was_cancelled(job_id):
                raise LeaseLost(f"job {job_id} was cancelled", hint="See `primacy jobs`.") from None
            raise

    async def _was_cancelled(self, job_id: str) -> bool:
        """Whether the lock was lost to a cancellation, which records itself a moment later."""

        async def probe() -> bool:
            job = await self.get(job_id)
            return job.state == "cancelled" or job.error == _CANCELLING

        with contextlib.suppress(PrimacyError):
            return await wait_until(probe, self.clock, within_s=1.0, every_s=0.1)
        return False

    async def _run(self, job_id: str, steps: Sequence[Step], report: Report) -> Job:
        """Run the remaining steps under the lock, or finish undoing a job that a step refused."""
        names = tuple(step.name for step in steps)
        async with self._locked(job_id, report) as run:
            if run.job.state == "cancelled":
                raise Conflict(f"job {job_id} was cancelled", hint="Start a new one.")
            if run.job.is_finished:
                return run.job
            if run.job.steps not in ((), names):
                raise Rejected(
                    f"job {job_id} was started with different steps",
                    hint="Resume it with the release that started it.",
                )
            await run.update(state="running", steps=names, error="")
            if run.job.can_cancel and (refusal := run.job.data.get(_REFUSAL)):
                await _undo(run, steps, report)
                raise Rejected(f"job {job_id} was cancelled: {refusal}", hint="Start a new one.")
            for index in range(run.job.steps_done, len(steps)):
                report(f"[{index + 1}/{len(steps)}] {names[index]}")
                await _run_step(run, steps, index)
                await run.update(steps_done=index + 1, progress="", fraction=None)
            await run.update(state="done")
            return run.job

    async def cancel(
        self, job_id: str, steps: Sequence[Step], *, report: Report = _no_report
    ) -> Job:
        """Stop the job's runner, undo the steps that have started, and mark it as cancelled."""
        _check_cancellable(await self.get(job_id))
        for item in (await self.store.range(f"{LOCKS_PREFIX}{job_id}/", is_prefix=True)).items:
            await self.store.revoke(item.lease)
        async with self._locked(job_id, report) as run:
            _check_cancellable(run.job)
            await run.update(state="failed", error=_CANCELLING)
            await _undo(run, steps, report)
            return run.job

    @contextlib.asynccontextmanager
    async def _locked(self, job_id: str, report: Report) -> AsyncIterator[JobRun]:
        prefix = f"{LOCKS_PREFIX}{job_id}/"
        if (await self.store.range(prefix, is_prefix=True)).items:
            report(f"Waiting for another process that is running job {job_id}.")
        claim = Claim(self.store, prefix, clock=self.clock, ttl_s=LOCK_TTL_S, value=b"")
        await claim.take()
        try:
            async with claim.keeper.guarding():
                yield JobRun(self, await self.get(job_id), claim, report)
        finally:
            await claim.give_up()

    async def _prune(self) -> None:
        """Delete the records of finished jobs, except for the latest `FINISHED_KEPT`."""
        items = sorted((await read_all(self.store, RECORDS_PREFIX)).items, key=lambda i: i.mod)
        finished = [item for item in items if msgspec.json.decode(item.value, type=Job).is_finished]
        for item in finished[:-FINISHED_KEPT]:
            await self.store.txn(Txn((unchanged(item.key, item.mod),), (Delete(item.key),)))


async def _run_step(run: JobRun, steps: Sequence[Step], index: int) -> None:
    """Run one step. If it raises, mark the job as failed, or undo it if the step asks for that.

    The job stays in the running state while it is undone, so an interrupted undo is resumed.
    """
    if (step := steps[index]).is_irreversible:
        await run.update(can_cancel=False)
    try:
        await step.run(run)
    except Exception as error:
        with contextlib.suppress(PrimacyError):
            if isinstance(error, Rejected) and step.cancels_if_rejected and run.job.can_cancel:
                await run.save(**{_REFUSAL: error.what})
                await _undo(run, steps, _no_report)
            else:
                await run.update(state="failed", error=str(error) or type(error).__name__)
        raise


async def _undo(run: JobRun, steps: Sequence[Step], report: Report) -> None:
    """Undo the finished steps and the one that may have started, last first, and end the job."""
    for index, step in reversed(list(enumerate(steps[: run.job.steps_done + 1]))):
        await run.update(steps_done=index)
        if step.undo is not None:
            report(f"Undoing: {step.name}")
            await step.undo(run)
    await run.update(state="cancelled", error="", progress="", fraction=None)


def _check_cancellable(job: Job) -> None:
    if job.is_finished:
        raise Rejected(f"job {job.id} is already {job.state}", hint="There is nothing to cancel.")
    if not job.can_cancel:
        raise Rejected(
            f"job {job.id} has started a step that cannot be undone",
            hint=f"Finish it with `primacy jobs resume {job.id}`.",
        )


def _active_key(job: Job) -> str:
    """The key that names an unfinished job. A group shares one, and so has one such job at most."""
    return ACTIVE_PREFIX + (job.group or job.id)


def _put(job: Job) -> Put:
    return Put(RECORDS_PREFIX + job.id, msgspec.json.encode(job))
