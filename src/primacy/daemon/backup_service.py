"""The backup side process of a data node.

On every node it retains unarchived log, supplies it to a primary that lacks it, proves its access
to the archive, and takes the base backups and test restores that fall to that node. On the primary
it also runs the `Archiver`.

The file `HOLD_MARKER` exists for as long as the node retains log for an archive. It makes the
process run even after backups have been turned off, so that the log is released.
"""

import asyncio
import shutil
import socket
from collections.abc import Awaitable, Callable, Mapping
from functools import partial

from primacy.backup.clock_steps import ClockWatch, ReportedClock
from primacy.backup.state import HOLD_MARKER, MACHINES_PREFIX, STATE_KEY, read_state
from primacy.coordination.api import Delete, KeyValue, Txn
from primacy.coordination.guarantees import DeclaredStore
from primacy.coordination.jobs import Jobs
from primacy.coordination.recipes.operations import change_within
from primacy.coordination.records import read
from primacy.errors import PrimacyError
from primacy.model import NodeId
from primacy.node.components import Components, store_client
from primacy.operations.backup import base_job
from primacy.operations.backup.access import in_thread
from primacy.operations.backup.archiver import Archiver
from primacy.operations.backup.engines import backup_adapter
from primacy.operations.backup.machines import check_machine
from primacy.operations.backup.missing_log import REQUEST_KEY, LogSupplier
from primacy.operations.backup.proof import AccessProof
from primacy.operations.backup.prover import SCRATCH as PROOF_SCRATCH
from primacy.operations.backup.prover import BackupProver
from primacy.operations.restore.worker import RestoreWorker
from primacy.replication.backup_proofs import PROOF_KEY
from primacy.replication.records import (
    DURABILITY_KEY,
    PRIMARY_KEY,
    DurabilityRecord,
    NodeStatus,
    PrimaryRecord,
    decoded,
)
from primacy.replication.restore import ORDERS_PREFIX
from primacy.runtime.files import free_bytes, make_open_folder
from primacy.runtime.memory import return_free_memory
from primacy.telemetry import Event

POLL_S = 1.0
WATCH_S = 60.0
"""A duty that waits for a change in the store looks again after this time in any case."""
HOLD_EVERY_S = 3.0
PROOF_POLL_S = 2.0
# The archive counts as behind once its lag exceeds `backup.log_every_s` by this much.
BEHIND_S = 10.0
RETRY_MIN_S = 2.0
RETRY_MAX_S = 900.0


async def serve(parts: Components, _listener: socket.socket | None) -> None:
    """Run the duties."""
    directory = parts.config.state_dir(parts.node)
    shutil.rmtree(directory / base_job.SCRATCH, ignore_errors=True)
    shutil.rmtree(directory / PROOF_SCRATCH, ignore_errors=True)
    make_open_folder(directory / base_job.SCRATCH)
    client = store_client(parts.config, parts.clock, near=parts.node)
    async with client as store, asyncio.TaskGroup() as tasks:
        node = _Node(parts, store)
        if parts.config.backup.url:
            (directory / HOLD_MARKER).touch()
            tasks.create_task(node.repeat("hold", node.hold_log, HOLD_EVERY_S))
            tasks.create_task(node.repeat("machine", node.watch_machines, POLL_S))
            tasks.create_task(node.repeat("base", node.take_backup, POLL_S))
            tasks.create_task(node.repeat("log", node.archive_while_primary, POLL_S))
            supply = partial(node.attend, REQUEST_KEY, LogSupplier(parts, store).answer)
            tasks.create_task(node.repeat("supply", supply, POLL_S))
            restore = partial(node.attend, ORDERS_PREFIX, RestoreWorker(parts, store).answer)
            tasks.create_task(node.repeat("restore", restore, POLL_S))
            prover = BackupProver(parts, store)
            tasks.create_task(node.repeat("proof", prover.prove_if_due, PROOF_POLL_S))
            tasks.create_task(
                node.repeat("access", AccessProof(parts, store).refresh, PROOF_POLL_S)
            )
        else:
            tasks.create_task(node.repeat("hold", node.turn_off, HOLD_EVERY_S))


