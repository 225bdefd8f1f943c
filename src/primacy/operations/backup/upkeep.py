"""The primary's periodic look at the whole archive: the schedule, spot checks and retention.

Two tasks share each listing of the archive, which is called a *catalog*:

- `schedule` makes the listing, publishes what can be restored, and requests base backups.
- `maintain` removes abandoned uploads, checks some objects, merges log objects and prunes.

The archive is listed at intervals, and whenever a process announces a change under `CHANGED_KEY`. A
backup's *donor* is the node from which it was taken. A backup is *whole* if nothing of it is
missing, and *sound* if, besides, neither its donor nor a failed verification puts it in doubt. A
*range* is a stretch of time without a gap, to any point of which the cluster can be restored.

`log` is the archiver of this primary's log, and its `head` is its record of the archive's end. The
`Publisher` keeps the backups' `state` in the store: `update` changes its fields, and `report` sets
the problem under a topic, or clears it with an empty string. To *mark* something is to write an
empty object that records a doubt about it. A *proof* is a trial restore of a backup.
"""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import takewhile

from primacy.backup import faults, inspection, retention
from primacy.backup.archive import Archive
from primacy.backup.catalog import BASES, DAMAGED, DONOR, VERIFIED, Catalog, unreplayable_name
from primacy.backup.listing import LISTED_MAX, LISTING_KEY, ListedBackup, Listing
from primacy.backup.state import CHANGED_KEY, announce_change, read_proofs
from primacy.backup.storage import Stored
from primacy.backup.unreplayable import new_unreplayable
from primacy.backup.uploading import remove_unfinished
from primacy.backup.writing import LogArchiver
from primacy.coordination.api import Delete, KeyValue, Put, Txn, unchanged
from primacy.coordination.guarantees import DeclaredStore
from primacy.coordination.jobs import Jobs
from primacy.coordination.recipes.operations import change_within
from primacy.coordination.records import read_prefix
from primacy.errors import PrimacyError
from primacy.model import NodeId
from primacy.node.components import Components, rng
from primacy.operations.backup import base_job
from primacy.operations.backup.access import in_thread
from primacy.operations.backup.publisher import Publisher
from primacy.replication.records import (
    BRANCHES_PREFIX,
    NODES_PREFIX,
    BranchRecord,
    NodeStatus,
    encoded,
)
from primacy.replication.suspicion import SUSPECTS_PREFIX, SuspectRecord
from primacy.verification.statements.reports import BACKUP_KEY

POLL_S = 1.0
EVERY_S = 300.0
IDLE_EVERY_S = 1800.0
IDLE_SPOT_CHECK_EVERY_S = 6 * 3600.0
"""While nothing is written, a bucket is looked at less often, since each request costs money."""
RETRY_S = 30.0
NEEDED_AFTER_S, NEEDED_AFTER_MAX_S, NEEDED_COUNTS_S = 10.0, 3600.0, 6 * 3600.0
"""A backup that a schema change calls for waits four times longer for each recent one of its kind,
so that a long migration leads to only a few."""


