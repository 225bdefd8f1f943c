"""Measures the duration of each step of a failover on the new primary's clock.

The executor also notes here why the epoch was claimed and what may have been lost. Once writes are
enabled, `history` turns both into the record that `primacy history` shows.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from primacy.clock import Clock
from primacy.cluster.left_behind import left_behind, own_slots
from primacy.cluster.upgrade import claim_kind
from primacy.cluster.view import StoreView
from primacy.model import Epoch, NodeId
from primacy.replication.records import HistoryRecord


class StepTimer:
    """Times consecutive steps. `begin` ends the previous step, and repeated steps accumulate."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._step_durations_s: dict[str, float] = {}
        self._running_step: tuple[str, float] | None = None
        """The name of the step that is running, and when it began."""
        self.kind = ""
        """The kind of the claim, such as "failover", or an empty string if there is none to report.

        This and the following attributes become the fields of the `HistoryRecord`.
        """
        self.reason = ""
        self.accepted_loss: tuple[NodeId, ...] = ()
        self.may_lose = ""
        self.left_behind: tuple[str, ...] = ()
        self.own_slots: tuple[str, ...] = ()
        self.unopened_epochs = 0
        self.actions_s: dict[str, float] = {}
        """The duration of the most recent action of each kind."""

    def restart(self, detection_s: float) -> None:
        """Start timing a failover. `detection_s` is the time since the primary was last seen.

        Detection lasts until the next step begins, so it includes a pause of failovers.
        """
        self._step_durations_s = {"detection": detection_s}
        self._running_step = ("detection", self._clock.now_s())

    def adopt(self, store: StoreView, node: NodeId, epoch: Epoch) -> None:
        """Reconstruct from the store what is known about a claim that a previous agent made."""
        self.kind = _kind_of(store, node, epoch)
        self.unopened_epochs = 0
        self.reason = "recorded after an agent restart; the step times are unknown"
        old_durability = store.durability
        failover_request = store.failover
        if (
            old_durability is None
            or old_durability.epoch == epoch
            or old_durability.epoch < store.first_epoch
        ):
            return  # The previous durability record is gone, so any possible loss is unknown.
        self.accepted_loss = () if failover_request is None else failover_request.accept_loss
        self.note_left_behind(store, node)
        is_safe = (
            old_durability.acks > 0
            or old_durability.primary.node == node
            or bool(self.accepted_loss)
        )
        self.may_lose = "" if is_safe else f"epoch {old_durability.epoch} had acks = 0"

    def note_left_behind(self, store: StoreView, node: NodeId) -> None:
        """Compare `node` with the former primary, whose durability record is still in the store."""
        former_primary = store.durability.primary.node if store.durability else node
        self.left_behind = tuple(
            each.what for each in left_behind(store.nodes, store.suspects, former_primary, node)
        )
        self.own_slots = own_slots(store.nodes, former_primary, node)

    def begin(self, step: str) -> None:
        now_s = self._clock.now_s()
        self._end_step(now_s)
        self._running_step = (step, now_s)

    @contextmanager
    def measure(self, action: str) -> Iterator[None]:
        began_s = self._clock.now_s()
        try:
            yield
        finally:
            self.actions_s[action] = self._clock.now_s() - began_s

    def history(self, epoch: Epoch, node: NodeId) -> HistoryRecord | None:
        """Return the history record and reset the timer. None if there is no claim to report."""
        self._end_step(self._clock.now_s())
        if not self.kind:
            return None
        record = HistoryRecord(
            epoch=epoch,
            node=node,
            kind=self.kind,
            reason=self.reason,
            steps_s={step: round(taken_s, 4) for step, taken_s in self._step_durations_s.items()},
            wall_s=self._clock.wall_s(),
            accepted_loss=self.accepted_loss,
            may_have_lost=self.may_lose,
            left_behind=self.left_behind,
            own_slots=self.own_slots,
            unopened_epochs=self.unopened_epochs,
        )
        self.kind = ""
        self.reason = ""
        self.accepted_loss = ()
        self.may_lose = ""
        self.left_behind = self.own_slots = ()
        self.unopened_epochs = 0
        self._step_durations_s = {}
        return record

    def _end_step(self, now_s: float) -> None:
        if self._running_step is not None:
            step, began_s = self._running_step
            self._step_durations_s[step] = self._step_durations_s.get(step, 0.0) + now_s - began_s
            self._running_step = None


def recorded_kind(store: StoreView, kind: str) -> str:
    """Return the kind of a claim for the history.

    It is "start" instead of a failover if all nodes have been stopped since writes were last
    enabled.
    """
    was_stopped = store.durability is not None and store.durability.epoch <= store.stopped_epoch
    return "start" if was_stopped and kind in ("failover", "restart") else kind


def _kind_of(store: StoreView, node: NodeId, epoch: Epoch) -> str:
    """Infer from the records how `node` became the primary of `epoch`."""
    request = store.switchover
    if request is not None and request.is_begun and request.target == node:
        return "switchover"
    earlier_epochs = [branch_epoch for branch_epoch in store.branches if branch_epoch < epoch]
    if not earlier_epochs:
        return claim_kind(store) if store.first_epoch else "bootstrap"
    return "restart" if store.branches[max(earlier_epochs)].node == node else "failover"
