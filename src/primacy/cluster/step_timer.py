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
        self._laps: dict[str, float] = {}
        self._lap: tuple[str, float] | None = None
        """The step that is running and when it began. `_laps` has the seconds of those that ended.
        """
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
        self._laps = {"detection": detection_s}
        self._lap = ("detection", self._clock.now_s())

    def adopt(self, store: StoreView, node: NodeId, epoch: Epoch) -> None:
        """Reconstruct from the store what is known about a claim that a previous agent made."""
        self.kind = _kind_of(store, node, epoch)
        self.unopened_epochs = 0
        self.reason = "recorded after an agent restart; the step times are unknown"
        before = store.durability
        accepted = store.failover
        if before is None or before.epoch == epoch or before.epoch < store.first_epoch:
            return  # The previous durability record is gone, so any possible loss is unknown.
        self.accepted_loss = () if accepted is None else accepted.accept_loss
        self.note_left_behind(store, node)
        is_safe = before.acks > 0 or before.primary.node == node or bool(self.accepted_loss)
        self.may_lose = "" if is_safe else f"epoch {before.epoch} had acks = 0"

    def note_left_behind(self, store: StoreView, node: NodeId) -> None:
        """Compare `node` with the former primary, whose durability record is still in the store."""
        former = store.durability.primary.node if store.durability else node
        self.left_behind = tuple(
            each.what for each in left_behind(store.nodes, store.suspects, former, node)
        )
        self.own_slots = own_slots(store.nodes, former, node)

    def begin(self, step: str) -> None:
        now_s = self._clock.now_s()
        self._end_lap(now_s)
        self._lap = (step, now_s)

    @contextmanager
    def measure(self, action: str) -> Iterator[None]:
        began_s = self._clock.now_s()
        try:
            yield
        finally:
            self.actions_s[action] = self._clock.now_s() - began_s

    def history(self, epoch: Epoch, node: NodeId) -> HistoryRecord | None:
        """Return the history record and reset the timer. None if there is no claim to report."""
        self._end_lap(self._clock.now_s())
        if not self.kind:
            return None
        record = HistoryRecord(
            epoch=epoch,
            node=node,
            kind=self.kind,
            reason=self.reason,
            steps_s={step: round(taken_s, 4) for step, taken_s in self._laps.items()},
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
        self._laps = {}
        return record

    def _end_lap(self, now_s: float) -> None:
        if self._lap is not None:
            step, began_s = self._lap
            self._laps[step] = self._laps.get(step, 0.0) + now_s - began_s
            self._lap = None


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
    earlier = [known for known in store.branches if known < epoch]
    if not earlier:
        return claim_kind(store) if store.first_epoch else "bootstrap"
    return "restart" if store.branches[max(earlier)].node == node else "failover"
