"""Checks a restore in place against the running cluster, previews it, and runs its job.

This is the command's side. It need not have access to the archive, because it leaves an *order* in
the store for a node's backup process to answer. `staging.py` has that side, and `job.py` the steps.

The *switch* is the moment at which the restored data becomes the cluster's, and begins a new
*history* of the log. A *forward* restore goes to an archive that is newer than all nodes.
"""

import secrets
from collections.abc import Callable

import msgspec

from primacy.backup.histories import Goal
from primacy.backup.state import newer_archive, read_access, read_state, request_log
from primacy.cluster.features import require_current
from primacy.cluster.restore import read_view
from primacy.cluster.view import StoreView
from primacy.config import Config
from primacy.coordination.api import Store
from primacy.coordination.jobs import Job, Jobs, Report
from primacy.engines.archiving import Target
from primacy.errors import Conflict, Rejected, Unavailable
from primacy.model import Epoch, NodeId, Position
from primacy.node.orders import ask
from primacy.operations.backup.base_job import KIND as BACKUP_KIND
from primacy.operations.backup.base_job import active_job
from primacy.operations.links.control import is_site
from primacy.operations.membership.change import JOB_GROUP
from primacy.operations.restore.job import KIND, POLL_S, goal_of, job_steps, title_of
from primacy.operations.restore.orders import Order, Preview, shard_refusal
from primacy.operations.restore.stranded import nodes_to_restore_on
from primacy.replication.records import PAUSE_KEY
from primacy.sharding import MAP_KEY

CATCH_UP_S = 5.0
BACKUP_STARTS_WITHIN_S = 60.0


async def directed(jobs: Jobs, goal: Goal) -> Goal:
    """Return the goal, marked as forward if the archive is newer than the nodes.

    An unfinished restore keeps its direction. Only a forward restore needs no target.
    """
    store = jobs.store
    archive_end = newer_archive(
        await read_access(store), await read_state(store), jobs.clock.wall_s()
    )
    job_goals = [goal_of(each) for each in await jobs.unfinished() if each.kind == KIND]
    is_forward = job_goals[0].is_forward if job_goals else archive_end is not None
    if is_forward:
        return msgspec.structs.replace(goal, is_forward=True)
    # An empty target means the end of the archive.
    if goal.target == Target():
        raise Rejected(
            "a restore in place needs --to-time or --to-position",
            hint="`primacy backup find TEXT` shows the position before a statement.",
        )
    return goal


async def unfinished_restore(jobs: Jobs, goal: Goal) -> Job | None:
    """Return the job that this request continues. Raises `Conflict` if another is in the way.

    A restore that has failed after the switch can be continued with another goal.
    """
    for job in await jobs.unfinished():
        if job.group != JOB_GROUP:
            continue
        is_stranded = job.state == "failed" and not job.can_cancel
        if job.kind == KIND and (goal_of(job) == goal or is_stranded):
            return job
        cancel = f" or `primacy jobs cancel {job.id}`" if job.can_cancel else ""
        raise Conflict(
            f"job {job.id} ({job.title}) has not finished",
            hint=f"Wait for it, or run `primacy jobs resume {job.id}`{cancel}.",
        )
    return None


async def check_cluster(config: Config, store: Store) -> None:
    """Raise `Rejected` if this cluster cannot be restored in place at the moment."""
    await require_current(store)
    if (await store.range(MAP_KEY)).items:
        raise shard_refusal()
    if await is_site(store, config):
        raise Rejected(
            "this cluster is a linked site, and the other sites would keep the discarded writes",
            hint="Restore it with --output, and copy back the rows that you need.",
        )
    if (upgrade := (await read_view(store)).upgrade) is not None and upgrade.holds:
        raise Rejected(
            f"{upgrade.held} still keeps the version from before the upgrade",
            hint="Run `primacy upgrade` with --finish or --rollback first.",
        )
    if (await store.range(PAUSE_KEY)).items:
        raise Rejected("failover is paused", hint="Run `primacy resume` first.")


async def preview_rollback(jobs: Jobs, report: Report) -> Preview:
    """List what a rollback of the held upgrade discards. The cluster must have an archive."""
    return await preview(jobs, Goal(), report, is_rollback=True)


