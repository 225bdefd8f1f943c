"""The job that takes a base backup. Anyone creates it, and the most suitable node runs it.

1. Choose the node: a replica with `purpose = "backup"`, otherwise another current replica, and only
   then the primary. A failed attempt moves to the next one. A node whose data is suspected takes a
   backup only if no other can, and one that is known to be damaged takes none. On MariaDB and
   MySQL, a copy must be checked throughout (`verification/statements/`). If a replica was not, the
   primary is next, since schema changes may be too frequent for any replica.
2. Upload the copy. SQLite first checks its integrity, unless an index needs the user's own
   functions.
3. Wait until the archived log has reached the copy, since a failover could still discard its end.
4. Publish the manifest, from when the backup counts.

The parts of a failed attempt are deleted at once, or when the archive can be reached again. If a
node is found damaged later, its backups since the last verified one stop counting, and a new one is
taken (`upkeep.py`).

A backup's data is stored in *parts*, and its *manifest* describes it. The *archiver* is the process
on the primary that uploads the log and publishes its `BackupState`. The job's `data` has the number
of `attempts`, in `uploads` the backup id of each, and in `unchecked` the node if it has failed so.
"""

import asyncio
import math
import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from functools import partial
from typing import Any

from msgspec.structs import replace

from primacy.backup.archive import Archive
from primacy.backup.catalog import Base
from primacy.backup.parallel import spawn
from primacy.backup.pins import publish
from primacy.backup.sharing import choose_parent, is_second_copy_due
from primacy.backup.state import BackupState, announce_change, hasten_log, read_state
from primacy.backup.storage import RETRY_FOR_S
from primacy.backup.uploading import Upload, new_base_id, remove_unfinished, upload_base
from primacy.backup.workspace import scratch_directory
from primacy.clock import SystemClock
from primacy.cluster.suspects import mark_suspect, read_suspects
from primacy.config import Config
from primacy.coordination.api import Store
from primacy.coordination.jobs import ACTIVE_PREFIX, Job, JobRun, Jobs, Step
from primacy.coordination.recipes.operations import change_within
from primacy.coordination.records import read_prefix
from primacy.engines.archiving import SourceDamaged
from primacy.errors import Conflict, OutcomeUnknown, PrimacyError, Rejected, Unavailable
from primacy.model import ORIGIN, Member, NodeId
from primacy.operations.backup.access import in_thread, own_archive
from primacy.operations.backup.engines import backup_adapter
from primacy.replication.records import NODES_PREFIX, NodeStatus
from primacy.runtime.features import FeatureGate, Level
from primacy.verification.statements.reports import UncheckedSource, checked_source

KIND = "backup"
SCRATCH = "backup-scratch"
POLL_S = 0.1
STATUS_AGE_MAX_S = 5.0
LAG_MAX_S = 30.0
WATCH_S = 300.0
CATCH_UP_MAX_S = 150.0
RETRY_SHOWN_S = 10.0
UPLOADS_KEPT = 20

_CLOCK = SystemClock()


async def request_backup(jobs: Jobs, avoided: Sequence[str] = (), *, is_full: bool = False) -> Job:
    """Create the job.

    The nodes in `avoided` take the backup only if no other can. Among them, the first is tried
    last.
    """
    params: dict[str, Any] = {"avoided": list(avoided)} if avoided else {}
    params |= {"full": True} if is_full else {}
    return await jobs.create(KIND, "Take a base backup", params, group=KIND)


async def active_job(jobs: Jobs) -> Job | None:
    items = (await jobs.store.range(ACTIVE_PREFIX + KIND)).items
    return await jobs.get(items[0].value.decode()) if items else None


async def next_job(jobs: Jobs) -> Job | None:
    """Return the active job, after waiting a while for one if there is none."""
    found = await jobs.store.range(key := ACTIVE_PREFIX + KIND)
    if not found.items:
        await change_within(jobs.store, key, found.revision, WATCH_S)
    return await active_job(jobs)


