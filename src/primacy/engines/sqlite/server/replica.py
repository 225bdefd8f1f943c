"""The replica role: receives records into the log, applies them, and reports both positions.

A record is applied only once it is durable and an upstream of the current epoch has confirmed that
the logs agree. A record that does not fit the database stops replication (`must_clone`). A
temporary failure, such as a full disk, is retried. In both cases the node stops acknowledging. A
failed write to the log ends the process through `on_broken`.

A mismatch does not show which node is wrong, so the replica stays stopped until the majority has
decided. Under load, records are applied every `APPLY_EVERY_S`, unless a commit with `ack_on =
"applied"` or a read is waiting for them.

An *index* numbers a record of the log, and a `Point` is a place in the log with its epoch and
index. Three things can keep durable records from being applied: the configured *delay*, a *limit*
that stays until it is changed, and a *hold* that ends by itself.
"""

import asyncio
import math
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

import apsw

from primacy.clock import Clock
from primacy.engines.sqlite.server.delay import Arrivals, last_committed_by
from primacy.engines.sqlite.server.recovery import check_same_history, newest_heartbeat
from primacy.engines.sqlite.storage.applier import Applier
from primacy.engines.sqlite.storage.connection import StorageSettings
from primacy.engines.sqlite.storage.failures import opening
from primacy.engines.sqlite.storage.images import DATA
from primacy.errors import Conflict, PrimacyError, Unavailable
from primacy.model import Address, Epoch
from primacy.replication.log.log import Log
from primacy.replication.log.record import ORIGIN_POINT, Kind, Point
from primacy.replication.pull.follower import Receiver, ReceiverState
from primacy.replication.pull.receiver import Following
from primacy.runtime.worker import Worker
from primacy.telemetry import Event, Sink

GROUP_BYTES = 256 << 10
"""About how much of the log is applied per COMMIT: a few hundred small transactions."""

APPLY_EVERY_S = 0.025
"""Under load, records are collected for this long and applied together, which costs far less."""

PROMPT_APPLY_S = 1.0
"""After a read had to wait for a record, records are received and applied at once for this long."""

DELAY_POLL_S = 0.25

HOLD_MAX_S = 5.0

AGAIN_S = 1.0
"""The pause before applying is retried after a temporary failure, such as a full disk."""


class OnApplied(Protocol):
    def __call__(self, point: Point, *, has_data: bool = True) -> None: ...


