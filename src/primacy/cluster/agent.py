"""The agent's main loop: observe the store and the database, plan one action, and execute it.

    store watch --+                     +--> engine, guard
    database -----+--> View --> plan() -+
    lease --------+                     +--> one store transaction

A running action is cancelled when the epoch, the primary record or this node's lease changes. The
loop wakes on events; only the database is polled.

`Records` is the agent's copy of the cluster's records. The `ViewBuilder` combines it with the last
observation of the database (`_builder.engine`). The `Executor` performs actions, the `Publisher`
writes this node's status and decisions to the store, and the `Pruner` deletes old records. A
`Plan`, here called a `step`, is one action or a wait, with its reason. The agent is *idle* while
the database gets no writes, and then polls less often.
"""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from primacy.clock import Clock
from primacy.cluster import idleness
from primacy.cluster.action_titles import verb_of
from primacy.cluster.actions import (
    Action,
    AnyAction,
    BeginHandover,
    Clone,
    Convert,
    Drain,
    EndTask,
    Follow,
    GiveUp,
    OfferHandover,
    Plan,
    Reseed,
    RestartAgent,
    Rewind,
    Salvage,
    Start,
    Swap,
    SwitchPrograms,
    wait,
)
from primacy.cluster.backoff import NOT_FAILING, RETRY_AFTER_S, ActionBackoff
from primacy.cluster.executor import Executor
from primacy.cluster.failure_detector import MEAN_INTERVAL_MIN_S
from primacy.cluster.members import may_acknowledge_early
from primacy.cluster.planner.plan import plan
from primacy.cluster.planner.plan_drain import departures_left_s
from primacy.cluster.planner.plan_step_down import write_failure
from primacy.cluster.policy import Policy
from primacy.cluster.primary_lease import PrimaryLease
from primacy.cluster.pruner import Pruner
from primacy.cluster.publisher import Activity, Publisher
from primacy.cluster.roles import RoleSeen, role_of
from primacy.cluster.snapshot import AgentSnapshot
from primacy.cluster.stalls import StoreStalls
from primacy.cluster.surveyor import Surveyor
from primacy.cluster.upgrade import live_attempt
from primacy.cluster.view import HostView, PageView, View
from primacy.cluster.view_builder import Records, ViewBuilder
from primacy.codes import ReasonCode
from primacy.coordination.api import Store
from primacy.coordination.pagination import read_all
from primacy.engines.api import COPIED, Engine
from primacy.engines.safeguards import ReadsSafeguards
from primacy.errors import Compacted, PrimacyError
from primacy.model import NodeId, Revision
from primacy.replication.records import HANDOVER_KEY, PREFIX, PRIMARY_KEY, SWITCHOVER_KEY
from primacy.replication.suspicion import REACHED_PREFIX
from primacy.runtime.tasks import watched
from primacy.telemetry import Event, Sink

OBSERVE_EVERY_S = 0.2
"""The normal interval for polling the database. It is also polled after each action."""

OBSERVE_SOON_S = 0.02
"""The polling interval while a promotion, switchover or sync set change is in progress.

It does not apply during an action, which the polls would only delay.
"""

FAST_POLLING_MAX_S = 10.0
"""How long fast polling lasts. After this, saving milliseconds no longer matters."""

INTERRUPTIBLE = (Clone, Convert, Drain, Follow, Rewind, Salvage)
"""Long actions that become pointless when the primary changes.

All others need no other node, have a time limit, or must not be left half done.
"""

LOOK_AGAIN_MIN_S = 0.005
"""The minimum wait, so that a rounding error cannot cause a busy loop."""

HEARTBEAT_EVERY_S = 1.0
"""How often a writable primary writes a heartbeat row."""

COSTLY_COPY_S = 60.0
"""A clone that fails after this long has burdened its donor, so its retry waits longer."""

SEEN_WITHIN_S = 1.0
"""How long to wait for the watch to deliver this node's own write before continuing."""


