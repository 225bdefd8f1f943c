"""Serve a node's log to its replicas.

Records are sent in order and once, possibly before they are durable here;
`docs/contributors/protocols/pull.md` explains why that is safe. A slow receiver delays nothing
else. After `exclude`, `withdraw` or a change of epoch returns, no report from the affected sessions
is passed on. Truncating the log ends all sessions.

Call `offer` from the event loop after each append, in log order.

Each connection has a `SourceSession`, which decides what to send, and this module does the I/O. A
receiver that has caught up gets the offered records from a cache of encoded frames. For one that
lags, a thread reads the log. Reports go to `on_report`, where the primary counts acknowledgements.

A *receiver* is a replica's end of a connection. A *point* identifies a record, including its index.
A *beat* is a periodic message with the log's end and the receiver's lag. A *hold* keeps the log
from being purged while a receiver needs it; `_kept` manages the holds.
"""

import asyncio
import secrets
from collections.abc import Callable, Container, Sequence
from concurrent.futures import ThreadPoolExecutor
from types import TracebackType
from typing import Protocol, assert_never

from primacy import telemetry
from primacy.clock import Clock
from primacy.errors import Conflict, Corrupt, PrimacyError
from primacy.model import Address, Epoch, Member, NodeId
from primacy.net.network import PLAIN, Network
from primacy.net.proofs import NONCE_BYTES
from primacy.replication.log.reader import Purged, damage_in
from primacy.replication.log.record import Point
from primacy.replication.pull.client import Client
from primacy.replication.pull.frame_cache import FrameCache
from primacy.replication.pull.lag import Growth
from primacy.replication.pull.limits import PullLimits
from primacy.replication.pull.link import Link
from primacy.replication.pull.messages import (
    Beat,
    Refusal,
    Refused,
    Report,
    from_receiver,
    last_point,
    message_frame,
    records_frame,
)
from primacy.replication.pull.retention import HeldLog, Retention, needed_behind
from primacy.replication.pull.source import (
    Close,
    Counted,
    Fetch,
    Fetched,
    FetchedNothing,
    Grew,
    Identity,
    MessageReceived,
    PointsRead,
    ReadPoints,
    Send,
    SendBeat,
    SourceEffect,
    SourceEpoch,
    SourceEvent,
    SourceSession,
    Ticked,
)
from primacy.replication.pull.views import ReceiverView, ServerCounts, view_of
from primacy.telemetry import Event, Sink

READERS = 4
"""The number of threads that read the log for lagging receivers."""

PIECES_MAX = 64
"""The most cached frames sent to one connection in a row. A thread reads any further records."""


class ServedLog(HeldLog, Protocol):
    """The part of `Log` that a pull server uses. Its methods block and are thread-safe."""

    @property
    def first(self) -> Point: ...
    @property
    def end(self) -> Point: ...
    @property
    def cut_count(self) -> int: ...
    def point(self, index: int) -> Point | None: ...
    def read(self, after: int, *, bytes_max: int) -> bytes: ...
    def bytes_after(self, index: int) -> int: ...


OnReport = Callable[[Member, Epoch, Report], None]
"""Called on the event loop for each report, except from an excluded node or an ended epoch.

A report that does not acknowledge withdraws the node's earlier ones.
"""


