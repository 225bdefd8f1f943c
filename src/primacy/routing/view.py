"""The router's immutable view of the cluster, built from store records. No I/O.

Watch batches must arrive in order. A watch that lags behind a linearizable read cannot bring back
an older primary.

`router.py` derives each view from the one before: with `listed` after reading all records, with
`followed` for a watch batch, and with `confirmed` after its periodic read of the primary's key.

A field that ends in `_mod` is the revision of a record's last change. The *durability record* names
the sync set of the last epoch that opened. A *handover* is the primary's offer of its role in a
switchover. A *seal* is a replica's note that it has stopped following the old primary.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace

import msgspec

from primacy.coordination.api import KeyValue, RangeResult, WatchBatch
from primacy.model import Epoch, NodeId, Revision
from primacy.replication.records import (
    APP_ROUTERS_PREFIX,
    DURABILITY_KEY,
    EPOCH_KEY,
    HANDOVER_KEY,
    HISTORY_PREFIX,
    NODES_PREFIX,
    PRIMARY_KEY,
    SEALS_PREFIX,
    SWITCHOVER_KEY,
    TASKS_PREFIX,
    AppRouterRecord,
    DurabilityRecord,
    Handover,
    HistoryRecord,
    NodeStatus,
    NodeTask,
    PrimaryRecord,
    SealNote,
    SwitchoverRequest,
    decoded,
)
from primacy.replication.restore import FIRST_EPOCH_KEY
from primacy.replication.suspicion import SUSPECTS_PREFIX, SuspectRecord
from primacy.replication.upgrade import UPGRADE_KEY, UpgradeRecord
from primacy.routing.reports import SURVEYS_PREFIX, Survey
from primacy.runtime.features import FIRST_LEVEL, LEVEL_KEY

NEVER_S = float("-inf")

VIEWED = (
    *(EPOCH_KEY, FIRST_EPOCH_KEY, PRIMARY_KEY, DURABILITY_KEY, SWITCHOVER_KEY, HANDOVER_KEY),
    *(NODES_PREFIX, SEALS_PREFIX, TASKS_PREFIX, HISTORY_PREFIX, UPGRADE_KEY),
    *(LEVEL_KEY, SURVEYS_PREFIX, SUSPECTS_PREFIX),
)
"""The keys and prefixes on which routing depends."""


@dataclass(frozen=True, slots=True)
class Seen:
    """A node's status and the time at which this router received it."""

    status: NodeStatus
    at_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class RouterView:
    """The cluster as a router sees it. Times use CLOCK_BOOTTIME, so a suspension ages the view."""

    revision: Revision = Revision(0)
    confirmed_at_s: float = NEVER_S
    """When the last successful linearizable read was sent."""
    primary: PrimaryRecord | None = None
    primary_mod: Revision = Revision(0)
    primary_as_of: Revision = Revision(0)
    """The store revision at which `primary` was read. It can be ahead of `revision`."""
    elected_at_s: float = float("inf")
    """When this router first saw `primary`."""
    epoch: Epoch = Epoch(0)
    """The highest epoch claimed."""
    durability: DurabilityRecord | None = None
    handover: Handover | None = None
    switchover_mod: Revision = Revision(0)
    """The revision of a switchover request that has begun, or 0 if there is none."""
    switchover_seen_at_s: float = NEVER_S
    switchover_target: NodeId | None = None
    closed_at_s: float = NEVER_S
    """When this primary last reported that it had disabled writes for a switchover."""
    announced_mod: Revision = Revision(0)
    """The revision of a switchover request that has not begun, or 0 if there is none."""
    announced_target: NodeId | None = None
    upgrade: UpgradeRecord | None = None
    upgrade_mod: Revision = Revision(0)
    upgrade_seen_at_s: float = NEVER_S
    drained_mod: Revision = Revision(0)
    """The last request for which this router has found its own node drained."""
    tasks: Mapping[NodeId, tuple[NodeTask, Revision]] = field(default_factory=dict)
    """The work that each node has been asked to do, such as a restart, with its revision."""
    lossless: Mapping[Epoch, bool] = field(default_factory=dict)
    """For each epoch in the history, whether it is known to have every earlier write."""
    history: Mapping[Epoch, HistoryRecord] = field(default_factory=dict)
    first_epoch: Epoch = Epoch(0)
    """The epoch at which the history begins since the last restore in place, or 0."""
    nodes: Mapping[NodeId, Seen] = field(default_factory=dict)
    seals: Mapping[NodeId, SealNote] = field(default_factory=dict)
    suspects: Mapping[NodeId, SuspectRecord] = field(default_factory=dict)
    """The marks on suspected data, including data that has since been replaced."""
    app_routers: Mapping[str, AppRouterRecord] = field(default_factory=dict)
    """The registered routers that run on applications' hosts, by name."""
    feature_level: int = FIRST_LEVEL
    surveys: Mapping[str, Survey] = field(default_factory=dict)
    """The open requests that every router report its sessions."""
    unreadable: tuple[str, ...] = ()
    """The keys in the last update that could not be decoded."""

    @property
    def open_epoch(self) -> Epoch | None:
        """The primary's epoch, once it has stored its durability record and can enable writes."""
        if self.primary is None or self.durability is None:
            return None
        return self.primary.epoch if self.durability.epoch == self.primary.epoch else None

    @property
    def is_switching(self) -> bool:
        """Whether a switchover from the current primary is in progress."""
        if self.primary is None:
            return False
        if self.handover is not None and self.handover.epoch == self.primary.epoch:
            return True
        return self.switchover_mod > self.primary_mod

    @property
    def is_upgrading(self) -> bool:
        """Whether all servers are stopping or have stopped for a major upgrade."""
        return self.upgrade is not None and self.upgrade.is_pausing(self.recorded_epoch)

    @property
    def has_waiting_commits(self) -> bool:
        seen = self.nodes.get(self.primary.node) if self.primary else None
        return seen is not None and seen.status.waiting_commits > 0

    @property
    def recorded_epoch(self) -> Epoch:
        """The last epoch that may have accepted writes."""
        return Epoch(0) if self.durability is None else self.durability.epoch

    def is_barred(self, node: NodeId) -> bool:
        """Whether the node must serve no client, because its data is known to be wrong."""
        if self.primary is None or self.primary.node != node:
            return self._is_wrong(node)
        if (
            mark := self.suspects.get(node)
        ) is None or mark.incarnation != self.primary.incarnation:
            return False
        has_intact_copy = not all(map(self._is_wrong, self.nodes.keys() - {node}))
        return mark.bars_clients(is_primary=True, has_intact_copy=has_intact_copy)

    def _is_wrong(self, node: NodeId) -> bool:
        if (seen := self.nodes.get(node)) is None:
            return False
        # The mark counts before the node has reported it, since its agent may be down.
        mark = self.suspects.get(node)
        is_marked = mark is not None and mark.incarnation == seen.status.incarnation
        return seen.status.is_wrong or (mark is not None and is_marked and mark.is_wrong)

    def has_writes_of(self, epoch: Epoch) -> bool | None:
        """Whether every write acknowledged up to `epoch` is still there. None if not known yet."""
        last = self.recorded_epoch
        # A major upgrade begins a new history, but its epochs have kept all the data.
        bridged = self.upgrade.bridged_epochs(self.first_epoch) if self.upgrade else range(0)
        if epoch < self.first_epoch and not bridged:
            return False
        # Every later epoch must have kept all earlier writes, unless an upgrade bridges it.
        between = (each for each in range(epoch + 1, last) if each not in bridged)
        # An epoch that never opened has no history record, and gets the verdict of the next one.
        # Until the last epoch's record has arrived, a missing verdict does not count as a loss.
        is_pending = last not in self.lossless and last not in bridged
        if not all(self.lossless.get(Epoch(each), is_pending) for each in between):
            return False
        return last <= epoch or last in bridged or self.lossless.get(last)