class Agent:
    """Runs one node of a cluster until cancelled.

    Cancellation leaves the database running, and the guard still enforces its deadline.
    """

    def __init__(  # noqa: PLR0913 - one argument per dependency.
        self,
        *,
        node: NodeId,
        store: Store,
        engine: Engine,
        lease: PrimaryLease,
        policy: Policy,
        clock: Clock,
        read_page: Callable[[], PageView],
        events: Sink,
        show: Callable[[AgentSnapshot], None] | None = None,
        on_role: Callable[[RoleSeen], None] | None = None,
        instance: str = "",
        restart: Callable[[], None] | None = None,
        may_idle: bool = False,
        restore_dir: Path = Path(),
        read_host: Callable[[], HostView] = HostView,
    ) -> None:
        """Create the agent.

        `show` receives a snapshot after each poll of the database. Once the records are loaded,
        `on_role` receives the role with every plan, and must not block. `instance` identifies this
        process, and `restart` restarts it. A restore in place puts its data in `restore_dir`.
        With `may_idle`, a database without writes is polled less often (see `idleness.py`).
        """
        self._node = node
        self._store = store
        self._engine = engine
        self._lease = lease
        self._policy = policy
        self._clock = clock
        self._read_page = read_page
        self._events = events
        self._show = show
        self._on_role = on_role
        self._records = Records(node, clock.now_s())
        self._builder = ViewBuilder(node, clock.now_s(), agent=instance, read_host=read_host)
        self._executor = Executor(
            store=store,
            engine=engine,
            lease=lease,
            clock=clock,
            policy=policy,
            builder=self._builder,
            records=self._records,
            events=events,
            wait_for_revision=self._wait_for_revision,
            restart=restart,
            restore_dir=restore_dir,
        )
        self._stalls = StoreStalls(policy.lease_ttl_s)
        self._publisher = Publisher(
            node=node, store=store, clock=clock, events=events, stalls=self._stalls
        )
        self._pruner = Pruner(store, self._records, clock, events)
        self._surveyor = Surveyor(node, store, engine, self._observe_once)
        self._wake = asyncio.Event()
        """Set to make the planner run again."""
        self._poll_now = asyncio.Event()
        """Set to have the database polled without waiting for the interval."""
        self._poll_lock = asyncio.Lock()
        self._records_changed = asyncio.Event()
        self._may_idle = may_idle and policy.lease_ttl_s >= idleness.LEASE_MIN_S
        self._idleness = idleness.Idleness(clock.now_s())
        self._is_loaded = False
        self._confirmed_at_s = self._observed_at_s = clock.now_s()
        """When the store last confirmed a read, and when the database was last polled."""
        self._reason = self._code = ""
        """The reason for the current decision, and its code."""
        self._activity = Activity()
        """The record revisions on which the current action is based, which the status reports."""
        self._is_polling_fast = self._is_acting = False
        self._fast_since_s: float | None = None
        self._failures: dict[str, ActionBackoff] = {}
        """Consecutive failures by kind of action, since the epoch or primary last changed."""
        self._last_premise: tuple[object, ...] = ()
        """The result of `_premise` for the last plan. When it changes, most failures are reset."""

    @property
    def engine(self) -> Engine:
        return self._engine

    async def run(self) -> None:
        """Run until cancelled. Raises only permanent errors (`Rejected`, `InvariantBroken`)."""
        await self._engine.attach()
        await self._observe_once()  # Otherwise the first plan would assume there is no data.
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._watch(), name="agent-watch")
            tasks.create_task(self._confirm_contact(), name="agent-confirm")
            tasks.create_task(self._observe(), name="agent-observe")
            if isinstance(self._engine, ReadsSafeguards):
                tasks.create_task(self._watch_safeguards(self._engine), name="agent-safeguards")
            tasks.create_task(
                self._surveyor.run(lambda: self._builder.engine.local_objects), name="agent-survey"
            )
            tasks.create_task(self._watch_exit(), name="agent-exit")
            tasks.create_task(self._write_heartbeats(), name="agent-heartbeat")
            tasks.create_task(self._lease.run(self._wake.set), name="agent-lease")
            tasks.create_task(
                self._publisher.run(
                    self._status_view, lambda: self._is_polling_fast, lambda: self._idleness.is_idle
                ),
                name="agent-publish",
            )
            tasks.create_task(self._plan_and_act(), name="agent-think")
            tasks.create_task(self._pruner.run(lambda: (self._view(), self._policy)), name="prune")

    def set_policy(self, policy: Policy) -> None:
        """Plan with another node list from now on."""
        self._policy = self._executor.damage.policy = policy
        self._wake.set()

    # ---- observe

    async def _watch(self) -> None:
        """Watch the cluster's records, reloading them if missed changes were compacted."""
        while True:
            try:
                listing = await read_all(self._store, PREFIX)
                unreadable = self._records.load(
                    listing.items, listing.revision, self._clock.now_s()
                )
                self._log_unreadable(unreadable)
                self._is_loaded = True
                self._pruner.note_changes(self._records.growing, self._policy)
                self._wake.set()
                await self._follow_changes(Revision(listing.revision + 1))
            except Compacted as gap:
                self._events(Event("watch-compacted", {"reason": gap.what}))
            except PrimacyError as error:
                self._events(Event("watch-broken", {"reason": error.what}))
                await self._clock.sleep(RETRY_AFTER_S)

    async def _follow_changes(self, from_revision: Revision) -> None:
        """Apply each change in the store to the records, and wake the tasks that it concerns."""
        own_keys = (f"{PREFIX}nodes/{self._node}", f"{REACHED_PREFIX}{self._node}")
        async with self._store.watch(
            PREFIX, is_prefix=True, from_revision=from_revision
        ) as batches:
            async for batch in batches:
                had_primary = self._records.has_primary
                now_s = self._clock.now_s()
                self._log_unreadable(self._records.apply(batch.changes, batch.revision, now_s))
                self._records_changed.set()
                if batch.changes:
                    self._stalls.note_change(now_s)
                if any(change.key not in own_keys for change in batch.changes):
                    self._wake.set()
                updates = {change.key: change.after for change in batch.changes}
                self._pruner.note_changes(updates, self._policy)
                self._surveyor.note_changes(updates)
                # The primary record is gone. Time the failover from the last heartbeat.
                if had_primary and PRIMARY_KEY in updates and updates[PRIMARY_KEY] is None:
                    unobserved_s = now_s - self._observed_at_s
                    age_s = self._builder.engine.heartbeat_age_s + unobserved_s
                    self._executor.steps.restart(age_s)
                if SWITCHOVER_KEY in updates or HANDOVER_KEY in updates or PRIMARY_KEY in updates:
                    self._idleness.interrupt(now_s)
                    self._poll_now.set()
                upstream = self._builder.engine.replication.upstream
                # An idle replica polls its database whenever its upstream has reported.
                if f"{PREFIX}nodes/{upstream}" in updates:
                    self._idleness.upstream_reported_at_s = now_s
                    if self._idleness.is_idle:
                        self._poll_now.set()

    def _log_unreadable(self, keys: list[str]) -> None:
        for key in keys:
            self._events(Event("record-unread", {"key": key}))

    async def _wait_for_revision(self, revision: Revision) -> None:
        """Wait up to `SEEN_WITHIN_S` for the watch to reach `revision`."""
        try:
            async with asyncio.timeout(SEEN_WITHIN_S):
                while self._records.revision < revision:
                    self._records_changed.clear()
                    await self._records_changed.wait()
        except TimeoutError:
            self._events(Event("watch-late", {"revision": revision}))

    async def _confirm_contact(self) -> None:
        """Periodically confirm contact with the store through a linearizable read."""
        while True:
            asked_at_s = self._clock.now_s()
            is_recent = asked_at_s - self._publisher.confirmed_at_s < MEAN_INTERVAL_MIN_S
            try:
                if not (self._idleness.is_idle and is_recent):  # A committed write proves as much.
                    await self._store.range(PRIMARY_KEY)
                    self._confirmed_at_s = asked_at_s
            except PrimacyError as error:
                self._events(Event("store-unconfirmed", {"reason": error.what}))
            self._give_up_if_stuck()
            await self._clock.sleep(self._policy.lease_ttl_s / 4)

    def _give_up_if_stuck(self) -> None:
        """Let the lease expire if a failed disk blocks an action, and with it the planner."""
        # `claimed_epoch` is set while the lease is that of a primary.
        if self._is_acting and self._lease.claimed_epoch:
            view = self._view()
            if reason := write_failure(view, self._policy.under(view.store.policy)):
                self._lease.give_up(self._lease.claimed_epoch, reason)

    async def _observe(self) -> None:
        """Poll the database at the fast, normal or idle interval, or sooner on request."""
        while True:
            is_recent = self._clock.now_s() - self._observed_at_s < OBSERVE_EVERY_S
            # During an action, keep to the normal interval, since polls would only delay it.
            if not (self._is_acting and self._is_polling_fast and is_recent):
                await self._observe_once()
            every_s = OBSERVE_SOON_S if self._is_polling_fast else OBSERVE_EVERY_S
            if self._idleness.is_idle and not self._is_polling_fast:
                idle_s = self._idleness.interval_s(self._builder.engine, self._clock.now_s())
                every_s = max(every_s, idle_s)
            try:
                async with asyncio.timeout(every_s):
                    await self._poll_now.wait()
            except TimeoutError:
                continue
            finally:
                self._poll_now.clear()

    async def _observe_once(self) -> None:
        """Poll the database, note any crash loop, and wake the planner if something has changed."""
        async with self._poll_lock:  # Concurrent polls would only queue behind each other.
            before, asked_at_s = self._builder.engine, self._clock.now_s()
            observation = await self._engine.observe()
            self._observed_at_s = self._clock.now_s()
            self._builder.observe(observation, self._observed_at_s)
            if (crash_loop := self._builder.progress.observe(observation, asked_at_s)) is not None:
                self._failures[Start.__name__] = crash_loop
        if self._may_idle:
            unit = self._engine.capabilities.position_unit
            self._idleness.observe(before, observation, self._clock.now_s(), unit)
        if self._executor.damage.poll() or self._builder.engine != before:
            self._wake.set()
            self._publisher.wake()
        if self._show is not None:
            self._show(self._snapshot())

    async def _watch_safeguards(self, engine: ReadsSafeguards) -> None:
        """While idle, read the safeguards at the normal interval, and poll when they change."""
        before = None
        while True:
            await self._clock.sleep(OBSERVE_EVERY_S)
            if not self._idleness.is_idle:
                before = None
                continue
            try:
                current = await engine.safeguards()
            except PrimacyError:
                current = None
            # The first reading has nothing to be compared with, so a poll vouches for it.
            if current is None or current != before:
                self._poll_now.set()
            if current is None or before not in (None, current):
                self._idleness.interrupt(self._clock.now_s())
            before = current

    async def _watch_exit(self) -> None:
        """Poll immediately when the database or its guard exits."""
        while True:
            guardian = self._engine.guardian
            if guardian is None:
                await self._clock.sleep(RETRY_AFTER_S)
                continue
            await guardian.exited.wait()
            self._events(Event("database-exited", {"node": self._node}))
            await self._observe_once()
            self._wake.set()
            await self._clock.sleep(RETRY_AFTER_S)

    async def _write_heartbeats(self) -> None:
        """Write numbered heartbeats, which measure lag without comparing clocks.

        A heartbeat waits for acknowledgements like any other commit.
        """
        while True:
            await self._clock.sleep(HEARTBEAT_EVERY_S)
            if self._read_page().state != "open" or self._builder.engine.is_read_only:
                continue
            try:
                await self._engine.beat()
                self._builder.progress.note_heartbeat("", self._clock.now_s())
                if self._idleness.is_idle:
                    self._poll_now.set()
            except PrimacyError as error:
                self._builder.progress.note_heartbeat(error.what, self._clock.now_s())
                self._events(Event("heartbeat-failed", {"reason": error.what}))

    # ---- plan

    def _view(self) -> View:
        now_s = self._clock.now_s()
        store = self._records.view(now_s, self._clock.wall_s())
        age_s = now_s - max(self._confirmed_at_s, self._publisher.confirmed_at_s)
        view = self._builder.view(
            store,
            now_s,
            lease=self._lease.view(store),
            page=self._read_page(),
            is_store_current=self._is_loaded and age_s <= self._policy.lease_ttl_s,
            wall_s=self._clock.wall_s(),
            failing=self._failures,
        )
        # Time in which the whole store stood still does not count as a fault of one node.
        return self._stalls.discounted(view, now_s)

    def _snapshot(self) -> AgentSnapshot:
        return AgentSnapshot(
            view=self._view(),
            history=tuple(record for record, _ in self._records.history.values()),
            doing=self._executor.progress or self._reason,
            at_s=self._clock.now_s(),
        )

    def _status_view(self) -> tuple[View, Activity]:
        doing = self._executor.progress or self._reason
        # A primary must not take commits that wait for this node's restart for a deadlock.
        donor = None if doing == COPIED.label else self._activity.donor
        return self._view(), replace(self._activity, doing=doing, code=self._code, donor=donor)

    async def _plan_and_act(self) -> None:
        while True:
            self._wake.clear()
            view = self._view()
            planned = plan(view, self._policy)
            self._executor.damage.clear_repeated_finding(view)
            self._executor.damage.check_if_dismissed(view)
            self._executor.damage.check_if_doubted(view)
            self._executor.damage.bar_clients(view)
            if (premise := _premise(view)) != self._last_premise:
                self._last_premise = premise
                # Failed actions may succeed with a new primary, but `Start` does not depend on it.
                kept_names = {Start.__name__} & self._failures.keys()
                self._failures = {name: self._failures[name] for name in kept_names}
            self._activity = Activity(
                durability=view.store.durability_mod,
                policy=view.store.policy_mod,
                donor=planned.donor,
                may_acknowledge=may_acknowledge_early(view),
            )
            step = self._with_backoff(planned)
            self._record_decision(step, view)
            if self._on_role is not None and self._is_loaded:  # The role is unknown until then.
                self._on_role(role_of(view))
            self._is_acting = step.action is not None
            if step.action is None:
                await self._wait(step)
            else:
                await self._act(step, view)

    def _record_decision(self, step: Plan, view: View) -> None:
        """Adjust the polling rate, and publish the decision if its reason has changed."""
        was_fast = self._is_polling_fast
        self._is_polling_fast = self._needs_fast_polling(view)
        is_new = (step.reason, step.code or "") != (self._reason, self._code)
        # Poll at once only after a change. Otherwise each poll would trigger another.
        if self._is_polling_fast and (is_new or not was_fast):
            self._poll_now.set()
        if not is_new:
            return
        self._reason, self._code = step.reason, step.code or ""
        if self._idleness.is_idle:
            self._poll_now.set()
        self._idleness.interrupt(self._clock.now_s())
        action = type(step.action).__name__ if step.action else "Wait"
        code_field = {"code": step.code} if step.code else {}
        self._events(Event("decided", {"action": action, "reason": step.reason, **code_field}))
        steps_s = dict(self._executor.steps.actions_s)
        is_retry = action in self._failures
        self._publisher.decide(
            action, step.reason, view, steps_s, code=self._code, is_retry=is_retry
        )

    def _needs_fast_polling(self, view: View) -> bool:
        """Whether to poll quickly, because a promotion or transition is waiting on the result."""
        store = view.store
        is_opening = store.primary is not None and (
            store.durability is None or store.durability.epoch < store.primary.epoch
        )
        is_changing = store.handover is not None or view.transition is not None
        # Idle sessions can take many seconds to leave, and the polls would slow them down.
        is_switching = store.switchover is not None and not departures_left_s(store)
        is_waited_for = is_opening or is_changing or is_switching
        if not is_waited_for:
            self._fast_since_s = None
            return False
        if self._fast_since_s is None:
            self._fast_since_s = self._clock.now_s()
        return self._clock.now_s() - self._fast_since_s < FAST_POLLING_MAX_S

    async def _wait(self, step: Plan) -> None:
        look_again_s = step.look_again_s
        if look_again_s is not None:
            look_again_s = max(look_again_s, LOOK_AGAIN_MIN_S)
        try:
            async with asyncio.timeout(look_again_s):
                await self._wake.wait()
        except TimeoutError:
            return

    # ---- perform

    async def _act(self, step: Plan, view: View) -> None:
        """Perform the action, cancelling an interruptible one if the epoch or primary changes."""
        if step.action is None:
            return
        began_s = self._clock.now_s()
        try:
            if isinstance(step.action, Start) and view.is_primary:
                await self._start_or_step_down(step.action, view)
            elif isinstance(step.action, INTERRUPTIBLE):
                premise = _premise(view)
                await self._act_while(lambda: _premise(self._view()) == premise, step.action, view)
            else:
                await self._executor.perform(step.action, view)
            self._failures.pop(type(step.action).__name__, None)
            if isinstance(step.action, Clone | Reseed):
                self._failures.clear()  # The failures concerned the data that was replaced.
            if isinstance(step.action, BeginHandover):
                self._failures.pop(OfferHandover.__name__, None)  # Those of an earlier request.
            if isinstance(step.action, EndTask):
                # The next task would otherwise fail with these errors, without an attempt.
                self._failures.pop(RestartAgent.__name__, None)
                self._failures.pop(SwitchPrograms.__name__, None)
        except PrimacyError as error:
            self._record_failure(step.action, error, self._clock.now_s() - began_s)
        # `Swap` changes only the store, and a poll would delay the `Open` that may follow it.
        if not isinstance(step.action, Swap):
            await self._observe_once()

    async def _start_or_step_down(self, action: Start, view: View) -> None:
        """Start an elected node's server, interrupting the start only to step down.

        A start can hang or take minutes while the whole cluster waits, so the planner may decide to
        let another node take over.
        """

        def planned_give_up() -> AnyAction | None:
            next_action = plan(self._view(), self._policy).action
            return next_action if isinstance(next_action, GiveUp) else None

        has_finished = await self._act_while(lambda: planned_give_up() is None, action, view)
        if not has_finished and (give_up := planned_give_up()) is not None:
            await self._executor.perform(give_up, self._view())

    async def _act_while(self, holds: Callable[[], bool], action: AnyAction, view: View) -> bool:
        """Perform `action` while `holds()` is true. Return False if it was cancelled."""

        async def watch() -> None:
            while holds():
                await self._wake.wait()
                self._wake.clear()
            self._events(Event("action-cancelled", {"action": type(action).__name__}))

        return await watched(self._executor.perform(action, view), watch())

    def _record_failure(self, action: Action, error: BaseException, spent_s: float) -> None:
        """Log a failed action, and count it towards the delay before the next attempt."""
        name = type(action).__name__
        self._events(Event("action-failed", {"action": name, "reason": str(error)}))
        backoff = self._failures.get(name, NOT_FAILING)
        wasted_s = spent_s if isinstance(action, Clone) and spent_s >= COSTLY_COPY_S else 0.0
        self._failures[name] = backoff.again(str(error), self._clock.now_s(), wasted_s=wasted_s)
        self._reason = f"it failed to {verb_of(name)}: {error}"
        self._code = ReasonCode.ACTION_FAILED

    def _with_backoff(self, step: Plan) -> Plan:
        """Replace the action with a wait if it is still backing off after a failure."""
        if step.action is None:
            return step
        name = type(step.action).__name__
        backoff = self._failures.get(name, NOT_FAILING)
        left_s = backoff.not_before_s - self._clock.now_s()
        if left_s <= 0:
            return step
        return wait(backoff.explain(name, step.reason), left_s, code=ReasonCode.ACTION_FAILED)


def _premise(view: View) -> tuple[object, ...]:
    """Return what must stay the same for a long action to continue.

    That is the epoch, the primary, and whether an upgrade that converts the data is under way.
    """
    primary = view.store.primary
    return view.store.epoch, primary.node if primary else None, live_attempt(view.store) is None
