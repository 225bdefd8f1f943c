"""Checks a change of nodes against the running cluster, and starts or resumes its job.

This is the command's side of `primacy node`, and `steps.py` has the job. A `NodeChange` names the
action and its nodes. Its `text` is the configuration file as it was before the change, which is
filled in here. Repeating a command continues its unfinished job.
"""

import asyncio
import contextlib
from collections.abc import Callable
from pathlib import Path

import msgspec

from primacy.clock import SystemClock
from primacy.cluster.control.last_copies import last_copy_warnings, refuse_last_copies
from primacy.cluster.control.requests import SWITCHOVER_WITHIN_S, ControlContext, switchover
from primacy.cluster.control.status_reader import read_statuses
from primacy.cluster.control.switchover_check import check_switchover
from primacy.cluster.features import cluster_level, raise_level, require_current
from primacy.config import Config, load
from primacy.config.changes import changes, digest
from primacy.config.live import adopt_nodes
from primacy.config.loader import LOGINS_NAME
from primacy.coordination.api import Store
from primacy.coordination.jobs import Job, Jobs, Report
from primacy.coordination.records import read
from primacy.errors import Conflict, PrimacyError, Unavailable
from primacy.node.store.access import roster, singles_of, store_of
from primacy.operations.config_sync import is_node_change, take_over
from primacy.operations.links.control import check_site, is_site
from primacy.operations.membership import checks, records
from primacy.operations.membership.change import JOB_GROUP, JOB_KIND, NodeChange, checked
from primacy.operations.membership.steps import job_steps
from primacy.replication.records import (
    CONFIG_KEY,
    FAILOVER_SLOT,
    LOGICAL_SLOT,
    POLICY_KEY,
    PRIMARY_KEY,
    UNARCHIVED_WAL,
    ConfigRecord,
    DurabilityPolicy,
    PrimaryRecord,
)
from primacy.runtime.features import Level
from primacy.runtime.wait import wait_until
from primacy.textfile import read_text

START_WITHIN_S = 120.0


async def change_nodes(
    path: Path,
    change: NodeChange,
    *,
    prepare: Callable[[NodeChange], None],
    report: Report,
    timeout_s: float | None,
    force: bool = False,
) -> Job:
    """Carry out `change` on the cluster of the configuration file at `path`, and update that file.

    `prepare` is called once the change has passed its checks. With `timeout_s=None` the job is only
    created. An agent continues a job that this call leaves unfinished. `force` accepts the loss
    of what only the nodes concerned have.
    """
    config = load(path)
    checks.require_raft(config)
    async with store_of(config) as store:
        jobs = Jobs(store, SystemClock())
        try:
            await refresh_file(store, config, path)
        except Unavailable as error:
            # If some members answer when asked directly, it is only the majority that is missing.
            async with singles_of(config) as singles:
                if not await read_statuses(singles):
                    raise
            hint = (
                "Start a majority of the nodes. If they are lost for good, see `primacy recover`."
            )
            raise Unavailable(error.what, hint=hint) from error
        job = await _same_job(jobs, change)
        if job is None:
            change = msgspec.structs.replace(change, text=read_text(path))
            await _check(store, config, change, force=force)
        await _move_or_check_primary(store, config, change, force=force)
        if job is None:
            if change.action in ("remove", "replace"):
                for warning in await last_copy_warnings(store, change.nodes):
                    report(f"warning: {warning}")
            prepare(change)
            params = msgspec.to_builtins(change)
            job = await jobs.create(
                JOB_KIND, change.title, params, group=JOB_GROUP, auto_resume=True
            )
        if timeout_s is None:
            return job
        try:
            async with asyncio.timeout(timeout_s):
                job = await jobs.run(job.id, job_steps(config, store, job), report=report)
        except TimeoutError:
            raise Unavailable(
                f"job {job.id} has not finished after {timeout_s:g} s",
                hint="The cluster continues it in the background. Follow it with `primacy jobs`,"
                f" or stop it with `primacy jobs cancel {job.id}`.",
            ) from None
        with contextlib.suppress(PrimacyError):
            await refresh_file(store, config, path)
        return job


async def text_during(path: Path, change: NodeChange, *, force: bool = False) -> str:
    """Check `change` without starting it, and return the file that its new nodes start with."""
    config = load(path)
    async with store_of(config) as store:
        await refresh_file(store, config, path)
        if job := await _same_job(Jobs(store, SystemClock()), change):
            return change.first_text(job.params["text"])
        change = msgspec.structs.replace(change, text=read_text(path))
        await _check(store, config, change, force=force)
        return change.first_text(change.text)