class _Node:
    def __init__(self, parts: Components, store: DeclaredStore) -> None:
        self._parts = parts
        self._store = store
        self._config = parts.config
        self._name = parts.node
        self._clock = parts.clock
        self._directory = self._config.state_dir(self._name)
        adapter = backup_adapter(self._config.cluster.engine)
        self._source = adapter.backup_source(self._config, self._name)
        self._source.remove_leftovers()
        self._reported_s: dict[NodeId, float] = {}
        self._jobs = Jobs(store, self._clock)
        self._is_released = False
        self._primary_clock = ReportedClock()
        self._statuses_asked_s = 0.0

    async def repeat(self, duty: str, work: Callable[[], Awaitable[None]], every_s: float) -> None:
        """Call `work` again and again, and log each new error under the name of the duty."""
        reported = ""
        while True:
            try:
                await work()
                reported = ""
            except (PrimacyError, OSError) as error:
                if str(error) != reported:
                    reported = str(error)
                    self._parts.events(Event("backup-failed", {"task": duty, "reason": reported}))
            await self._clock.sleep(every_s)

    async def attend(self, prefix: str, answer: Callable[[], Awaitable[None]]) -> None:
        """Answer the requests under `prefix`. If there are none, wait for the first."""
        requests = await self._store.range(prefix, is_prefix=True)
        await answer()
        if not requests.items:
            await change_within(self._store, prefix, requests.revision, WATCH_S)
            await answer()

    async def watch_machines(self) -> None:
        """Record this node's machine, confirm the nodes that have moved, and wait for the next."""
        found = await self._store.range(MACHINES_PREFIX, is_prefix=True)
        await check_machine(self._store, self._config.backup.url, self._name)
        await change_within(self._store, MACHINES_PREFIX, found.revision, WATCH_S)

    async def hold_log(self) -> None:
        """Have the server keep the log that has not been archived.

        If the archive is behind and the disk is nearly full, that log is released, so that a
        failing archive does not stop the database.
        """
        state = await read_state(self._store)
        settings = self._config.backup
        asked_s = self._clock.now_s()
        statuses = await base_job.node_statuses(self._store)
        self._note_primary_clock(statuses)
        self._statuses_asked_s = asked_s
        status = statuses.get(self._name)
        if state is None or status is None or status.state != "running":
            return
        free_mb = free_bytes(self._directory / "data") >> 20
        is_behind = state.lag_s(self._clock.wall_s()) > settings.log_every_s + BEHIND_S
        must_release = is_behind and free_mb < settings.min_free_mb
        if must_release and not self._is_released:
            self._parts.events(Event("backup-hold-released", {"free_mb": free_mb}))
        self._is_released = must_release
        position = status.applied if must_release or state.archived is None else state.archived
        await in_thread(self._source.hold_log, position)

    def _note_primary_clock(self, statuses: Mapping[NodeId, NodeStatus]) -> None:
        """Note the primary's time, with which this node compares its clock if it takes over.

        A node that has failed leaves its last status behind, so only a changed one counts.
        """
        for name, status in statuses.items():
            has_changed = self._reported_s.get(name, status.wall_s) != status.wall_s
            if has_changed and not status.is_read_only and name != self._name:
                self._primary_clock.note(name, status.wall_s, self._statuses_asked_s)
        self._reported_s = {name: each.wall_s for name, each in statuses.items()}

    async def turn_off(self) -> None:
        """Undo what an earlier configuration with backups left behind."""
        if (marker := self._directory / HOLD_MARKER).exists():
            await in_thread(self._source.hold_log, None)
            await self._store.txn(Txn(then=(Delete(STATE_KEY), Delete(PROOF_KEY))))
            if job := await base_job.active_job(self._jobs):
                await self._jobs.cancel(job.id, ())
            marker.unlink()

    async def take_backup(self) -> None:
        """Run the active backup job if it has no runner, is due, and falls to this node."""
        if (job := await base_job.next_job(self._jobs)) is None:
            return
        if job.state == "failed":
            pause_s = min(RETRY_MIN_S * 2 ** min(job.data.get("attempts", 0), 16), RETRY_MAX_S)
            is_due = self._clock.wall_s() - job.updated_at_s >= pause_s
        else:
            is_due = await self._jobs.is_interrupted(job)
        if is_due and await base_job.chosen_node(self._config, self._store, job) == self._name:
            steps = base_job.job_steps(self._config, self._store, job, self._name)
            try:
                job = await self._jobs.run(job.id, steps)
            finally:
                return_free_memory()
            self._parts.events(Event("backup-taken", {"id": job.data["id"]}))

    async def archive_while_primary(self) -> None:
        """Wait until this node is the primary, and archive its log until that ends."""
        return_free_memory()  # A cancelled archiver leaves its listings in reference cycles.
        election = await self._election()
        # The archive records steps of the clock, including that from the former primary's to this.
        own_offset_s = self._clock.wall_s() - self._clock.now_s()
        watch = ClockWatch(self._clock.now_s, self._primary_clock.take_offset_s(own_offset_s))
        archiver = Archiver(self._parts, self._store, election, watch)
        loop = asyncio.get_running_loop()
        tasks = [loop.create_task(archiver.run()), loop.create_task(self._end_of(election))]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    async def _election(self) -> KeyValue:
        """Wait until the primary record names this node and its epoch has opened.

        The result is the store's item with that record.
        """
        while True:
            found = await self._store.range(PRIMARY_KEY)
            awaited, within_s = PRIMARY_KEY, WATCH_S
            for item in found.items:
                primary = decoded(PrimaryRecord, item.value)
                if primary.node == self._name:
                    opened, _ = await read(self._store, DURABILITY_KEY, DurabilityRecord)
                    if opened is not None and opened.epoch == primary.epoch:
                        return item
                    awaited, within_s = DURABILITY_KEY, POLL_S
            await change_within(self._store, awaited, found.revision, within_s)

    async def _end_of(self, election: KeyValue) -> None:
        """Return when the primary record has changed."""
        while True:
            try:
                found = await self._store.range(PRIMARY_KEY)
                if found.items != (election,):
                    return
                await change_within(self._store, PRIMARY_KEY, found.revision, WATCH_S)
            except PrimacyError:  # Archiving is safe without the store.
                await self._clock.sleep(POLL_S)
