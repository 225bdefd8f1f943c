"""A model of a replicating database server: its process, memory and disk.

    write -> append -> fsync -> ship -> replica appends -> fsync -> acknowledge -> reply

This is MariaDB's semi-synchronous replication with AFTER_SYNC, generalized to any k
acknowledgements. Replicas apply records later. The server does not check who may be primary or
acknowledge, since that is the job of the code under test. `sqlite_model` overrides what differs.

`files` is the disk (`engine_log.py`), and `witnesses` are the checks of the invariants.

A record's *sequence* is its number in the log, from 1. `files.synced`, `files.applied` and
`files.committed` are the last sequences that have reached those states. The `sender` ships the log
while the server is a primary, and the `receiver` takes it while it is a replica. A `BEAT` record is
a heartbeat. The `world` has the virtual time and the random streams.
"""

import asyncio
from collections import deque
from collections.abc import Callable

from primacy.cluster.view import DiskView, HostView
from primacy.engines.api import Observation, Replication, Sending, ServerState
from primacy.errors import Unavailable
from primacy.model import Epoch, Incarnation, NodeId, Position
from primacy.replication.pull.acks import AckOn
from primacy.sim.core.disk import Disk
from primacy.sim.core.loop import SimClock, fail
from primacy.sim.core.network import Network
from primacy.sim.core.world import Process, World
from primacy.sim.engines.damage_model import ModelDamage
from primacy.sim.engines.engine_log import Commit, Files, Kind, Record
from primacy.sim.engines.guard_model import SimGuard
from primacy.sim.engines.observers import LogObservers
from primacy.sim.engines.replication import Receiver, Sender

COMMITS_FORGOTTEN = (0, 0, 1, 3)
"""The possible numbers of commits that a crash leaves in the log but not in the tables.

Starting as a primary commits them again; starting as a replica treats them as unacknowledged.
"""


