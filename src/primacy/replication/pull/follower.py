"""Replicate an upstream's log into the local one, reconnecting as needed.

Only durable records are reported, and nothing is written or reported after `stop` returns. The
caller must first durably refuse older epochs, and must not append to the log meanwhile. The
receiver does not apply records. If the logs have diverged, it reports where and stays idle.

`Receiver` is the outermost of three layers, and keeps the status that operators see. For each
attempt it creates a `ReceiverSession`, which has the protocol's rules, and an `UpstreamConnection`,
which does the I/O. The way in which that session ends decides whether there is another attempt.

The upstream is also called the *source*. A `Point` is a record's epoch, index and chain hash, which
identify a place in one history. The source sends a `Welcome` first and `Beat`s later, each with the
end of its log. `LEVEL` is the lag of a log that has everything.
"""

import asyncio
import math
import random
import secrets
from collections.abc import Callable
from dataclasses import dataclass, replace
from enum import Enum
from types import TracebackType
from typing import assert_never

from primacy import telemetry
from primacy.clock import Clock
from primacy.errors import Conflict
from primacy.model import Address, Epoch, NodeId
from primacy.net.network import PLAIN, Network
from primacy.net.proofs import NONCE_BYTES
from primacy.replication.log.record import ORIGIN_POINT, Point
from primacy.replication.pull.backoff import Backoff
from primacy.replication.pull.lag import LEVEL, Lag
from primacy.replication.pull.limits import PullLimits
from primacy.replication.pull.messages import Beat, Refusal, Welcome
from primacy.replication.pull.receiver import (
    Applied,
    Ending,
    Following,
    HasDiverged,
    Hurried,
    IsBehind,
    Lost,
    ReceiverSession,
    Switched,
    WasPurged,
    WasRefused,
)
from primacy.replication.pull.source import SourceEpoch
from primacy.replication.pull.upstream import Growth, LogWriter, ReceivedLog, UpstreamConnection
from primacy.replication.topology import Hop
from primacy.telemetry import Event, Sink


class ReceiverState(Enum):
    """The receiver's state, as shown to operators."""

    STOPPED = "it has no upstream"
    CONNECTING = "it tries to reach its upstream"
    STREAMING = "it receives"
    REJECTED = "it is turned away: it tries again, slowly"
    DIVERGED = "its log holds what the upstream's history does not"
    PURGED = "its upstream no longer has what follows its log, or cannot read it"


@dataclass(frozen=True, slots=True, kw_only=True)
class ReceiverStatus:
    """A snapshot of a receiver's status."""

    state: ReceiverState = ReceiverState.STOPPED
    reason: str = ""
    refusal: Refusal | None = None
    epoch: Epoch = Epoch(0)
    upstream: NodeId | None = None
    received: Point = ORIGIN_POINT
    """The durable end of the local log."""
    applied: Point = ORIGIN_POINT
    acknowledges: bool = False
    source_end: Point = ORIGIN_POINT
    lag: Lag = LEVEL
    """The lag behind the upstream, measured by the upstream's clock."""
    as_of_s: float = -math.inf
    """A monotonic time at which `source_end` covered the primary's whole log; -inf if unknown."""
    path: tuple[Hop, ...] = ()
    """The hops from the primary to this node. Empty before the first `Welcome`."""
    parted: HasDiverged | None = None
    """Where the logs diverge. Set only while DIVERGED."""
    purged: Point | None = None
    """Where the upstream's log begins. Set only while PURGED."""


@dataclass(frozen=True, slots=True)
class _Target:
    following: Following
    address: Address


