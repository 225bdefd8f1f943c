"""Takes records from an open SQLite transaction to an acknowledged commit.

No client may see a write that a failover could lose. The transactions of several clients run in one
SQLite transaction, the *group*, whose COMMIT therefore comes last:

1. Append the group's records to the log, send them to the replicas, and sync the log once.
2. Wait for the required acknowledgements.
3. Check the *deadline page*, the shared memory that says until when this node holds the lease.
4. Store the log's position in the database, and run COMMIT once the shard's gate (`gate.py`) is
   open. The page is checked again before each response.

Readers see nothing before step 4. The file uses WAL mode with `synchronous = NORMAL`, so a power
failure leaves a prefix of its commits. Replaying the log from the stored position restores the
rest.

- If the epoch or the lease ends after step 1, the group is rolled back but stays in the log. The
  next primary's history decides, and clients get `OutcomeUnknown`.
- If the sync or COMMIT fails, the process exits with 1, and clients get `OutcomeUnknown` too.
- While free space is below `reserve_mb`, writes are refused, and the node is not promoted.

This runs on the event loop, and gives large work and syncs to the writer's thread, so that other
clients are served meanwhile. A small write is synced on the loop if only one connection has been
active for 0.1 s, as it is on a replica without clients. `LoopWrites` ends that if the disk is slow.
"""

import threading
from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from enum import Enum
from functools import partial
from itertools import islice

from primacy.clock import Clock
from primacy.engines.sqlite.server.failures import WRITES_RESUME, cancelled, failure_of
from primacy.engines.sqlite.server.gate import Gate
from primacy.engines.sqlite.server.jobs import Job
from primacy.engines.sqlite.server.spec import Limits
from primacy.engines.sqlite.storage.recorder import Change
from primacy.engines.sqlite.storage.writer import Writer
from primacy.errors import OutcomeUnknown, PrimacyError, Unavailable
from primacy.model import Epoch, NodeId
from primacy.replication.log.log import Log
from primacy.replication.log.record import Entry, Kind, Point, epoch_entry
from primacy.runtime.files import DiskFull, free_bytes
from primacy.runtime.loop_writes import LoopWrites
from primacy.runtime.worker import Worker
from primacy.sqlwire.tokens import token_prefix
from primacy.telemetry import Event, Sink

PARTS_PER_SYNC = 4
"""Syncing a large transaction all at once would look like a hung disk."""

QUICK_BYTES_MAX = 256 << 10
"""More data than this is not handled on the event loop."""


class State(Enum):
    """Whether the pipeline takes writes, and why not if it has ended."""

    TAKING = "taking"
    CLOSED = "closed"
    """The primary was demoted, or the process is stopping."""
    IN_DOUBT = "in doubt"
    """Transactions were logged, but this node cannot determine their outcome."""
    BROKEN = "broken"
    """The disk has failed or the file is damaged, and the process exits."""


class InDoubt(OutcomeUnknown):
    """A group is in the log and could not be acknowledged."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Outside:
    """The pipeline's callbacks, all called on the event loop."""

    appended: Callable[[bytes, int, Point], None] | None
    """Receives appended records, the index before them and the new end, before the sync."""
    persisted: Callable[[Point], None] | None
    """Called when a record that needs no acknowledgement (epoch or marker) is durable locally."""
    acknowledged: Callable[[Point], Awaitable[None]] | None
    """Waits for the required acknowledgements up to the point, and raises if they will not come.
    None if no acknowledgements are required.
    """
    permits: Callable[[int], bool]
    """Whether the deadline page currently allows a response in this epoch."""
    applied: Callable[[Point], None]
    """Called after COMMIT, when readers can see everything up to the point."""
    opened: Callable[[int], None]
    """Called with the index of the epoch record once it is durable."""
    has_one_client: Callable[[], bool]
    """Whether all recent requests have come from one connection."""
    ended: Callable[[State, str], None]
    """Called with the final state and the reason when the pipeline stops accepting writes."""


