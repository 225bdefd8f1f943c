"""Runs a consensus state machine on a real disk, network and clock.

One task steps the machine and carries out its effects in order, so `on_effect` must not block. The
caller opens and closes the transport and the storage.

If the disk fails, `run` raises inside an ExceptionGroup and the process must stop. After
`DiskFull`, storage and machine can be opened again.

The machine does no I/O. Each *step* gives it one event, such as a peer's message, a finished write
or a `Tick`, and returns *effects*. The host sends messages and snapshots and writes the log itself,
and passes the other effects to `on_effect`. A snapshot travels in *pieces*, each answered by a
*receipt*.
"""

import asyncio
import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Protocol

import msgspec

from primacy import telemetry
from primacy.clock import Clock
from primacy.consensus import machine
from primacy.consensus.machine import (
    Persist,
    Persisted,
    Received,
    Send,
    SendSnapshot,
    SnapshotMeta,
    SnapshotSaved,
    Tick,
)
from primacy.consensus.membership import Membership
from primacy.errors import Rejected, Unavailable
from primacy.model import NodeId, Term
from primacy.net.tcp import TcpTransport
from primacy.runtime.files import DiskFull, is_full
from primacy.runtime.loops import LAST_LOOK_S, call_not_before
from primacy.runtime.member.storage import MemberStorage
from primacy.runtime.member.transfers import Piece, Receipt, SnapshotReceiver, SnapshotSender
from primacy.runtime.stalls import STALL_S, StallMeter
from primacy.telemetry import Event, Sink

INBOX_MAX = 20_000
"""The limit on queued events. Beyond it, peer messages are dropped and `post` returns False."""

TURN_S = 0.005
"""How long to step the machine before yielding to the event loop."""

# The first byte of a payload says what follows: a message of the state machine, a piece of a
# snapshot file, or the receipt for such a piece.
_MESSAGE = b"\x00"
_PIECE = b"\x01"
_RECEIPT = b"\x02"
_PATH_PROBE = _RECEIPT + msgspec.msgpack.encode((-1, 0, False, bytes(1500)))
"""A padded receipt for no transfer, which every release ignores. It fills an Ethernet packet.

Heartbeats pass a link that drops only large packets, but clients' requests do not. The probe stalls
the connection on such a link, so that a leader behind it is replaced.
"""


class HostedMachine[M, E_contra, F_co](Protocol):
    """A state machine with peer messages M, additional events E and effects F."""

    wake_at_s: float
    """When the machine next needs a `Tick`."""

    def step(self, now_s: float, event: machine.Event[M] | E_contra) -> Sequence[F_co]: ...


SLOW_SYNC_S = 0.25
"""A log write that takes this long is logged, because it delays lease renewals."""


@dataclass
class HostCounts:
    """A host's counters since it started."""

    steps: int = 0
    dropped_messages: int = 0
    undecodable_messages: int = 0
    log_writes: int = 0
    """Writes that became durable."""
    log_write_total_s: float = 0.0
    """The total time from requesting each write until it was durable."""
    log_write_longest_s: float = 0.0


