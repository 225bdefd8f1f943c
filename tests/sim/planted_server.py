"""Mutants of the database model and the guard."""

from dataclasses import replace
from typing import Any  # Arguments that are passed through as they came.

from primacy.engines.api import Observation, ProgressSink
from primacy.model import Epoch, NodeId, Position
from primacy.sim.engines.engine_log import Files
from primacy.sim.engines.engine_model import ModelEngine
from primacy.sim.engines.guard_model import Page, SimGuard
from primacy.sim.engines.replication import Receiver

# ---- Database


class SilentWhileLockedOut(ModelEngine):
    """A locked-out replica reports that it does not acknowledge, but does once readmitted."""

    def observation(self) -> Observation:
        seen = super().observation()
        shown = seen.replication
        in_effect = shown.acknowledges and shown.is_receiving
        return replace(seen, replication=replace(shown, acknowledges=in_effect))


class SealsAndReceives(Receiver):
    is_kept = False

    def stop(self) -> None:
        if not self.is_kept:
            super().stop()


class NeverRefuses(ModelEngine):
    """A sealed replica goes on receiving from the old epoch, and acknowledges it."""

    def __init__(self, *arguments: Any, **more: Any) -> None:
        super().__init__(*arguments, **more)
        self.receiver: SealsAndReceives = SealsAndReceives(self)

    async def seal(self, epoch: Epoch) -> Observation:
        self.receiver.is_kept = True
        try:
            return await super().seal(epoch)
        finally:
            self.receiver.is_kept = False


class AcknowledgesUnrecorded(ModelEngine):
    """A replica always acknowledges, but reports the setting that was requested."""

    asked = False

    async def follow(
        self,
        primary: NodeId,
        epoch: Epoch,
        *,
        acknowledge: bool,
        upstream: NodeId | None = None,
    ) -> None:
        self.asked = acknowledge
        await super().follow(primary, epoch, acknowledge=True, upstream=upstream)

    def observation(self) -> Observation:
        seen = super().observation()
        return replace(seen, replication=replace(seen.replication, acknowledges=self.asked))


class ReturnsToItsPrimary(ModelEngine):
    """A restarted replica reconnects to its last primary, which may be of an older epoch."""

    remembered: tuple[NodeId, Epoch] | None = None

    async def follow(
        self,
        primary: NodeId,
        epoch: Epoch,
        *,
        acknowledge: bool,
        upstream: NodeId | None = None,
    ) -> None:
        await super().follow(primary, epoch, acknowledge=acknowledge, upstream=upstream)
        if acknowledge:
            self.remembered = (primary, epoch)

    async def start(self, *, as_primary: bool) -> None:
        was_up = self.process.is_up
        await super().start(as_primary=as_primary)
        if not was_up and self.remembered is not None:
            self.receiver.start(*self.remembered, acknowledge=True)


class PublishesBeforeTheNote(ModelEngine):
    """Publishes a seal before it is durable."""

    async def _note(self, epoch: Epoch) -> None:
        files = self.files

        def done() -> None:
            files.sealed_epoch = max(files.sealed_epoch, epoch)

        self.world.after(0.5, self.process, done)


class SaysLessThanBefore(ModelEngine):
    """A seal reports the current log position, even if an earlier seal reported a later one."""

    def _publish(self) -> None:
        self.files.published = self.files.position(self.files.synced)


class ThrowsRelayLogAway(ModelEngine):
    """A replica that starts discards its relay log: what was not applied is gone."""

    async def start(self, *, as_primary: bool) -> None:
        was_up = self.process.is_up
        await super().start(as_primary=as_primary)
        files = self.files
        if not was_up and self.needs_salvage and not files.led_epoch:
            del files.log[files.applied :]
            files.synced = min(files.synced, files.applied)
            files.committed = min(files.committed, files.applied)
            self.needs_salvage = False


class ComparesSequences(Files):
    """A source compares only sequence numbers, so it accepts a diverged log."""

    __slots__ = ()

    def holds(self, position: Position) -> bool:
        return position.sequence <= len(self.log)


class ShipsBySequence(ModelEngine):
    files_type = ComparesSequences


class LocksAndKeepsReceivers(ModelEngine):
    """Excluding a replica locks its account but leaves its connection open."""

    async def exclude(self, node: NodeId) -> None:
        await self._pass(0.01)
        self._require_running()
        self.files.excluded.add(node)


class WipesWithoutANewName(ModelEngine):
    """A wiped node keeps the incarnation that the durability record and its old seal name."""

    def wipe(self) -> None:
        incarnation = self.files.incarnation
        super().wipe()
        self.files.incarnation = incarnation


class ExcludesInName(ModelEngine):
    """Reports a replica as excluded without excluding it."""

    def __init__(self, *arguments: Any, **more: Any) -> None:
        super().__init__(*arguments, **more)
        self.named: set[NodeId] = set()

    def observation(self) -> Observation:
        seen = super().observation()
        excluded = frozenset(self.named)
        shown = replace(
            seen.sending, excluded=excluded, receivers=seen.sending.receivers - excluded
        )
        return replace(seen, sending=shown)

    async def exclude(self, node: NodeId) -> None:
        self.named.add(node)

    async def admit(self, node: NodeId) -> None:
        self.named.discard(node)


class ClonesUnderItsName(ModelEngine):
    """A clone keeps the incarnation of the data that it replaces."""

    async def clone(self, donor: NodeId, progress: ProgressSink) -> None:
        incarnation = self.files.incarnation
        await super().clone(donor, progress)
        if incarnation is not None:
            self.files.incarnation = incarnation


# ---- Guard


class StaysAfterBoot(Page):
    """The deadline page stays valid across a reboot, although the clock restarts."""

    def clear(self) -> None:
        if not hasattr(self, "state"):
            super().clear()


class ClosesAndLetsLive(SimGuard):
    """Disables writes at the deadline instead of killing the server.

    Its waiting commits are then released if the node becomes primary again.
    """

    def _judge(self, deadline_s: float) -> None:
        page, engine = self.page, self.engine
        if page.state == "closed" or deadline_s < page.deadline_s or not engine.commits:
            super()._judge(deadline_s)
            return
        page.close()
        engine.is_read_only = True


class PassesAfterTheDeadline(Page):
    """The router relies on the guard and does not check the deadline itself."""

    def passes(self, epoch: Epoch, now_s: float) -> bool:
        return self.state == "open" and self.epoch == epoch