class ModelServer:
    """One database server. Its process starts and dies independently of the agent's."""

    files_type: type[Files] = Files
    sender_type: type[Sender] = Sender
    receiver_type: type[Receiver] = Receiver

    is_unkillable = False
    """Whether a killed server does not exit, as when it waits for a disk."""
    refuses_writes = False
    heartbeat_error = ""
    """Faults set these two to make the writes of clients and the heartbeats fail."""

    def __init__(  # noqa: PLR0913  # One argument per dependency.
        self,
        node: NodeId,
        world: World,
        network: Network,
        *,
        process: Process,
        agent: Process,
        disk: Disk,
        witnesses: LogObservers,
    ) -> None:
        self.node = node
        self.world = world
        self.network = network
        self.process = process
        self.agent = agent
        self.guard: SimGuard | None = None
        self.disk = disk
        self.witnesses = witnesses
        self.files = self.files_type()
        self.seeds: set[str] = set()
        """The attempts of a restore in place whose data is on this disk."""
        self.fleet: dict[NodeId, ModelServer] = {}  # The servers of all nodes, including this one.
        self.is_read_only = True
        self.acks = 0
        self.ack_on: AckOn = "received"
        self.epoch = Epoch(0)
        """The epoch of which this server instance is primary, or 0."""
        self.cannot_start: str | None = None
        """If set, the error with which the server exits during startup."""
        # The primary's records that wait for their sync or acknowledgements, oldest first.
        self.commits: deque[Commit] = deque()
        self.slowness = 1.0  # The factor by which a fault slows the applier down.
        self.receiver = self.receiver_type(self)
        self.sender = self.sender_type(self)
        self.starts = 0
        self.needs_salvage = False
        """Whether the server has started with records that are only in its relay log."""
        self.following_epoch = Epoch(0)
        self.heartbeat = 0
        self._heartbeat_at_s = 0.0
        self._closed_at: int | None = None  # The end of the log when writes were disabled.
        self._calls: list[asyncio.Future[None]] = []
        """The agent's calls that wait for an fsync. A crash fails them."""
        self._clock = SimClock(world, agent)
        self._rng = world.stream(f"engine/{node}")
        self._copying = world.stream(f"copies/{node}")
        self._incarnations = 0
        self.damage = ModelDamage(world, agent, lambda: self.files)
        self._is_apply_due = False
        disk.waits_for_space = True
        disk.on_failure = self._disk_failed

    # ---- faults and client requests

    def crash(self) -> None:
        """Model SIGKILL or a power failure, which loses memory and unsynced writes."""
        if not self.process.is_up:
            return
        self.world.note(self.node, "engine-exit", f"at {self.files.position(self.files.synced)}")
        self.receiver.forget()
        self.world.kill(self.process)
        self.disk.crash()
        self.files.lose_unsynced()
        self.files.forget_commits(self._rng.choice(COMMITS_FORGOTTEN))
        self.is_read_only = True
        self.epoch = Epoch(0)
        self.following_epoch = Epoch(0)
        self._closed_at = None
        self._is_apply_due = False
        self.sender.forget()
        for commit in self.commits:
            if commit.reply is not None:
                commit.reply(None)
        self.commits.clear()
        calls, self._calls = self._calls, []
        for call in calls:
            fail(call, Unavailable("the server exited", hint="Observe it again."))
        if self.guard is not None:
            self.guard.server_exited()

    def _disk_failed(self, why: str) -> None:
        """Abort, as a server must if it cannot sync its log."""
        self.world.note(self.node, "engine-aborts", why)
        self.crash()

    def wipe(self) -> None:
        """Replace the data directory, including the node's state, with an empty one."""
        self.crash()
        self.witnesses.disk_replaced(self)
        self.files = self.files_type()
        self.seeds.clear()
        self.cannot_start = None

    def give_back(self, files: Files) -> None:
        """Put back a disk that was removed earlier."""
        self.crash()
        self.witnesses.disk_replaced(self)
        self.files = files

    def write(self, uid: int, reply: Callable[[Record | None], None]) -> bool:
        """Start a client's write, or return False if it is refused.

        `reply` gets the record once it is committed, or None if the connection broke and the
        outcome is unknown.
        """
        if self.is_read_only or not self.process.is_up or self.refuses_writes:
            return False
        self._append(Kind.WRITE, uid, reply)
        return True

    # ---- observation

    def observation(self) -> Observation:
        files, process = self.files, self.process
        if files.is_absent:
            return Observation(state=ServerState.ABSENT)
        is_up = process.is_up
        now_s = process.clock.local_s(self.world.now_s)
        return Observation(
            state=self._state(),
            incarnation=files.incarnation,
            is_read_only=self.is_read_only,
            received=files.position(files.synced),
            applied=files.position(files.applied),
            sealed_epoch=files.sealed_epoch,
            following_epoch=self.following_epoch,
            replication=self.receiver.observed() if is_up else Replication(),
            sending=self._sending(),
            is_cut=files.is_cut,
            has_old_data=files.has_old_data,
            needs_salvage=self.needs_salvage,
            starts=self.starts,
            heartbeat=self.heartbeat,
            heartbeat_age_s=max(0.0, now_s - self._heartbeat_at_s),
        )

    def host_view(self) -> HostView:
        frozen_at_s = self.disk.frozen_at_s
        stalled_s = 0.0 if frozen_at_s is None else self.world.now_s - frozen_at_s
        return HostView(disk=DiskView(stalled_s=stalled_s), links=dict(self.sender.held))

    def _state(self) -> ServerState:
        process = self.process
        if not process.is_up:
            return ServerState.STOPPED
        return ServerState.HUNG if process.is_paused or self._hangs() else ServerState.RUNNING

    def _hangs(self) -> bool:
        """A primary hangs while it waits for disk space."""
        return self.disk.is_full and not self.is_read_only

    def can_be_copied(self) -> bool:
        return self.process.is_running

    def holds_up_copies(self) -> bool:
        """Whether commits wait for a missing replica. A copy of MariaDB waits for them."""
        is_waiting = self.process.is_running and bool(self.commits)
        return is_waiting and self.sender.acknowledging_count() < self.acks

    def position(self) -> Position:
        return self.files.position(len(self.files.log))

    def _sending(self) -> Sending:
        oldest_sequence = self.commits[0].record.sequence if self.commits else 0
        return Sending(
            waits_at=oldest_sequence if oldest_sequence <= self.files.synced else 0,
            acks=self.acks,
            ack_on=self.ack_on,
            receivers=self.sender.receivers(),
            acknowledging_count=self.sender.acknowledging_count(),
            excluded=frozenset(self.files.excluded),
            waiting_commits=sum(
                1 for commit in self.commits if commit.record.sequence <= self.files.synced
            ),
        )

    # ---- the log

    def _append(
        self, kind: Kind, uid: int, reply: Callable[[Record | None], None] | None
    ) -> Record:
        """Append a record as the primary, and queue its commit. `uid` is a client's write id."""
        files = self.files
        record = files.new_record(self.epoch, kind, uid)
        files.log.append(record)
        files.applied = record.sequence
        if kind is Kind.BEAT and self.disk.frozen_at_s is None:
            self._beaten(record)
        self.commits.append(Commit(record, reply, self.world.now_s))
        self.witnesses.on_append(self, record)
        self.disk.write(lambda: files.mark_synced(record.sequence), self._on_synced)
        return record

    def _on_synced(self) -> None:
        self.sender.ship_all()
        self.release()

    def release(self) -> None:
        """Answer every commit at the head that is synced and has its acknowledgements."""
        commits, files = self.commits, self.files
        if not commits:
            return
        acknowledged_end = self.sender.acknowledged_by(self.acks) if self.acks else files.synced
        while commits and commits[0].record.sequence <= files.synced:
            record = commits[0].record
            # Only writes and heartbeats wait for acknowledgements.
            if record.sequence > acknowledged_end and record.kind in (Kind.WRITE, Kind.BEAT):
                break
            commit = commits.popleft()
            files.committed = record.sequence
            if record.kind is Kind.WRITE:
                self.witnesses.on_commit(self, record, self.sender.holders(record.sequence))
                if commit.reply is not None:
                    commit.reply(record)

    def received(self, records: tuple[Record, ...]) -> None:
        """Append received records to the log, without syncing them."""
        self.files.log.extend(records)
        self.files.find_mismatch()
        self.files.committed = len(self.files.log)

    def schedule_apply(self) -> None:
        """Have the applier take its next step soon, if it has something to apply."""
        files = self.files
        if self._is_apply_due or self.needs_salvage or files.applied >= self._applicable():
            return
        self._is_apply_due = True
        self.world.after(0.001 * self.slowness, self.process, self._apply)

    def _apply(self) -> None:
        """Apply up to 50 records, and schedule the next step."""
        self._is_apply_due = False
        files = self.files
        reached = min(self._applicable(), files.applied + 50)
        for record in files.log[files.applied : reached]:
            if record.kind is Kind.BEAT:
                self._beaten(record)
        files.applied = reached
        self._has_applied()
        self.schedule_apply()

    def _has_applied(self) -> None:
        """Do nothing. The SQLite model overrides this to commit and to report its progress."""

    def _applicable(self) -> int:
        """Return the last sequence that the applier can reach.

        It stops before `broken_at`, a record that does not match the rows.
        """
        files = self.files
        return files.synced if files.broken_at is None else min(files.synced, files.broken_at - 1)

    def _beaten(self, record: Record) -> None:
        """Note that a heartbeat has been written or applied."""
        self.heartbeat = record.sequence
        self._heartbeat_at_s = self.process.clock.local_s(self.world.now_s)

    def _new_incarnation(self) -> Incarnation:
        self._incarnations += 1
        return Incarnation(f"{self.node}{self._incarnations}")
