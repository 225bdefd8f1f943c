"""The pull protocol between modelled SQLite servers.

After a handshake the receiver sends its epoch and last record. The source compares the logs by
their chains, and either streams records or reports divergence, a purged log or a refusal. The
receiver reports what is durable and applied; each report replaces the previous one. A session
belongs to one epoch and ends with it. An accepted replica can serve that epoch to others.

The classes extend those of `replication.py`. A message is a call of a method at the other end, with
the number of its connection. A session begins with `login`, `on_let_in`, `prove` and `on_attached`,
in that order.

A record's *chain* is a checksum of the log up to it, so equal records prove equal logs before them.
`files.first` is the sequence up to which a log has been purged. `witnesses` are the checks of the
invariants, and `fleet` has the servers of all nodes.
"""

from collections.abc import Mapping
from typing import NamedTuple, cast

from primacy.engines.api import Replication
from primacy.model import Epoch, Incarnation, Member, NodeId
from primacy.replication.pull.acks import Acks, Requirement
from primacy.sim.engines.engine_log import Record
from primacy.sim.engines.replication import Receiver, ReplicatingServer, Sender, Stream
from primacy.sim.engines.sqlite_files import SqliteFiles

SILENCE_S = 2.0
"""A source disconnects a receiver that is silent for this long."""

AGAIN_S = 0.03
"""The delay before reconnecting after the source has ended a session."""


class Greeting(NamedTuple):
    """A receiver's handshake message. `end` is its last record, which is durable."""

    epoch: Epoch
    incarnation: Incarnation
    end: Record | None


class Report(NamedTuple):
    received: int
    applied: int
    acknowledges: bool


class Session(Stream):
    """A source's state for one receiver."""

    __slots__ = ("epoch", "heard_at_s")

    def __init__(self, node: NodeId, connection: int, greeting: Greeting, now_s: float) -> None:
        sent = greeting.end.sequence if greeting.end is not None else 0
        super().__init__(node, connection, sent=sent, acked=0, is_acknowledging=False)
        self.incarnation = greeting.incarnation
        self.epoch = greeting.epoch
        self.heard_at_s = now_s