class Committer:
    """Commits under one epoch."""

    def __init__(  # noqa: PLR0913 - one argument per dependency.
        self,
        writer: Writer,
        log: Log,
        *,
        node: NodeId,
        epoch: Epoch,
        limits: Limits,
        outside: Outside,
        clock: Clock,
        events: Sink,
    ) -> None:
        self.writer = writer
        self.limits = limits
        self.clock = clock
        self.events = events
        self.outside = outside
        self.running: Job | None = None
        self.running_since_s = 0.0
        self.committed_groups = 0
        self.is_awaiting_replicas = False
        self.gate = Gate()
        self.is_prepared = False
        """A transaction across shards is prepared here, so no other client may write."""
        self.token_prefix = token_prefix(node, epoch)
        """Followed by its index, this forms the token of each transaction in the epoch."""
        self.worker = Worker("writer")
        self._in_loop = LoopWrites(clock, outside.has_one_client)
        self._lacks_space = False
        self._log = log
        self._node = node
        self._epoch = epoch
        # It protects `running`, which changes in the writer's thread too.
        self._watched = threading.Lock()

    def interrupt(self, job: Job) -> None:
        """Withdraw a cancelled or timed-out job, and interrupt it if it is running."""
        job.is_withdrawn = True
        with self._watched:  # The lock keeps the interrupt from reaching the next job.
            if self.running is job:
                self.writer.interrupt()
                if job.calls is not None:
                    job.calls.abort(cancelled())

    async def call[T](self, work: Callable[[], T], *, is_quick: bool) -> T:
        """Run `work` on the event loop if `is_quick`, and otherwise in the writer's thread.

        A hand-off to the thread costs more than a small write.
        """
        return work() if is_quick else await self.worker.run(work)

    async def begin(self) -> None:
        """Open a group's transaction, in the writer's thread if that has to wait."""
        if not self.writer.try_begin():
            await self.worker.run(self.writer.begin)

    async def open_epoch(self) -> None:
        """Write the epoch's first record."""
        if self._log.end.epoch < self._epoch:
            entry = epoch_entry(
                self._node, schema_hash=self.writer.schema_hash, commit_time_us=self._now_us()
            )
            await self.begin()
            await self._commit([entry], waits=False, is_quick=False)
        self.outside.opened(self._log.first_of(self._epoch))

    async def commit_own(self, kind: Kind, *, waits: bool) -> None:
        """Write a record without data. After `DiskFull` nothing was logged."""
        entry = Entry(kind, b"", self.writer.schema_hash, self._now_us())
        await self.begin()
        await self._commit([entry], waits=waits, is_quick=True)

    async def commit_changes(self, changes: Sequence[Change], *, is_quick: bool) -> None:
        """Log and commit a group's changes, after the required acknowledgements.

        After `DiskFull` nothing was logged. After any other error the outcome is unknown.
        """
        now_us = self._now_us()
        entries = [Entry(c.kind, c.payload, c.schema_hash, now_us) for c in changes if not c.parts]
        if len(entries) == len(changes):
            await self._commit(entries, waits=True, is_quick=is_quick, has_data=True)
        else:
            await self._commit_in_parts(changes, now_us)
        self.committed_groups += 1

    async def _commit_in_parts(self, changes: Sequence[Change], now_us: int) -> None:
        """Stream a group with a large transaction, which has no effect without its last part."""
        log, start = self._log, self._log.end.index
        entries = (
            Entry(change.kind, payload, change.schema_hash, now_us)
            for change in changes
            for payload in (change.parts.drain() if change.parts else [change.payload])
        )

        # This returns the appended record, or b"" after the last one.
        def append_next() -> bytes:
            if log.end.index % PARTS_PER_SYNC == 0:
                log.sync()
            return log.append(list(islice(entries, 1)), epoch=self._epoch, source=self._node)

        try:
            while data := await self.worker.run(append_next):
                if self.outside.appended is not None:
                    self.outside.appended(data, log.end.index - 1, log.end)
        except DiskFull as error:
            await self.worker.run(self.writer.rollback)
            if len(changes) > 1 and log.end.index > start:  # Whole ones may have been logged.
                raise Unavailable(error.what, hint=error.hint) from error
            await self.worker.run(log.sync)
            raise
        # All records are appended.
        await self._commit([], waits=True, is_quick=False, has_data=True)

    async def _commit(
        self, entries: Sequence[Entry], *, waits: bool, is_quick: bool, has_data: bool = False
    ) -> None:
        """Take steps 1 to 4. Without `waits`, acknowledgements and the lease are not checked."""
        log = self._log
        outside = self.outside
        after = self._log.end.index
        append = partial(log.append, entries, epoch=self._epoch, source=self._node)
        try:
            data = await self.call(append, is_quick=is_quick)
            if data and outside.appended is not None:
                outside.appended(data, after, log.end)
            if is_quick and self._in_loop.are_allowed():
                end = self._in_loop.run(log.sync)
            else:
                end = await self.worker.run(log.sync)
            if waits:
                await self._wait(end)
            elif outside.persisted is not None:
                outside.persisted(end)
        except DiskFull, InDoubt:
            await self.worker.run(self.writer.rollback)
            raise
        is_quick = is_quick and not self.writer.commit_may_sync
        # The gate's holders wait for the end of a prepared transaction, so that must pass.
        async with self.gate.passing() if has_data and not self.is_prepared else nullcontext():
            await self.call(partial(self.writer.commit, end), is_quick=is_quick)
            outside.applied(end)

    async def _wait(self, end: Point) -> None:
        """Wait for the required acknowledgements, then check the lease."""
        hint = "They are committed only if the next primary has them."
        self.is_awaiting_replicas = True
        try:
            if self.outside.acknowledged is not None:
                await self.outside.acknowledged(end)
        except PrimacyError as error:
            raise InDoubt(
                f"records up to {end.position} are in the log and were not acknowledged: {error}",
                hint=hint,
            ) from error
        finally:
            self.is_awaiting_replicas = False
        if not self.outside.permits(self._epoch):
            raise InDoubt(
                f"records up to {end.position} are in the log, and the lease of epoch "
                f"{self._epoch} has ended",
                hint=hint,
            )

    @property
    def end_index(self) -> int:
        return self._log.end.index

    def has_space(self, jobs: Sequence[Job]) -> bool:
        """If the disk is nearly full, fail `jobs` and return False."""
        left_bytes = free_bytes(self._log.directory)
        if left_bytes >= self.limits.reserve_bytes:
            self._lacks_space = False
            return True
        error = Unavailable(
            f"{self._node} is refusing writes: its disk has {left_bytes >> 20} MiB "
            f"free and keeps {self.limits.reserve_bytes >> 20} in reserve",
            hint=WRITES_RESUME,
        )
        if not self._lacks_space:  # Report it only once, since events use the same disk.
            self._lacks_space = True
            self.events(Event("sql-disk-full", {"free_bytes": left_bytes}))
        for job in jobs:
            job.answer(failure_of(error, job.request.number))
        return False

    def runs(self, job: Job | None) -> None:
        """Record the running job for the timeout check, or None if nothing may be interrupted."""
        with self._watched:
            self.running_since_s = self.clock.now_s()
            self.running = job

    def _now_us(self) -> int:
        return int(self.clock.wall_s() * 1_000_000)
