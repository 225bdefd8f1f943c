"""The engine interface for a modelled server, with the behaviour and errors of `engines.mariadb`.

One agent calls one method at a time. A call fails if the server exits.

`server_model.py` has the server's state and its handling of writes. This class adds the methods
that the real agent calls. `_pass` lets virtual time go by, during which a fault can strike, so the
methods check again afterwards that the server is running. `trace.sometimes` counts a situation for
the report on coverage.

`engines/api.py` says what each method must do. `files` is the disk (`engine_log.py`), `fleet` has
the servers of all nodes, and `witnesses` are the checks of the invariants.

`epoch` is the epoch in which this server is the primary, and `following_epoch` the one that it
follows. Each is 0 for none. `files.led_epoch` is the last epoch that was begun here, until the node
follows again, and `files.led_from` the sequence of its row. `files.published` is the last position
that a seal has reported. `commits` are those that wait for acknowledgements.
"""

import asyncio
from collections.abc import Collection, Sequence
from pathlib import Path

from primacy.engines.api import Branch, Capabilities, Diverged, Observation, ProgressSink
from primacy.engines.damage import DamagedCopy
from primacy.errors import Conflict, NotFound, Rejected, Unavailable
from primacy.model import Epoch, NodeId
from primacy.replication.pull.acks import AckOn
from primacy.sim.core.loop import fail, resolve
from primacy.sim.engines.engine_log import Files, Kind
from primacy.sim.engines.guard_model import SimGuard
from primacy.sim.engines.server_model import ModelServer

CALL_WITHIN_S = 2.0
"""A call raises `Unavailable` if the server does not answer within this time."""

NOTE_S = 0.002
"""The time to write and sync the node's state file."""

START_S = 0.3
CLONE_MIN_S, CLONE_MAX_S = 0.05, 1.5
"""A short clone finishes before the primary has changed its sync set."""
SALVAGE_S = 0.05
POLL_S = 0.01