async def preview(jobs: Jobs, goal: Goal, report: Report, *, is_rollback: bool = False) -> Preview:
    """Have a node check the goal against the archive. Nothing is changed."""
    store = jobs.store
    view = await read_view(store)
    # Ask the node of a restore in progress, or else the primary. Without a primary, a node that can
    # be restored on takes precedence.
    node = view.restore.node if view.restore else view.primary.node if view.primary else None
    is_forward = goal.is_forward
    if view.primary is None and (
        candidates := await nodes_to_restore_on(store, jobs.clock, view, is_forward=is_forward)
    ):
        node = candidates[0]
    elif node is None:
        raise Unavailable(
            "the cluster has no primary that could archive the remaining log",
            hint="See `primacy why`. If it cannot be repaired, restore with --output instead.",
        )
    is_running = view.restore is None and view.primary is not None and not is_forward
    if is_running:
        await _let_archive_catch_up(jobs)
    order = Order(
        id=secrets.token_hex(8),
        kind="preview",
        node=node,
        goal=goal,
        is_discarding=is_running and not is_rollback,
        is_rollback=is_rollback,
        origins=await _origins(jobs, view),
    )
    return await _answer(jobs, order, report)


async def _origins(jobs: Jobs, view: StoreView) -> dict[int, Position]:
    """By the first epoch of each restored history, the position from which it got its data."""
    origins = {}
    for job in await jobs.all():
        if job.kind == KIND and {"epoch", "position"} <= job.data.keys():
            epoch, sequence = map(int, job.data["position"].split("/"))
            origins[job.data["epoch"]] = Position(Epoch(epoch), sequence)
    if (upgrade := view.upgrade) and upgrade.is_rolled_back and upgrade.last_write:
        origins[upgrade.first_epoch] = upgrade.last_write
    return origins


async def _let_archive_catch_up(jobs: Jobs) -> None:
    """Wait briefly for a round of archiving that begins after this call."""
    await request_log(jobs.store)
    rounds: set[float] = set()
    deadline_s = jobs.clock.now_s() + CATCH_UP_S
    while (state := await read_state(jobs.store)) and jobs.clock.now_s() < deadline_s:
        rounds.add(state.current_at_s)
        if len(rounds) > 2:  # The first report is old, and the second round may have begun earlier.
            return
        await jobs.clock.sleep(POLL_S / 4)
    if state is None:
        raise Rejected("the cluster has not archived anything", hint="See `primacy status`.")
    if state.error and len(rounds) == 1:
        raise Unavailable(
            f"the remaining log cannot be archived: {state.error.rstrip('.')}",
            hint="Repair the archive first. Nothing was changed.",
        )


async def _answer(jobs: Jobs, request: Order, report: Report) -> Preview:
    """Leave the order for its node, and return the preview or raise the node's failure."""

    async def show(order: Order) -> None:
        report(f"{order.node}: {order.progress or 'waiting for its backup process'}")

    order = (await ask(jobs.store, jobs.clock, [request], report=show)).get(request.node, request)
    if order.preview is not None:
        return order.preview
    if (failure := order.failure) is not None:
        kind = Unavailable if failure.is_temporary else Rejected
        raise kind(failure.what, hint=failure.hint)
    raise _silent(request.node)


def _silent(node: NodeId) -> Unavailable:
    return Unavailable(
        f"the backup process of {node} does not respond",
        hint="Nothing was changed. See `primacy status` and that node's log.",
    )


async def create_job(jobs: Jobs, goal: Goal) -> Job:
    params = msgspec.to_builtins(goal)
    return await jobs.create(KIND, title_of(goal), params, group=JOB_GROUP, auto_resume=True)


async def run_job(config: Config, jobs: Jobs, job: Job, goal: Goal, report: Report) -> Job:
    return await jobs.run(job.id, job_steps(config, jobs.store, job, goal), report=report)


async def first_backup(jobs: Jobs, epoch: int, report: Callable[[str], None]) -> str | None:
    """Wait for the base backup that makes the new history restorable, and return its id.

    The nodes take it by themselves. Returns None if none of them has been at work for a while.
    """
    working_s = jobs.clock.now_s()
    while jobs.clock.now_s() - working_s < BACKUP_STARTS_WITHIN_S:
        for job in await jobs.all():
            is_taken = job.kind == BACKUP_KIND and job.state == "done"
            # A position is written as EPOCH/SEQUENCE.
            if is_taken and int(job.data["position"].partition("/")[0]) >= epoch:
                return str(job.data["id"])
        active = await active_job(jobs)
        if active is not None and active.state == "running" and active.progress:
            report(active.progress)
            if not await jobs.is_interrupted(active):
                working_s = jobs.clock.now_s()
        await jobs.clock.sleep(POLL_S)
    return None