def listed(view: RouterView, found: RangeResult, *, sent_at_s: float, now_s: float) -> RouterView:
    """The view after a linearizable read of all the cluster's keys, sent at `sent_at_s`."""
    fresh = RouterView(
        revision=found.revision,
        confirmed_at_s=max(view.confirmed_at_s, sent_at_s),
        primary_as_of=found.revision,
        drained_mod=view.drained_mod,
    )
    seen = fresh if view.primary_as_of <= found.revision else _keeping_primary(fresh, view)
    changes = ((item.key, item) for item in found.items)
    return _as_old_as(view, _changed(seen, changes, as_of=found.revision, now_s=now_s))


def followed(view: RouterView, batch: WatchBatch, *, now_s: float) -> RouterView:
    """Apply a watch batch. This does not confirm the view, because a watch can lag."""
    changes = ((change.key, change.after) for change in batch.changes)
    after = _changed(view, changes, as_of=batch.revision, now_s=now_s)
    return replace(after, revision=max(view.revision, batch.revision))


def confirmed(view: RouterView, found: RangeResult, *, sent_at_s: float) -> RouterView:
    """The view after a linearizable read of the primary's key, sent at `sent_at_s`."""
    after = replace(view, confirmed_at_s=max(view.confirmed_at_s, sent_at_s), unreadable=())
    if found.revision < view.primary_as_of:
        return after
    item = found.items[0] if found.items else None
    return _with_primary(after, item, as_of=found.revision)


