"""Restores in place, amid other faults and with nodes that miss the switch.

A client plays the job, with the real transactions of `cluster/restore.py`: it stops writes,
archives the log, stages the restored data on one node, and switches to the new history. If that
node fails, it begins again on any suitable one. Archiving only tells the checks which writes are
safe, and the restored data is an empty log that names its history.

To *roll forward* is to restore from an archive that is newer than the nodes. That archives nothing,
so the checks treat all writes that exist after its first step as given up by the operator.

`kinds` are the faults that the injector can choose. Each is given a random node's name. A `Trigger`
is a step of the protocol at which a crash can be arranged, and `trace.sometimes` notes that a rare
case was reached. `ledger.durability` has the durability records by epoch, and is empty until the
first primary has stored one.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress

from primacy.clock import Clock
from primacy.cluster import restore as protocol
from primacy.cluster.view import StoreView
from primacy.coordination.api import Store
from primacy.errors import PrimacyError
from primacy.model import NodeId
from primacy.replication.restore import RestoreRecord
from primacy.sim.core.triggers import Trigger
from primacy.sim.faults.context import FaultContext

POLL_S = 0.1
STAGING_MAX_S = 1.5
SILENT_TTLS = 2.0
"""After this many leases without its agent, the restoring node is given up."""
CANCELLED_SHARE = 0.15
ARCHIVE_AHEAD_MAX = 3
"""How many epochs the archive of a cluster that rolls forward is ahead of the store."""
DOWN_S = 0.5


class RestoreFaults:
    """Runs one restore at a time. One in progress continues after the faults are repaired."""

    def __init__(self, context: FaultContext) -> None:
        self._context = context
        self._lot = context.world.stream("restores")
        """The random numbers for the job's own decisions."""
        self._attempts = 0
        self.is_running = False
        self._is_archived = False
        self._is_cancelled = False
        self._is_forward = False
        self._archived_epoch = 0
        self._staged: set[str] = set()
        """The attempts whose data has been staged."""
        self._waits_until_s = 0.0
        """Until then, a job that rolls forward waits for the cluster to lose its primary."""
        self._seen_s = 0.0
        """When the restoring node was last running."""
        self.kinds: Mapping[str, Callable[[NodeId], None]] = {
            "restore": self._restore,
            "roll-forward": self._roll_forward,
        }

    def _roll_forward(self, name: NodeId) -> None:
        """Let the job begin while the primary is failing, or after all logs have lost their end."""
        context, rng = self._context, self._context.rng
        if self.is_running or not context.ledger.durability:
            return
        self._restore(name)
        self._is_forward = True
        self._archived_epoch = max(context.ledger.durability) + rng.randint(0, ARCHIVE_AHEAD_MAX)
        self._waits_until_s = context.world.now_s + 2 * context.ttl_s
        if rng.random() < 0.5:
            rng.choice((context.crash_host, context.crash_agent))(context.primary() or name)
        elif rng.random() < 0.7:
            self._is_cancelled = False
            for node in context.nodes.values():
                if node.is_up:
                    node.crash()
            context.after(DOWN_S, self._return_to_snapshots)

    def _return_to_snapshots(self) -> None:
        """Shorten every log, as if all disks had gone back to snapshots, and boot the hosts."""
        context = self._context
        if not any(each.is_up for each in context.nodes.values()):  # The run may have been healed.
            context.world.trace.sometimes("all logs shortened")
            context.ledger.acknowledged.clear()
            for files in (context.nodes[name].engine.files for name in context.data):
                if not files.is_absent:
                    files.is_older = True
                    files.cut_from(max(2, len(files.log) - context.rng.choice([3, 10, 30])))
        for name in context.names:
            context.revive(name)

    def _restore(self, name: NodeId) -> None:
        """Start the job, and perhaps crash a replica, the primary or the restoring node."""
        context, rng = self._context, self._context.rng
        if self.is_running or not context.ledger.durability:
            return
        self.is_running = True
        self._is_archived = self._is_forward = False
        self._is_cancelled = rng.random() < CANCELLED_SHARE
        context.spawn(self._job)
        absent = context.a_replica() or name
        ttl_s = context.ttl_s
        if rng.random() < 0.6:  # After the crash of an agent alone, its server keeps reconnecting.
            rng.choice((context.crash_host, context.crash_agent))(absent, 10 * ttl_s, ttl_s)
        if rng.random() < 0.6:
            moment = rng.choice((Trigger.CLAIMED, Trigger.ROW, Trigger.CLONED, Trigger.OPENED))
            context.at_next(moment, context.crash_host, within_s=ttl_s)
        if rng.random() < 0.3:
            context.later(0.0, ttl_s, context.crash_host, context.primary() or name)

    async def _job(self, store: Store, clock: Clock) -> None:
        """Poll the records and take one step at a time, until the restore's record is gone."""
        has_begun = False
        while self.is_running:
            with suppress(PrimacyError):
                view = await protocol.read_view(store)
                if view.restore is not None:
                    has_begun = True
                    await self._step(store, clock, view, view.restore)
                elif has_begun:
                    self.is_running = False
                elif view.primary is None:
                    if self._is_forward:
                        await self._begin(store, view, self._any_candidate())
                elif self._context.world.now_s >= self._waits_until_s:
                    await self._begin(store, view, view.primary.node)
            await clock.sleep(POLL_S)

    async def _step(
        self, store: Store, clock: Clock, view: StoreView, record: RestoreRecord
    ) -> None:
        """Take the job's next step for the attempt in `record`."""
        context, trace = self._context, self._context.world.trace
        node = context.nodes[record.node]
        if node.agent_process.is_running:
            self._seen_s = context.world.now_s
        if protocol.is_complete(view):
            trace.sometimes("restore completed")
            await store.txn(protocol.end_txn(view))
        elif not self._is_archived and self._is_forward:
            self._give_up_writes(view, record)
        elif not self._is_archived:
            self._archive(view, record)
        elif self._is_cancelled:
            trace.sometimes("restore cancelled")
            await store.txn(protocol.end_txn(view))
        elif record.failure or context.world.now_s - self._seen_s > SILENT_TTLS * context.ttl_s:
            trace.sometimes("restore begun again")
            await self._begin(store, view, self._any_candidate())
        elif record.attempt not in self._staged:
            await clock.sleep(self._lot.uniform(0.0, STAGING_MAX_S))
            if node.is_up:
                self._staged.add(record.attempt)
                node.engine.seeds.add(record.attempt)
        # The switch, which sets `first_epoch`, has not been made yet.
        elif not record.first_epoch:
            await store.txn(protocol.switch_txn(view, record, self._archived_epoch))

    def _any_candidate(self) -> NodeId:
        nodes = self._context.nodes
        able = [each for each in self._context.data if each not in nodes[each].policy.never_promote]
        return self._lot.choice(able)

    def _give_up_writes(self, view: StoreView, record: RestoreRecord) -> None:
        """In a roll forward, count all existing writes as archived once no primary can add any."""
        context = self._context
        if record.stopped_at is None:
            if view.primary is not None:
                return
            context.world.trace.sometimes("rolled forward without a primary")
        context.ledger.restores.archive(context.ledger.acknowledged.values())
        for name in context.data:
            context.ledger.restores.archive(context.nodes[name].engine.files.log)
        self._is_archived = True

    def _archive(self, view: StoreView, record: RestoreRecord) -> None:
        """Archive the primary's log up to where it has stopped writes, once it has done so."""
        end = record.stopped_at
        if end is None or view.primary is None:
            return
        engine = self._context.nodes[view.primary.node].engine
        if engine.process.is_running and engine.epoch == end.epoch:
            self._context.ledger.restores.archive(engine.files.log[: end.sequence])
            self._is_archived = True

    async def _begin(self, store: Store, view: StoreView, node: NodeId) -> None:
        self._attempts += 1
        self._seen_s = self._context.world.now_s
        await store.txn(protocol.begin_txn(view, f"r{self._attempts}", node))
