"""Builds the planner's `View` from store changes, engine observations and elapsed time. No I/O.

`Records` is the agent's copy of the store, and gives the `StoreView`. `ViewBuilder` adds what this
node knows about itself. The planner has no memory and no clock, so both note when each condition
began (`..._since_s`), and the view says how long it has lasted (`..._for_s`).

A node is *fit* while it is a healthy, direct replica of the primary. A copy of the primary is
*futile* if the replica has not stayed healthy after it. An *unexpected* client is one that
acknowledges commits from outside the sync set. A primary is *opening* until the durability record
has its epoch.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace

import msgspec

from primacy.cluster import damage_records
from primacy.cluster.backoff import ActionBackoff
from primacy.cluster.failure_detector import FailureDetector
from primacy.cluster.following import FollowingWatch
from primacy.cluster.members import unexpected_count
from primacy.cluster.policy import BACK_OFF_WINDOW_S
from primacy.cluster.progress import ProgressTracker
from primacy.cluster.retention import GROWING_PREFIXES
from primacy.cluster.upstreams import FailedUpstreams
from primacy.cluster.view import (
    DamageView,
    HostView,
    LeaseView,
    PageView,
    StoreView,
    Transition,
    View,
)
from primacy.coordination.api import Change, KeyValue
from primacy.engines.api import Diverged, Observation, ServerState
from primacy.model import Epoch, NodeId, Revision
from primacy.replication.records import (
    BRANCHES_PREFIX,
    DIVERGED_PREFIX,
    DRAINED_PREFIX,
    DURABILITY_KEY,
    EPOCH_KEY,
    FAILOVER_KEY,
    FORGOTTEN_KEY,
    HANDOVER_KEY,
    HISTORY_PREFIX,
    NODES_PREFIX,
    PAUSE_KEY,
    POLICY_KEY,
    PRIMARY_KEY,
    SEALS_PREFIX,
    STOPPED_KEY,
    SWITCHOVER_KEY,
    TASKS_PREFIX,
    BranchRecord,
    DivergedRecord,
    DurabilityPolicy,
    DurabilityRecord,
    FailoverRequest,
    Forgotten,
    Handover,
    HistoryRecord,
    NodeStatus,
    NodeTask,
    Pause,
    PrimaryRecord,
    SealNote,
    SwitchoverRequest,
    decoded,
)
from primacy.replication.restore import FIRST_EPOCH_KEY, RESTORE_KEY, RestoreRecord
from primacy.replication.upgrade import UPGRADE_KEY, UpgradeRecord
from primacy.runtime.features import LEVEL_KEY

ALARM_SHOWN_S = 600.0
"""How long an unexpected acknowledger stays in the status, since it may come back."""

CURED_AFTER_S = 10.0
"""How long a replica must be healthy for its last copy to count as a success."""

SINGLE_KEYS: dict[str, tuple[str, type]] = {
    EPOCH_KEY: ("epoch", int),
    PRIMARY_KEY: ("primary", PrimaryRecord),
    DURABILITY_KEY: ("durability", DurabilityRecord),
    SWITCHOVER_KEY: ("switchover", SwitchoverRequest),
    HANDOVER_KEY: ("handover", Handover),
    FAILOVER_KEY: ("failover", FailoverRequest),
    PAUSE_KEY: ("pause", Pause),
    POLICY_KEY: ("policy", DurabilityPolicy),
    RESTORE_KEY: ("restore", RestoreRecord),
    FIRST_EPOCH_KEY: ("first_epoch", int),
    UPGRADE_KEY: ("upgrade", UpgradeRecord),
    FORGOTTEN_KEY: ("forgotten", Forgotten),
    STOPPED_KEY: ("stopped_epoch", int),
}
"""The `StoreView` field and the type of each singleton key."""


class Records:
    """This node's copy of the cluster's records, with the times at which they changed."""

    def __init__(self, node: NodeId, now_s: float) -> None:
        self._node = node
        self._single: dict[str, tuple[object, KeyValue]] = {}
        """The decoded value and the stored item of each of the `SINGLE_KEYS` that exists."""
        self._seals: dict[NodeId, tuple[SealNote, Revision]] = {}
        self._nodes: dict[NodeId, NodeStatus] = {}
        self._tasks: dict[NodeId, tuple[NodeTask, Revision]] = {}
        self._branches: dict[Epoch, BranchRecord] = {}
        self._diverged: dict[str, DivergedRecord] = {}
        self._drained: dict[NodeId, int] = {}
        """By node, the revision of the last request for which its router has reported a drain."""
        self._damage = damage_records.DamageRecords(now_s)
        self.history: dict[Epoch, tuple[HistoryRecord, Revision]] = {}
        self.growing: dict[str, KeyValue] = {}
        """The items under `GROWING_PREFIXES`, by key."""
        self.revision = Revision(0)
        self._detector = FailureDetector(now_s)
        self._unfit_since_s: dict[NodeId, float] = {}
        self._vacant_since_s: float | None = now_s
        """Since when there has been no primary, or None while there is one."""
        self._handover_since_s = now_s
        self._switchover_since_s = now_s
        self._durability_since_s = now_s
        self._task_since_s = now_s
        self._upgrade_since_s = now_s
        self._claimed_at_s = -math.inf

    def load(self, items: Iterable[KeyValue], revision: Revision, now_s: float) -> list[str]:
        """Replace the copy with a listing taken at `revision`. Return the unreadable keys."""
        listed = {item.key: item for item in items}
        gone = [key for key in self._single if key not in listed]
        gone += [f"{SEALS_PREFIX}{node}" for node in self._seals]
        gone += [f"{NODES_PREFIX}{node}" for node in self._nodes]
        gone += [f"{TASKS_PREFIX}{node}" for node in self._tasks]
        gone += self.growing.keys()
        gone += self._damage.keys()
        missing = [Change(key, None) for key in gone if key not in listed]
        changes = [*missing, *(Change(key, item) for key, item in listed.items())]
        unreadable = self.apply(changes, revision, now_s)
        self._claimed_at_s = -math.inf  # A listing does not say when the epoch was claimed.
        return unreadable

    def apply(self, changes: Iterable[Change], revision: Revision, now_s: float) -> list[str]:
        """Apply changes, and return the keys that cannot be decoded, such as a newer release's.

        Those keep their old value and revision, so a transaction based on them fails.
        """
        unreadable: list[str] = []
        for change in changes:
            self._detector.arrived(now_s)  # A store that cannot commit still sends empty batches.
            try:
                self._apply_one(change, now_s)
                if change.key.startswith(GROWING_PREFIXES):
                    _put(self.growing, change.key, change.after, lambda item: item)
            except msgspec.DecodeError:  # This includes `ValidationError`.
                unreadable.append(change.key)
        self.revision = max(self.revision, revision)
        self._note_fitness(now_s)
        return unreadable

    def _apply_one(self, change: Change, now_s: float) -> None:  # noqa: C901 - one case per key.
        key = change.key
        after = change.after
        if key in SINGLE_KEYS:
            self._apply_single(key, after, now_s)
            if key == EPOCH_KEY:
                self._claimed_at_s = now_s
        elif key.startswith(SEALS_PREFIX):
            _put(self._seals, NodeId(key[len(SEALS_PREFIX) :]), after, _seal_with_mod)
        elif key.startswith(TASKS_PREFIX):
            node = NodeId(key[len(TASKS_PREFIX) :])
            _put(self._tasks, node, after, lambda kv: (decoded(NodeTask, kv.value), kv.mod))
            if node == self._node:
                self._task_since_s = now_s
        elif key.startswith(DRAINED_PREFIX):
            node = NodeId(key[len(DRAINED_PREFIX) :])
            _put(self._drained, node, after, lambda kv: decoded(int, kv.value))
            # A router's report on idle sessions restarts the timer of a switchover that waits.
            request = self._record(SWITCHOVER_KEY)
            if isinstance(request, SwitchoverRequest) and not request.is_begun:
                self._switchover_since_s = now_s
        elif key.startswith(NODES_PREFIX):
            node = NodeId(key[len(NODES_PREFIX) :])
            known = self._nodes.get(node)
            _put(self._nodes, node, after, lambda kv: decoded(NodeStatus, kv.value))
            self._note_arrival(node, known, now_s)
        elif key.startswith(BRANCHES_PREFIX):
            epoch = Epoch(int(key[len(BRANCHES_PREFIX) :]))
            _put(self._branches, epoch, after, lambda kv: decoded(BranchRecord, kv.value))
        elif key.startswith(DIVERGED_PREFIX):
            ident = key[len(DIVERGED_PREFIX) :]
            _put(self._diverged, ident, after, lambda kv: decoded(DivergedRecord, kv.value))
        elif key.startswith(damage_records.PREFIXES):
            self._damage.apply(key, after, now_s)
        elif key.startswith(HISTORY_PREFIX):
            epoch = Epoch(int(key[len(HISTORY_PREFIX) :]))
            _put(self.history, epoch, after, lambda kv: (decoded(HistoryRecord, kv.value), kv.mod))

    def _apply_single(self, key: str, after: KeyValue | None, now_s: float) -> None:
        if after is None:
            self._single.pop(key, None)
        else:
            kind = SINGLE_KEYS[key][1]
            self._single[key] = (msgspec.msgpack.decode(after.value, type=kind), after)
        if key == PRIMARY_KEY:
            if after is not None:
                self._vacant_since_s = None
            elif self._vacant_since_s is None:
                self._vacant_since_s = now_s
            self._unfit_since_s = {}
        if key == HANDOVER_KEY:
            self._handover_since_s = now_s
        if key == SWITCHOVER_KEY:
            self._switchover_since_s = now_s
        if key == UPGRADE_KEY:
            self._upgrade_since_s = now_s
        if key == DURABILITY_KEY:
            self._durability_since_s = now_s

    def _note_arrival(self, node: NodeId, known: NodeStatus | None, now_s: float) -> None:
        status = self._nodes.get(node)
        if status is None:
            self._detector.forget(node)
        elif status != known:  # A reload repeats old statuses, which prove nothing.
            self._detector.hear(node, now_s)

    def _note_fitness(self, now_s: float) -> None:
        """Track since when each node has not been a healthy, direct replica of the primary."""
        record = self._record(PRIMARY_KEY)
        epoch = record.epoch if isinstance(record, PrimaryRecord) else Epoch(0)
        upstream = record.node if isinstance(record, PrimaryRecord) else None
        for node, status in self._nodes.items():
            is_fit = (
                status.is_healthy_replica
                and status.following_epoch == epoch
                and status.upstream == upstream
            )
            if is_fit:
                self._unfit_since_s.pop(node, None)
            else:
                self._unfit_since_s.setdefault(node, now_s)

    def _record(self, key: str) -> object | None:
        held = self._single.get(key)
        return held[0] if held else None

    @property
    def has_primary(self) -> bool:
        return PRIMARY_KEY in self._single

    def view(self, now_s: float, wall_s: float) -> StoreView:
        primary = self._single.get(PRIMARY_KEY)
        counter = self._single.get(EPOCH_KEY)
        switchover = self._single.get(SWITCHOVER_KEY)
        store = StoreView(
            **self._singleton_fields(),  # type: ignore[arg-type]  # SINGLE_KEYS has the types.
            revision=self.revision,
            epoch_version=counter[1].version if counter else 0,
            primary_lease=primary[1].lease if primary else 0,
            switchover_lease=switchover[1].lease if switchover else 0,
            vacant_for_s=0.0 if self._vacant_since_s is None else now_s - self._vacant_since_s,
            seals={node: note for node, (note, _) in self._seals.items()},
            seal_mods={node: mod for node, (_, mod) in self._seals.items()},
            nodes=dict(self._nodes),
            silent_for_s=self._detector.silent_for_s(now_s),
            suspicion=self._detector.phis(now_s),
            unfit_for_s={node: now_s - at_s for node, at_s in self._unfit_since_s.items()},
            branches=self._current_branches(),
            diverged=dict(self._diverged),
            tasks={node: task for node, (task, _) in self._tasks.items()},
            task_mods={node: mod for node, (_, mod) in self._tasks.items()},
            task_for_s=now_s - self._task_since_s,
            drained=dict(self._drained),
            handover_for_s=now_s - self._handover_since_s,
            switchover_for_s=now_s - self._switchover_since_s,
            durability_for_s=now_s - self._durability_since_s,
            upgrade_for_s=now_s - self._upgrade_since_s,
            claimed_for_s=now_s - self._claimed_at_s,
            recent_failover_count=self._recent_failovers(wall_s),
        )
        return self._damage.added_to(store, now_s)

    def _current_branches(self) -> dict[Epoch, BranchRecord]:
        """Leave out the epochs of histories that a restore in place has discarded."""
        first = self._record(FIRST_EPOCH_KEY)
        if not isinstance(first, int):
            return dict(self._branches)
        return {epoch: each for epoch, each in self._branches.items() if epoch >= first}

    def _singleton_fields(self) -> dict[str, object]:
        """Return the `StoreView` fields for the singleton keys: each record and its revision."""
        fields: dict[str, object] = {}
        for key, (record, item) in self._single.items():
            name = SINGLE_KEYS[key][0]
            fields[name] = record
            if key not in (PAUSE_KEY, FIRST_EPOCH_KEY, LEVEL_KEY, STOPPED_KEY):
                fields[f"{name}_mod"] = item.mod
        return fields

    def _recent_failovers(self, wall_s: float) -> int:
        """Count recent automatic failovers, ignoring any that a wrong clock dated far ahead."""
        return sum(
            1
            for record, _ in self.history.values()
            if record.kind in ("failover", "restart")
            and not record.accepted_loss
            and abs(wall_s - record.wall_s) < BACK_OFF_WINDOW_S
        )


class ViewBuilder:
    """Tracks this node's latest engine observation and how long each condition has lasted."""

    def __init__(
        self,
        node: NodeId,
        now_s: float,
        *,
        agent: str = "",
        read_host: Callable[[], HostView] = HostView,
    ) -> None:
        """`agent` identifies this agent process."""
        self._read_host = read_host
        self.progress = ProgressTracker(now_s)
        self._node = node
        self._agent = agent
        self.engine = Observation(state=ServerState.ABSENT)
        self.data_epoch = self.copied_epoch = Epoch(0)
        """The epoch last seen in the present data, and that from which it was cloned after a
        restore in place. Each is 0 if there is none."""
        self._state_since_s = now_s
        self._error_since_s: float | None = None
        self._blocked_since_s: float | None = None
        self.diverged: dict[Epoch, Diverged] = {}
        self.transition: Transition | None = None
        """The change of the durability record that this primary has begun, if any."""
        self._opening_since_s: float | None = None
        self._row_since_s: float | None = None
        """Since when this opening primary has had its epoch row recorded."""
        self._following = FollowingWatch()
        self._unexpected_since_s: float | None = None
        self._cut_at_s: dict[str, float] = {}
        self.locked_out: set[str] = set()
        """The unexpected clients that the primary has reported and this server has locked out."""
        self._failed_upstreams = FailedUpstreams()
        self._futile_copies = 0
        self._copied_at_s: float | None = None
        self._futile_span_s = 0.0
        """The time from the first futile copy to the last."""
        self._healthy_since_s: float | None = None
        self.damage = DamageView(is_restarted=True)

    def note_copy(self, now_s: float) -> None:
        """Count a finished clone as futile until the replica has stayed healthy for a while."""
        since_last_s = _age_s(self._copied_at_s, now_s)
        self._futile_span_s = self._futile_span_s + since_last_s if self._futile_copies else 0.0
        self._futile_copies += 1
        self._copied_at_s = now_s
        self._healthy_since_s = None

    def note_cut(self, clients: Iterable[str], now_s: float) -> None:
        """Record that `clients` were disconnected for acknowledging from outside the sync set."""
        self._cut_at_s.update(dict.fromkeys(clients, now_s))

    def observe(self, observation: Observation, now_s: float) -> None:
        """Take a new observation of the database, and update since when each condition has held."""
        if observation.state is not self.engine.state:
            self._state_since_s = now_s
        self._error_since_s = _since(self._error_since_s, observation.replication.error, now_s)
        previous = self.engine  # If the position has advanced, a commit was acknowledged.
        if (has_moved := observation.sending.has_released(previous.sending)) is None:
            has_moved = observation.received != previous.received
        is_blocked = observation.sending.waiting_commits > 0 and not has_moved
        self._blocked_since_s = _since(self._blocked_since_s, is_blocked, now_s)
        is_healthy = observation.replication.is_receiving and observation.replication.error is None
        self._healthy_since_s = _since(self._healthy_since_s, is_healthy, now_s)
        if _age_s(self._healthy_since_s, now_s) >= CURED_AFTER_S:
            self._futile_copies = 0
        self._failed_upstreams.observe(observation.replication, now_s)
        if observation.incarnation != previous.incarnation:
            self.data_epoch = self.copied_epoch = Epoch(0)
        self.data_epoch = observation.received.epoch or self.data_epoch
        self._observe_soundness(observation)
        if self._read_host().disk.is_full:
            observation = replace(observation, is_disk_full=True)
        self.engine = observation

    def _observe_soundness(self, seen: Observation) -> None:
        """Update the facts in `damage` that follow from an observation.

        `is_restarted` holds from the server's start until it replicates or accepts writes. A
        *mismatch* is a log record that does not fit this node's rows, and `mismatch_by` is the end
        of the log when that was found.
        """
        damage, previous = self.damage, self.engine
        is_serving = seen.replication.is_receiving or not seen.is_read_only
        is_down = seen.state not in (ServerState.RUNNING, ServerState.HUNG)
        is_restarted = is_down or (damage.is_restarted and not is_serving)
        if is_restarted != damage.is_restarted:
            self.damage = replace(damage, is_restarted=is_restarted)
        is_new = seen.replication.mismatch != previous.replication.mismatch
        if is_new or (seen.replication.mismatch and seen.state is not previous.state):
            self.damage = replace(self.damage, mismatch_by=seen.received)
        if _cannot_apply(seen, previous):
            self.damage = self.damage.with_unapplied(seen.applied, seen.received)

    def view(  # noqa: PLR0913 - one argument per input.
        self,
        store: StoreView,
        now_s: float,
        *,
        lease: LeaseView | None,
        page: PageView,
        is_store_current: bool,
        wall_s: float,
        failing: Mapping[str, ActionBackoff],
    ) -> View:
        """Return the planner's view, after updating the conditions that depend on the store.

        `failing` has the actions whose last attempts failed, by name.
        """
        if self.transition is not None and self.transition.base_mod != store.durability_mod:
            self.transition = None  # The record has changed, by this swap or another write.
        if store.primary is not None:
            primary_status = store.nodes.get(store.primary.node)
            self.locked_out &= set(primary_status.unexpected_clients if primary_status else ())
        opening_s = self._opening_for_s(store, now_s)
        has_row = self._opening_since_s is not None and store.epoch in store.branches
        self._row_since_s = _since(self._row_since_s, has_row, now_s)
        is_primary = store.primary is not None and store.primary.node == self._node
        surplus = is_primary and unexpected_count(self.engine.sending, store, is_strict=True)
        self._unexpected_since_s = _since(self._unexpected_since_s, surplus, now_s)
        blocked_s = _age_s(self._blocked_since_s, now_s)
        return View(
            node=self._node,
            store=store,
            engine=self.engine,
            is_store_current=is_store_current,
            lease=lease,
            page=page,
            transition=self.transition,
            diverged=dict(self.diverged),
            data_epoch=self.data_epoch,
            copied_epoch=self.copied_epoch,
            state_for_s=now_s - self._state_since_s,
            futile_copies=self._futile_copies,
            futile_span_s=self._futile_span_s,
            copied_for_s=_age_s(self._copied_at_s, now_s),
            error_for_s=_age_s(self._error_since_s, now_s),
            blocked_for_s=max(blocked_s, opening_s),
            waited_for_row_s=_age_s(self._row_since_s, now_s),
            missed_s=self._following.missed_s(store, self.engine, now_s),
            unexpected_for_s=_age_s(self._unexpected_since_s, now_s),
            unexpected_clients=tuple(
                client
                for client, at_s in sorted(self._cut_at_s.items())
                if now_s - at_s < ALARM_SHOWN_S
            ),
            passed_over=self._failed_upstreams.passed_over(store.nodes, now_s),
            lacking_log=self._failed_upstreams.lacking_log(store.primary, now_s),
            locked_out=frozenset(self.locked_out),
            damage=self.damage,
            host=self._read_host(),
            progress=self.progress.view(store, self.engine, now_s),
            wall_s=wall_s,
            agent=self._agent,
            failures={name: each.count for name, each in failing.items()},
            why_failed={name: each.why for name, each in failing.items()},
        )

    def _opening_for_s(self, store: StoreView, now_s: float) -> float:
        """Return how long this node's promotion has been in progress, with writes blocked."""
        record = store.primary
        is_opening = (
            record is not None
            and record.node == self._node
            and (store.durability is None or store.durability.epoch < record.epoch)
        )
        if not is_opening:
            self._opening_since_s = None
            return 0.0
        if self._opening_since_s is None:
            self._opening_since_s = now_s
        return now_s - self._opening_since_s


def _since(known_s: float | None, condition: object, now_s: float) -> float | None:
    """Return when `condition` became true, given the previous result, or None if it is false."""
    if not condition:
        return None
    return now_s if known_s is None else known_s


def _age_s(since_s: float | None, now_s: float) -> float:
    return 0.0 if since_s is None else now_s - since_s


def _seal_with_mod(item: KeyValue) -> tuple[SealNote, Revision]:
    return decoded(SealNote, item.value), item.mod


def _put[K, V](
    held: dict[K, V], key: K, after: KeyValue | None, decode: Callable[[KeyValue], V]
) -> None:
    """Store the decoded item under `key`, or remove the key if `after` is None."""
    if after is None:
        held.pop(key, None)
    else:
        held[key] = decode(after)


def _cannot_apply(seen: Observation, previous: Observation) -> bool:
    """Whether an error holds the replica before a record that it has received."""
    now, before = seen.replication, previous.replication
    is_explained = now.is_purged or (now.is_diverged and not now.mismatch) or seen.is_disk_full
    is_still = now.error == before.error and seen.applied == previous.applied and not now.delay_s
    return now.error is not None and not is_explained and (is_still or not now.is_applying)