def lasting_failure(job: Job) -> str:
    """Return the job's last error if it has failed more than once, or else an empty string.

    A single failure is not reported, since it can be due to a switchover.
    """
    return str(job.data["failure"]) if job.data.get("failures", 0) > 1 else ""


async def abandoned_uploads(jobs: Jobs) -> set[str]:
    """The ids of the uploads that recent jobs began, and that will never be finished."""
    abandoned: set[str] = set()
    for job in await jobs.all():
        uploads = job.data.get("uploads", []) if job.kind == KIND else []
        abandoned.update(uploads if job.state in ("failed", "cancelled") else uploads[:-1])
    return abandoned


async def node_statuses(store: Store) -> dict[NodeId, NodeStatus]:
    statuses = await read_prefix(store, NODES_PREFIX, NodeStatus)
    return {status.node: status for status in statuses.values()}


def candidates(config: Config, statuses: Mapping[NodeId, NodeStatus]) -> list[NodeId]:
    """Return the nodes that can take a backup, with the most suitable first.

    The order is: replicas with `purpose = "backup"`, replicas that do not acknowledge commits, the
    other replicas, and the primary. Delayed or lagging replicas, and nodes with an old status, are
    left out.
    """
    newest_s = max((each.wall_s for each in statuses.values()), default=0.0)
    ranked = []
    for name in statuses.keys() & set(config.data_nodes):
        status = statuses[name]
        purpose = config.node(name).purpose
        is_primary = not status.is_read_only
        is_current = status.is_healthy_replica and (status.lag_s or 0) <= LAG_MAX_S
        is_usable = is_primary or (is_current and purpose != "delayed")
        if is_usable and newest_s - status.wall_s <= STATUS_AGE_MAX_S:
            ranked.append((is_primary, purpose != "backup", status.acknowledges, name))
    return [name for *_, name in sorted(ranked)]


async def chosen_node(config: Config, store: Store, job: Job) -> NodeId | None:
    """Return the node for the next attempt, or None if no node can take a backup now.

    Each attempt goes to the next candidate, in case the last failure was that node's own.
    """
    suspects = await read_suspects(store)
    statuses = await node_statuses(store)
    usable = [each for each in candidates(config, statuses) if not statuses[each].unchecked]
    # In a dispute, the copies that have the data which the clients have seen count as trusted.
    trusted = [each for each in usable if each not in suspects or suspects[each].is_origin]
    disputed = [each for each in usable if each in suspects and not suspects[each].is_wrong]
    # If all are known to be wrong, the attempt fails in `_check_not_damaged`, which says why.
    nodes = trusted or disputed or usable
    if refused := job.data.get("unchecked"):
        nodes = [it for it in nodes if it != refused and not statuses[it].is_read_only] or nodes
    avoided = job.params.get("avoided", [])[::-1]
    # The sort is stable, so it only moves the avoided nodes to the end.
    nodes.sort(key=lambda each: avoided.index(each) if each in avoided else -1)
    return nodes[int(job.data.get("attempts", 0)) % len(nodes)] if nodes else None


def job_steps(
    config: Config, store: Store, _job: Job, node: NodeId | None = None
) -> Sequence[Step]:
    """Return the job's only step, as `node` runs it."""
    return [Step("Copy the database to the archive", partial(_attempt_backup, config, store, node))]


async def _attempt_backup(config: Config, store: Store, node: NodeId | None, run: JobRun) -> None:
    """Make one attempt on `node`. It is None if a command, and not a node, runs the job."""
    if node is None:
        raise Rejected(
            "the nodes retry a base backup by themselves",
            hint="To try again now, run `primacy backup create`.",
        )
    backup_id = new_base_id(_CLOCK.wall_s())
    data = run.job.data
    uploads = [*data.get("uploads", [])[-UPLOADS_KEPT:], backup_id]
    await run.save(attempts=data.get("attempts", 0) + 1, uploads=uploads)
    if len(uploads) > 1:
        await announce_change(store)  # The primary removes what the last attempt has left.
    try:
        base = await _Attempt(config, store, node, run).take(backup_id)
    except (PrimacyError, OSError) as error:
        with suppress(PrimacyError):
            failure = f"the base backup failed on {node}: {error}"
            unchecked = node if isinstance(error, UncheckedSource) else ""
            await run.save(
                failures=data.get("failures", 0) + 1, failure=failure, unchecked=unchecked
            )
        raise
    await announce_change(store)
    await run.save(
        id=base.id,
        node=node,
        position=str(base.info.position),
        size_bytes=base.size_bytes,
        added_bytes=base.stored_bytes,
        is_full=not base.shared,
    )


