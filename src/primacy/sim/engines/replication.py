"""Log shipping between modelled servers.

A stream is an ordered connection that breaks on a partition or when either end dies. A receiver
logs in, unless it is locked out, and asks on the same connection for the records after its last
one. If the source does not have that record, the logs have diverged and the receiver stops.

A message is a call of a method at the other end, which the simulated network delays. Each carries
the number of its connection, so that those of an abandoned one are ignored. `witnesses` are the
checks of the invariants.

A session begins with `login`, `on_let_in`, `attach` and `on_attached`, in that order. The source
sends on the network's channel "log", and the receiver on "acks". A record's sequence counts from 1,
so the length of a log is its last sequence.
"""

from collections.abc import Callable, Mapping
from typing import Protocol

from primacy.cluster.view import LinkView
from primacy.engines.api import Replication
from primacy.model import Epoch, Incarnation, NodeId, Position
from primacy.replication.pull.acks import AckOn
from primacy.sim.core.disk import Disk
from primacy.sim.core.network import Network
from primacy.sim.core.world import World
from primacy.sim.engines.engine_log import Record
from primacy.sim.engines.observers import LogObservers, ObservedServer

BATCH_MAX = 64
"""The most records in one message."""

CONNECT_EVERY_S = 0.1
KEEPALIVE_S = 0.3
APPLIER_ERROR = "1030: the applier stopped"
SILENCE_MAX_S = 1.0
"""A receiver reconnects if its source is silent for this long."""


class Stream:
    """A sender's state for one receiver: the last sequences that are `sent` and `acked`."""

    __slots__ = ("acked", "connection", "incarnation", "is_acknowledging", "node", "sent")

    def __init__(
        self, node: NodeId, connection: int, *, sent: int, acked: int, is_acknowledging: bool
    ) -> None:
        self.node = node
        self.connection = connection
        self.sent = sent
        self.acked = acked
        self.is_acknowledging = is_acknowledging
        self.incarnation = Incarnation("")


class ReplicatingServer(ObservedServer, Protocol):
    """What the two ends of a stream need from their server."""

    world: World
    network: Network
    disk: Disk
    witnesses: LogObservers
    ack_on: AckOn
    receiver: Receiver

    @property
    def sender(self) -> Sender: ...
    @property
    def fleet(self) -> Mapping[NodeId, ReplicatingServer]: ...
    def position(self) -> Position: ...
    def received(self, records: tuple[Record, ...]) -> None: ...
    def release(self) -> None: ...
    def schedule_apply(self) -> None: ...


