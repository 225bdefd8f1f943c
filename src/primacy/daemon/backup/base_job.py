"""The job that takes a base backup. Anyone creates it, and the most suitable node runs it."""

import asyncio
import threading
from collections.abc import Callable, Mapping, Sequence
from functools import partial

from msgspec.structs import replace

from primacy.backup.archive import Archive
from primacy.backup.catalog import Base
from primacy.backup.restoring import scratch_directory
from primacy.backup.state import BackupState, announce_change, read_state
from primacy.backup.writing import upload_base
from primacy.clock import SystemClock
from primacy.config import Config
from primacy.coordination.api import Store
from primacy.coordination.jobs import ACTIVE_PREFIX, Job, JobRun, Jobs, Step
from primacy.daemon.backup.access import in_thread, own_archive
from primacy.daemon.backup.engines import backup_adapter
from primacy.errors import Conflict, Rejected, Unavailable
from primacy.model import NodeId
from primacy.replication.records import NODES_PREFIX, NodeStatus, decoded

KIND = "backup"
SCRATCH = "backup-scratch"
POLL_S = 0.2
STATUS_AGE_MAX_S = 5.0
LAG_MAX_S = 30.0
STALL_MAX_S = 150.0

_CLOCK = SystemClock()


async def request_backup(jobs: Jobs) -> Job:
    return await jobs.create(KIND, "Take a base backup", {}, group=KIND)


async def active_job(jobs: Jobs) -> Job | None:
    items = (await jobs.store.range(ACTIVE_PREFIX + KIND)).items
    return await jobs.get(items[0].value.decode()) if items else None


async def node_statuses(store: Store) -> dict[NodeId, NodeStatus]:
    items = (await store.range(NODES_PREFIX, is_prefix=True)).items
    return {status.node: status for status in (decoded(NodeStatus, i.value) for i in items)}


def candidates(config: Config, statuses: Mapping[NodeId, NodeStatus]) -> list[NodeId]:
    """Backup replicas first, then replicas that do not acknowledge, the others and the primary."""
    newest_s = max((each.wall_s for each in statuses.values()), default=0.0)
    ranked = []
    for name in statuses.keys() & set(config.data_nodes):
        status, purpose = statuses[name], config.node(name).purpose
        is_primary = not status.is_read_only
        is_current = status.is_healthy_replica and (status.lag_s or 0) <= LAG_MAX_S
        is_usable = is_primary or (is_current and purpose != "delayed")
        if is_usable and newest_s - status.wall_s <= STATUS_AGE_MAX_S:
            ranked.append((is_primary, purpose != "backup", status.acknowledges, name))
    return [each[-1] for each in sorted(ranked)]


async def chosen_node(config: Config, store: Store, job: Job) -> NodeId | None:
    """Each attempt goes to the next candidate, in case the last failure was that node's own."""
    nodes = candidates(config, await node_statuses(store))
    return nodes[int(job.data.get("attempts", 0)) % len(nodes)] if nodes else None


def job_steps(
    config: Config, store: Store, _job: Job, node: NodeId | None = None
) -> Sequence[Step]:
    return [Step("Copy the database to the archive", partial(_take, config, store, node))]


async def _take(config: Config, store: Store, node: NodeId | None, run: JobRun) -> None:
    if node is None:
        raise Rejected(
            "the nodes retry a base backup by themselves",
            hint="To try again now, run `primacy backup create`.",
        )
    await run.save(attempts=run.job.data.get("attempts", 0) + 1)
    archive = await own_archive(config, store)
    state = await wait_for_state(config, store, lambda state: state.archived is not None)
    if state.error:  # The archiver may have to restart from a later position.
        stale_s = state.current_at_s
        state = await wait_for_state(config, store, lambda new: new.current_at_s != stale_s)
    deadline_s = _CLOCK.now_s() + STALL_MAX_S
    # A copy from before the start of the archived log could not be rolled forward.
    while state.archived and (await node_statuses(store))[node].applied < state.archived:
        if _CLOCK.now_s() > deadline_s:
            raise Unavailable(f"{node} is too far behind", hint="Another node tries next.")
        await _CLOCK.sleep(POLL_S)
    base = await _upload(config, node, archive, run)
    await run.progress("waiting for the log to be archived")
    position = base.info.position
    state = await wait_for_state(config, store, lambda s: s.has_archived(position))
    base = replace(base, time_s=max(base.time_s, state.archived_s))  # This clock may be behind.
    if not (await in_thread(archive.catalog)).head.contains(position):
        raise Conflict(f"a failover discarded {position}", hint="The backup is taken again.")
    await in_thread(archive.save, base)
    await announce_change(store)
    await run.save(id=base.id, node=node, position=str(position), size_bytes=base.size_bytes)


async def _upload(config: Config, node: NodeId, archive: Archive, run: JobRun) -> Base:
    done_bytes, is_cancelled = 0, threading.Event()

    def progress(count: int) -> None:
        nonlocal done_bytes
        done_bytes = count
        if is_cancelled.is_set():
            raise Conflict("the backup was cancelled", hint="Start another one.")

    def upload() -> Base:
        source = backup_adapter(config.cluster.engine).backup_source(config, node)
        with scratch_directory(config.state_dir(node) / SCRATCH) as path:
            return upload_base(archive, source, node, scratch=path, clock=_CLOCK, progress=progress)

    task = asyncio.get_running_loop().create_task(in_thread(upload))
    try:
        while not task.done():
            await run.progress(f"{done_bytes >> 20} MiB copied from {node}")
            await asyncio.wait([task], timeout=1)
        return task.result()
    finally:
        is_cancelled.set()
        task.cancel()


async def wait_for_state(
    config: Config, store: Store, is_reached: Callable[[BackupState], bool]
) -> BackupState:
    """Wait for as long as the archiver makes progress."""
    archived, moved_s = None, _CLOCK.now_s()
    while True:
        state = await read_state(store)
        if state is not None and state.url == config.backup.url:
            if is_reached(state):
                return state
            if state.archived != archived:
                archived, moved_s = state.archived, _CLOCK.now_s()
        if _CLOCK.now_s() - moved_s > STALL_MAX_S:
            hint = state.error if state and state.error else "See `primacy status`."
            raise Unavailable("the log is not being archived", hint=hint)
        await _CLOCK.sleep(POLL_S)
