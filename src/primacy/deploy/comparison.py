"""Compares the copies before an upgrade switches over. It runs on the primary's host.

The primary still runs the earlier release, which would let two wrong replicas outvote it. This
process therefore leads the comparison itself, under step names that the nodes refuse to run.

This concerns MariaDB clusters that leave release 0.5.0 or an earlier one, in which a restarted
replica could skip rows.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

import msgspec

from primacy.cluster.features import cluster_level
from primacy.coordination.api import unchanged
from primacy.coordination.jobs import Jobs
from primacy.coordination.records import read
from primacy.errors import Conflict, PrimacyError, Rejected
from primacy.node.components import Components
from primacy.node.store.access import store_of
from primacy.operations.verify.job import primary_steps
from primacy.replication.records import PRIMARY_KEY, PrimaryRecord
from primacy.runtime.features import Level
from primacy.verification.display import in_words, unchecked_names
from primacy.verification.records import JOB_KIND, Summary

SEE_NOTES = 'See "Upgrading from 0.5.0" in docs/upgrade-notes.md.'


async def require_equal_copies(parts: Components, report: Callable[[str], None]) -> None:
    """Raise `Rejected` unless every copy that could become primary equals this node's."""
    async with store_of(parts.config) as store:
        if await cluster_level(store) < Level.V5:
            raise Rejected(
                "the replicas may lack rows, and the primary's release cannot compare them",
                hint="Run `primacy reinit` for each replica, then `primacy switchover`, and then"
                f" this command again. {SEE_NOTES}",
            )
        report("comparing the copies before the switchover")
        summary = await _compare(parts, Jobs(store, parts.clock), report)
    unequal = [
        f"{node}: {in_words(each)}"
        for node, each in summary.nodes.items()
        if each.result != "equal"
    ]
    if unequal:
        raise Rejected(
            f"the copies did not compare equal, so it remains the primary ({'; '.join(unequal)})",
            hint="Follow the remedies of `primacy status`, and run this command again. Do not run"
            f" `primacy verify` before that. {SEE_NOTES}",
        )
    if names := unchecked_names(summary):
        report(f"not compared: {names}")


async def _compare(parts: Components, jobs: Jobs, report: Callable[[str], None]) -> Summary:
    primary, revision = await read(jobs.store, PRIMARY_KEY, PrimaryRecord)
    if primary is None or primary.node != parts.node:
        raise Conflict(f"{parts.node} is no longer the primary", hint="Run the command again.")
    # A node resumes only a job whose steps have the usual names.
    steps = [
        replace(each, name=f"{each.name} before the upgrade")
        for each in primary_steps(parts, jobs.store, primary, unchanged(PRIMARY_KEY, revision))
    ]
    await _cancel_comparisons(jobs)
    job = await jobs.create(
        JOB_KIND,
        "Compare all copies for `primacy deploy`",
        # A rate of 0 means no limit.
        {"mb_s": 0, "is_background": False, "is_for_upgrade": True},
        group=JOB_KIND,
        steps=tuple(each.name for each in steps),
    )
    try:
        job = await jobs.run(job.id, steps, report=report)
    except BaseException:
        with suppress(PrimacyError):  # No node could resume it.
            await jobs.cancel(job.id, ())
        raise
    return msgspec.convert(job.data["summary"], Summary)


async def _cancel_comparisons(jobs: Jobs) -> None:
    for job in await jobs.unfinished():
        if job.kind == JOB_KIND:
            with suppress(Rejected):  # It has just finished.
                await jobs.cancel(job.id, ())
