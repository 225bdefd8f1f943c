"""Run a receiver's session on a socket and a disk.

One thread appends records in order, and all that arrive during a sync share the next one. After
`silence`, nothing is sent and no write starts; `LogWriter.idle` waits for the one in progress.
While the database server has no clients, small writes are made on the event loop instead, which
saves the switch between threads.

Records pass through `_enqueue`, which queues them, `_start_write`, which starts a write of the
whole queue, and `_on_written`, which lets the session report them. The socket is not read while the
queue is full.

The *session* has the protocol's rules and does no I/O: `step` gives it an event, and performs the
effects that it returns. A `Link` is the socket. A `Point` is a record's epoch, index and chain
hash. In a *cascade*, this node passes the records on to replicas of its own.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol, assert_never

from primacy.clock import Clock
from primacy.errors import Conflict, Corrupt, InvariantBroken, Rejected
from primacy.model import Address
from primacy.net.network import Network
from primacy.replication.log.record import Point
from primacy.replication.pull.limits import PullLimits
from primacy.replication.pull.link import Link
from primacy.replication.pull.messages import (
    RECORDS,
    Beat,
    Refusal,
    Welcome,
    from_source,
    message_frame,
)
from primacy.replication.pull.receiver import (
    Arriving,
    Compared,
    Ended,
    Ending,
    Held,
    Hurried,
    LookUp,
    Lost,
    MessageReceived,
    Noticed,
    ReceiverEffect,
    ReceiverEvent,
    ReceiverSession,
    RecordsReceived,
    Send,
    Stored,
    Ticked,
    Trusted,
    WasRefused,
)
from primacy.runtime.files import DiskFull
from primacy.runtime.loop_writes import LoopWrites
from primacy.runtime.worker import Worker

IN_LOOP_BYTES_MAX = 64 << 10


class Growth(Protocol):
    """Takes received records in order on the event loop. In a cascade, this is the pull server."""

    @property
    def is_awaited(self) -> bool:
        """Whether to offer records during the local sync. Must be thread-safe.

        Otherwise they are offered after the sync, which saves waking the event loop.
        """
        ...

    def offer(self, data: bytes, *, after: int, end: Point) -> None:
        """Accept the records that follow index `after` and reach `end`."""
        ...


class ReceivedLog(Protocol):
    """The part of `Log` that a receiver uses. Its methods block."""

    @property
    def first(self) -> Point: ...
    @property
    def end(self) -> Point: ...
    @property
    def durable(self) -> Point: ...
    @property
    def holds(self) -> dict[str, int]: ...
    def point(self, index: int) -> Point | None: ...
    def append_received(self, data: bytes) -> Point: ...
    def sync(self) -> Point: ...


class LogWriter:
    """The one thread that writes to the log while a receiver follows."""

    def __init__(self, clock: Clock, may_block: Callable[[], bool]) -> None:
        self._worker = Worker("pull-disk")
        self._in_loop = LoopWrites(clock, may_block)

    def is_quick(self, size_bytes: int) -> bool:
        """Whether to write this much with `run_now`. The thread must be idle."""
        return size_bytes <= IN_LOOP_BYTES_MAX and self._in_loop.are_allowed()

    def run_now[T](self, work: Callable[[], T]) -> asyncio.Future[T]:
        """Block the event loop until the work has ended, and return its completed future."""
        done: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        try:
            done.set_result(self._in_loop.run(work))
        except Exception as error:  # noqa: BLE001 - the future's owner raises it.
            done.set_exception(error)
        return done

    def begin[T](self, work: Callable[[], T], then: Callable[[asyncio.Future[T]], None]) -> None:
        """Call `then` on the event loop when the work has ended."""
        self._worker.run(work).add_done_callback(then)

    async def run[T](self, work: Callable[[], T]) -> T:
        """If the caller is cancelled the work continues, and `idle` waits for it."""
        return await self._worker.run(work)

    async def idle(self) -> None:
        """Wait for all earlier work and its callbacks."""
        await self._worker.run(lambda: None)

    def close(self) -> None:
        self._worker.close()


class UpstreamConnection:
    """One connection to an upstream. Each attempt uses a new instance."""

    def __init__(  # noqa: PLR0913 - one argument per dependency.
        self,
        session: ReceiverSession,
        log: ReceivedLog,
        writer: LogWriter,
        *,
        clock: Clock,
        limits: PullLimits,
        growth: Growth | None,
        on_durable: Callable[[Point], None],
        on_source_status: Callable[[Welcome | Beat, float], None],
    ) -> None:
        self._session = session
        self._log = log
        self._writer = writer
        self._clock = clock
        self._limits = limits
        self._growth = growth
        self._on_durable = on_durable
        self._on_source_status = on_source_status
        self._loop = asyncio.get_running_loop()
        self._link: Link | None = None
        self._ended: asyncio.Future[Ending] = self._loop.create_future()
        self._tasks: asyncio.TaskGroup | None = None
        self._wakes_at_s = float("inf")
        self._bytes_at_last_tick = 0
        """The link's received byte count when its timer last fired."""
        self._queue: list[bytes] = []
        self._waiting_bytes = 0
        """The bytes that are queued for the disk or being written."""
        self._stored_bytes = 0
        self._unoffered: deque[tuple[bytes, int, Point]] = deque()
        """Records that were appended but not yet offered to downstream replicas."""
        self._is_storing = False

    async def run(self, address: Address, network: Network) -> Ending:
        """Connect and run the session until it ends. Local disk errors are raised."""
        try:
            async with asyncio.timeout(self._limits.connect_s):
                await network.connect(address, Link(self))
        except (OSError, TimeoutError) as error:
            return Lost(f"{address} cannot be reached: {str(error) or 'no answer'}")
        try:
            async with asyncio.TaskGroup() as tasks:
                self._tasks = tasks
                ending = await self._ended
        finally:
            self.silence()
        return ending

    def silence(self) -> None:
        """Abort the connection. Nothing more is sent, and no new write starts."""
        self._session.stop()
        self._queue.clear()
        if self._link is not None:
            self._link.abort()
        self._finish(Lost("it was stopped"))

    def step(self, event: ReceiverEvent) -> None:
        self._perform(self._session.step(self._clock.now_s(), event))
        wake_at_s = self._session.wake_at_s
        if self._link is not None and wake_at_s < self._wakes_at_s:
            self._wakes_at_s = wake_at_s
            self._link.wake_in(wake_at_s - self._clock.now_s())

    # Link callbacks

    def opened(self, link: Link) -> None:
        self._link = link
        if self._ended.done():
            link.abort()
            return
        link.send(message_frame(self._session.hello))
        self._report_holds()  # The first report must already include the local holds.
        self.step(Ticked())

    def payload_received(self, _link: Link, payload: bytes) -> None:
        if payload[:1] == RECORDS:
            self.step(RecordsReceived())
            if not self._ended.done():
                self._enqueue(payload[1:])
            return
        try:
            message = from_source(payload)
        except Corrupt as error:
            self._finish(Lost(error.what))
            return
        self.step(MessageReceived(message))

    def timer_expired(self, link: Link) -> None:
        self._wakes_at_s = float("inf")
        # Part of a large frame counts as a sign of life.
        if link.received_bytes > self._bytes_at_last_tick:
            self._bytes_at_last_tick = link.received_bytes
            self.step(Arriving())
        self._report_holds()
        self.step(Ticked())

    def _report_holds(self) -> None:
        """Tell the session what other nodes need from this one, for its next report.

        That is the oldest index that a retention hold keeps in the local log, and prompt delivery
        while replicas are connected to this node.
        """
        self.step(Held(min(self._log.holds.values(), default=None)))
        if self._growth is not None and self._growth.is_awaited:
            self.step(Hurried(self._clock.now_s() + self._limits.silence_s))

    def closed(self, _link: Link, reason: str) -> None:
        self._finish(Lost(reason))

    def _perform(self, effects: Sequence[ReceiverEffect]) -> None:
        link = self._link
        if link is None:
            return  # Not connected yet.
        for effect in effects:
            match effect:
                case Send():
                    link.send(message_frame(effect.message))
                case LookUp():
                    self._group().create_task(self._compare(effect.indexes))
                # The upstream has authenticated, so large frames are allowed.
                case Trusted():
                    link.allow(self._limits.payload_bytes_max)
                case Noticed():
                    self._on_source_status(effect.source_status, effect.asked_at_s)
                case Ended():
                    self._finish(effect.ending)
                case _:
                    assert_never(effect)

    def _finish(self, ending: Ending) -> None:
        self._session.stop()
        if not self._ended.done():
            self._ended.set_result(ending)

    def _group(self) -> asyncio.TaskGroup:
        if self._tasks is None:
            raise InvariantBroken("tasks-have-an-owner", "a session was stepped while not running")
        return self._tasks

    # The local log

    async def _compare(self, indexes: tuple[int, ...]) -> None:
        """Read the local points at these indexes, with which the session looks for a divergence."""
        log = self._log

        def read_points() -> Compared:
            return Compared(log.first, tuple(log.point(index) for index in indexes))

        try:
            compared = await self._writer.run(read_points)
        except Rejected as error:
            compared = Compared(log.first, (), error.what)
        self.step(compared)

    def _enqueue(self, records: bytes) -> None:
        self._queue.append(records)
        self._waiting_bytes += len(records)
        if not self._is_storing:
            self._is_storing = True
            self._loop.call_soon(self._start_write)  # Batches the frames that arrived together.
        if self._waiting_bytes > self._limits.waiting_bytes and self._link is not None:
            self._link.pause()

    def _start_write(self) -> None:
        batch, self._queue = self._queue, []
        self._is_storing = bool(batch)
        if not batch:
            return
        size_bytes, write = sum(map(len, batch)), partial(self._write, batch)
        if self._writer.is_quick(size_bytes) and not (self._growth and self._growth.is_awaited):
            self._on_written(size_bytes, self._writer.run_now(write))
        else:
            self._writer.begin(write, partial(self._on_written, size_bytes))

    def _on_written(self, size_bytes: int, done: asyncio.Future[Point]) -> None:
        """Handle the end of a write: report the new durable point, or end the session."""
        self._offer()
        if self._ended.done():
            return
        match done.exception():
            case None:
                self._advance_durable(done.result(), size_bytes)
            case DiskFull(what=reason):
                self._finish(WasRefused(Refusal.DISK, reason))
            case Conflict(what=reason) | Rejected(what=reason):
                self._finish(WasRefused(Refusal.BROKEN, reason))
            case error:
                self._session.stop()
                self._ended.set_exception(error)

    def _advance_durable(self, durable: Point, size_bytes: int) -> None:
        self._waiting_bytes -= size_bytes
        self._stored_bytes += size_bytes
        if self._waiting_bytes <= self._limits.waiting_bytes and self._link is not None:
            self._link.resume()
        self._on_durable(durable)
        self.step(Stored(durable, self._stored_bytes))
        self._start_write()

    def _write(self, batch: Sequence[bytes]) -> Point:
        """Append and sync, forwarding the records during the sync."""
        log, growth = self._log, self._growth
        for records in batch:
            after = log.end.index
            end = log.append_received(records)
            if growth is not None:
                self._unoffered.append((records, after, end))
                if growth.is_awaited:
                    self._loop.call_soon_threadsafe(self._offer)
        return log.sync()

    def _offer(self) -> None:
        """Pass the newly appended records to this node's own replicas."""
        while self._growth is not None and self._unoffered:
            data, after, end = self._unoffered.popleft()
            self._growth.offer(data, after=after, end=end)
