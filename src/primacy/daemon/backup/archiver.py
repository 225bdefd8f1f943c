"""The primary's part in backups: the log, the store's keys, the schedule and retention.

Each duty is a loop of its own, so that a slow or failing one does not hold up the log.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress

import msgspec

from primacy.backup import retention
from primacy.backup.archive import Archive
from primacy.backup.catalog import KEYS, Catalog
from primacy.backup.claims import Claims, claim_epoch
from primacy.backup.keys import StoreCopy, is_backed_up
from primacy.backup.state import CHANGED_KEY, STATE_KEY, BackupState, announce_change, read_state
from primacy.backup.writing import LogArchiver
from primacy.coordination.api import KeyValue, Put, Txn, unchanged
from primacy.coordination.guarantees import DeclaredStore
from primacy.coordination.jobs import Jobs
from primacy.coordination.pagination import read_snapshot
from primacy.daemon.backup.access import in_thread, own_archive
from primacy.daemon.backup.base_job import active_job, request_backup
from primacy.daemon.backup.engines import backup_adapter
from primacy.daemon.backup.missing_log import fetch_chunk
from primacy.daemon.components import Components
from primacy.engines.archiving import BackupSource, LogPurged
from primacy.errors import Compacted, PrimacyError, Unavailable
from primacy.model import Position, Revision
from primacy.replication.records import (
    PRIMARY_KEY,
    PrimaryRecord,
    decoded,
    encoded,
)
from primacy.security.records import USERS_KEY, Records
from primacy.security.users import sql_users
from primacy.telemetry import Event

POLL_S = 1.0
RETRY_S = 2.0
MAINTAIN_EVERY_S = 300.0
KEYS_EVERY_MAX_S = 3600.0
KEYS_BYTES_PER_S = 10_000
"""Each copy has all keys, so a large store is copied less often."""


class Archiver:
    """Runs for as long as `election`, the primary record, names this node."""

    def __init__(self, parts: Components, store: DeclaredStore, election: KeyValue) -> None:
        self._parts, self._store, self._election = parts, store, election
        self._settings, self._clock = parts.config.backup, parts.clock
        self._epoch = decoded(PrimaryRecord, election.value).epoch
        self._state = BackupState(url=self._settings.url, current_at_s=self._clock.wall_s())
        self._errors: dict[str, str] = {"log": ""}
        self._has_news = asyncio.Event()
        self._needs_maintenance = asyncio.Event()
        self._is_range_open = False
        """Whether newly archived log extends the newest recoverable range."""

    async def run(self) -> None:
        state = await read_state(self._store)
        if state is not None and state.url == self._settings.url:
            self._state = state
        self._has_news.set()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._publish())
            await self._retrying("log", self._session)

    async def _retrying(
        self, duty: str, work: Callable[[], Coroutine[None, None, None]], pause_s: float = RETRY_S
    ) -> None:
        while True:
            try:
                # In a task of its own, because a failed task group leaves its task cancelled.
                await asyncio.get_running_loop().create_task(work())
            except* (PrimacyError, OSError) as group:
                self._report(duty, str(group.exceptions[0]))
            await self._clock.sleep(pause_s)

    def _report(self, duty: str, error: str = "") -> None:
        if error and error != self._errors.get(duty):
            self._parts.events(Event("backup-failed", {"task": duty, "reason": error}))
        self._errors[duty] = error
        self._update(error=next(filter(None, self._errors.values()), ""))

    def _update(self, **fields: object) -> None:
        if (state := msgspec.structs.replace(self._state, **fields)) != self._state:
            self._state = state
            self._has_news.set()

    async def _publish(self) -> None:
        is_primary = unchanged(PRIMARY_KEY, self._election.mod)
        while await self._has_news.wait():
            self._has_news.clear()
            try:
                await self._store.txn(Txn((is_primary,), (Put(STATE_KEY, encoded(self._state)),)))
            except PrimacyError:
                self._has_news.set()
                await self._clock.sleep(POLL_S)

    async def _session(self) -> None:
        config, self._is_range_open = self._parts.config, False
        archive = await own_archive(config, self._store)
        source = backup_adapter(config.cluster.engine).backup_source(config, self._parts.node)
        by_epoch = await claim_epoch(self._store, config.cluster.id, self._epoch)
        claims = Claims(by_epoch, self._state.archived_s)
        end = await self._acknowledged(source)
        log = await in_thread(LogArchiver, archive, source, end, claims)
        self._update(archived=log.head.end)
        has_keys = asyncio.Event()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._archive_log(log, source))
            tasks.create_task(
                self._retrying("keys", lambda: self._copy_keys(archive, log, has_keys))
            )
            await has_keys.wait()  # A restore needs one copy of the keys.
            tasks.create_task(self._retrying("schedule", lambda: self._schedule(archive, log)))
            await self._retrying("retention", lambda: self._maintain(archive), MAINTAIN_EVERY_S)

    async def _acknowledged(self, source: BackupSource) -> Position:
        position = await in_thread(source.acknowledged)
        if position.epoch != self._epoch:
            what = f"no acknowledged position of epoch {self._epoch} is known"
            raise Unavailable(what, hint="See `primacy status`.")
        return position

    async def _archive_log(self, log: LogArchiver, source: BackupSource) -> None:
        while True:
            before, began_s, wall_s = log.head, self._clock.now_s(), self._clock.wall_s()
            until = await self._acknowledged(source)
            while await self._archive_chunk(log, until):
                self._update(archived=log.head.end, archived_s=log.head.end_s)
            if (head := log.head) != before:
                await in_thread(log.save_head)
            if self._is_range_open:
                self._update(recoverable_to_s=max(head.end_s, self._state.recoverable_to_s or 0))
            self._update(archived=head.end, archived_s=head.end_s, current_at_s=wall_s)
            self._report("log")
            await self._clock.sleep(began_s + self._settings.log_every_s - self._clock.now_s())

    async def _archive_chunk(self, log: LogArchiver, until: Position) -> bool:
        """Return whether more may be waiting before `until`."""
        with suppress(LogPurged):
            return await in_thread(log.step, until)
        if await fetch_chunk(self._parts, self._store, log, until):
            return True
        after = log.head.end
        await in_thread(log.skip_to, until)
        self._is_range_open = False
        self._update(last_gap_s=self._clock.wall_s())
        self._parts.events(Event("backup-gap", {"after": str(after), "until": str(until)}))
        return False

    async def _schedule(self, archive: Archive, log: LogArchiver) -> None:
        jobs, seen = Jobs(self._store, self._clock), None
        while True:
            # Read the job first, because it announces its backup before it ends.
            job = await active_job(jobs)
            changes = (await self._store.range(CHANGED_KEY)).items
            version = (changes, log.head.restarts, self._clock.now_s() // MAINTAIN_EVERY_S)
            if version != seen:
                catalog = await in_thread(archive.catalog)
                log.check_newest(catalog.head)
                self._summarize(catalog)
                self._needs_maintenance.set()
                seen = version
            age_s = self._clock.wall_s() - (self._state.last_backup_s or 0)
            if job is None and (age_s >= self._settings.every_s or not self._is_range_open):
                await request_backup(jobs)
            self._report("schedule", job.error if job else "")
            await self._clock.sleep(POLL_S)

    def _summarize(self, catalog: Catalog) -> None:
        bases, ranges = catalog.whole_bases, catalog.ranges
        verified = [self._state.last_verified_s, *map(catalog.verified_s, bases)]
        self._is_range_open = catalog.reaches_end
        self._report("contents", "; ".join(catalog.problems[:3]))
        self._update(
            recoverable_from_s=ranges[-1].base.time_s if ranges else None,
            recoverable_to_s=ranges[-1].last_s if ranges else None,
            backups=len(bases),
            stored_bytes=sum(each.size_bytes for each in catalog.objects.values()),
            last_backup_s=max((each.time_s for each in bases), default=None),
            every_s=self._settings.every_s,
            last_verified_s=max(filter(None, verified), default=None) if bases else None,
        )

    async def _maintain(self, archive: Archive) -> None:
        while await self._needs_maintenance.wait():
            self._needs_maintenance.clear()
            catalog, now_s = await in_thread(archive.catalog), self._clock.wall_s()
            cutoff_s = now_s - self._settings.retention_days * retention.DAY_S
            if await in_thread(retention.prune, archive, catalog, cutoff_s, now_s):
                await announce_change(self._store)
                catalog = await in_thread(archive.catalog)
            await in_thread(retention.merge_logs, archive, catalog, now_s)
            self._report("retention")

    async def _copy_keys(self, archive: Archive, log: LogArchiver, has_keys: asyncio.Event) -> None:
        while True:
            found = await read_snapshot(self._store, "")
            name = f"{KEYS}{self._epoch:012d}_{round(self._clock.wall_s() * 1e6)}"
            items = sorted(filter(is_backed_up, found.items), key=lambda item: item.create)
            copy = StoreCopy(
                engine=archive.label.engine,
                epoch=self._epoch,
                revision=max(found.revision, (await self._store.status()).commit_index),
                keys=[(item.key, item.value) for item in items],
                sql_users=await self._sql_users(),
            )
            data = msgspec.json.encode(copy)
            await in_thread(archive.write, name, [data])
            log.newest_keys = name
            has_keys.set()
            self._report("keys")
            pause_s = max(self._settings.log_every_s, len(data) / KEYS_BYTES_PER_S)
            await self._clock.sleep(min(pause_s, KEYS_EVERY_MAX_S))
            with suppress(TimeoutError, Compacted):
                async with asyncio.timeout(KEYS_EVERY_MAX_S):
                    copied = {USERS_KEY, *(item.key for item in items)}
                    await self._keys_changed(copied, found.revision)

    async def _sql_users(self) -> tuple[str, ...]:
        config = self._parts.config
        records = Records(self._store, config.base_secret(), self._clock)
        return tuple(sorted(await sql_users(config, records)))

    async def _keys_changed(self, copied: set[str], revision: Revision) -> None:
        watch = self._store.watch("", is_prefix=True, from_revision=Revision(revision + 1))
        async with watch as batches:
            async for batch in batches:
                for change in batch.changes:
                    if change.key in copied or (change.after and is_backed_up(change.after)):
                        return