class Replica:
    """Has exclusive use of the log and the database from `start` to `stop`, across upstreams."""

    _held_at = 0
    """The last index to apply during a `hold`, or 0."""
    _hold_timer: asyncio.TimerHandle | None = None
    _arrivals: Arrivals | None = None

    def __init__(  # noqa: PLR0913 - one argument per dependency.
        self,
        receiver: Receiver,
        log: Log,
        *,
        on_applied: OnApplied,
        on_heartbeat: Callable[[int], None],
        on_broken: Callable[[str], None],
        clock: Clock,
        events: Sink,
        delay_s: int = 0,
    ) -> None:
        self.receiver = receiver
        self.trouble = ""
        """Why applying has stopped, or ""."""
        self.failure: Exception | None = None
        """The error that has stopped applying for good. All other errors are temporary."""
        self.is_halted = False
        """Replication is stopped until the next `follow`."""
        self.is_applying = False
        """A batch is being applied right now."""
        self._log = log
        self._on_applied = on_applied
        self._on_heartbeat = on_heartbeat
        self._on_broken = on_broken
        self._clock = clock
        self._events = events
        self._thread = Worker("apply")
        self._applier: Applier | None = None
        self._applied = ORIGIN_POINT
        self._acknowledges = False
        """The requested setting, which is restored after a temporary error."""
        self._epoch = Epoch(0)
        """The epoch being followed."""
        self._confirmed_epoch = Epoch(0)
        """The epoch in which an upstream confirmed that this log is a prefix of its own."""
        self._apply_until = 0
        """The last index to apply, or 0 for no limit."""
        self._delay_s = delay_s
        self._due = 0
        """The last record whose delay is over."""
        self._heartbeat = 0
        """The newest heartbeat that the applier thread has seen."""
        # Whether the last batch had a record that changes data.
        self._had_data = False
        self._prompt_until_s = self._next_apply_s = 0.0
        self._apply_timer: asyncio.TimerHandle | None = None
        self._as_of_s = -math.inf
        """When the primary last had nothing beyond what is applied here."""
        self._is_more = asyncio.Event()
        self._is_over = asyncio.Event()
        self._receiving: asyncio.Task[None] | None = None
        self._applying: asyncio.Task[None] | None = None

    @property
    def must_clone(self) -> bool:
        """Whether the database does not match the log."""
        return self.failure is not None

    async def start(self, path: Path, settings: StorageSettings, tasks: asyncio.TaskGroup) -> None:
        """Open the database. Raises `Rejected` if it is unusable or does not match the log."""
        try:
            with opening(path):
                self._applier = await self._thread.run(lambda: self._opened(path, settings))
        except BaseException:
            self._thread.close()
            raise
        self._applied = self._applier.position
        self.receiver.applied(self._applied)
        is_ready = asyncio.Event()
        self._receiving = tasks.create_task(self._keep_receiving(is_ready), name="receive")
        self._applying = tasks.create_task(self._keep_applying(self._applier), name="apply")
        await is_ready.wait()

    async def follow(self, following: Following, address: Address, *, acknowledge: bool) -> None:
        """Replicate from an upstream. Raises `Conflict` if the database must be cloned."""
        if self.must_clone:
            raise Conflict(
                f"the replica has stopped applying the log: {self.trouble}", hint="Clone this node."
            )
        self.is_halted = False
        self._as_of_s = -math.inf
        self._epoch = following.epoch
        self._acknowledges = acknowledge
        is_healthy = not self.trouble
        await self.receiver.follow(following, address, acknowledge=acknowledge and is_healthy)

    def limit(self, apply_until: int) -> None:
        """Set the last index to apply, or 0 for no limit. Applied records are not undone."""
        self._apply_until = apply_until
        self._is_more.set()

    async def hold(self, until: int, for_s: float) -> None:
        """Apply nothing beyond `until`, or beyond the batch in progress, for a short time.

        An `until` of 0 stands for what is applied now, and a `for_s` of 0 only ends an earlier
        hold.
        """
        self._release()
        if for_s > 0:
            self._held_at = until or self._applied.index
            loop = asyncio.get_running_loop()
            self._hold_timer = loop.call_later(min(for_s, HOLD_MAX_S), self._release)
            # This returns once the batch in progress has ended.
            await self._thread.run(lambda: None)

    def _release(self) -> None:
        if self._hold_timer is not None:
            self._hold_timer.cancel()
        self._held_at = 0
        self._is_more.set()

    def acknowledge(self, *, wanted: bool) -> None:
        """Turn acknowledgements on or off. They stay off during a temporary error."""
        self._acknowledges = wanted
        self.receiver.acknowledge(wanted=wanted and not self.trouble)

    @property
    def acknowledges(self) -> bool:
        """Whether this replica acknowledges, or will once a temporary error clears.

        False is a guarantee, on which a node outside the durability record may be admitted.
        """
        if self.must_clone:
            return False
        return self._acknowledges and self.receiver.status.state is not ReceiverState.STOPPED

    async def halt(self) -> Point:
        """Stop receiving, and return the log's durable end without waiting for the applier.

        No new batch is applied until an upstream confirms the log again.
        """
        self.is_halted = True
        self._confirmed_epoch = Epoch(0)
        return await self.receiver.stop()

    async def stop(self) -> None:
        """Stop receiving and applying, and close the database."""
        try:
            await self.receiver.stop()
        finally:
            self._is_over.set()
            if self._applying is not None:
                self._applying.cancel()
            tasks = [each for each in (self._receiving, self._applying) if each is not None]
            if tasks:
                await asyncio.wait(tasks)
            applier, self._applier = self._applier, None
            if applier is not None:  # The thread finishes its current batch first.
                await self._thread.run(applier.close)
                self._applied = applier.position
                # Report the last batch too, or its records could be truncated from the log.
                self._on_applied(self._applied)
            self._thread.close()

    def more(self, _durable: Point) -> None:
        """Schedule the applying of new durable records: at once if awaited, or else in a batch."""
        now_s = self._clock.now_s()
        is_awaited = now_s < self._prompt_until_s or self.receiver.is_apply_awaited
        if is_awaited or now_s >= self._next_apply_s:
            self._apply_now()
        elif self._apply_timer is None:
            loop = asyncio.get_running_loop()
            self._apply_timer = loop.call_later(self._next_apply_s - now_s, self._apply_now)

    def apply_promptly(self) -> None:
        """Receive and apply records without delay for a while, because a read is waiting."""
        self._prompt_until_s = self._clock.now_s() + PROMPT_APPLY_S
        self.receiver.hurry(self._prompt_until_s)
        self._apply_now()

    def _apply_now(self) -> None:
        if self._apply_timer is not None:
            self._apply_timer.cancel()
            self._apply_timer = None
        self._next_apply_s = self._clock.now_s() + APPLY_EVERY_S
        self._is_more.set()

    def confirm(self, epoch: Epoch) -> None:
        """Record that an upstream in `epoch` found this log to be a prefix of its own."""
        self._confirmed_epoch = epoch
        self._is_more.set()

    @property
    def applied(self) -> Point:
        return self._applied

    def staleness_s(self) -> float | None:
        """An upper bound on the age of the readable data, across all hops. None if unknown."""
        if (heard := self.receiver.source_end_as_of) is None or self.trouble:
            return None
        source_end, as_of_s = heard
        if self._applied.index >= source_end.index:
            self._as_of_s = as_of_s
        age_s = self._clock.now_s() - self._as_of_s
        return age_s if math.isfinite(age_s) else None

    async def _keep_receiving(self, is_ready: asyncio.Event) -> None:
        """Own the receiver, so that it outlives the task that called `follow`."""
        try:
            async with self.receiver:
                is_ready.set()
                await self._is_over.wait()
        except* (PrimacyError, OSError) as errors:
            self._on_broken(str(_first_of(errors)))

    async def _keep_applying(self, applier: Applier) -> None:
        """Apply records as they come. `Unavailable` is retried, and other errors are final."""
        while not self.must_clone:
            await self._is_more.wait()
            self._is_more.clear()
            try:
                if self._delay_s:
                    await self._find_due()
                until = self._log.durable.index
                while self._may_apply() and self._applied.index < until:
                    before, self._applied = self._applied, await self._apply_group(applier)
                    if self._applied == before:
                        break  # The rest of a large transaction is still to come.
                    self._on_applied(self._applied, has_data=self._had_data)
                    self._on_heartbeat(self._heartbeat)
                    self.receiver.applied(self._applied)
                    self._resume_applying()
            except Unavailable as error:
                await self._wait(error)
            except (PrimacyError, apsw.Error, OSError) as error:
                await self._give_up(error)

    def set_delay(self, delay_s: int) -> None:
        """Change the apply delay. Records that were due but are not yet applied wait for it too."""
        self._delay_s = delay_s
        self._due, self._arrivals = 0, None
        self._is_more.set()

    async def _find_due(self) -> None:
        """On a delayed replica, advance `_due` to the last record that has waited long enough."""
        await self._clock.sleep(DELAY_POLL_S)
        delay_s = self._delay_s
        by_s = self._clock.wall_s() - delay_s
        self._arrivals = self._arrivals or Arrivals(self._delay_s)
        # A record is due by its commit time, or at the latest once it has been here for the delay.
        waited_out = self._arrivals.waited_out(self._log.durable.index, self._clock.now_s())
        after = max(self._due, self._applied.index, waited_out)
        due = await self._thread.run(lambda: last_committed_by(self._log, by_s, after=after))
        self._due = due if delay_s == self._delay_s else 0
        if self._due < self._log.durable.index:
            self._is_more.set()

    async def _apply_group(self, applier: Applier) -> Point:
        self.is_applying = True
        try:
            return await self._thread.run(lambda: self._apply_some(applier))
        finally:
            self.is_applying = False

    def _may_apply(self) -> bool:
        is_confirmed = self._confirmed_epoch == self._epoch
        return is_confirmed and self._applied.index < self._wanted()

    def _wanted(self) -> int:
        """The last index that may be applied now, given any delay, limit or hold."""
        durable = self._due if self._delay_s else self._log.durable.index
        return min(durable, self._apply_until or durable, self._held_at or durable)

    def _opened(self, path: Path, settings: StorageSettings) -> Applier:
        """Open the database and check it against the log, in the applier thread."""
        applier = Applier(path, settings)
        try:
            check_same_history(applier.position, self._log)
        except BaseException:
            applier.close()
            raise
        return applier

    def _apply_some(self, applier: Applier) -> Point:
        """Apply one batch, in the applier thread."""
        records = applier.advance(self._log, until=self._wanted(), bytes_max=GROUP_BYTES)
        kinds = {header.kind for header, _ in records}
        self._had_data = Kind.PART in kinds or not DATA.isdisjoint(kinds)
        if Kind.CHECKPOINT in kinds:
            try:
                applier.vacuum()
            except (PrimacyError, apsw.Error) as error:
                self._events(Event("sql-vacuum-failed", {"why": str(error)[:300]}))
        self._heartbeat = newest_heartbeat(records) or self._heartbeat
        return applier.position

    async def _give_up(self, error: Exception) -> None:
        self.failure = error
        self._report_failure("sql-apply-stopped", str(error))
        await self.receiver.stop()

    async def _wait(self, error: Unavailable) -> None:
        if not self.trouble:
            self._report_failure("sql-apply-waits", str(error))
        await self._clock.sleep(AGAIN_S)
        self._is_more.set()

    def _report_failure(self, event: str, reason: str) -> None:
        self.trouble = reason
        self.receiver.acknowledge(wanted=False)
        at = str(self._applied.position)
        self._events(Event(event, {"applied": at, "why": reason[:300]}))

    def _resume_applying(self) -> None:
        """Clear a temporary error after a batch was applied."""
        if self.trouble:
            self.trouble = ""
            self._events(Event("sql-apply-goes-on", {"applied": str(self._applied.position)}))
            self.receiver.acknowledge(wanted=self._acknowledges)


def _first_of(errors: BaseException) -> BaseException:
    while isinstance(errors, BaseExceptionGroup):
        errors = errors.exceptions[0]
    return errors