def with_election_time(view: RouterView, before: RouterView, *, now_s: float) -> RouterView:
    """Set `elected_at_s` to now if the primary has changed, and otherwise keep it."""
    at_s = before.elected_at_s if view.primary == before.primary else now_s
    return view if at_s == view.elected_at_s else replace(view, elected_at_s=at_s)


def with_closing_time(view: RouterView, before: RouterView) -> RouterView:
    """Set `closed_at_s` from the primary's status.

    A primary counts as closed until the switchover is over and it has enabled writes again. It may
    enable them briefly between two attempts to hand over, and after a failed switchover it enables
    them only once the request is gone.
    """
    seen = view.nodes.get(view.primary.node) if view.primary else None
    is_read_only = seen is not None and seen.status.is_read_only
    at_s = NEVER_S
    if seen is not None and is_read_only and view.is_switching:
        at_s = seen.at_s
    elif view.primary == before.primary and (is_read_only or view.is_switching):
        at_s = before.closed_at_s
    return view if at_s == view.closed_at_s else replace(view, closed_at_s=at_s)


def _as_old_as(old: RouterView, fresh: RouterView) -> RouterView:
    """Keep the original arrival times of the records that a reload merely repeats."""
    nodes = {
        node: known
        if (known := old.nodes.get(node)) is not None and known.status == seen.status
        else seen
        for node, seen in fresh.nodes.items()
    }
    is_same_switchover = fresh.switchover_mod == old.switchover_mod
    seen_from = old if is_same_switchover else fresh
    if fresh.upgrade_mod == old.upgrade_mod:
        fresh = replace(fresh, upgrade_seen_at_s=old.upgrade_seen_at_s)
    return replace(fresh, nodes=nodes, switchover_seen_at_s=seen_from.switchover_seen_at_s)


def _keeping_primary(fresh: RouterView, old: RouterView) -> RouterView:
    return replace(
        fresh,
        primary=old.primary,
        primary_mod=old.primary_mod,
        primary_as_of=old.primary_as_of,
    )


def _changed(
    view: RouterView,
    changes: Iterable[tuple[str, KeyValue | None]],
    *,
    as_of: Revision,
    now_s: float,
) -> RouterView:
    """Apply changed records, where None is a deletion. Those that cannot be decoded are listed."""
    view = replace(view, unreadable=())
    nodes = dict(view.nodes)
    seals = dict(view.seals)
    history: dict[Epoch, HistoryRecord] = {}
    unreadable: list[str] = []
    for key, item in changes:
        try:
            if key.startswith(NODES_PREFIX):
                _put_status(nodes, key, item, now_s)
            elif key.startswith(SEALS_PREFIX):
                _put_seal(seals, key, item)
            elif key.startswith(HISTORY_PREFIX):
                if record := _record(HistoryRecord, item):
                    history[record.epoch] = record
            else:
                view = _with_record(view, key, item, as_of=as_of, now_s=now_s)
        except msgspec.ValidationError, msgspec.DecodeError:
            unreadable.append(key)
    if history:
        lossless = dict(view.lossless)
        for epoch, each in history.items():
            lossless[epoch] = each.is_lossless
            # An epoch that never opened has no record, and shares the verdict of the next.
            for unopened in range(epoch - each.unopened_epochs, epoch):
                lossless.setdefault(Epoch(unopened), each.is_lossless)
        view = replace(view, lossless=lossless, history={**view.history, **history})
    return replace(view, nodes=nodes, seals=seals, unreadable=(*view.unreadable, *unreadable))


