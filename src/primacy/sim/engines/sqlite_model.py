"""A model of the SQLite server and its engine, as differences from the MariaDB model.

A server starts idle, and becomes a replica by `follow` or the primary by `begin_epoch`. A primary
returns to idle when it is demoted or a commit is in doubt. Starting neither truncates nor applies
the log's tail. A replica applies it after its source has compared the logs, and a new primary
applies all of it. Records are saved, and the fact persisted, before they are truncated or undone.

The *tail* is the part of the log that is not applied. A commit is *in doubt* if it is in the log
but the deadline page no longer allows it. `_pass` lets virtual time go by, during which a fault can
strike, and `witnesses` are the checks of the invariants.

The async methods implement `Engine`. `files` is the node's disk, whose `log` is numbered from 1 and
is durable up to `synced`. A `Diverged` is the result of comparing that log with the cluster's
history, and `parts_at` is the first sequence that they do not share. `_note` durably promises to
refuse earlier epochs. `pull_source` serves the log to other nodes, and `pull` receives it.
`trace.sometimes` notes that a rare case was reached.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import cast

from primacy.engines.api import (
    Branch,
    Capabilities,
    Diverged,
    Observation,
    Replication,
    ServerState,
)
from primacy.errors import Conflict, Unavailable
from primacy.model import Epoch, NodeId
from primacy.sim.engines.engine_log import Commit, Kind, Record
from primacy.sim.engines.engine_model import NOTE_S, POLL_S, ModelEngine
from primacy.sim.engines.sqlite_files import SqliteFiles
from primacy.sim.engines.sqlite_pipeline import Job, Pipeline, Reply
from primacy.sim.engines.sqlite_pull import PullReceiver, PullSource

NO_INVERSE = 0.3
"""The fraction of diverged tails that cannot be undone row by row."""

REPLAY_S = 0.001
REPLAYED_AT_ONCE = 50
REWIND_S = 0.05


class SqliteModel(ModelEngine):
    """One server of the SQLite engine."""

    capabilities = Capabilities(
        name="model of sqlite",
        acks_max=None,
        ack_on=frozenset({"received", "applied"}),
        alternative="",
    )
    files_type = SqliteFiles
    needs_acknowledger = False
    sender_type = PullSource
    receiver_type = PullReceiver
    pipeline_type = Pipeline
    pipeline: Pipeline | None = None
    """The write pipeline, while this server is primary."""
    is_in_doubt = False
    """Whether the outcome of a group that is in the log is unknown."""
    is_begun = False
    """Whether the epoch row is durable on this node."""
    found: Diverged | None = None
    """The last result of `save_diverged`."""

    @property
    def data(self) -> SqliteFiles:
        """`files` with its actual type. The next two do the same for `sender` and `receiver`."""
        return cast("SqliteFiles", self.files)

    @property
    def pull_source(self) -> PullSource:
        return cast("PullSource", self.sender)

    @property
    def pull(self) -> PullReceiver:
        return cast("PullReceiver", self.receiver)

    # ---- the process

    def crash(self) -> None:
        if self.process.is_up:
            pipeline, self.pipeline = self.pipeline, None
            if pipeline is not None:
                pipeline.break_off()
            self.is_in_doubt = False
        super().crash()

    def write(self, uid: int, reply: Reply) -> bool:
        """Queue a write, and return whether it was accepted.

        It is refused unless this is a writable primary that the deadline page and the disk allow.
        """
        is_open = not self.is_read_only and self.process.is_up and self.pipeline is not None
        if not is_open or self.disk.is_full or self.refuses_writes or not self.is_permitted():
            return False
        self._run_primary().put(Job(Kind.WRITE, uid, reply))
        return True

    def is_permitted(self) -> bool:
        """Return whether the deadline page allows commits, by the server's clock."""
        local_s = self.process.clock.local_s(self.world.now_s)
        return self.guard is None or self.guard.page.passes(self.epoch, local_s)

    def release(self) -> None:
        if self.pipeline is not None:
            self.pipeline.release()

    def has_committed(self, commit: Commit) -> None:
        """Finish one write of a group that the pipeline has committed, and reply to its client."""
        record = commit.record
        self.files.committed = record.sequence
        if record.kind is Kind.BEAT:
            self._beaten(record)
        if record.kind is Kind.WRITE:
            self.witnesses.on_commit(self, record, self.sender.holders(record.sequence))
            if commit.reply is not None:
                commit.reply(record)

    def end_primary_role(self, why: str) -> None:
        """End the primary role and stop serving. Only a later epoch can begin afterwards."""
        self.world.note(self.node, "reign-ended", why)
        self.is_read_only = True
        pipeline, self.pipeline = self.pipeline, None
        self.pull_source.withdraw()
        if pipeline is not None:
            pipeline.break_off()
        self.acks = 0
        self.epoch = Epoch(0)

    def observation(self) -> Observation:
        """For a stopped or hung server, report only the persisted state."""
        seen = super().observation()
        files = self.data
        if seen.state is ServerState.ABSENT:
            return seen
        sending = replace(seen.sending, repeats_acks=True)
        seen = replace(seen, sending=sending, is_disk_full=self.disk.is_full, is_torn=files.is_torn)
        if seen.state is ServerState.RUNNING:
            return seen
        return Observation(
            state=seen.state,
            incarnation=files.incarnation,
            received=files.published,
            sealed_epoch=files.sealed_epoch,
            following_epoch=self.following_epoch,
            is_cut=files.is_cut,
            is_torn=files.is_torn,
            is_disk_full=seen.is_disk_full,
            has_old_data=files.has_old_data,
            replication=Replication(error=files.unfit, mismatch=files.mismatch),
        )

    def _hangs(self) -> bool:
        """The server answers even while its writer waits. It counts as hung only when in doubt."""
        return self.is_in_doubt

    def _run_primary(self) -> Pipeline:
        """Return the write pipeline, or raise `Conflict` if this server is not the primary."""
        if self.pipeline is None:
            raise Conflict(f"{self.node} is not the primary", hint="Win an epoch.")
        return self.pipeline

    # ---- applying records

    def schedule_apply(self) -> None:
        """Apply as usual, but stop replicating at a record that cannot be applied."""
        if self.pull.may_apply and self.data.is_applier_broken:
            self.give_up()
            self.receiver.stop()
            return
        super().schedule_apply()

    def give_up(self) -> None:
        """Record that the next record cannot be applied. The node stops acknowledging."""
        self.world.trace.sometimes("applier gave up")
        self.data.unfit = "a row does not match its log record"

    def _applicable(self) -> int:
        """Apply nothing until the source has compared the logs."""
        return super()._applicable() if self.pull.may_apply else self.files.applied

    def _has_applied(self) -> None:
        """Commit what the applier has reached, and report it to the source."""
        if self.pull.may_apply:
            self._applied_to(self.files.applied)
            self.pull.report()

    def _applied_to(self, sequence: int) -> None:
        self.data.commit_to(sequence)
        self.witnesses.on_applied(self)

    # ---- server lifecycle

    async def start(self, *, as_primary: bool) -> None:
        if not as_primary and not self.process.is_up:
            await self._cut_what_was_saved()
        await super().start(as_primary=as_primary)
        self.found = None
        self.needs_salvage = False

    async def _cut_what_was_saved(self) -> None:
        """Truncate a saved tail if none of it is applied. Otherwise a rewind or clone follows."""
        found, files = self.found, self.data
        self.found = None  # It is valid only for the log in its current state.
        if found is None or not found.count:
            return
        await self._note_cut()
        # Time has passed, in which the server may have been started or its data replaced.
        is_same = not self.process.is_up and files is self.files
        if not is_same or files.applied >= found.parts_at:
            return
        self.witnesses.on_cut(self)
        self.world.trace.sometimes("unacknowledged tail cut")
        files.cut_from(found.parts_at)

    async def _note_cut(self) -> None:
        """Durably note that the log will be cut, so that it no longer counts as intact.

        A former primary can then no longer be elected merely because it was the primary.
        """
        await self._pass(NOTE_S * self.disk.slowness)
        if self.disk.is_full:
            raise Unavailable("the node's state cannot be saved", hint="Free disk space.")
        self.files.is_cut = True

    async def save_diverged(self, branches: Sequence[Branch]) -> Diverged:
        found = await super().save_diverged(branches)
        is_applied = found.count > 0 and self.files.applied >= found.parts_at
        if is_applied and not found.obstacle and self._rng.random() < NO_INVERSE:
            found = replace(found, obstacle="a statement has no inverse")
        self.found = found
        return found

    async def rewind(self, found: Diverged, primary: NodeId, epoch: Epoch) -> None:
        """Undo and truncate the tail. Verifying the tables then needs a reachable primary."""
        self._require_running()
        await self._note(epoch)
        self.receiver.stop()
        await self._note_cut()
        self.data.is_torn = True
        self.pull_source.withdraw()
        await self._pass(REWIND_S)
        self._require_running()
        self.witnesses.on_cut(self)
        self.files.cut_from(found.parts_at)
        self._check_reachable(primary)
        self.data.is_torn = False
        self.world.trace.sometimes("rewound")

    def _check_reachable(self, primary: NodeId) -> None:
        source = self.fleet[primary]
        links = [(self.node, primary), (primary, self.node)]
        is_cut = any(self.network.is_cut(one, other, "log") for one, other in links)
        if is_cut or not source.process.is_running:
            raise Unavailable(f"{primary} does not answer", hint="Clone this node.")

    def received(self, records: tuple[Record, ...]) -> None:
        super().received(records)
        self.pull_source.ship_all()

    def holds_up_copies(self) -> bool:
        """A copy of SQLite does not wait for commits, unlike one of MariaDB."""
        return False

    def can_be_copied(self) -> bool:
        """Only a primary or a replica serves a copy, and not an idle server."""
        is_at_work = self.pipeline is not None or self.receiver.upstream is not None
        return self.process.is_running and is_at_work

    # ---- as a replica

    async def _prepare_seal(self) -> None:
        """Kill a primary, so that no commit in flight completes. A stopped server stays down."""
        if self.process.is_up and (self.pipeline is not None or self.is_in_doubt):
            await self.kill()
        self.receiver.stop()

    async def seal(self, epoch: Epoch) -> Observation:
        if self.data.is_torn:
            raise Conflict("a rewind is unfinished", hint="Clone the node.")
        seen = await super().seal(epoch)
        files = self.data
        return replace(seen, received=files.published, applied=files.position(files.applied))

    async def follow(
        self,
        primary: NodeId,
        epoch: Epoch,
        *,
        acknowledge: bool,
        upstream: NodeId | None = None,
    ) -> None:
        if self.pipeline is not None or self.data.is_torn or self.pull.trouble:
            raise Conflict(
                f"{self.node} is primary or has unusable data", hint="Demote or clone it."
            )
        if self.pull_source.serving != epoch:
            self.pull_source.withdraw()  # Until this log is verified against the new history.
        await super().follow(primary, epoch, acknowledge=acknowledge, upstream=upstream)
        self.files.excluded.clear()

    async def _before_following(self) -> None:
        """Apply nothing: the new source must compare the logs first."""

    async def drain(self) -> None:
        """Apply the whole log, which becomes the cluster's history when this node is promoted."""
        self._require_running()
        self.receiver.stop()
        files = self.data
        if files.synced < len(files.log):
            await self._synced()
        while files.applied < files.synced:
            reached = min(super()._applicable(), files.applied + REPLAYED_AT_ONCE)
            if reached <= files.applied:
                self.give_up()
                raise Unavailable("the tail cannot be applied", hint="Clone this node again.")
            await self._pass(REPLAY_S * self.slowness)
            self._require_running()
            self._applied_to(reached)

    # ---- as a primary

    async def begin_epoch(self, epoch: Epoch, primary: NodeId) -> int:
        """Apply the whole log, become the primary, and return the sequence of the epoch row.

        A repeated call for the same epoch only waits for that row again.
        """
        del primary
        self._require_running()
        if self.pipeline is None:
            if epoch < self.files.sealed_epoch or epoch <= self.files.last_epoch:
                raise Conflict(f"epoch {epoch} is over here", hint="Win a later epoch.")
            self.receiver.stop()
            self.following_epoch = Epoch(0)
            await self._note(epoch)
            self._require_running()
            await self.drain()
            self._begin_primary_role(epoch)
        elif self.epoch != epoch:
            raise Conflict(f"{self.node} is primary in epoch {self.epoch}", hint="Kill it first.")
        await self._synced()
        self._require_running()  # A paused agent may get the reply much later.
        self.files.is_cut = False
        if not self.is_begun:
            self.is_begun = True
            self.witnesses.on_epoch(self, epoch)
        # Sequences count from 1.
        is_row = ((each.kind, each.epoch) == (Kind.EPOCH_ROW, epoch) for each in self.files.log)
        return 1 + list(is_row).index(True)

    def _begin_primary_role(self, epoch: Epoch) -> None:
        files = self.files
        if self.disk.is_full:
            raise Unavailable("there is no space for an epoch's record", hint="Free disk space.")
        files.led_epoch = self.epoch = epoch
        files.excluded.clear()
        self.is_begun = False
        self.pipeline = self.pipeline_type(self)
        self.pull_source.serve(epoch)
        # Clients' writes have positive ids, so the negated epoch is a unique one.
        self.pipeline.append(Kind.EPOCH_ROW, -epoch)

    async def set_acks(self, acks: int, *, may_release: bool = False) -> None:
        self._run_primary()
        await super().set_acks(acks, may_release=may_release)

    async def enable_writes(self) -> None:
        self._run_primary()
        await super().enable_writes()
        if self.pipeline is None:  # The primary role ended meanwhile.
            self.is_read_only = True
        pipeline = self._run_primary()
        pipeline.is_open = True
        pipeline.go_on()

    async def disable_writes(self) -> int:
        pipeline = self._run_primary()
        was_open, pipeline.is_open = pipeline.is_open, False
        try:
            last = await super().disable_writes()
        except Unavailable:
            pipeline.is_open = was_open
            pipeline.go_on()
            raise
        pipeline.turn_away()
        return last

    async def write_marker(self) -> int:
        self._require_running()
        await self._pass(POLL_S)
        self._require_running()
        pipeline = self._run_primary()
        # Commits that are waiting would block a marker, so the log's end takes its place.
        if self.commits:
            return len(self.files.log)
        if self.disk.is_full:
            raise Unavailable("there is no space for a marker", hint="Free disk space.")
        record = pipeline.append(Kind.MARKER, 0)
        await self._synced()
        self.witnesses.on_marker(self)
        return record.sequence

    def _abdicate(self) -> None:
        self.end_primary_role("demoted")

    async def beat(self) -> None:
        """Queue a heartbeat, unless one is queued already or it could not be committed now."""
        self._require_running()
        self._check_heartbeat()
        pipeline = self._run_primary()
        if self.is_read_only:
            raise Conflict("writes are disabled", hint="Enable them first.")
        is_taken = self.is_permitted() and not self.disk.is_full
        if is_taken and not pipeline.has(Kind.BEAT):
            pipeline.put(Job(Kind.BEAT, 0))
