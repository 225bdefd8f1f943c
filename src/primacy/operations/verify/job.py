"""The job that compares all copies. The side process of the primary runs it.

A *side process* is one that the agent starts for slow work. The job has two steps: it compares the
databases, and then the members of the store, after which it publishes a `Summary`.
"""

from collections.abc import Sequence

import msgspec

from primacy.config import Config
from primacy.coordination.api import Compare, Delete, Put, Store, Txn
from primacy.coordination.jobs import Job, JobRun, Step
from primacy.errors import LeaseLost, Rejected
from primacy.node.components import Components
from primacy.operations.verify.roster import compared_nodes
from primacy.operations.verify.runner import Runner, saved_progress
from primacy.operations.verify.store_digests import with_members
from primacy.operations.verify.verdicts import record_equal
from primacy.replication.records import PrimaryRecord, encoded
from primacy.telemetry import Event
from primacy.verification.progress import node_results
from primacy.verification.records import (
    ANSWERS_PREFIX,
    ORDER_KEY,
    SUMMARY_KEY,
    Summary,
    Unchecked,
    read_summary,
)

STEP_NAMES = ("compare the data", "compare the store's members")


def job_steps(config: Config, store: Store, job: Job) -> Sequence[Step]:
    """The steps for `primacy jobs`, which can cancel a comparison but cannot lead one."""
    del config, store, job

    async def refuse(_: JobRun) -> None:
        hint = "The primary resumes it by itself. Follow it with `primacy verify`."
        raise Rejected("a comparison runs only on the primary", hint=hint)

    return [Step(name, refuse) for name in STEP_NAMES]


def primary_steps(
    parts: Components, store: Store, primary: PrimaryRecord, fence: Compare
) -> Sequence[Step]:
    """The steps on the primary. `fence` holds for as long as it keeps that role."""

    async def compare_data(run: JobRun) -> None:
        if len(compared_nodes(parts.config)) > 1:
            await Runner(parts, store, run, primary, fence).compare_all()

    async def conclude(run: JobRun) -> None:
        summary = await _summary(parts, store, run)
        summary = await with_members(parts.config, store, parts.clock, summary)
        changes = (
            Put(SUMMARY_KEY, encoded(summary)),
            Delete(ORDER_KEY),
            Delete(ANSWERS_PREFIX, is_prefix=True),
        )
        result = await store.txn(Txn((run.fence,), changes))
        if not result.is_success:
            raise LeaseLost(f"the lock of job {run.job.id} was lost", hint="See `primacy jobs`.")
        await run.save(summary=msgspec.to_builtins(summary))
        counts = {"differences": summary.difference_count, "unchecked": summary.unchecked_count}
        parts.events(Event("copies-compared", {"is_equal": summary.is_equal, **counts}))

    return [Step(STEP_NAMES[0], compare_data), Step(STEP_NAMES[1], conclude)]


async def _summary(parts: Components, store: Store, run: JobRun) -> Summary:
    config = parts.config
    earlier = await read_summary(store)
    now_s = parts.clock.wall_s()
    progress = saved_progress(run, now_s)
    nodes = compared_nodes(config)
    results = node_results(progress, nodes if len(nodes) > 1 else (), earlier, now_s)
    for node in sorted(set(config.data_nodes) - set(nodes)):
        reason = "a delayed replica is never at the primary's position"
        progress.add_unchecked(Unchecked(table=f"node {node}", reason=reason, is_lasting=True))
    await record_equal(store, progress, results)
    # The epoch in which the latest comparison began that found all copies equal, or 0.
    equal_epoch = earlier.equal_epoch if earlier else 0
    if all(each.result == "equal" for each in results.values()):
        equal_epoch = max(equal_epoch, progress.first_epoch)
    return Summary(
        equal_epoch=equal_epoch,
        started_at_s=progress.started_at_s,
        finished_at_s=now_s,
        nodes=results,
        table_count=progress.table_count,
        compared_bytes=progress.compared_bytes,
        difference_count=progress.difference_count,
        unchecked=tuple(progress.unchecked),
        unchecked_count=progress.unchecked_count,
    )