class Sender:
    """The source's side of all streams."""

    def __init__(self, engine: ReplicatingServer) -> None:
        self._engine = engine
        self._streams: dict[NodeId, Stream] = {}
        self._logins: dict[NodeId, int] = {}
        """The newest accepted connection of each node."""
        self.held: dict[NodeId, LinkView] = {}
        """The nodes that get keepalives but no records, with what the kernel shows of the link."""
        self._is_keeping_alive = False

    def forget(self) -> None:
        """Drop all streams without telling the receivers."""
        self._streams.clear()
        self._logins.clear()
        self._is_keeping_alive = False

    def detach(self, node: NodeId) -> None:
        self._streams.pop(node, None)
        self._logins.pop(node, None)

    def receivers(self) -> frozenset[NodeId]:
        return frozenset(self._streams)

    def acknowledging_count(self) -> int:
        return sum(1 for each in self._streams.values() if each.is_acknowledging)

    def acknowledgers(self) -> list[tuple[NodeId, Incarnation]]:
        return [
            (each.node, each.incarnation)
            for each in self._streams.values()
            if each.is_acknowledging
        ]

    def acknowledged_by(self, count: int) -> int:
        """Return the highest sequence that `count` receivers have acknowledged."""
        acked = sorted((each.acked for each in self._streams.values()), reverse=True)
        return acked[count - 1] if len(acked) >= count else 0

    def holders(self, sequence: int) -> list[NodeId]:
        """Return the nodes that have acknowledged `sequence`."""
        return [each.node for each in self._streams.values() if each.acked >= sequence]

    def login(self, node: NodeId, connection: int) -> None:
        """Accept a login, or ignore it if the node is excluded.

        The reply names the connection, so it has no effect if the receiver has since abandoned it.
        """
        engine = self._engine
        if node in engine.files.excluded:
            return
        self._logins[node] = connection
        receiver = engine.fleet[node]
        self._deliver(receiver, receiver.receiver.on_let_in, connection)

    def attach(
        self,
        node: NodeId,
        connection: int,
        position: Position,
        durable: int,
        incarnation: Incarnation,
        is_acknowledging: bool,  # noqa: FBT001  # Message arguments are positional.
    ) -> None:
        """Start streaming to a receiver whose log ends at `position`, synced up to `durable`."""
        engine = self._engine
        receiver = engine.fleet[node]
        if self._logins.get(node) != connection:
            return
        if not engine.files.holds(position):
            self._deliver(receiver, receiver.receiver.on_diverged, connection)
            return
        stream = Stream(
            node,
            connection,
            sent=position.sequence,
            acked=durable if is_acknowledging else 0,
            is_acknowledging=is_acknowledging,
        )
        stream.incarnation = incarnation
        self._streams[node] = stream
        if is_acknowledging:
            engine.witnesses.on_counted(engine, node, incarnation)
            engine.witnesses.on_attached(node)
        self._deliver(receiver, receiver.receiver.on_attached, connection)
        self._ship(stream)
        engine.release()
        self._keep_alive()

    def on_acknowledged(self, node: NodeId, connection: int, sequence: int) -> None:
        stream = self._streams.get(node)
        if stream is None or stream.connection != connection or not stream.is_acknowledging:
            return
        engine = self._engine
        engine.witnesses.on_counted(engine, node, stream.incarnation)
        if sequence > stream.acked:
            stream.acked = sequence
            engine.release()

    def on_detached(self, node: NodeId, connection: int) -> None:
        if self._logins.get(node) == connection:
            del self._logins[node]
        stream = self._streams.get(node)
        if stream is not None and stream.connection == connection:
            del self._streams[node]

    def ship_all(self) -> None:
        for stream in self._streams.values():
            self._ship(stream)

    def _shipped_end(self) -> int:
        """Return the last record that may be sent. Only durable records are."""
        return self._engine.files.synced

    def _ship(self, stream: Stream) -> None:
        files = self._engine.files
        last = self._shipped_end()
        receiver = self._engine.fleet[stream.node]
        while stream.sent < last and stream.node not in self.held:
            end = min(last, stream.sent + BATCH_MAX)
            records = tuple(files.log[stream.sent : end])
            self._deliver(
                receiver,
                receiver.receiver.on_records,
                stream.connection,
                self._engine,
                stream.sent + 1,
                records,
            )
            stream.sent = end

    def _keep_alive(self) -> None:
        if not self._is_keeping_alive and self._streams:
            self._is_keeping_alive = True
            self._engine.world.after(KEEPALIVE_S, self._engine.process, self._send_keepalive)

    def _send_keepalive(self) -> None:
        self._is_keeping_alive = False
        for stream in self._streams.values():
            receiver = self._engine.fleet[stream.node]
            self._deliver(receiver, receiver.receiver.on_alive, stream.connection, stream.sent)
        self._keep_alive()

    def _deliver(
        self, receiver: ReplicatingServer, action: Callable[..., None], *arguments: object
    ) -> None:
        engine = self._engine
        engine.network.stream(engine.node, receiver.process, "log", action, *arguments)


