"""The primary's part in backups: the log, the store's keys, the schedule and retention.

Each duty is a loop of its own, so that a slow or failing one does not hold up the log.

- `log` uploads the acknowledged log in chunks. If the primary no longer has some of it, a replica
  is asked (`missing_log.py`), and failing that the archive gets a gap.
- `keys` uploads a copy of the store's keys after they have changed.
- `schedule` and `retention` are in `upkeep.py`. They begin after the first copy of the keys.

The *head* is the object in the archive that records how far the log reaches. Progress and errors
are written to the store by `publisher.py`. The primary's *claim* is a random token of its epoch,
kept both in the store and in the head, which shows that this cluster wrote the head.

The `LogArchiver`, named `log` here, does the blocking work on the archive, and the `BackupSource`
reads the engine's log. `publisher.report` with a message records a duty's error, and without one
clears it. The *range* is the period of time to which a restore can go back.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial

import msgspec

from primacy.backup.archive import LABEL, Archive
from primacy.backup.catalog import BASE_AHEAD_MAX_S, KEYS, SPARE
from primacy.backup.claims import Claims, claim_epoch, forget_claims
from primacy.backup.clock_steps import ClockWatch
from primacy.backup.keys import StoreCopy, is_backed_up
from primacy.backup.state import AWAITED_KEY
from primacy.backup.writing import LogArchiver
from primacy.cluster.restore import read_first_epoch, read_stop
from primacy.cluster.upgrade import amend, without_awaiting
from primacy.coordination.api import KeyValue
from primacy.coordination.guarantees import DeclaredStore
from primacy.coordination.pagination import read_snapshot
from primacy.coordination.records import read, read_prefix
from primacy.engines.archiving import BackupSource, LogPurged
from primacy.errors import Compacted, Conflict, PrimacyError, Unavailable
from primacy.model import Position, Revision
from primacy.node.components import Components
from primacy.node.policy import policy
from primacy.operations.backup.access import in_thread, own_archive
from primacy.operations.backup.engines import backup_adapter
from primacy.operations.backup.idling import Idling
from primacy.operations.backup.missing_log import fetch_chunk
from primacy.operations.backup.publisher import Publisher
from primacy.operations.backup.upkeep import Upkeep
from primacy.replication.records import HISTORY_PREFIX, HistoryRecord, PrimaryRecord, decoded
from primacy.replication.restore import ORDERS_PREFIX
from primacy.replication.upgrade import ARCHIVE, UPGRADE_KEY, UpgradeRecord
from primacy.runtime.tasks import in_own_task
from primacy.security.records import USERS_KEY, Records
from primacy.security.users import sql_users
from primacy.telemetry import Event

POLL_S = 1.0
UPGRADE_POLL_S = 0.05
RETRY_S = 2.0
STALLED_S = 5.0
"""A request that is being retried is reported once the log has been waiting for this long."""
HEAD_EVERY_S = 60.0
"""Stores limit how often one object is rewritten, and may keep every version of it."""
IDLE_HEAD_EVERY_S = 600.0
LAST_HEAD_WITHIN_S = 1.0
KEYS_EVERY_MAX_S = 3600.0
KEYS_BYTES_PER_S = 10_000
"""Each copy has all keys, so a large store is copied less often."""


class Archiver:
    """Runs for as long as `election`, the primary record, names this node."""

    def __init__(
        self, parts: Components, store: DeclaredStore, election: KeyValue, watch: ClockWatch
    ) -> None:
        self._watch = watch
        self._parts = parts
        self._store = store
        self._settings = parts.config.backup
        self._clock = parts.clock
        self._epoch = decoded(PrimaryRecord, election.value).epoch
        self._publisher = Publisher(parts, store, election)
        self._loop = asyncio.get_running_loop()
        self._progress_s = self._head_saved_s = self._clock.now_s()
        self._is_awaited = asyncio.Event()
        """Set when a base backup is waiting for the log, which ends the pause between rounds."""
        self._busy_count = 0
        """`log.busy_count` when the head was last saved. While they are equal, the log is idle."""

    async def run(self) -> None:
        await self._publisher.load()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._publisher.run())
            tasks.create_task(self._watch_for_backups())
            await self._retrying("log", self._session)

    async def _retrying(self, duty: str, work: Callable[[], Coroutine[None, None, None]]) -> None:
        """Run a duty for ever, and report each failure before starting it again."""
        while True:
            try:
                await in_own_task(work())
            except* (PrimacyError, OSError) as group:
                self._publisher.report(duty, str(group.exceptions[0]))
            await self._clock.sleep(RETRY_S)

    def _on_retry(self, reason: str) -> None:
        """Report that a request is being retried, if the log has stalled. Called in any thread."""

        def report() -> None:
            is_stalled = (
                self._clock.now_s() - self._progress_s > self._settings.log_every_s + STALLED_S
            )
            if is_stalled and not self._publisher.is_failing("log"):
                self._publisher.report("log", reason)

        with suppress(RuntimeError):  # The process is exiting.
            self._loop.call_soon_threadsafe(report)

    async def _session(self) -> None:
        """Open the archive and run all duties. If the log's duty fails, all of them start again."""
        config = self._parts.config
        archive = await own_archive(config, self._parts.node, self._store, self._on_retry)
        try:
            source = backup_adapter(config.cluster.engine).backup_source(config, self._parts.node)
            by_epoch = await claim_epoch(self._store, config.cluster.id, self._epoch)
            history = (await read_prefix(self._store, HISTORY_PREFIX, HistoryRecord)).values()
            lossy_epoch = max((each.epoch for each in history if not each.is_lossless), default=0)
            claims = Claims(by_epoch, self._publisher.state.archived_s, lossy_epoch)
            end = await self._acknowledged(source)
            first_epoch = await read_first_epoch(self._store)
            log = await in_thread(LogArchiver, archive, source, end, claims, first_epoch)
            self._head_saved_s = self._clock.now_s()
            self._busy_count = 0
            self._publisher.update(archived=log.head.end, newest_log="")
            kept = policy(config).epochs_kept
            await forget_claims(self._store, claims, head_epoch=self._epoch, kept=kept)
            await self._run_duties(archive, source, log)
        finally:
            archive.storage.close()

    async def _run_duties(self, archive: Archive, source: BackupSource, log: LogArchiver) -> None:
        upkeep = Upkeep(self._parts, self._store, self._publisher, archive, log)
        has_keys = asyncio.Event()
        copy_keys = partial(self._copy_keys, archive, log, has_keys)
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._archive_log(archive, log, source, upkeep))
                tasks.create_task(self._retrying("keys", copy_keys))
                await in_thread(archive.save_label, LABEL + SPARE)
                await has_keys.wait()
                tasks.create_task(self._retrying("schedule", upkeep.schedule))
                await self._retrying("retention", upkeep.maintain)
        except asyncio.CancelledError:
            with suppress(PrimacyError, TimeoutError):  # This makes a loss of the last log visible.
                async with asyncio.timeout(LAST_HEAD_WITHIN_S):
                    await in_thread(log.save_head)
            raise

    async def _acknowledged(self, source: BackupSource) -> Position:
        """Return the position up to which the log may be archived.

        If an upgrade or a restore in place has stopped writes, this is the position at which they
        stopped. Raises `Unavailable` if no position of this epoch is known.
        """
        try:
            position = await in_thread(source.acknowledged)
        except Unavailable:  # A restore in place disables writes, and then waits for the archive.
            while (upgrade := await self._upgrade()) is not None and upgrade.last_write is None:
                await self._clock.sleep(UPGRADE_POLL_S)
            end = upgrade.last_write if upgrade else await read_stop(self._store, self._epoch)
            if end is None:
                raise
            return end
        if position.epoch != self._epoch:
            what = f"no acknowledged position of epoch {self._epoch} is known"
            raise Unavailable(what, hint="See `primacy status`.")
        return position

    async def _upgrade(self) -> UpgradeRecord | None:
        """Return the upgrade for which this primary is stopping or has stopped, if any."""
        record, _ = await read(self._store, UPGRADE_KEY, UpgradeRecord)
        is_own = record is not None and record.epoch == self._epoch and not record.failure
        return record if record and is_own and record.is_pausing(self._epoch) else None

    async def _report_to_upgrade(self, log: LogArchiver, until: Position) -> None:
        """Tell an upgrade that waits for the archive that its last write has been archived."""
        upgrade = await self._upgrade()
        if upgrade is None or upgrade.last_write is None or ARCHIVE not in upgrade.awaited:
            return
        if until >= upgrade.last_write:
            await in_thread(log.save_head)
            with suppress(Conflict):
                await amend(self._store, upgrade.id, without_awaiting(ARCHIVE))

    async def _archive_log(
        self, archive: Archive, log: LogArchiver, source: BackupSource, upkeep: Upkeep
    ) -> None:
        """Upload the acknowledged log in rounds, one every `backup.log_every_s`."""
        publisher = self._publisher
        idling = Idling(self._store, self._clock)
        while True:
            began_s = self._clock.now_s()
            wall_s = self._clock.wall_s()
            until = await self._acknowledged(source)
            # The head also records the clock's steps and the server's settings.
            log.watch = self._watch
            await self._note_settings(log, until)
            # Requests to a bucket cost money, so log with only heartbeats may be held back.
            if not archive.storage.is_directory:
                await in_thread(log.note_idling, self._settings.log_every_s)
            while await self._archive_chunk(log, until, upkeep):
                await self._note_progress(log)
            if log.is_holding and not await idling.may_hold(log.head.end):
                await in_thread(log.flush)
            await self._note_progress(log)
            # If new log extends the range that can be restored, publish the log's end as the end of
            # that range. A base backup that is slightly newer than the log keeps its own time.
            if upkeep.is_range_open:
                to_s = publisher.state.recoverable_to_s or 0
                if not 0 < to_s - log.head.end_s < BASE_AHEAD_MAX_S:
                    to_s = log.head.end_s or to_s
                publisher.update(recoverable_to_s=to_s)
            publisher.update(current_at_s=wall_s)
            with suppress(Unavailable):  # Archiving is safe without the store.
                await self._report_to_upgrade(log, until)
            await self._pause(began_s + self._settings.log_every_s)

    async def _note_settings(self, log: LogArchiver, until: Position) -> None:
        try:
            await in_thread(log.note_settings, until)
        except Unavailable:
            if await self._upgrade() is None:  # An upgrade stops the server before the last log.
                raise

    async def _pause(self, until_s: float) -> None:
        """Wait for the next round, or until a backup, a restore or an upgrade needs the log."""
        while until_s - self._clock.now_s() > 2 * POLL_S:
            if await self._is_awaited_within(POLL_S):
                return
            with suppress(PrimacyError):
                orders = await self._store.range(ORDERS_PREFIX, is_prefix=True)
                is_stopped = await read_stop(self._store, self._epoch) or await self._upgrade()
                if orders.items or is_stopped:
                    return
        await self._is_awaited_within(until_s - self._clock.now_s())

    async def _is_awaited_within(self, duration_s: float) -> bool:
        with suppress(TimeoutError):
            async with asyncio.timeout(duration_s):
                await self._is_awaited.wait()
            self._is_awaited.clear()
            return True
        return False

    async def _watch_for_backups(self) -> None:
        """End the pause between two rounds whenever a base backup is waiting for the log.

        Errors of the store are ignored, since the backup then only waits for the next round.
        """
        while True:
            with suppress(PrimacyError):
                following = Revision((await self._store.range(AWAITED_KEY)).revision + 1)
                async with self._store.watch(AWAITED_KEY, from_revision=following) as batches:
                    async for batch in batches:
                        if batch.changes:
                            self._is_awaited.set()
            await self._clock.sleep(RETRY_S)

    async def _note_progress(self, log: LogArchiver) -> None:
        """Publish how far the log is archived, and save the head if that is due."""
        head = log.head
        self._progress_s = self._clock.now_s()
        every_s = IDLE_HEAD_EVERY_S if log.busy_count == self._busy_count else HEAD_EVERY_S
        if log.is_head_lost or self._progress_s - self._head_saved_s >= every_s:
            self._busy_count = log.busy_count
            await in_thread(log.save_both_heads if log.is_head_lost else log.save_head)
            self._head_saved_s = self._clock.now_s()
        self._publisher.update(archived=head.end, archived_s=head.end_s, newest_log=log.newest_log)
        self._publisher.report("log")

    async def _archive_chunk(self, log: LogArchiver, until: Position, upkeep: Upkeep) -> bool:
        """Archive one chunk, or else record a gap. Return whether more may wait before `until`."""
        with suppress(LogPurged):
            return await in_thread(log.step, until)
        if await fetch_chunk(self._parts, self._store, log, until):
            return True
        after = log.head.end
        await in_thread(log.skip_to, until)
        upkeep.is_range_open = False
        self._publisher.update(last_gap_s=self._clock.wall_s())
        self._parts.events(Event("backup-gap", {"after": str(after), "until": str(until)}))
        return False

    async def _copy_keys(self, archive: Archive, log: LogArchiver, has_keys: asyncio.Event) -> None:
        """Upload a copy of the store's keys, set `has_keys`, and repeat after they have changed."""
        while True:
            snapshot = await read_snapshot(self._store, "")
            name = f"{KEYS}{self._epoch:012d}_{round(self._clock.wall_s() * 1e6)}"
            items = sorted(filter(is_backed_up, snapshot.items), key=lambda item: item.create)
            copy = StoreCopy(
                engine=archive.label.engine,
                epoch=self._epoch,
                revision=max(snapshot.revision, (await self._store.status()).commit_index),
                keys=[(item.key, item.value) for item in items],
                sql_users=await self._sql_users(),
            )
            data = msgspec.json.encode(copy)
            await in_thread(archive.write, name, [data])
            log.newest_keys = name
            log.revision = copy.revision
            has_keys.set()
            self._publisher.report("keys")
            pause_s = max(self._settings.log_every_s, len(data) / KEYS_BYTES_PER_S)
            await self._clock.sleep(min(pause_s, KEYS_EVERY_MAX_S))
            with suppress(TimeoutError, Compacted):
                async with asyncio.timeout(KEYS_EVERY_MAX_S):
                    copied = {USERS_KEY, *(item.key for item in items)}
                    await self._keys_changed(copied, snapshot.revision)

    async def _sql_users(self) -> tuple[str, ...]:
        config = self._parts.config
        records = Records(self._store, config.base_secret(), self._clock)
        return tuple(sorted(await sql_users(config, records)))

    async def _keys_changed(self, copied: set[str], revision: Revision) -> None:
        """Wait for a change after `revision` to a key that was copied, or that would be now."""
        watch = self._store.watch("", is_prefix=True, from_revision=Revision(revision + 1))
        async with watch as batches:
            async for batch in batches:
                for change in batch.changes:
                    if change.key in copied or (change.after and is_backed_up(change.after)):
                        return