class ModelEngine(ModelServer):
    """The engine through which a simulated agent controls its database."""

    capabilities = Capabilities(
        name="model",
        acks_max=None,
        ack_on=frozenset({"received"}),
        alternative="",
    )
    follow_s = 0.0
    """The time that `follow` takes."""
    needs_acknowledger = True
    """Whether writes are enabled only once a replica acknowledges, as on MariaDB."""

    # ---- observation

    @property
    def guardian(self) -> SimGuard | None:
        """The guard, even of a server that has just exited, as long as its page is not closed."""
        guard = self.guard
        if guard is None or (not self.process.is_up and guard.page.state == "closed"):
            return None
        return guard

    async def attach(self) -> bool:
        """Take over a running server for a new agent. Returns whether there is one."""
        if self.guard is not None and self.process.is_up:
            self.guard.greet()
        else:
            self._see_off_guard()
        return self.process.is_up

    def _see_off_guard(self) -> None:
        """Close the page of a dead guard, which only the agent can do."""
        guard = self.guard
        if guard is not None and not guard.process.is_up and guard.page.state != "closed":
            guard.page.close()

    async def observe(self) -> Observation:
        return self.observation()

    # ---- server lifecycle

    async def initialise(self) -> None:
        await self._pass(START_S)
        if self.files.is_absent:
            self.files.incarnation = self._new_incarnation()

    async def reseed(self, seed: Path, epoch: Epoch) -> None:
        """Replace the data with a restored `seed`, and seal the node for `epoch`.

        A crash can use up the seed without installing it, or install it without the seal.
        """
        await self.kill()
        if seed.parent.name not in self.seeds:
            raise NotFound("the restored data is gone", hint="Restore it again.")
        self.seeds.remove(seed.parent.name)
        await self._pass(START_S)
        self._install_empty(epoch)
        await self._note(epoch)

    def _install_empty(self, epoch: Epoch) -> None:
        """Replace the data by an empty log of the history that begins at `epoch`."""
        files = self.files_type()
        files.incarnation = self._new_incarnation()
        files.history = epoch
        files.sealed_epoch = self.files.sealed_epoch
        files.has_old_data = True
        self.witnesses.disk_replaced(self)
        self.files = files
        self.cannot_start = None

    async def clone(self, donor: NodeId, progress: ProgressSink) -> None:
        """Replace the data with a copy of the donor's.

        The old server runs, and acknowledges, until the backup has arrived.
        """
        del progress
        source = self.fleet[donor]
        await self._pass(self._copying.uniform(CLONE_MIN_S, CLONE_MAX_S))
        while source.holds_up_copies():
            await self._pass(CLONE_MIN_S)
        is_reachable = not self.network.is_cut(
            self.node, source.node, "log"
        ) and not self.network.is_cut(source.node, self.node, "log")
        if not source.can_be_copied() or not is_reachable or self.disk.is_full:
            raise Unavailable(f"{donor} does not answer", hint="Try another donor.")
        copy = self.files_type()
        copy.copy_from(source.files, self._new_incarnation())
        self._check_copy(copy)
        if self.process.is_up:
            await self.kill()
        self.world.trace.sometimes("clone")
        self.witnesses.on_replacing(self, source, copy)
        self.damage.finding = ""
        self.witnesses.disk_replaced(self)
        copy.sealed_epoch = self.files.sealed_epoch
        self.files = copy
        self.cannot_start = None
        self.witnesses.on_cloned(self)

    def _check_copy(self, copy: Files) -> None:
        """Refuse a copy that fails its own check, unless this node has no data at all."""
        if copy.has_bad_page and not self.files.is_absent:
            self.world.trace.sometimes("damaged copy refused")
            raise DamagedCopy("the copy is damaged", hint="Clone from another node.")

    async def overrule(self, epoch: Epoch) -> None:
        await self._pass(NOTE_S)
        self.world.trace.sometimes("mismatch overruled")
        self.files.overrule(epoch)
        if self.process.is_up:
            self.schedule_apply()

    async def start(self, *, as_primary: bool) -> None:
        if self.process.is_up:
            return
        if self.files.is_absent:
            raise Conflict(f"{self.node} has no data", hint="Initialise or clone it.")
        await self._pass(START_S)
        if self.process.is_up:
            return
        if self.cannot_start or self.disk.is_full:
            self.world.trace.sometimes("server ended while it started")
            why = self.cannot_start or "no space is left"
            raise Rejected(f"the server ended while it started: {why}", hint="See its log.")
        if self.files.recover(as_primary=as_primary):
            self.world.trace.sometimes("unacknowledged tail cut")
        self.world.start(self.process)
        self.starts += 1
        if self.guard is not None:
            self.guard.start()
        self.is_read_only = True
        self.acks = 0
        self.needs_salvage = self.files.applied < len(self.files.log)
        self.world.note(self.node, "engine-start", f"as_primary={as_primary}")

    async def stop(self) -> None:
        await self.kill()

    async def kill(self) -> None:
        """Kill the server immediately, even if it is paused, and only then wait."""
        self.crash()
        self._see_off_guard()
        await self._pass(POLL_S)
        while self.is_unkillable:
            await self._pass(START_S)

    async def forget_old_data(self) -> None:
        await self._pass(NOTE_S)
        self.files.has_old_data = False

    # ---- as a replica

    async def salvage(self) -> None:
        self._require_running()
        await self._pass(SALVAGE_S)
        self._require_running()
        files = self.files
        files.applied = self._applicable()
        if files.is_applier_broken:
            raise Unavailable("the relay log cannot be replayed", hint="Clone this node again.")
        self.needs_salvage = False
        self.world.trace.sometimes("relay log salvaged")

    async def seal(self, epoch: Epoch) -> Observation:
        """Durably refuse epochs below `epoch`, stop receiving, and report the log's end."""
        files = self.files
        if epoch < files.sealed_epoch or epoch <= max(self.following_epoch, files.led_epoch):
            raise Conflict(f"a seal for epoch {epoch} comes too late", hint="Read it again.")
        await self._note(epoch)
        if self.process.is_paused:
            await self.kill()
        await self._prepare_seal()
        self.receiver.stop()
        if self.files.synced < len(self.files.log):
            await self._synced()
        self._publish()
        return self.observation()

    def _publish(self) -> None:
        """Publish the durable position. Raises `Unavailable` if it would move backwards."""
        files = self.files
        end = files.position(files.synced)
        published = files.still_published()
        if end < published:
            self.world.trace.sometimes("undercut what it had published")
            raise Unavailable(f"this log ends at {end}", hint=f"Its seal reported {published}.")
        files.published = end

    async def _prepare_seal(self) -> None:
        """Start a replica so that it reports its position. A former primary stays down."""
        if not self.process.is_up and not self.files.led_epoch:
            await self.start(as_primary=True)
        if self.process.is_up and self.needs_salvage and not self.files.is_applier_broken:
            await self.salvage()  # With a broken applier, the relay log still gives the position.

    async def follow(
        self,
        primary: NodeId,
        epoch: Epoch,
        *,
        acknowledge: bool,
        upstream: NodeId | None = None,
    ) -> None:
        source = upstream or primary
        if self.follow_s:
            await self._pass(self.follow_s)
        self._require_running()
        if not self.is_read_only:
            raise Conflict(f"{self.node} accepts writes", hint="Demote or kill it.")
        if self.needs_salvage:
            raise Conflict("some transactions are only in the relay log", hint="Salvage it first.")
        if epoch < self.files.sealed_epoch:
            raise Conflict(
                f"sealed for {self.files.sealed_epoch}, epoch {epoch} is refused",
                hint="Read the primary record again.",
            )
        await self._note(epoch)
        self._require_running()
        is_attached = self.receiver.upstream == source and self.following_epoch == epoch
        if not is_attached:
            self.receiver.stop()
            await self._before_following()
        if epoch < self.files.sealed_epoch:
            raise Conflict("sealed meanwhile", hint="Read the primary record again.")
        self.epoch = Epoch(0)
        self._forget_lead(self.fleet[primary])
        self.following_epoch = epoch
        self.receiver.start(source, epoch, acknowledge=acknowledge)

    def _forget_lead(self, primary: ModelServer) -> None:
        """Forget the led epoch, and limit the published position to the primary's history."""
        files = self.files
        published = self.files.still_published()
        theirs = primary.files
        # Where the next epoch begins in the primary's log, or 0 if there is none.
        later = next((each.sequence for each in theirs.log if each.epoch > published.epoch), 0)
        if later:
            end = min(published.sequence, later - 1)
            published = min(published, theirs.position(end))
        files.led_epoch = Epoch(0)
        files.led_from = 0
        files.published = published

    async def _before_following(self) -> None:
        """Apply everything received before changing the upstream."""
        await self.drain()

    async def drain(self) -> None:
        self._require_running()
        while self.files.applied < len(self.files.log):
            if self.files.is_applier_broken:
                raise Unavailable("the applier stopped", hint="Clone this node again.")
            self.schedule_apply()
            await self._pass(POLL_S)
            self._require_running()

    async def save_diverged(self, branches: Sequence[Branch]) -> Diverged:
        await self._pass(SALVAGE_S)
        return self.files.diverged(branches)

    async def rewind(self, found: Diverged, primary: NodeId, epoch: Epoch) -> None:
        del primary
        await self._note(epoch)
        self.files.is_cut = True
        self.files.cut_from(found.parts_at)

    # ---- as a primary

    async def begin_epoch(self, epoch: Epoch, primary: NodeId) -> int:
        """Stop replicating, durably write the epoch row, and return its sequence."""
        del primary
        self._require_running()
        self.receiver.stop()
        self.following_epoch = Epoch(0)
        await self._note(epoch)
        self._require_running()
        files = self.files
        files.led_epoch = epoch
        files.led_from = 0
        # An earlier call may have written the epoch row already.
        for record in reversed(files.log):
            if record.epoch < epoch:
                break
            if record.kind is Kind.EPOCH_ROW and record.epoch == epoch:
                self.epoch = epoch
                files.is_cut = False
                files.led_from = record.sequence
                return record.sequence
        if files.applied < len(files.log):
            raise Conflict("the log's tail is not applied", hint="Drain first.")
        self.sender.forget()
        files.excluded.clear()
        self.epoch = epoch
        # Clients' writes have positive ids, so the negated epoch is a unique one.
        record = self._append(Kind.EPOCH_ROW, -epoch, None)
        await self._synced()
        self._require_running()  # A paused agent may get the reply much later.
        files.is_cut = False
        files.led_from = record.sequence
        self.witnesses.on_epoch(self, epoch)
        return record.sequence

    async def set_acks(self, acks: int, *, may_release: bool = False) -> None:
        self._require_running()
        if acks < self.acks and self.commits and not may_release:
            raise Conflict("commits wait", hint="They would be released.")
        await self._pass(POLL_S)
        self._require_running()
        self.acks = acks
        self.release()

    async def set_ack_on(self, ack_on: AckOn) -> None:
        self._require_running()
        await self._pass(POLL_S)
        self._require_running()
        self.ack_on = ack_on
        self.release()

    async def enable_writes(self) -> None:
        self._require_running()
        await self._pass(POLL_S)
        self._require_running()
        waited_s = 0.0
        while self.needs_acknowledger and self.acks and not self.sender.acknowledging_count():
            if (waited_s := waited_s + POLL_S) > 1.0:
                raise Unavailable("no replica acknowledges yet", hint="Try again.")
            await self._pass(POLL_S)
            self._require_running()
        self._closed_at = None
        self.is_read_only = False
        self.witnesses.on_open(self)

    async def disable_writes(self) -> int:
        """Refuse new writes, wait for the commits in flight, and return the log's last sequence."""
        self._require_running()
        was_read_only, self.is_read_only = self.is_read_only, True
        waited_s = 0.0
        while self.commits:
            await self._pass(POLL_S)
            self._require_running()
            waited_s += POLL_S
            if waited_s > 1.0:
                self.is_read_only = was_read_only
                raise Unavailable("commits wait for acknowledgements", hint="Try again.")
        self._closed_at = len(self.files.log)
        return self._closed_at

    async def write_marker(self) -> int:
        """Append a marker and return its sequence, or the log's end if waiting commits block it."""
        self._require_running()
        await self._pass(POLL_S)
        self._require_running()
        if self.commits:
            return len(self.files.log)
        record = self._append(Kind.MARKER, 0, None)
        await self._synced()
        self.witnesses.on_marker(self)
        return record.sequence

    async def exclude(self, node: NodeId) -> None:
        await self._until_thawed()
        await self._pass(POLL_S)
        self._require_running()
        self.files.excluded.add(node)
        self.sender.detach(node)
        self.witnesses.on_locked(node, is_out=True)

    async def admit(self, node: NodeId) -> None:
        await self._pass(POLL_S)
        self._require_running()
        self.files.excluded.discard(node)
        self.witnesses.on_locked(node, is_out=False)

    async def disconnect_unknown_replicas(self, accounts: Collection[str]) -> frozenset[str]:
        self._require_running()  # Only nodes connect to the model.
        return frozenset(accounts)

    async def demote(self) -> None:
        self._require_running()
        await self._pass(POLL_S)
        self._require_running()
        if not self.is_read_only or self.commits or self._closed_at != len(self.files.log):
            raise Conflict("the log grew after writes were disabled", hint="Kill it instead.")
        self._abdicate()

    def _abdicate(self) -> None:
        """Stop being the primary, and disconnect all replicas."""
        self.acks = 0
        self.epoch = Epoch(0)
        self.sender.forget()

    async def beat(self) -> None:
        self._require_running()
        self._check_heartbeat()
        if not self.is_read_only:
            self._append(Kind.BEAT, 0, None)

    # ---- helpers

    async def _pass(self, local_s: float) -> None:
        """Let `local_s` seconds go by on the agent's clock."""
        await self._clock.sleep(local_s)

    async def _until_thawed(self) -> None:
        """Wait for as long as a fault keeps the disk from completing writes."""
        while self.disk.frozen_at_s is not None:
            await self._pass(START_S)

    def _check_heartbeat(self) -> None:
        if self.heartbeat_error:
            raise Unavailable(self.heartbeat_error, hint="Try again.")

    async def _note(self, epoch: Epoch) -> None:
        """Durably raise the sealed epoch, whether or not the server is running."""
        if epoch > self.files.sealed_epoch:
            await self._until_thawed()
            await self._pass(NOTE_S * self.disk.slowness)
            if self.disk.is_full:
                raise Unavailable("the node's state cannot be saved", hint="Free disk space.")
            self.files.sealed_epoch = max(self.files.sealed_epoch, epoch)

    async def _synced(self) -> None:
        """Wait until everything now in the log is durable."""
        answer: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._calls = [call for call in self._calls if not call.done()]
        self._calls.append(answer)
        late = Unavailable("the server does not answer", hint="Observe it again.")
        self.world.after(CALL_WITHIN_S, self.agent, fail, answer, late)
        self.disk.write(lambda: None, lambda: resolve(answer))
        await answer

    def _require_running(self) -> None:
        if not self.process.is_up:
            raise Conflict(f"the server of {self.node} is not running", hint="Observe it again.")
        if self.process.is_paused:
            raise Unavailable(f"the server of {self.node} does not answer", hint="Try again.")