class PullSource(Sender):
    """Serves the log of a primary, or of a replica in a cascade."""

    def __init__(self, engine: ReplicatingServer) -> None:
        super().__init__(engine)
        self.serving = Epoch(0)
        """The epoch whose log this source serves, or 0 if it serves none."""
        self._acked_by_node: dict[NodeId, int] = {}
        """The last sequence that each node acknowledged, which stays valid after its session."""
        self._acks: Acks[None] = Acks(Epoch(0))
        """The production counter, which releases commits. The checks use `_acked_by_node`."""

    @property
    def _sessions(self) -> Mapping[NodeId, Session]:
        return cast("dict[NodeId, Session]", self._streams)

    def forget(self) -> None:
        """Drop all state, because the process has exited."""
        super().forget()
        self.serving = Epoch(0)
        self._acked_by_node.clear()
        self._acks = Acks(Epoch(0))

    def serve(self, epoch: Epoch) -> None:
        if self.serving != epoch:
            self.withdraw()
            self.serving = epoch
            self._acks = Acks(epoch)

    def withdraw(self) -> None:
        """Stop serving: disconnect all receivers and discard their acknowledgements."""
        self.serving = Epoch(0)
        for node in list(self._logins):
            self.detach(node)
        self._acked_by_node.clear()

    def detach(self, node: NodeId) -> None:
        """Disconnect a node and discard its acknowledgements."""
        self._acked_by_node.pop(node, None)
        self._acks.forget(node)
        self._disconnect(node)

    def _disconnect(self, node: NodeId) -> None:
        """Disconnect a node, but keep what it has acknowledged."""
        connection = self._logins.get(node)
        super().detach(node)
        if connection is not None:
            self._send_ended(node, connection)

    def _send_ended(self, node: NodeId, connection: int) -> None:
        self._deliver(self._engine.fleet[node], self._receiver(node).on_ended, connection)

    def _receiver(self, node: NodeId) -> PullReceiver:
        return cast("PullReceiver", self._engine.fleet[node].receiver)

    # ---- the handshake

    def login(self, node: NodeId, connection: int) -> None:
        """Let any node go on to `prove`, which refuses it if it may not have the log."""
        self._logins[node] = connection
        self._deliver(self._engine.fleet[node], self._receiver(node).on_let_in, connection)

    def prove(self, node: NodeId, connection: int, greeting: Greeting) -> None:
        """Answer a greeting: refuse it, report a purged or diverged log, or begin to stream."""
        engine = self._engine
        receiver = self._receiver(node)
        if self._logins.get(node) != connection:
            return
        files = cast(SqliteFiles, engine.files)
        end = greeting.end.sequence if greeting.end is not None else 0
        if not self._may_have(node, greeting.epoch):
            del self._logins[node]
            self._send_ended(node, connection)
        elif end < files.first:
            self._deliver(engine.fleet[node], receiver.on_purged, connection)
        elif not self.compares(greeting.end):
            self._deliver(engine.fleet[node], receiver.on_parted, connection, files.last)
        else:
            self._streams[node] = session = Session(node, connection, greeting, engine.world.now_s)
            engine.witnesses.on_welcomed(engine, engine.fleet[node])
            if not engine.epoch:
                engine.world.trace.sometimes("log by way of a replica")
            self._deliver(engine.fleet[node], receiver.on_attached, connection)
            self._ship(session)
            self._keep_alive()

    def _may_have(self, node: NodeId, epoch: Epoch) -> bool:
        """Whether the node follows the epoch that is served here, and is not excluded."""
        is_same = bool(self.serving) and self.serving == epoch
        return is_same and node not in self._engine.files.excluded

    def compares(self, end: Record | None) -> bool:
        """Return whether a log that ends with `end` is a prefix of this one."""
        return cast(SqliteFiles, self._engine.files).contains(end)

    def _shipped_end(self) -> int:
        """Also send unsynced records, so that the local and remote fsyncs overlap."""
        return len(self._engine.files.log)

    # ---- acknowledgements

    def report(self, node: NodeId, connection: int, report: Report) -> None:
        """Take a receiver's report, and release the commits that it acknowledges."""
        engine = self._engine
        session = self._sessions.get(node)
        if session is None or session.connection != connection:
            return
        session.heard_at_s = engine.world.now_s
        engine.witnesses.on_reported(engine, node, session.epoch)
        member = Member(node, session.incarnation)
        if not report.acknowledges:
            session.is_acknowledging = False
            if self._acks.withdraw(member, received=report.received):
                self._acked_by_node.pop(node, None)
            return
        engine.witnesses.on_counted(engine, node, session.incarnation)
        if not session.is_acknowledging:
            session.is_acknowledging = True
            engine.witnesses.on_attached(node)
        is_applied = engine.ack_on == "applied"
        self._acked_by_node[node] = report.applied if is_applied else report.received
        received, applied = report.received, report.applied
        self._acks.report(member, session.epoch, received=received, applied=applied)
        engine.release()

    def acknowledged_by(self, count: int) -> int:
        """Return the highest sequence that `count` replicas have acknowledged."""
        self._acks.persisted(len(self._engine.files.log))  # The pipeline checks the local disk.
        return self._acks.held(Requirement(acks=count, ack_on=self._engine.ack_on))

    def holders(self, sequence: int) -> list[NodeId]:
        return [node for node, acked in self._acked_by_node.items() if acked >= sequence]

    def _send_keepalive(self) -> None:
        """Also disconnect the receivers that have been silent for too long."""
        cutoff_s = self._engine.world.now_s - SILENCE_S
        for node in [each.node for each in self._sessions.values() if each.heard_at_s < cutoff_s]:
            self._disconnect(node)
        super()._send_keepalive()