class PullServer:
    """Listens for receivers inside `async with`. Use it from one event loop."""

    def __init__(  # noqa: PLR0913 - one argument per dependency.
        self,
        identity: Identity,
        log: ServedLog,
        *,
        listen: Address,
        clock: Clock,
        on_report: OnReport,
        events: Sink = telemetry.ignore,
        limits: PullLimits | None = None,
        network: Network = PLAIN,
    ) -> None:
        self._network = network
        self.counts = ServerCounts()
        self.awaits_applied = False
        """Set by the owner when commits wait for receivers to apply them."""
        self.needed: Container[NodeId] | None = None
        """The receivers for which commits wait, or None for all. The others may get batches."""
        self._identity = identity
        self._log = log
        self._listen = listen
        self._clock = clock
        self._on_report = on_report
        self._events = events
        self._limits = limits or PullLimits()
        self._source_epoch: SourceEpoch | None = None
        self._excluded: set[NodeId] = set()
        self._clients: dict[Link, Client] = {}
        self._recent = FrameCache(self._limits.recent_bytes)
        self._growth = Growth(log.end.index, clock.now_s())
        """When the log reached each index, from which the receivers' lag is computed."""
        self._cut_count = log.cut_count
        """The log's truncation count when the current sessions began."""
        self._server: asyncio.Server | None = None
        self._tasks = asyncio.TaskGroup()
        self._readers = ThreadPoolExecutor(READERS, "pull-read")
        kept_s = self._limits.held_s
        now_s = clock.now_s()
        self._kept = Retention(log, self._readers, kept_s=kept_s, now_s=now_s, events=events)
        self._releasing: asyncio.Task[None] | None = None

    async def __aenter__(self) -> PullServer:
        """Start listening. Raises `Rejected` if the address is in use."""
        self._server = await self._network.listen(
            self._listen, lambda: Link(self), name="pull", events=self._events
        )
        await self._tasks.__aenter__()
        self._releasing = self._tasks.create_task(
            self._kept.release_overdue(self._held, self._clock), name="pull-release"
        )
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if self._server is not None:
            self._server.close()
        self._end_all("the server is stopping")
        if self._releasing is not None:
            self._releasing.cancel()
        try:
            await self._tasks.__aexit__(kind, error, trace)
        finally:
            self._readers.shutdown(wait=False)

    # Public interface

    def serve(self, source_epoch: SourceEpoch) -> None:
        """Serve an epoch. If it is already served, update only its path and freshness."""
        served = self._source_epoch
        if served is not None and served.epoch == source_epoch.epoch:
            self._source_epoch = source_epoch
            return
        if served is not None and served.epoch > source_epoch.epoch:
            raise Conflict(
                f"epoch {served.epoch} is served: {source_epoch.epoch} is over",
                hint="Use the current epoch.",
            )
        self.withdraw()
        self._reset_caches()
        self._source_epoch = source_epoch
        self._emit("pull-serving", epoch=source_epoch.epoch, hops=len(source_epoch.path) - 1)

    def withdraw(self) -> None:
        """Stop serving. On return, no receiver is attached and no further report is passed on."""
        self._source_epoch = self.needed = None
        self._end_all(f"{self._identity.node} no longer serves this epoch")
        self._recent.clear()

    def _reset_caches(self) -> None:
        """Discard lag samples and cached frames, which may belong to another history."""
        self._cut_count = self._log.cut_count
        self._growth = Growth(self._log.end.index, self._clock.now_s())
        self._recent.clear()

    def _is_uncut(self) -> bool:
        """If the log was truncated, end all sessions and return False."""
        if self._cut_count == self._log.cut_count:
            return True
        self._reset_caches()
        self._end_all(f"the log of {self._identity.node} was cut")
        return False

    def offer(self, data: bytes, *, after: int, end: Point) -> None:
        """Send newly appended records, durable or not, directly to caught-up receivers."""
        self._is_uncut()
        if end.index > self._log.end.index:
            return  # These records have been truncated since.
        self._growth.grew(end.index, len(data), self._clock.now_s())
        if self._clients and len(data) <= self._limits.batch_bytes:
            self._recent.add(data, after=after, end=end.index)
        for client in list(self._clients.values()):
            self._step(client, Grew(end.index))

    def exclude(self, node: NodeId) -> None:
        """Disconnect `node` and refuse its connections, so that it cannot acknowledge."""
        self._excluded.add(node)
        for client in list(self._clients.values()):
            hello = client.session.hello
            if hello is not None and hello.node == node:
                self._end(client, f"{node} is excluded", Refusal.EXCLUDED)

    def admit(self, node: NodeId) -> None:
        """Undo `exclude`."""
        self._excluded.discard(node)

    def admit_all(self) -> None:
        """Clear all exclusions, which apply only to the epoch in which they were made."""
        self._excluded.clear()

    @property
    def excluded(self) -> frozenset[NodeId]:
        return frozenset(self._excluded)

    @property
    def is_awaited(self) -> bool:
        """Whether any receiver is connected. Thread-safe."""
        return bool(self._clients)

    @property
    def receivers(self) -> list[ReceiverView]:
        """The streaming receivers, sorted by name."""
        views = [
            view_of(
                client.session,
                client.session.hello,
                client.link.peer,
                client.lag(self._growth, self._clock.now_s()),
            )
            for client in self._clients.values()
            if client.session.is_streaming and client.session.hello is not None
        ]
        return sorted(views, key=lambda each: each.node)

    # Connections

    def opened(self, link: Link) -> None:
        """Start a session for a new connection, or refuse it if there are too many."""
        if len(self._clients) >= self._limits.receivers_max:
            reason = f"{self._identity.node} has {len(self._clients)} connections already"
            self._refused(link.peer, reason)
            link.send(message_frame(Refused(refusal=Refusal.FULL, reason=reason)))
            link.end()
            return
        session = SourceSession(
            self._identity,
            self._source_epoch,
            nonce=secrets.token_hex(NONCE_BYTES),
            excluded=self._excluded,
            limits=self._limits,
            now_s=self._clock.now_s(),
        )
        self._clients[link] = client = Client(link, session)
        self._schedule(client)

    def payload_received(self, link: Link, payload: bytes) -> None:
        client = self._clients.get(link)
        if client is None:
            return
        try:
            message = from_receiver(payload)
        except Corrupt as error:
            self._end(client, error.what, None)
            return
        self._step(client, MessageReceived(message))

    def timer_expired(self, link: Link) -> None:
        client = self._clients.get(link)
        if client is not None:
            client.wakes_at_s = float("inf")
            self._step(client, Ticked())

    def closed(self, link: Link, reason: str) -> None:
        client = self._clients.get(link)
        if client is not None:
            self._end(client, reason, None)

    def _step(self, client: Client, event: SourceEvent) -> None:
        """Pass an event to the session, and send any cached frames that it then requests."""
        if not self._is_uncut():
            return
        # A fetch from the cache is answered at once, and the answer may cause another fetch.
        next_event: SourceEvent | None = event
        pieces_left = PIECES_MAX
        while next_event is not None:
            effects = client.session.step(self._clock.now_s(), next_event)
            next_event = self._perform(client, effects, is_level=pieces_left > 0)
            pieces_left -= 1
        self._schedule(client)

    def _schedule(self, client: Client) -> None:
        """Reset the connection's timer only if it would fire too late."""
        wake_at_s = client.session.wake_at_s
        if wake_at_s < client.wakes_at_s and client.link in self._clients:
            client.wakes_at_s = wake_at_s
            client.link.wake_in(wake_at_s - self._clock.now_s())

    def _perform(
        self, client: Client, effects: Sequence[SourceEffect], *, is_level: bool = False
    ) -> Fetched | None:
        """Perform effects. Returns the session's next event if a fetch hit the cache.

        `is_level` allows the use of the cache. It is false after `PIECES_MAX` frames in a row, so
        that one receiver cannot occupy the event loop. A thread then reads the records.
        """
        fetched: Fetched | None = None
        for effect in effects:
            match effect:
                case Send():
                    client.link.send(message_frame(effect.message))
                case ReadPoints():
                    self._tasks.create_task(self._read_points(client, effect.indexes))
                case Fetch():
                    fetched = self._fetch(client, effect, is_level=is_level)
                case SendBeat():
                    self._beat(client)
                case Counted():
                    self._count(client, effect.report)
                case Close():
                    self._forget(client, effect)
                case _:
                    assert_never(effect)
        return fetched

    # Session effects

    async def _read_points(self, client: Client, indexes: tuple[int, ...]) -> None:
        """Look up points in a thread, and measure how many bytes the receiver lacks."""
        hello = client.session.hello
        offered_end = self._growth.end
        client.measured_total_bytes = self._growth.total_bytes
        log = self._log
        receiver_end = hello.point.index if hello is not None else 0

        def read_points() -> tuple[PointsRead, int]:
            points = tuple(log.point(index) for index in indexes)
            lacking = (
                0
                if receiver_end >= offered_end
                else log.bytes_after(receiver_end) - log.bytes_after(offered_end)
            )
            return PointsRead(log.first, log.end, points), lacking

        loop = asyncio.get_running_loop()
        try:
            result, lacking = await loop.run_in_executor(self._readers, read_points)
        except (PrimacyError, OSError) as error:
            self._unreadable(client, error)
            return
        if not self._is_uncut() or client.link not in self._clients:
            return
        client.lacking_bytes = lacking
        was_streaming = client.session.is_streaming
        self._step(client, result)
        if client.session.is_streaming and not was_streaming:
            self._began(client)

    def _began(self, client: Client) -> None:
        """Register a streaming session, and close any stale one from the same node."""
        member = client.session.member
        if member is None:
            return
        for other in list(self._clients.values()):
            rival = other.session.member
            if other is not client and rival is not None and rival.node == member.node:
                self._end(other, f"{member.node} has connected again", None)
        self._hold(client)
        self._emit(
            "pull-attached",
            node=member.node,
            incarnation=member.incarnation[:6],
            index=client.session.sent,
        )

    def _fetch(self, client: Client, fetch: Fetch, *, is_level: bool) -> Fetched | None:
        """Send the next records from the cache, or start a read in a thread and return None."""
        piece = self._recent.after(fetch.after) if is_level else None
        if piece is None:
            self._tasks.create_task(self._read(client, fetch))
            return None
        return self._sent(client, piece.frame, Fetched(piece.end, piece.size_bytes))

    async def _read(self, client: Client, fetch: Fetch) -> None:
        """Read the next records in a thread and send them, or tell the session why not."""
        log = self._log

        def read() -> tuple[bytes, int, int]:
            data = log.read(fetch.after, bytes_max=fetch.bytes_max)
            return (records_frame(data), last_point(data).index, len(data)) if data else (b"", 0, 0)

        self.counts.reads += 1
        try:
            loop = asyncio.get_running_loop()
            frame, end, size_bytes = await loop.run_in_executor(self._readers, read)
        except Purged as error:
            self._step(client, FetchedNothing(error.first))
            return
        except (PrimacyError, OSError) as error:
            self._unreadable(client, error)
            return
        if not self._is_uncut() or client.link not in self._clients:
            return
        if not frame:
            self._end(client, f"the log after {fetch.after} was truncated", None)
            return
        self._step(client, self._sent(client, frame, Fetched(end, size_bytes)))

    def _unreadable(self, client: Client, error: PrimacyError | OSError) -> None:
        """End a session after a failed read. If the log is damaged, tell the receiver so first."""
        if damage := damage_in(error):
            self.counts.damage = damage
            self._step(client, FetchedNothing(self._log.end, damage))
        self._end(client, f"the log cannot be read: {error}", None)

    def _sent(self, client: Client, frame: bytes, fetched: Fetched) -> Fetched:
        """Send a frame of records, at once or in a batch, and return `fetched` for the session."""
        if client.may_wait(self.needed):
            client.link.send_within(frame, self._limits.collect_s)
        else:
            client.link.send(frame)
        self.counts.sent_bytes += fetched.size_bytes
        return fetched

    def _beat(self, client: Client) -> None:
        served = self._source_epoch
        if served is None:
            return
        self._hold(client)
        lag = client.lag(self._growth, self._clock.now_s())
        report = client.session.last_report
        beat = Beat(
            end=self._log.end,
            size_bytes=lag.size_bytes,
            delay_s=lag.delay_s,
            path=served.path,
            age_s=served.age_s(self._clock.now_s()),
            asked_at_s=None if report is None else report.at_s,
            awaits_applied=self.awaits_applied,
        )
        client.link.send(message_frame(beat))

    def _count(self, client: Client, report: Report) -> None:
        """Pass a report to the owner, and send any batched records if a reader now awaits them."""
        member, served = client.session.member, self._source_epoch
        if not report.may_wait:
            client.link.flush()
        if member is not None and served is not None:
            self._on_report(member, served.epoch, report)

    # Ending sessions

    def _end_all(self, reason: str) -> None:
        for client in list(self._clients.values()):
            self._end(client, reason, Refusal.NOT_SERVING)

    def _end(self, client: Client, reason: str, refusal: Refusal | None) -> None:
        self._perform(client, client.session.end(reason, refusal))

    def _forget(self, client: Client, close: Close) -> None:
        """Remove and disconnect a client. Any further messages from it are ignored."""
        if self._clients.pop(client.link, None) is None:
            return
        hello = client.session.hello
        if client.is_held and hello is not None:
            self._kept.left(hello.node, self._clock.now_s())
        peer_name = hello.node if hello is not None else client.link.peer
        if client.is_held:
            self.counts.ended += 1
            self._emit("pull-detached", node=peer_name, why=close.reason[:300])
        else:
            self._refused(peer_name, close.reason)
        if close.has_final_message:
            client.link.end()
        else:
            client.link.abort()

    def _refused(self, peer_name: str, reason: str) -> None:
        self.counts.refused += 1
        self._emit("pull-refused", who=peer_name, why=reason[:300])

    # Retention

    def _hold(self, client: Client) -> None:
        """Retain the records that the receiver needs, now or after it reconnects."""
        hello, report = client.session.hello, client.session.last_report
        if hello is not None:
            client.is_held = True
            # The records after `held` are retained now, and those after `index` are needed.
            held = self._kept.behind(hello.node)
            index = needed_behind(hello, report, self._log.first, held)
            if index != held or report is None:
                self._tasks.create_task(self._kept.keep(hello.node, index))

    def _held(self) -> set[NodeId]:
        """The connected receivers that have a retention hold."""
        clients = [(each.session.hello, each.is_held) for each in self._clients.values()]
        return {hello.node for hello, is_held in clients if hello is not None and is_held}

    def _emit(self, name: str, **fields: telemetry.Value) -> None:
        self._events(Event(name, fields))