class Receiver:
    """Follows one upstream at a time. Use it with `async with`, from one event loop.

    `follow` and `stop` may be called repeatedly, and leaving the block stops it. A disk failure
    ends the block with an `ExceptionGroup`.
    """

    def __init__(  # noqa: PLR0913 - one argument per dependency.
        self,
        log: ReceivedLog,
        *,
        clock: Clock,
        chance: random.Random,
        growth: Growth | None,
        on_durable: Callable[[Point], None],
        on_reign: Callable[[SourceEpoch], None],
        events: Sink = telemetry.ignore,
        limits: PullLimits | None = None,
        network: Network = PLAIN,
        may_block: Callable[[], bool] = lambda: False,
    ) -> None:
        """`on_durable` receives the point up to which records may be applied.

        `on_reign` confirms that this log is a prefix of an epoch's history, so that a pull
        server may serve it. `may_block` says whether the event loop may wait for the disk now.

        `growth` is this node's own pull server, which forwards the records in a cascade. `chance`
        supplies the jitter of retries.
        """
        self._log = log
        self._network = network
        self._clock = clock
        self._rng = chance
        self._growth = growth
        self._on_durable = on_durable
        self._on_source_epoch = on_reign
        self._events = events
        self._limits = limits or PullLimits()
        self._status = ReceiverStatus()
        self.is_apply_awaited = True
        """Whether commits may be waiting for this node to apply them."""
        self._acknowledges = False
        self._applied = ORIGIN_POINT
        self._level_as_of_s = -math.inf
        """The latest time as of which this log is known to contain all of the primary's log."""
        self._target: _Target | None = None
        self._pull: UpstreamConnection | None = None
        self._task: asyncio.Task[None] | None = None
        self._tasks = asyncio.TaskGroup()
        self._writer = LogWriter(clock, may_block)

    async def __aenter__(self) -> Receiver:
        await self._tasks.__aenter__()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        try:
            await self.stop()
        finally:
            try:
                await self._tasks.__aexit__(kind, error, trace)
            finally:
                self._writer.close()

    # Public interface

    async def follow(self, following: Following, address: Address, *, acknowledge: bool) -> None:
        """Pull from `address` until `stop`, replacing any earlier upstream.

        Repeating the call changes only `acknowledge`. Raises `Conflict` for an epoch older than the
        last one followed.
        """
        target = _Target(following, address)
        previous = self._target
        if previous is not None and following.epoch < previous.following.epoch:
            raise Conflict(
                f"epoch {following.epoch} is over: {previous.following.epoch} was followed already",
                hint="Use the current epoch.",
            )
        if self._task is not None and not self._task.done() and target == previous:
            self.acknowledge(wanted=acknowledge)
            return
        await self.stop()
        if previous is None or previous.following.epoch != following.epoch:
            self._level_as_of_s = -math.inf
        self._target = target
        self._acknowledges = acknowledge
        self._status = ReceiverStatus(
            state=ReceiverState.CONNECTING,
            epoch=following.epoch,
            upstream=following.upstream,
        )
        self._task = self._tasks.create_task(self._keep_following(target), name="pull")

    async def stop(self) -> Point:
        """Stop receiving, wait for pending writes, and return the log's final durable end."""
        task, self._task = self._task, None
        if self._pull is not None:
            self._pull.silence()
        if task is not None:
            task.cancel()
            await asyncio.wait([task])
        await self._writer.idle()
        await self._sync()
        self._status = ReceiverStatus(epoch=self._status.epoch)
        return self._log.durable

    def acknowledge(self, *, wanted: bool) -> None:
        """Set whether later reports count as acknowledgements at the upstream."""
        if wanted != self._acknowledges:
            self._acknowledges = wanted
            if self._pull is not None:
                self._pull.step(Switched(wanted))

    def hurry(self, until_s: float) -> None:
        """Ask the upstream to send each record at once, until the given time."""
        if self._pull is not None:
            self._pull.step(Hurried(until_s))

    def applied(self, point: Point) -> None:
        """Report that the database has durably applied everything up to `point`."""
        self._applied = point
        if self._pull is not None:
            self._pull.step(Applied(point))

    @property
    def status(self) -> ReceiverStatus:
        latest, durable = self._status, self._log.durable
        missing = latest.source_end.index - durable.index
        return replace(
            latest,
            received=durable,
            applied=self._applied,
            lag=replace(latest.lag, transactions=missing) if missing > 0 else LEVEL,
            acknowledges=self._acknowledges and latest.state is not ReceiverState.STOPPED,
        )

    @property
    def source_end_as_of(self) -> tuple[Point, float] | None:
        """`source_end` and `as_of_s` while streaming. It costs much less than `status`."""
        latest = self._status
        return (
            (latest.source_end, latest.as_of_s) if latest.state is ReceiverState.STREAMING else None
        )

    # Reconnection

    async def _keep_following(self, target: _Target) -> None:
        pauses = Backoff(self._limits)
        while True:
            ending = await self._follow_once(target)
            if self._status.state is ReceiverState.STREAMING:
                pauses.streamed()
            if not self._should_retry(ending):
                return
            await self._clock.sleep(pauses.after(ending) * (0.5 + self._rng.random()))

    def _should_retry(self, ending: Ending) -> bool:
        """Update the status after a session has ended, and return whether to retry."""
        name = self._status.upstream
        match ending:
            case Lost(reason):
                self._show(ReceiverState.CONNECTING, reason)
            case IsBehind(source_end):
                reason = f"{name} ends at {source_end.position}, this log at "
                self._show(ReceiverState.CONNECTING, f"{reason}{self._log.end.position}: it waits")
            case WasRefused(refusal, reason):
                self._show(ReceiverState.REJECTED, reason)
                self._status = replace(self._status, refusal=refusal)
            case HasDiverged(common, own_end, source_end, damage):
                where = "no retained record" if common is None else str(common.position)
                where = f"what cannot be read here any more: {damage}" if damage else where
                reason = f"this log ({own_end.position}) and that of {name} ({source_end.position})"
                self._show(ReceiverState.DIVERGED, f"{reason} share {where}")
                self._status = replace(self._status, parted=ending)
            case WasPurged(first, damage):
                reason = f"{name} has removed everything up to {first.position}, this log ends at "
                if damage:
                    reason = f"{name} cannot read what follows ({damage}), this log ends at "
                self._show(ReceiverState.PURGED, f"{reason}{self._log.end.position}")
                self._status = replace(self._status, purged=first)
            case _:
                assert_never(ending)
        return not isinstance(ending, HasDiverged | WasPurged)

    async def _follow_once(self, target: _Target) -> Ending:
        """Connect once and run the session until it ends."""
        log = self._log
        await self._writer.idle()
        await self._sync()
        session = ReceiverSession(
            target.following,
            nonce=secrets.token_hex(NONCE_BYTES),
            point=log.durable,
            applied=self._applied,
            acknowledges=self._acknowledges,
            limits=self._limits,
            now_s=self._clock.now_s(),
        )
        self._pull = UpstreamConnection(
            session,
            log,
            self._writer,
            clock=self._clock,
            limits=self._limits,
            growth=self._growth,
            on_durable=self._on_durable,
            on_source_status=self._on_source_status,
        )
        try:
            return await self._pull.run(target.address, self._network)
        finally:
            self._pull.silence()
            self._pull = None

    async def _sync(self) -> None:
        """Sync any records left by an interrupted batch, and report the durable point.

        It is always reported, because the connection may have ended before it did so.
        """
        if self._log.durable != self._log.end:
            await self._writer.run(self._log.sync)
        self._on_durable(self._log.durable)

    def _on_source_status(self, source_status: Welcome | Beat, asked_at_s: float) -> None:
        """Update the lag, freshness and path from a `Welcome` or `Beat`.

        `asked_at_s` is a local time before the upstream read the end of its log. This log is as
        fresh as an end that the upstream has reported once it reaches that end, which is checked
        for the previous message and for this one.
        """
        target = self._target
        if target is None:
            return
        end, before = self._log.end, self._status
        if end.index >= before.source_end.index:
            self._level_as_of_s = max(self._level_as_of_s, before.as_of_s)
        as_of_s = asked_at_s - source_status.age_s
        missing = max(0, source_status.end.index - end.index)
        if not missing:
            self._level_as_of_s = max(self._level_as_of_s, as_of_s)
        lag = Lag(missing)
        match source_status:
            case Welcome():
                self._show(ReceiverState.STREAMING, "")
            case Beat():
                self.is_apply_awaited = source_status.awaits_applied
                lag = (
                    Lag(missing, source_status.size_bytes, source_status.delay_s)
                    if missing
                    else LEVEL
                )
        hop = Hop(target.following.node, lag.transactions, lag.size_bytes, lag.delay_s)
        self._status = replace(
            self._status,
            source_end=source_status.end,
            lag=lag,
            as_of_s=as_of_s,
            path=(*source_status.path, hop),
        )
        self._on_source_epoch(
            SourceEpoch(target.following.epoch, self._status.path, self._level_as_of_s)
        )

    def _show(self, state: ReceiverState, reason: str) -> None:
        """Set the state, and emit an event if it or its reason has changed."""
        previous = self._status
        if (previous.state, previous.reason) != (state, reason):
            fields: dict[str, telemetry.Value] = {
                "state": state.name.lower(),
                "upstream": previous.upstream,
                "epoch": previous.epoch,
                "end": str(self._log.end.position),
            }
            self._events(Event("pull-state", fields | ({"why": reason[:300]} if reason else {})))
        self._status = replace(
            previous, state=state, reason=reason, refusal=None, parted=None, purged=None
        )