class PullReceiver(Receiver):
    """The replica's side of the pull protocol.

    `confirmed` is the epoch in which an upstream has verified that this log is a prefix of its own.
    It is reset when replication stops, and nothing is applied until it is set again.
    """

    def __init__(self, engine: ReplicatingServer) -> None:
        super().__init__(engine)
        self.confirmed = Epoch(0)
        self._has_diverged = False

    def observed(self) -> Replication:
        """Describe the replica for the agent.

        One that waits for disk space counts as acknowledging, since it resumes by itself.
        """
        is_healthy = self.error is None and self.trouble is None and not self._engine.disk.is_full
        return Replication(
            upstream=self.upstream,
            is_receiving=self.is_connected,
            is_applying=self.upstream is not None and is_healthy,
            acknowledges=self.is_acknowledging and self.upstream is not None and not self.error,
            error=self.error or self.trouble,
            mismatch=self._engine.files.mismatch,
            is_diverged=self._has_diverged,
        )

    @property
    def trouble(self) -> str | None:
        """Why the applier has given up, or None."""
        return cast(SqliteFiles, self._engine.files).unfit

    @property
    def may_apply(self) -> bool:
        is_confirmed = self.upstream is not None and self.confirmed == self._epoch
        return is_confirmed and not self.trouble and not self._engine.disk.is_full

    def start(self, upstream: NodeId, epoch: Epoch, *, acknowledge: bool) -> None:
        """Start replicating. For the same epoch and upstream, only `acknowledge` changes."""
        is_same = self.upstream == upstream and self._epoch == epoch and self._connection
        if not is_same or self.error is not None:
            super().start(upstream, epoch, acknowledge=acknowledge)
        elif acknowledge != self.is_acknowledging:
            self.is_acknowledging = acknowledge
            self.report()

    def forget(self) -> None:
        super().forget()
        self.confirmed = Epoch(0)
        self._has_diverged = False

    # ---- a session

    def on_let_in(self, connection: int) -> None:
        """After the login, send the greeting with this log's last record."""
        engine = self._engine
        if connection != self._connection or self.upstream is None:
            return
        files = cast(SqliteFiles, engine.files)
        if files.synced < len(files.log):
            return  # The end of the log is not durable yet. A later attempt sends it.
        incarnation = files.incarnation or Incarnation("")
        greeting = Greeting(self._epoch, incarnation, files.last)
        self._send_upstream("prove", greeting)

    def on_attached(self, connection: int) -> None:
        """The source has accepted this log, so begin to apply it and to serve it to others."""
        if connection != self._connection:
            return
        super().on_attached(connection)
        self.confirmed = self._epoch
        cast(PullSource, self._engine.sender).serve(self._epoch)
        self._engine.schedule_apply()
        self.report()

    def on_ended(self, connection: int) -> None:
        """Schedule a retry after the source ended or refused the session."""
        if connection == self._connection and self.error is None:
            self.is_connected = False
            self._engine.world.after(AGAIN_S, self._engine.process, self._reconnect, connection)

    def on_parted(self, connection: int, source_end: Record | None) -> None:
        """Handle the answer that the source lacks this log's last record.

        That is a divergence, unless the source, whose log ends with `source_end`, may only be
        behind.
        """
        if connection != self._connection:
            return
        files = cast(SqliteFiles, self._engine.files)
        # This log has been purged beyond the source's end, so the two cannot be compared.
        is_unknown = source_end is not None and source_end.sequence <= files.first
        if is_unknown or files.contains(source_end):
            self._engine.world.trace.sometimes("ahead of its source")
            return
        self.on_diverged(connection)
        self._has_diverged = True

    def on_purged(self, connection: int) -> None:
        if connection == self._connection:
            self.is_connected = False
            self.error = "the source has removed what follows this log"
            self._engine.world.trace.sometimes("log purged at its source")

    def on_alive(self, connection: int, sent: int) -> None:
        super().on_alive(connection, sent)
        if connection == self._connection:
            self._engine.schedule_apply()
            self.report()

    def acknowledge(self, end: int) -> None:
        """This protocol has no separate acknowledgement, so send a report."""
        del end
        self.report()

    def report(self) -> None:
        """Send the durable and applied positions to the source."""
        engine = self._engine
        if not self.is_connected or self.upstream is None:
            return
        report = self.reported()
        if report.acknowledges:
            engine.witnesses.on_acknowledge(engine, engine.fleet[self.upstream], self._epoch)
        self._send_upstream("report", report)

    def reported(self) -> Report:
        files, is_full = self._engine.files, self._engine.disk.is_full
        acknowledges = self.is_acknowledging and not is_full
        return Report(files.synced, min(files.applied, files.synced), acknowledges)

    def _send_upstream(self, method_name: str, message: Greeting | Report) -> None:
        """Send a message to the source's method that is named `method_name`."""
        engine = self._engine
        if self.upstream is None:
            return
        source = engine.fleet[self.upstream]
        action = getattr(source.sender, method_name)
        engine.network.stream(
            engine.node, source.process, "acks", action, engine.node, self._connection, message
        )

    def _reconnect(self, connection: int) -> None:
        if connection == self._connection and not self.is_connected:
            self._connect()