def _with_record(
    view: RouterView, key: str, item: KeyValue | None, *, as_of: Revision, now_s: float
) -> RouterView:
    if key == PRIMARY_KEY:
        return view if as_of < view.primary_as_of else _with_primary(view, item, as_of=as_of)
    if key == DURABILITY_KEY:
        return replace(view, durability=_record(DurabilityRecord, item))
    if key == EPOCH_KEY:
        return replace(view, epoch=Epoch(0 if item is None else decoded(int, item.value)))
    if key == HANDOVER_KEY:
        return replace(view, handover=_record(Handover, item))
    if key == SWITCHOVER_KEY:
        return _with_switchover(view, item, now_s=now_s)
    if key == UPGRADE_KEY:
        upgrade, mod = _record(UpgradeRecord, item), item.mod if item else Revision(0)
        return replace(view, upgrade=upgrade, upgrade_mod=mod, upgrade_seen_at_s=now_s)
    if key == FIRST_EPOCH_KEY:
        return replace(view, first_epoch=Epoch(_record(int, item) or 0))
    if key.startswith(TASKS_PREFIX):
        task = None if item is None else (decoded(NodeTask, item.value), item.mod)
        return replace(view, tasks=_with(view.tasks, NodeId(key.removeprefix(TASKS_PREFIX)), task))
    return _with_other_record(view, key, item)


def _with_other_record(view: RouterView, key: str, item: KeyValue | None) -> RouterView:
    if key == LEVEL_KEY:
        return replace(view, feature_level=_record(int, item) or FIRST_LEVEL)
    if key.startswith(SUSPECTS_PREFIX):
        node, mark = NodeId(key.removeprefix(SUSPECTS_PREFIX)), _record(SuspectRecord, item)
        return replace(view, suspects=_with(view.suspects, node, mark))
    if key.startswith(SURVEYS_PREFIX):
        survey = _record(Survey, item)
        return replace(view, surveys=_with(view.surveys, key.removeprefix(SURVEYS_PREFIX), survey))
    if key.startswith(APP_ROUTERS_PREFIX):
        name, record = key.removeprefix(APP_ROUTERS_PREFIX), _record(AppRouterRecord, item)
        return replace(view, app_routers=_with(view.app_routers, name, record))
    return view


def _with_switchover(view: RouterView, item: KeyValue | None, *, now_s: float) -> RouterView:
    request = _record(SwitchoverRequest, item)
    view = replace(view, switchover_mod=Revision(0), switchover_target=None)
    view = replace(view, announced_mod=Revision(0), announced_target=None)
    if item is None or request is None:
        return view
    if not request.is_begun:
        return replace(view, announced_mod=item.mod, announced_target=request.target)
    return replace(
        view, switchover_mod=item.mod, switchover_seen_at_s=now_s, switchover_target=request.target
    )


def _with[K, R](known: Mapping[K, R], key: K, value: R | None) -> Mapping[K, R]:
    others = {each: known[each] for each in known if each != key}
    return others if value is None else {**others, key: value}


def _record[R](kind: type[R], item: KeyValue | None) -> R | None:
    return None if item is None else decoded(kind, item.value)


def _with_primary(view: RouterView, item: KeyValue | None, *, as_of: Revision) -> RouterView:
    """Set the primary. An unreadable record counts as none, so no writes are routed."""
    primary = None
    if item is not None:
        try:
            primary = decoded(PrimaryRecord, item.value)
        except msgspec.ValidationError, msgspec.DecodeError:
            view = replace(view, unreadable=(*view.unreadable, PRIMARY_KEY))
    mod = Revision(0) if item is None else item.mod
    return replace(view, primary=primary, primary_mod=mod, primary_as_of=as_of)


def _put_status(nodes: dict[NodeId, Seen], key: str, item: KeyValue | None, now_s: float) -> None:
    node = NodeId(key.removeprefix(NODES_PREFIX))
    if item is None:
        nodes.pop(node, None)
    else:
        nodes[node] = Seen(decoded(NodeStatus, item.value), now_s)


def _put_seal(seals: dict[NodeId, SealNote], key: str, item: KeyValue | None) -> None:
    node = NodeId(key.removeprefix(SEALS_PREFIX))
    if item is None:
        seals.pop(node, None)
    else:
        seals[node] = decoded(SealNote, item.value)