class Receiver:
    """The replica's side of its one stream."""

    def __init__(self, engine: ReplicatingServer) -> None:
        self._engine = engine
        self.upstream: NodeId | None = None
        self.is_acknowledging = False
        self.is_connected = False
        self.error: str | None = None
        self._epoch = Epoch(0)
        self._connection = 0
        """The number of the current connection, or 0 if there is none."""
        self._connections = 0
        self._heard_at_s = 0.0

    def observed(self) -> Replication:
        files = self._engine.files
        broken = APPLIER_ERROR if files.is_applier_broken else None
        return Replication(
            upstream=self.upstream,
            is_receiving=self.is_connected,
            is_applying=self.upstream is not None and self.error is None and broken is None,
            acknowledges=self.is_acknowledging and self.upstream is not None,
            error=self.error or broken,
            mismatch="" if self.error else files.mismatch,
            is_diverged=self.error is not None or (broken is not None and files.is_row_in_the_way),
        )

    def start(self, upstream: NodeId, epoch: Epoch, *, acknowledge: bool) -> None:
        is_same = self.upstream == upstream and self._epoch == epoch and self._connection
        if is_same and self.is_acknowledging == acknowledge:
            return
        self.stop()
        self.upstream = upstream
        self.is_acknowledging = acknowledge
        self.error = None
        self._epoch = epoch
        self._connect()

    def stop(self) -> None:
        """Stop receiving and acknowledging, and notify the source."""
        if self._connection and self.upstream is not None:
            source = self._engine.fleet[self.upstream]
            self._engine.network.stream(
                self._engine.node,
                source.process,
                "acks",
                source.sender.on_detached,
                self._engine.node,
                self._connection,
            )
        self.forget()

    def forget(self) -> None:
        self.upstream = None
        self.is_acknowledging = False
        self.is_connected = False
        self.error = None
        self._connection = 0

    def on_let_in(self, connection: int) -> None:
        """After the login, ask the source for the records that follow this log's last one."""
        engine = self._engine
        if connection != self._connection or self.upstream is None:
            return
        source = engine.fleet[self.upstream]
        engine.network.stream(
            engine.node,
            source.process,
            "acks",
            source.sender.attach,
            engine.node,
            connection,
            engine.position(),
            engine.files.synced,
            engine.files.incarnation,
            self.is_acknowledging,
        )

    def on_attached(self, connection: int) -> None:
        if connection == self._connection:
            self.is_connected = True
            self._heard_at_s = self._engine.world.now_s

    def on_diverged(self, connection: int) -> None:
        if connection == self._connection:
            self.is_connected = False
            self.error = "the source lacks the last transaction of this log"
            self._engine.world.trace.sometimes("diverged log")

    def on_alive(self, connection: int, sent: int) -> None:
        """Handle a keepalive, which names the last record that the source has sent."""
        if connection != self._connection:
            return
        self._heard_at_s = self._engine.world.now_s
        if sent > len(self._engine.files.log):
            self._connect()  # Earlier records were lost in a partition.

    def on_records(
        self, connection: int, source: ReplicatingServer, first: int, records: tuple[Record, ...]
    ) -> None:
        """Append and sync records that begin at the sequence `first`, or reconnect after a gap."""
        engine = self._engine
        if connection != self._connection:
            return
        self._heard_at_s = engine.world.now_s
        if first != len(engine.files.log) + 1:
            self._connect()
            return
        engine.witnesses.on_received(engine, source, first, records)
        engine.received(records)
        end = len(engine.files.log)
        files = engine.files
        engine.disk.write(lambda: files.mark_synced(end), lambda: self.durable(connection, end))

    def durable(self, connection: int, end: int) -> None:
        """Apply the records that are now synced up to `end`, and acknowledge them if enabled."""
        engine = self._engine
        engine.schedule_apply()
        if connection == self._connection:
            self.acknowledge(end)

    def acknowledge(self, end: int) -> None:
        engine = self._engine
        if not self.is_acknowledging or self.upstream is None:
            return
        source = engine.fleet[self.upstream]
        engine.witnesses.on_acknowledge(engine, source, self._epoch)
        engine.network.stream(
            engine.node,
            source.process,
            "acks",
            source.sender.on_acknowledged,
            engine.node,
            self._connection,
            end,
        )

    def _connect(self) -> None:
        engine = self._engine
        if self.upstream is None or self.error is not None:
            return
        self._connections += 1
        self._connection = self._connections
        self.is_connected = False
        self._heard_at_s = engine.world.now_s
        source = engine.fleet[self.upstream]
        engine.network.stream(
            engine.node,
            source.process,
            "acks",
            source.sender.login,
            engine.node,
            self._connection,
        )
        engine.world.after(CONNECT_EVERY_S, engine.process, self._watch, self._connection)

    def _watch(self, connection: int) -> None:
        """Reconnect if the source has not answered or has been silent for too long."""
        if connection != self._connection or self.error is not None:
            return
        silent_s = self._engine.world.now_s - self._heard_at_s
        if not self.is_connected or silent_s > SILENCE_MAX_S:
            self._connect()
        else:
            self._engine.world.after(
                SILENCE_MAX_S / 2, self._engine.process, self._watch, connection
            )