class MachineHost[M, E, F]:
    """Drives a state machine. Start `run` in a task, and call the rest from the same loop."""

    def __init__(  # noqa: PLR0913 - one argument per dependency.
        self,
        hosted: HostedMachine[M, E, F],
        *,
        storage: MemberStorage,
        transport: TcpTransport,
        encode: Callable[[M], bytes],
        decode: Callable[[bytes], M],
        clock: Clock,
        on_effect: Callable[[F], None],
        sink: Sink = telemetry.ignore,
        membership_of: Callable[[bytes], Membership | None] | None = None,
        probe_every_s: float = math.inf,
    ) -> None:
        """Create the host.

        `on_effect` receives every effect other than Send, Persist and SendSnapshot, never during a
        step. `membership_of` reads the first piece of a snapshot.
        """
        self.counts = HostCounts()
        self.stalls = StallMeter(sink=sink)
        self._hosted = hosted
        self._storage = storage
        self._transport = transport
        self._encode = encode
        self._decode = decode
        self._clock = clock
        self._on_effect = on_effect
        self._sink = sink
        self._inbox: deque[machine.Event[M] | E | _Call[F]] = deque()
        self._wake = asyncio.Event()
        self._failure: Exception | None = None
        self._tasks: asyncio.TaskGroup | None = None
        self._probe_every_s = probe_every_s
        self._probed_at_s: dict[NodeId, float] = {}
        self._saving: set[SnapshotMeta] = set()
        self._pending_writes: deque[tuple[int, float]] = deque()
        """The id and request time of each pending write, in order."""
        self._sender = SnapshotSender(storage.snapshots, self._send_piece, sink=sink)
        self._receiver = SnapshotReceiver(
            storage.snapshots, self._send_receipt, sink=sink, membership_of=membership_of
        )

    async def run(self) -> None:
        """Run until cancelled or until the disk fails."""
        self._storage.start(self._on_durable, self._on_failure)
        self._transport.deliver_to(self._on_payload)
        with self.stalls:
            async with asyncio.TaskGroup() as tasks:
                self._tasks = tasks
                try:
                    await self._drive()
                finally:
                    self._tasks = None
                    self._transport.deliver_to(_drop)

    def disk_wait_s(self) -> float:
        """Return how long the oldest unfinished write to the log has been waiting."""
        return self._clock.now_s() - self._pending_writes[0][1] if self._pending_writes else 0.0

    def post(self, event: machine.Event[M] | E) -> bool:
        """Queue an event for the machine. Return False if the queue is full."""
        if len(self._inbox) >= INBOX_MAX:
            return False
        self._put(event)
        return True

    def call(self, work: Callable[[float], Sequence[F]]) -> None:
        """Run `work(now_s)` between two steps and carry out the effects that it returns."""
        self._put(_Call(work))

    def save_snapshot(self, meta: SnapshotMeta, pieces: Iterator[bytes]) -> None:
        """Write a snapshot in the background, and then deliver `SnapshotSaved`.

        The pieces are consumed on this event loop, a few at a time. The call is ignored if the same
        snapshot is already being saved.
        """
        if meta in self._saving:
            return
        self._saving.add(meta)
        self._group().create_task(self._save(meta, pieces), name="snapshot-save")

    # ---- the task that steps the machine --------------------------------------------------

    async def _drive(self) -> None:
        """Step the machine with the queued events, and with a `Tick` whenever it is due."""
        while True:
            if self._failure is not None:
                raise self._failure
            if self._inbox or self._clock.now_s() >= self._hosted.wake_at_s:
                await self._clock.sleep(0)
            else:
                await self._wait()
            turn_ends_s = self._clock.now_s() + TURN_S
            for _ in range(len(self._inbox)):
                self._take(self._inbox.popleft())
                if self._clock.now_s() >= turn_ends_s:
                    await self._clock.sleep(0)
                    turn_ends_s = self._clock.now_s() + TURN_S
            if self._clock.now_s() >= self._hosted.wake_at_s:
                self._step(Tick())

    async def _wait(self) -> None:
        """Wait for an event or until `wake_at_s`."""
        self._wake.clear()
        timer: asyncio.TimerHandle | None = None
        delay_s = self._hosted.wake_at_s - self._clock.now_s()
        if math.isfinite(delay_s):
            timer = call_not_before(delay_s, self._wake.set)
        try:
            await self._wake.wait()
        finally:
            if timer is not None:
                timer.cancel()
        if self._clock.now_s() - self._hosted.wake_at_s > STALL_S:
            # This process has stalled. Read the peers' waiting messages before the `Tick`, or the
            # machine would take its own absence for their silence.
            await self._clock.sleep(LAST_LOOK_S)

    def _take(self, item: machine.Event[M] | E | _Call[F]) -> None:
        if isinstance(item, _Call):
            for effect in item.work(self._clock.now_s()):
                self._perform(effect)
        else:
            self._step(item)

    def _step(self, event: machine.Event[M] | E) -> None:
        self.counts.steps += 1
        for effect in self._hosted.step(self._clock.now_s(), event):
            self._perform(effect)

    def _perform(self, effect: F) -> None:
        match effect:
            case Send(to, message):
                self._send(to, message)
            case Persist():
                self._pending_writes.append((effect.write_id, self._clock.now_s()))
                self._storage.write(effect)
            case SendSnapshot(to, term):
                self._group().create_task(self._send_snapshot(to, term), name=f"snapshot-to-{to}")
            case _:
                self._on_effect(effect)

    def _put(self, item: machine.Event[M] | E | _Call[F]) -> None:
        self._inbox.append(item)
        self._wake.set()

    def _group(self) -> asyncio.TaskGroup:
        if self._tasks is None:
            raise Rejected("the host does not run", hint="Call it from within `run`.")
        return self._tasks

    # ---- disk -----------------------------------------------------------------------------

    def _on_durable(self, write_id: int) -> None:
        """Count the writes up to `write_id`, which are now durable, and tell the machine."""
        now_s = self._clock.now_s()
        counts = self.counts
        if self._pending_writes and (waited_s := now_s - self._pending_writes[0][1]) >= SLOW_SYNC_S:
            self._sink(Event("store-sync-slow", {"took_s": waited_s}))
        while self._pending_writes and self._pending_writes[0][0] <= write_id:
            took_s = now_s - self._pending_writes.popleft()[1]
            counts.log_writes += 1
            counts.log_write_total_s += took_s
            counts.log_write_longest_s = max(counts.log_write_longest_s, took_s)
        self._put(Persisted(write_id))

    def _on_failure(self, error: Exception) -> None:
        self._sink(Event("storage-failed", {"why": str(error)}))
        self._failure = error
        self._wake.set()

    async def _save(self, meta: SnapshotMeta, pieces: Iterator[bytes]) -> None:
        began_s = self._clock.now_s()
        try:
            await self._storage.save_snapshot(meta, pieces, self._clock)
        except OSError as error:
            kind = DiskFull if is_full(error) else Unavailable
            raise kind(
                f"snapshot {meta.index} could not be written: {error}",
                hint="Check the disk for errors and free space, then restart the node.",
            ) from error
        finally:
            self._saving.discard(meta)
        took_s = self._clock.now_s() - began_s
        self._sink(Event("snapshot-saved", {"index": meta.index, "took_s": took_s}))
        self._put(SnapshotSaved(meta))

    # ---- peers ----------------------------------------------------------------------------

    def _send(self, to: NodeId, message: M) -> None:
        """Send a message, followed now and then by `_PATH_PROBE`."""
        self._transport.send(to, _MESSAGE + self._encode(message))
        now_s = self._clock.now_s()
        if now_s - self._probed_at_s.setdefault(to, now_s) >= self._probe_every_s:
            self._probed_at_s[to] = now_s
            self._transport.send(to, _PATH_PROBE)

    def _send_piece(self, to: NodeId, piece: Piece) -> None:
        self._transport.send(to, _PIECE + msgspec.msgpack.encode(piece))

    def _send_receipt(self, to: NodeId, receipt: Receipt) -> None:
        self._transport.send(to, _RECEIPT + msgspec.msgpack.encode(receipt))

    async def _send_snapshot(self, to: NodeId, term: Term) -> None:
        sent = await self._sender.send(to, term)
        fields: dict[str, telemetry.Value] = {
            "to": to,
            "index": sent.meta.index,
            "is_delivered": sent.is_delivered,
        }
        self._sink(Event("snapshot-sent", fields))
        self._put(sent)

    async def _receive_piece(self, sender: NodeId, piece: Piece) -> None:
        received = await self._receiver.on_piece(sender, piece)
        if received is not None:
            self._sink(Event("snapshot-received", {"sender": sender, "index": received.meta.index}))
            self._put(received)

    def _on_payload(self, sender: NodeId, payload: bytes) -> None:
        """Dispatch a peer's payload by its first byte: `_MESSAGE`, `_PIECE` or `_RECEIPT`."""
        kind = payload[:1]
        body = payload[1:]
        try:
            match kind:
                case b"\x00":
                    if not self.post(Received(sender, self._decode(body))):
                        self.counts.dropped_messages += 1
                case b"\x01":
                    piece = msgspec.msgpack.decode(body, type=Piece)
                    self._group().create_task(self._receive_piece(sender, piece))
                case b"\x02":
                    receipt = msgspec.msgpack.decode(body, type=Receipt)
                    self._sender.on_receipt(sender, receipt)
                case _:
                    self._undecodable(sender, f"kind {kind!r}")
        except msgspec.DecodeError as error:
            self._undecodable(sender, str(error))

    def _undecodable(self, sender: NodeId, reason: str) -> None:
        self.counts.undecodable_messages += 1
        self._sink(Event("message-undecodable", {"sender": sender, "why": reason}))


def _drop(_sender: NodeId, _payload: bytes) -> None:
    """Discard a message that arrives after the machine has stopped."""


@dataclass(frozen=True, slots=True)
class _Call[F]:
    """An item of the inbox that `MachineHost.call` has queued."""

    work: Callable[[float], Sequence[F]]