class Upkeep:
    """Lasts as long as `log`. Each listing serves all duties, and none lists base backup parts."""

    def __init__(
        self,
        parts: Components,
        store: DeclaredStore,
        publisher: Publisher,
        archive: Archive,
        log: LogArchiver,
    ) -> None:
        self._config = parts.config
        self._settings = parts.config.backup
        self._clock = parts.clock
        self._store = store
        self._publisher = publisher
        self._archive = archive
        self._log = log
        self._jobs = Jobs(store, parts.clock)
        self._listings: asyncio.Queue[Catalog] = asyncio.Queue(1)
        self._backup_taken_s, self._backup_seen_s = 0.0, self._clock.now_s()
        """The Unix time of the newest base backup, and the monotonic time of first seeing it."""
        self._catalog: Catalog | None = None
        self._suspect_nodes: tuple[str, ...] = ()
        """If the newest base backup does not count, the nodes that may be to blame for that."""
        self._replay_gap = ""
        """Describes log that cannot be replayed, until a base backup follows it."""
        self._spot_check_at_s = 0.0
        """The monotonic time before which spot checks are skipped. With 0, the next one is due."""
        self._still_damaged: dict[str, Stored] = {}
        self._needed_since_s: float | None = None
        self._needed_taken_s: list[float] = []
        """Since when a schema change has called for a backup, and when earlier ones have got it."""
        self.is_range_open = False
        """Whether newly archived log extends the newest recoverable range."""

    async def schedule(self) -> None:
        """Run until cancelled.

        Each round makes three decisions:

        1. It lists the archive if that is known to have changed, or if the last listing is old.
        2. It marks backups and log that have come into doubt, which causes another listing.
        3. If it has marked nothing and no backup is under way, it may request a base backup. It
           does so if the newest one is too old or in doubt, or if a restore cannot reach the end of
           the log from any backup, or may not get the primary's result from a schema change.
        """
        listed_stamp, listed_s, busy_count = None, 0.0, 0
        while True:
            # Read the job first, because it announces its backup before it ends.
            job = await base_job.active_job(self._jobs)
            changes = await self._store.range(CHANGED_KEY)
            # This value differs after each announced change, and after each new gap in the log.
            change_stamp = (changes.items, self._log.head.restarts)
            has_changed = change_stamp != listed_stamp
            # `write_within_s` is set if log without writes is uploaded less often, and `busy_count`
            # counts the uploads that may have had a write.
            is_idle = self._log.head.write_within_s and self._log.busy_count == busy_count
            every_s = IDLE_EVERY_S if is_idle else EVERY_S
            if has_changed or self._clock.now_s() - listed_s >= every_s:
                if has_changed or not is_idle:
                    # Only an idle, unchanged archive waits for `IDLE_SPOT_CHECK_EVERY_S`.
                    self._spot_check_at_s = 0.0
                listed_s, busy_count = self._clock.now_s(), self._log.busy_count
                catalog = await in_thread(self._archive.catalog)
                url = self._publisher.state.url
                self._publisher.update(proofs=await read_proofs(self._store, url))
                await self._publish_faults(catalog)
                self._publish_catalog(catalog)
                await self._publish_backup_list(catalog)
                listed_stamp = change_stamp
            records = await read_prefix(self._store, NODES_PREFIX, NodeStatus, is_serializable=True)
            statuses = {each.node: each for each in records.values()}
            # A mismatch is a log record that does not fit a replica's rows. While one is open, no
            # copy is known to be right, so log that cannot be replayed calls for no backup yet.
            awaits_decision = self._replay_gap and any(each.mismatch for each in statuses.values())
            is_old = self._age_s() >= self._settings.every_s
            needed = (await self._store.range(BACKUP_KEY, is_serializable=True)).items
            is_due = is_old or not (self.is_range_open or awaits_decision)
            is_due |= bool(needed) and self._has_waited()
            if await self._mark_damaged_donors() or await self._mark_unreplayable(statuses):
                await announce_change(self._store)
            elif job is None and (is_due or self._suspect_nodes):
                await self._request_backup(needed)
            failure = base_job.lasting_failure(job) if job else ""
            self._publisher.report("schedule", "; ".join(filter(None, (self._replay_gap, failure))))
            if self.is_range_open:
                await self._clock.sleep(POLL_S)
            else:  # Nothing can be restored until the next backup has been listed.
                await change_within(self._store, CHANGED_KEY, changes.revision, POLL_S)

    async def _request_backup(self, needed: Sequence[KeyValue]) -> None:
        await base_job.request_backup(self._jobs, self._suspect_nodes)
        self._needed_since_s = None
        for each in needed:
            self._needed_taken_s.append(self._clock.now_s())
            await self._store.txn(Txn((unchanged(each.key, each.mod),), (Delete(each.key),)))

    def _has_waited(self) -> bool:
        """Whether a schema change has waited long enough for its backup."""
        now_s = self._clock.now_s()
        self._needed_since_s = self._needed_since_s or now_s
        self._needed_taken_s = [it for it in self._needed_taken_s if now_s - it < NEEDED_COUNTS_S]
        wait_s = min(NEEDED_AFTER_S * 4 ** len(self._needed_taken_s), NEEDED_AFTER_MAX_S)
        return bool(now_s - self._needed_since_s >= wait_s)

    async def _mark_damaged_donors(self) -> bool:
        """Mark the backups of damaged nodes as doubtful, and return whether there were any.

        It is unknown when the damage began, so all that follow the last verified one are marked.
        A node that differs after a statement has taken no backup since.
        """
        catalog = self._catalog
        marks = await read_prefix(self._store, SUSPECTS_PREFIX, SuspectRecord, is_serializable=True)
        damaged_members = {
            (each.node, each.incarnation)
            for each in marks.values()
            if each.is_wrong and each.cause != "differing"
        }
        if catalog is None or not damaged_members:
            return False
        backups = [
            each for each in catalog.sound_bases if (each.node, each.incarnation) in damaged_members
        ]
        unverified = takewhile(lambda each: not catalog.verified_s(each), reversed(backups))
        names = [VERIFIED + each.id + DONOR for each in unverified]
        await in_thread(self._archive.mark, names)
        return bool(names)

    async def _mark_unreplayable(self, statuses: Mapping[NodeId, NodeStatus]) -> bool:
        """Mark the log that replicas could not apply, and return whether there was any.

        A stretch is marked only once it is archived, so that the next base backup comes after it.
        """
        if self._catalog is None or not any(each.unapplied for each in statuses.values()):
            return False
        branches = await read_prefix(self._store, BRANCHES_PREFIX, BranchRecord)
        primaries = {each.epoch: each.node for each in branches.values()}
        usable_nodes = base_job.candidates(self._config, statuses)
        spans = new_unreplayable(self._catalog, statuses, primaries, usable_nodes)
        spans = [each for each in spans if self._publisher.state.has_archived(each.until)]
        for span in spans:
            await in_thread(self._archive.write, unreplayable_name(span), [])
        return bool(spans)

    def _age_s(self) -> float:
        """The age of the newest base backup. A time in the future does not delay the next one."""
        taken_s = self._publisher.state.last_backup_s or 0
        if taken_s != self._backup_taken_s:
            self._backup_taken_s, self._backup_seen_s = taken_s, self._clock.now_s()
        return max(self._clock.wall_s() - taken_s, self._clock.now_s() - self._backup_seen_s)

    async def _publish_faults(self, catalog: Catalog) -> None:
        stored = catalog.objects.get(faults.FAULTS)
        if stored is None:
            self._publisher.update(faults=())
        else:
            self._publisher.update(faults=await in_thread(faults.recorded_findings, self._archive))

    async def _publish_backup_list(self, catalog: Catalog) -> None:
        backups = [
            ListedBackup(
                id=each.id,
                time_s=each.time_s,
                node=each.node,
                position=str(each.info.position),
                size_bytes=each.size_bytes,
                verified_s=catalog.verified_s(each),
            )
            for each in catalog.sound_bases[::-1][:LISTED_MAX]
        ]
        listing = encoded(Listing(self._publisher.state.url, backups))
        await self._store.txn(Txn(then=(Put(LISTING_KEY, listing),)))

    def _publish_catalog(self, catalog: Catalog) -> None:
        """Publish what a new listing shows, and hand it to `maintain` in place of any older one."""
        self._log.check_newest(catalog.head)
        problems = catalog.problems
        if (head_error := catalog.unreadable.get(catalog.head.name)) is not None:
            self._log.is_head_lost = True  # It is written again at once.
            problems.remove(head_error)
        self._catalog = catalog
        self._suspect_nodes = ()
        if catalog.whole_bases and (newest := catalog.whole_bases[-1]).id in catalog.doubts:
            attempt = self._publisher.state.proofs.attempt
            # The proof compared the backup with this node, so either may be the faulty side.
            compared = (attempt.node,) if attempt and attempt.backup == newest.id else ()
            self._suspect_nodes = (newest.node, *compared)
        failures = catalog.failed_verifications
        problems = [each for each in problems if each not in failures]
        self._publisher.report("proof", "".join(failures[-1:]))
        bases = catalog.sound_bases
        ranges = catalog.ranges
        verified_s = [self._publisher.state.last_verified_s, *map(catalog.verified_s, bases)]
        self.is_range_open = catalog.reaches_end
        self._replay_gap = catalog.unreplayable_after(ranges[-1].last) if ranges else ""
        self._publisher.report("contents", "; ".join(problems[:3]))
        self._publisher.update(
            recoverable_from_s=ranges[-1].base.time_s if ranges else None,
            recoverable_to_s=ranges[-1].last_s if ranges else None,
            backups=len(bases),
            failed_verification="".join(failures[-1:]),
            newest_backup=bases[-1].id if bases and not self._suspect_nodes else "",
            newest_backup_node=bases[-1].node if bases else "",
            stored_bytes=catalog.stored_bytes,
            last_backup_s=bases[-1].time_s if bases else None,
            last_verified_s=max(filter(None, verified_s), default=None) if bases else None,
        )
        with suppress(asyncio.QueueEmpty):
            self._listings.get_nowait()
        self._listings.put_nowait(catalog)

    async def maintain(self) -> None:
        """Work on each new listing. A step that fails does not hold up the others.

        Each step returns whether the archive has to be listed again.
        """
        while True:
            catalog = await self._listings.get()
            errors = []
            is_changed = False
            for step in (self._remove_unfinished, self._spot_check, self._merge, self._prune):
                try:
                    is_changed |= await step(catalog)
                except (PrimacyError, OSError) as error:
                    errors.append(str(error))
            self._publisher.report("retention", next(iter(errors), ""))
            if errors:
                await self._clock.sleep(RETRY_S)
            if is_changed or errors:
                await announce_change(self._store)

    async def _remove_unfinished(self, catalog: Catalog) -> bool:
        """Delete the parts of backups that have no manifest, and whose upload was abandoned."""
        unfinished = catalog.uploads - {each.id for each in catalog.all_manifests}
        if unfinished:
            for each in unfinished & await base_job.abandoned_uploads(self._jobs):
                await in_thread(remove_unfinished, self._archive, each)
        return False

    async def _spot_check(self, catalog: Catalog) -> bool:
        if self._clock.now_s() < self._spot_check_at_s:
            return False
        self._spot_check_at_s = self._clock.now_s() + IDLE_SPOT_CHECK_EVERY_S
        damaged = self._still_damaged
        return await in_thread(inspection.spot_check, self._archive, catalog, rng(), damaged)

    async def _merge(self, catalog: Catalog) -> bool:
        await in_thread(retention.merge_logs, self._archive, catalog, self._clock.wall_s())
        return False

    async def _prune(self, catalog: Catalog) -> bool:
        days = self._settings.retention_days
        cutoff_s, now_s = await in_thread(retention.period, catalog, days, self._clock.wall_s())
        deleted = await in_thread(retention.prune, self._archive, catalog, cutoff_s, now_s)
        return any(name.startswith((BASES, DAMAGED)) for name in deleted)