class _Attempt:
    def __init__(self, config: Config, store: Store, node: NodeId, run: JobRun) -> None:
        self._config = config
        self._store = store
        self._node = node
        self._run = run
        self._done_bytes = 0
        # The reason and the time of the storage's last retry, for the progress text.
        self._last_retry = ("", -math.inf)
        self._is_cancelled = threading.Event()

    async def take(self, ident: str) -> Base:
        """Upload, confirm and publish a backup. A failure before publishing removes its parts."""
        archive = await own_archive(self._config, self._node, self._store, self._on_retry)
        if (status := (await node_statuses(self._store)).get(self._node)) is None:
            raise Unavailable(
                f"{self._node} has published no status", hint="Another node tries next."
            )
        incarnation = status.incarnation
        await self._check_not_damaged()
        archived_sequence = await self._catch_up_with_archive()
        upload = None
        try:
            async with self._checked():
                upload = spawn(partial(self._upload, archive, ident, archived_sequence))
                base = await self._wait_for_upload(upload)
            base = await self._confirm_log(archive, base)
            await self._check_not_damaged()
        except BaseException as error:
            self._is_cancelled.set()
            archive.storage.close()
            if upload is not None:
                remove = partial(remove_unfinished, archive, ident)
                upload.add_done_callback(lambda _: spawn(remove))
            if isinstance(error, SourceDamaged) and incarnation:
                member = Member(self._node, incarnation)
                await mark_suspect(
                    self._store, member, "damaged", error.what, wall_s=_CLOCK.wall_s()
                )
            raise
        base = replace(base, incarnation=str(incarnation or ""))
        await in_thread(publish, archive, base)
        return base

    def _checked(self) -> AbstractAsyncContextManager[None]:
        config = self._config
        has_checks = config.cluster.engine in ("mariadb", "mysql")
        if has_checks and FeatureGate(config.state_dir(self._node)).allows(Level.V10):
            return checked_source(self._store, _CLOCK, self._node)
        return nullcontext()

    async def _check_not_damaged(self) -> None:
        suspect = (await read_suspects(self._store)).get(self._node)
        if suspect is not None and suspect.is_wrong:
            raise Conflict(
                f"a backup of damaged data does not count: {suspect.detail}",
                hint="It is taken again once an intact node can.",
            )

    async def _catch_up_with_archive(self) -> int:
        """Wait until this node has reached the end of the archived log, and return its sequence.

        A copy from before the start of the archived log could not be rolled forward.
        """
        config = self._config
        store = self._store
        state = await wait_for_state(config, store, lambda state: state.archived is not None)
        if state.error:
            # The archiver may have to restart from a later position. Wait until it completes a
            # round, which it shows by renewing `current_at_s`.
            last_round_s = state.current_at_s
            state = await wait_for_state(config, store, lambda s: s.current_at_s != last_round_s)
        end = state.archived or ORIGIN
        deadline_s = _CLOCK.now_s() + CATCH_UP_MAX_S
        while not (status := (await node_statuses(store)).get(self._node)) or status.applied < end:
            if _CLOCK.now_s() > deadline_s:
                raise Unavailable(
                    f"{self._node} is too far behind", hint="Another node tries next."
                )
            await _CLOCK.sleep(POLL_S)
        return end.sequence

    def _upload(self, archive: Archive, backup_id: str, archived_sequence: int) -> Base:
        config = self._config
        directory = self._config.state_dir(self._node)
        source = backup_adapter(config.cluster.engine).backup_source(config, self._node)
        parent = None if self._run.job.params.get("full") else self._parent(archive)
        with scratch_directory(directory / SCRATCH) as scratch:
            upload = Upload(
                id=backup_id,
                node=self._node,
                scratch=scratch,
                archived=archived_sequence,
                parent=parent,
                progress=self._on_progress,
            )
            return upload_base(archive, source, upload, _CLOCK)

    def _parent(self, archive: Archive) -> Base | None:
        """Return the earlier backup whose unchanged blocks this one shares, or None for none."""
        settings, catalog, now_s = self._config.backup, archive.catalog(), _CLOCK.wall_s()
        if settings.keeps_two_copies and is_second_copy_due(catalog, now_s, settings.every_s):
            return None
        return choose_parent(catalog, self._node, now_s, settings.full_every_s)

    def _on_progress(self, count: int) -> None:
        self._done_bytes = count
        if self._is_cancelled.is_set():
            raise Conflict("the backup was cancelled", hint="Start another one.")

    def _on_retry(self, reason: str) -> None:
        self._last_retry = reason, _CLOCK.now_s()

    async def _wait_for_upload(self, upload: Future[Base]) -> Base:
        """Wait for the upload, and report its progress every second."""
        result = asyncio.wrap_future(upload)
        try:
            while not result.done():
                reason, at_s = self._last_retry
                is_recent = _CLOCK.now_s() - at_s < RETRY_SHOWN_S
                note = f"; retrying, because {reason}" if is_recent else ""
                with suppress(Unavailable, OutcomeUnknown):  # The job's lock decides when to stop.
                    await self._run.progress(
                        f"{self._done_bytes >> 20} MiB copied from {self._node}{note}"
                    )
                await asyncio.wait([result], timeout=1)
            return result.result()
        finally:
            result.cancel()

    async def _confirm_log(self, archive: Archive, base: Base) -> Base:
        """Wait until the archive has the log up to the backup, and check that it is complete."""
        await self._run.progress("waiting for the log to be archived")
        with suppress(Unavailable, OutcomeUnknown):
            await hasten_log(self._store)
        position = base.info.position
        state = await wait_for_state(
            self._config, self._store, lambda s: s.has_archived(position), RETRY_FOR_S
        )
        # `with_parts` looks for this backup's parts, and adds the missing ones to `lost_parts`.
        catalog = await in_thread(lambda: archive.with_parts(archive.catalog(), [base]))
        if not catalog.head.contains(position):  # The head has the newest primary's history.
            raise Conflict(f"a failover discarded {position}", hint="The backup is taken again.")
        # `marked` has the objects that a check has found damaged, which this backup may share.
        lost = catalog.lost_parts | set(filter(base.uses, catalog.marked))
        if lost or not catalog.has_log_of(base):
            what = min(lost, default="log that was written during the backup")
            raise Conflict(f"the archive lacks {what}", hint="The backup is taken again.")
        # No commit in a backup may be later than its `time_s`. That came from this node's clock,
        # which may be behind the primary's, so raise it to the time of the last archived commit.
        return replace(base, time_s=max(base.time_s, state.archived_s))


async def wait_for_state(
    config: Config,
    store: Store,
    is_reached: Callable[[BackupState], bool],
    stall_max_s: float = CATCH_UP_MAX_S,
) -> BackupState:
    """Return the archiver's state once it satisfies `is_reached`.

    Raises `Unavailable` if the archive makes no progress for `stall_max_s`.
    """
    last_archived = None
    last_progress_s = _CLOCK.now_s()
    while True:
        state = None
        with suppress(Unavailable):
            state = await read_state(store)
        if state is not None and state.url == config.backup.url:
            if is_reached(state):
                return state
            if state.archived != last_archived:
                last_archived = state.archived
                last_progress_s = _CLOCK.now_s()
        if _CLOCK.now_s() - last_progress_s > stall_max_s:
            hint = state.error if state and state.error else "See `primacy status`."
            raise Unavailable("the log is not being archived", hint=hint)
        await _CLOCK.sleep(POLL_S)
