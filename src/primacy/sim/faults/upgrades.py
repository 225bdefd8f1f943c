"""Upgrades of the database, amid other faults.

A client plays the upgrade job, with its real transactions. It reads the records every `POLL_S` and
takes the next step:

- A *rolling* upgrade restarts the replicas one at a time, and asks for a switchover when only the
  primary is left.
- A *conversion* is requested of the primary, and the agents carry it out
  (`cluster/planner/plan_upgrade.py`). The job goes back to the old data if the new history does not
  start. Otherwise it releases the replica that holds the old version, or sometimes rolls back.

A conversion begins a new *history* with the converted data, in the same way as a restore in place,
so the store has a `RestoreRecord` for each *attempt* to start one. The *switch* is the transaction
that makes that history current. The *held* replica keeps the old data meanwhile.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress

from msgspec.structs import replace

from primacy.clock import Clock
from primacy.cluster import restore, upgrade
from primacy.cluster.versions import is_due
from primacy.cluster.view import StoreView
from primacy.coordination.api import Put, Store, Txn, absent
from primacy.coordination.records import read_prefix
from primacy.errors import PrimacyError
from primacy.model import NodeId
from primacy.replication import records
from primacy.replication.records import NodeStatus, NodeTask, SwitchoverRequest, encoded
from primacy.replication.restore import RestoreRecord
from primacy.replication.upgrade import BEFORE_SWITCH, Phase, UpgradeRecord
from primacy.sim.core.triggers import Trigger
from primacy.sim.faults.context import FaultContext

POLL_S = 0.1
# The job goes back if the starting node's agent has been down for this many lease periods.
SILENT_TTLS = 1.0
HELD_MAX_S = 2.0
"""The longest random wait before the held replica is released, or the upgrade is ended."""
ROLLED_BACK_SHARE = 0.3


class UpgradeFaults:
    """Runs one upgrade at a time. One in progress continues after the faults are repaired."""

    def __init__(self, context: FaultContext) -> None:
        self._context = context
        # A random generator of its own, so that these draws do not change those of other faults.
        self._lot = context.world.stream("upgrades")
        self._count = 1
        self.is_running = False
        self._is_rolled_back = False
        # When the agent of the node that starts the new history was last seen running.
        self._seen_s = 0.0
        self.kinds: Mapping[str, Callable[[NodeId], None]] = {
            "convert": lambda name: self._begin(name, "preparing"),
            "rolling-upgrade": lambda name: self._begin(name, "rolling"),
        }

    def _begin(self, name: NodeId, phase: Phase) -> None:
        """Start the job, and perhaps schedule crashes during it."""
        context, rng = self._context, self._context.rng
        if self.is_running or not context.ledger.durability:
            return
        self.is_running = True
        self._count += 1
        self._is_rolled_back = rng.random() < ROLLED_BACK_SHARE
        version = f"{self._count}.0"
        record = UpgradeRecord(id=f"u{self._count}", phase=phase, bin_dir=version, version=version)
        context.spawn(lambda store, clock: self._job(store, clock, record))
        if rng.random() < 0.4:
            moment = rng.choice((Trigger.CLAIMED, Trigger.ROW, Trigger.OPENED))
            context.at_next(moment, context.crash_host, within_s=context.ttl_s)
        if rng.random() < 0.5:
            victim = rng.choice((context.primary() or name, name))
            context.later(0.0, 2.5, rng.choice((context.crash_host, context.crash_agent)), victim)

    async def _job(self, store: Store, clock: Clock, wanted: UpgradeRecord) -> None:
        while self.is_running:
            with suppress(PrimacyError):
                view = await restore.read_view(store)
                record = view.upgrade
                if record is None or record.id != wanted.id:
                    await store.txn(upgrade.put_txn(view, wanted))
                elif record.phase == "rolling":
                    await self._roll(store, view, record)
                elif txn := await self._convert(clock, view, record):
                    await store.txn(txn)
            await clock.sleep(POLL_S)

    async def _roll(self, store: Store, view: StoreView, record: UpgradeRecord) -> None:
        """Request the next restart of a replica, or a switchover, or end the rolling upgrade."""
        nodes = await read_prefix(store, records.NODES_PREFIX, NodeStatus)
        due = [n for n in nodes.values() if is_due(record, n.installed_version, n.bin_dir)]
        tasks = await store.range(records.TASKS_PREFIX, is_prefix=True)
        if view.primary is None or tasks.items:
            return
        ident = f"{record.id}-{tasks.revision}"
        for status in (each for each in due if each.node != view.primary.node):
            # The task names the run of the server that it ends, so that it restarts only once.
            of = str(status.server_start)
            task = NodeTask(request_id=ident, node=status.node, kind="restart-database", of=of)
            await self._ask(store, records.TASKS_PREFIX + status.node, encoded(task))
            return
        if due:
            request = SwitchoverRequest(request_id=ident)
            await self._ask(store, records.SWITCHOVER_KEY, encoded(request))
        else:
            self._context.world.trace.sometimes("rolling upgrade completed")
            await store.txn(upgrade.put_txn(view, replace(record, phase="ended")))

    async def _ask(self, store: Store, key: str, value: bytes) -> None:
        lease = (await store.grant(4 * self._context.ttl_s)).lease
        await store.txn(Txn((absent(key),), (Put(key, value, lease),)))

    async def _convert(self, clock: Clock, view: StoreView, record: UpgradeRecord) -> Txn | None:
        """Return the next transaction of a conversion, or None if there is nothing to write now."""
        context, trace = self._context, self._context.world.trace
        if record.phase == "ended":
            self.is_running = context.ledger.is_upgrading = False
            return None
        if record.phase == "preparing":
            context.ledger.is_upgrading = True
            policy = context.nodes[context.data[0]].policy.under(view.policy)
            asked = upgrade.requested(view, record, policy, has_archive=False)
            return upgrade.put_txn(view, asked) if asked is not None else None
        if view.restore is not None and record.phase not in BEFORE_SWITCH:
            return self._start(view, record, view.restore)
        if upgrade.live_attempt(view) is not None:
            return None
        # One replica still holds the old version. Roll back to it, or release it.
        if record.holds:
            await clock.sleep(self._lot.uniform(0.0, HELD_MAX_S))
            if self._is_rolled_back and record.held is not None:
                return restore.begin_txn(view, record.id, record.held)
            return upgrade.put_txn(view, replace(record, held=None))
        await clock.sleep(self._lot.uniform(0.0, HELD_MAX_S))
        trace.sometimes(f"upgrade ended when {record.phase}")
        return upgrade.put_txn(view, replace(record, phase="ended"))

    def _start(self, view: StoreView, record: UpgradeRecord, attempt: RestoreRecord) -> Txn | None:
        """Watch a new history start, and go back to the old data if its node fails."""
        context = self._context
        if context.nodes[attempt.node].agent_process.is_running:
            self._seen_s = context.world.now_s
        if restore.is_complete(view):
            return restore.end_txn(view)
        # An attempt that has not made its switch yet is a rollback.
        if not attempt.first_epoch:
            return self._roll_back(view, record, attempt)
        is_silent = context.world.now_s - self._seen_s > SILENT_TTLS * context.ttl_s
        if not attempt.failure and not (is_silent and record.held):
            return None
        self._seen_s = context.world.now_s
        never = context.nodes[attempt.node].policy.never_promote
        others = [each for each in (record.node, *record.replicas) if each not in never]
        node = record.held if record.held and self._lot.random() < 0.7 else self._lot.choice(others)
        return upgrade.go_back_txn(view, record, node, "it did not start")

    def _roll_back(
        self, view: StoreView, record: UpgradeRecord, attempt: RestoreRecord
    ) -> Txn | None:
        """Switch to the old data once the primary has stopped writes and its log is archived."""
        end = attempt.stopped_at
        if end is None or view.primary is None:
            return None
        engine = self._context.nodes[view.primary.node].engine
        if not engine.process.is_running or engine.epoch != end.epoch:
            return None
        self._context.ledger.restores.archive(engine.files.log[: end.sequence])
        self._context.world.trace.sometimes("upgrade rolled back")
        return upgrade.go_back_txn(view, replace(record, is_rolled_back=True), attempt.node, "")