async def refresh_file(store: Store, config: Config, path: Path) -> None:
    """Bring the node list of a file that no agent maintains up to date."""
    try:
        record, _ = await read(store, CONFIG_KEY, ConfigRecord)
    except Unavailable:  # The leader may be a node that the file does not name yet.
        record, _ = await read(store, CONFIG_KEY, ConfigRecord, is_serializable=True)
        if record is None or not is_node_change(config, record):
            raise
    if record is not None and is_node_change(load(path), record) and not _has_edits(path, record):
        with contextlib.suppress(OSError):  # The file may be read-only for this user.
            # This writes the store's version of the configuration to the file.
            await asyncio.to_thread(take_over, path, record)
    if record is not None and is_node_change(config, record):
        adopt_nodes(config, checked(record.text, config.directory))


def _has_edits(path: Path, record: ConfigRecord) -> bool:
    """Whether a file has changes for `primacy deploy`, which leaves its `nodes_version` behind."""
    if not path.with_name(LOGINS_NAME).exists() or path.stat().st_mtime < record.wall_s:
        return False
    keys = {each.key for each in changes(load(path), checked(record.text, path.parent))}
    return keys != {"cluster.nodes_version"}


async def _same_job(jobs: Jobs, change: NodeChange) -> Job | None:
    """Return the unfinished job for this change, if any. Raises `Conflict` for another one."""
    for job in await jobs.unfinished():
        if job.group == JOB_GROUP:
            # The job also has the file as it was at its start, which a new request lacks.
            if job.params | {"text": ""} == msgspec.to_builtins(change):
                return job
            raise Conflict(
                f"job {job.id} ({job.title}) has not finished, and nodes change one job at a time",
                hint=f"Run `primacy jobs resume {job.id}` or `primacy jobs cancel {job.id}`.",
            )
    return None


async def _move_or_check_primary(
    store: Store, config: Config, change: NodeChange, *, force: bool
) -> None:
    """Raise if the job's switchover would be refused, or with `force` make that switchover now.

    The job itself never forces one, so it loses nothing that appears after the command.
    """
    primary, _ = await read(store, PRIMARY_KEY, PrimaryRecord)
    if (
        change.action not in ("remove", "address")
        or not primary
        or primary.node not in change.nodes
    ):
        return
    context = ControlContext(store, roster(config), SystemClock())
    best = await records.successor(store, config, change.nodes, context.clock)
    if best is not None and force:
        await switchover(context, to=best, timeout_s=SWITCHOVER_WITHIN_S, force=True)
    elif best is not None:
        await check_switchover(store, context.roster, context.clock, [best])


async def _finish_upgrade(store: Store, config: Config, change: NodeChange) -> None:
    """Raise the feature level without the nodes that leave, so that the others begin to serve."""
    if await raise_level(store, set(config.members) - set(change.nodes)) >= Level.V9:
        clock, nodes = SystemClock(), [n for n in config.active_nodes if n not in change.nodes]

        async def are_healthy() -> bool:
            return await records.healthy_nodes(store, nodes, clock) == nodes

        await wait_until(are_healthy, clock, within_s=START_WITHIN_S, every_s=records.POLL_S)


async def _check(store: Store, config: Config, change: NodeChange, *, force: bool) -> None:
    """Raise unless the files agree, and the cluster keeps its majority and its durability."""
    after = checks.check_request(config, change)
    if change.action in ("remove", "replace") and await cluster_level(store) < Level.V9:
        await _finish_upgrade(store, config, change)
    await require_current(store)
    if change.action in ("remove", "replace") and not force:
        # The data of a replaced node, and so its slots, is gone already.
        slots = (FAILOVER_SLOT, LOGICAL_SLOT) if change.action == "remove" else ()
        await refuse_last_copies(store, change.nodes, (UNARCHIVED_WAL, *slots))
    if change.action == "add" and await is_site(store, config):
        check_site(after, (await read(store, POLICY_KEY, DurabilityPolicy))[0])
    reachable = await records.reachable_members(config)
    files = await records.files_seen(store)
    differing_nodes = [n for n in reachable if n in files and files[n].file != digest(change.text)]
    if differing_nodes:
        raise Conflict(
            f"the configuration file on {', '.join(sorted(differing_nodes))} differs from this one",
            hint="Use the same file on every host. `primacy deploy` gives them this one.",
        )
    checks.check_majority(after, change, reachable)
    policy, _ = await read(store, POLICY_KEY, DurabilityPolicy)
    is_leaving = change.action in ("remove", "address")
    # The nodes' health matters only if some leave, so it is not awaited otherwise.
    running = [name for name in config.active_nodes if name in reachable and is_leaving]
    healthy = await records.healthy_nodes(store, running, SystemClock())
    checks.check_durability(after, change, healthy, override=policy.acks if policy else None)
