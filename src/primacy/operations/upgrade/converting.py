"""The steps of a major upgrade that converts the data, and of finishing it.

During the *pause*, the primary stops and converts its data. The agents carry that out by
themselves. The job asks for it, and takes the cluster back to the old version if the new one does
not reach the point of accepting writes.

The *held replica* keeps the old version's data until `--finish`, and `record.holds` while it does.
The *switch* makes the converted data the cluster's. `replication/upgrade.py` describes the phases
before and after it. The cluster starts from converted or old data as after a restore in place, so
`view.restore` exists until that start is complete.

Each step is a poll, which is called again with a fresh view until it returns `DONE`.

`record.node` is the node that converts its data, and `record.held` the held replica. `self.nodes`
has each node's latest status, and `doing(node)` returns a `Waiting` that says what it is doing.
"""

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from primacy.cluster import restore
from primacy.cluster.upgrade import go_back_txn, live_attempt, put_txn, requested
from primacy.cluster.view import StoreView
from primacy.config import Config
from primacy.coordination.api import Txn
from primacy.coordination.guarantees import DeclaredStore
from primacy.coordination.jobs import Job, JobRun
from primacy.engines.upgrading import Assessment
from primacy.errors import Rejected
from primacy.model import NodeId
from primacy.node.policy import policy
from primacy.operations.polling import DONE, Outcome, Waiting
from primacy.operations.upgrade.orders import Kind, ask
from primacy.operations.upgrade.steps import SILENT_S, Steps
from primacy.replication.restore import RestoreRecord
from primacy.replication.upgrade import BEFORE_SWITCH, UpgradeRecord

OPEN_WITHIN_S = 120.0
"""How long the new version may take to accept writes, besides twice the estimated pause."""
SETTLE_WITHIN_S = 60.0

_UNCHANGED = "The cluster runs the old version, and nothing was lost."
_FAILED_OVER = (
    "The cluster runs the old version, and nothing was lost that survives a failover. Unlogged"
    " tables and settings of ALTER SYSTEM may not."
)


class Converting(Steps):
    def __init__(self, config: Config, store: DeclaredStore, job: Job) -> None:
        super().__init__(config, store, job)
        self._since_s: dict[object, float] = {}
        self._start_failures: dict[NodeId, str] = {}
        """The nodes that have failed to start from their old data, with the reasons."""
        self._is_cancelled = False

    # ---- upgrading

    async def prepare(self, run: JobRun, view: StoreView) -> Outcome:
        """Have every data node prepare. A failure goes into the record, for `upgrade` to find."""
        record = await self.own_record(run, view, "preparing")
        if record is None:
            return Waiting("starting")
        if record.phase == "preparing" and not record.failure:
            answers = await self._ask(run, self.config.data_nodes, "prepare", record)
            if failure := failure_of(answers):
                await self.commit(run, put_txn(view, replace(record, failure=failure)))
                return Waiting("giving up")
        return DONE

    async def upgrade(self, run: JobRun, view: StoreView) -> Outcome:
        """Lead the upgrade from its request until the cluster takes writes, in either version.

        - The nodes are prepared: ask the primary to stop.
        - The primary is converting its data: wait.
        - The attempt has ended before the switch to the new data: end the record.
        - The cluster is starting: wait, or go back to the old data.
        - The cluster runs: wait a little for the replicas, and raise `Rejected` after a failure.
        """
        record = stored_record(view)
        if record.phase == "preparing" and not record.failure:
            return await self._request(run, view, record)
        if record.phase in BEFORE_SWITCH and live_attempt(view) is not None:
            return self.doing(record.node)
        if record.phase in (*BEFORE_SWITCH, "preparing"):
            return await self._after_void_attempt(run, view, record)
        if view.restore is not None:
            return await self._start(run, view, record, view.restore)
        if waiting := self._settling(view, record):
            return waiting
        if not record.holds and record.phase != "ended" and not await self.end(run, view, record):
            return Waiting("finishing")
        if record.failure and not self._is_cancelled and not record.is_rolled_back:
            what = f"the upgrade failed: {record.failure.rstrip('.')}"
            # Unless the original primary carries on without a switch, the way back was a failover.
            is_same = not record.first_epoch and view.primary and view.primary.node == record.node
            await self.give_up(
                run, what, _UNCHANGED if is_same or not record.node else _FAILED_OVER
            )
        held = record.held if record.holds else None
        await run.save(primary=view.primary and view.primary.node, held=held)
        return DONE

    async def _request(self, run: JobRun, view: StoreView, record: UpgradeRecord) -> Outcome:
        """Ask the primary to stop, or record a failure if the promised held replica is missing."""
        current = policy(self.config).under(view.policy)
        request = requested(view, record, current, has_archive=bool(self.config.backup.url))
        if request is None:
            return Waiting("waiting for a primary")
        if self.job.params["has_fallback"] and request.held is None:
            request = replace(record, failure="no replica can keep the old version any more")
        await self.commit(run, put_txn(view, request))
        return Waiting("the primary is about to stop")

    async def _after_void_attempt(
        self, run: JobRun, view: StoreView, record: UpgradeRecord
    ) -> Outcome:
        """End an attempt that has failed before the switch.

        The agents elect a primary as usual. Routers hold their clients until the record ends.
        """

        if not record.failure:
            # Writing the record also keeps a switch that is still on its way from committing.
            failure = f"{record.node} stopped being the primary"
            await self.commit(run, put_txn(view, replace(record, failure=failure)))
            return Waiting("going back")
        is_open = view.durability is not None and not record.is_pausing(view.durability.epoch)
        if is_open or self._waited_s("election") > SETTLE_WITHIN_S:
            await self.end(run, view, record)
        return Waiting("going back to the old version")

    async def _start(
        self, run: JobRun, view: StoreView, record: UpgradeRecord, attempt: RestoreRecord
    ) -> Outcome:
        """Wait until the starting node can take writes, or start from other data if it cannot."""
        if restore.is_complete(view):
            await self.commit(run, restore.end_txn(view))
            return Waiting("enabling writes")
        if record.phase == "reverted" or record.is_rolled_back:
            return await self._keep_going_back(run, view, record, attempt)
        if why := self._reason_to_go_back(view, record, attempt):
            await self.commit(run, go_back_txn(view, record, record.held or record.node, why))
            return Waiting(f"going back to the old version: {why}")
        return self.doing(attempt.node)

    def _reason_to_go_back(
        self, view: StoreView, record: UpgradeRecord, attempt: RestoreRecord
    ) -> str:
        """Return why the cluster should give up the new version, or an empty string to wait."""
        if attempt.failure:
            return f"{attempt.node} could not start the new version: {attempt.failure}"
        if self._is_cancelled and self.silent_s(record.node) > SILENT_S:
            return f"it was cancelled while {record.node} did not respond"
        if record.held is None or self.silent_s(record.held) > SILENT_S:
            return ""  # No data is certain to be untouched, so it is better to wait.
        if self._is_cancelled:
            return "it was cancelled"
        if self.silent_s(record.node) > SILENT_S:
            return f"{record.node} does not respond"
        current = policy(self.config).under(view.policy).led_by(record.node)
        needed = set(current.ack_nodes) - {record.node, record.held}
        # A node with a donor is being cloned, or is about to be.
        lost = sorted(n for n in needed if self.silent_s(n) > SILENT_S or self.nodes[n].donor)
        if len(needed) - len(lost) < current.acks:
            return f"{', '.join(lost)} cannot acknowledge writes in the new version"
        limit_s = OPEN_WITHIN_S + 2 * self.job.params["pause_s"]
        is_late = self._waited_s("opening") > limit_s
        return f"the new version accepted no writes within {limit_s:.0f} s" if is_late else ""

    async def _keep_going_back(
        self, run: JobRun, view: StoreView, record: UpgradeRecord, attempt: RestoreRecord
    ) -> Outcome:
        """Wait for the starting node, or try the next. Raises `Rejected` once all have failed."""
        if attempt.failure:
            self._start_failures[attempt.node] = attempt.failure
        elif self.silent_s(attempt.node) <= SILENT_S:
            return self.doing(attempt.node)
        order = self._starting_nodes(record)
        candidates = [
            n for n in order if n in self.config.candidates and n not in self._start_failures
        ]
        if not candidates and not run.job.data.get("is_stranded"):
            await run.save(is_stranded=True)
            reasons = "; ".join(f"{node}: {why}" for node, why in self._start_failures.items())
            raise Rejected(
                f"no node can start ({reasons})",
                hint=f"The cluster is down. Remove the cause and run `primacy jobs resume"
                f" {self.job.id}`, or start a new cluster from `primacy restore --output`.",
            )
        if not candidates:  # The job was resumed.
            self._start_failures.clear()
            candidates = order
        if run.job.data.get("is_stranded"):
            await run.save(is_stranded=False)
        for node in (node for node in candidates if self.silent_s(node) <= SILENT_S):
            why = f"{attempt.node}: {attempt.failure or 'it does not respond'}"
            await self.commit(run, self._start_txn(view, record, node, why))
            return Waiting(f"{node} starts instead ({why})")
        return Waiting(f"waiting for {', '.join(candidates)}")

    def _starting_nodes(self, record: UpgradeRecord) -> list[NodeId]:
        """The nodes from whose data the cluster can start again, best first."""
        return list(dict.fromkeys(filter(None, (record.held, record.node, *record.replicas))))

    def _start_txn(self, view: StoreView, record: UpgradeRecord, node: NodeId, why: str) -> Txn:
        """Return the transaction that starts the cluster from `node`. A rollback overrides this."""
        return go_back_txn(view, record, node, record.failure or why)

    def _settling(self, view: StoreView, record: UpgradeRecord) -> Waiting | None:
        """Wait a little for the other nodes. From here on, they are the agents' concern."""
        for node, status in self.nodes.items():
            is_primary = view.primary is not None and view.primary.node == node
            is_ready = not status.is_read_only if is_primary else status.is_healthy_replica
            is_ready = is_ready and status.sealed_epoch >= view.first_epoch
            is_exempt = self.silent_s(node) > SILENT_S or (record.holds and node == record.held)
            if not (is_ready or is_exempt) and self._waited_s("settling") < SETTLE_WITHIN_S:
                return self.doing(node)
        return None

    async def cancel(self, run: JobRun, view: StoreView) -> Outcome:
        """Go back to the old version. Raises `Rejected` if the new one has accepted writes."""
        self._is_cancelled = True
        record = view.upgrade
        if record is None or record.id != self.job.id:
            return DONE
        if record.phase in (*BEFORE_SWITCH, "preparing") and not record.failure:
            await self.commit(run, put_txn(view, replace(record, failure="it was cancelled")))
            return Waiting("cancelling")
        if not record.failure and (view.restore is None or restore.is_complete(view)):
            await run.update(state="running", error="", can_cancel=False)
            raise Rejected(
                "the new version has already accepted writes",
                hint="The job goes on. Afterwards, see `primacy upgrade --rollback`.",
            )
        return await self.upgrade(run, view)

    async def analyze(self, run: JobRun, view: StoreView) -> Outcome:
        """Have the primary gather planner statistics. A failure is only a warning."""
        if view.primary is None:
            return Waiting("waiting for a primary")
        answers = await self._ask(run, [view.primary.node], "analyze", stored_record(view))
        if failure := failure_of(answers):
            if (await restore.read_view(self.store)).primary != view.primary:
                return Waiting("starting again on the new primary")
            await self.warn(
                run, f"statistics are missing, so run ANALYZE in each database: {failure}"
            )
        await self.warn(run, *answers[view.primary.node].warnings)
        return DONE

    # ---- finishing

    async def finish(self, run: JobRun, view: StoreView) -> Outcome:
        """Release the held replica, wait until it runs the new version, and end the record."""
        record, node = stored_record(view), self.job.params["held"]
        if record.held is not None:
            await self.commit(run, put_txn(view, replace(record, held=None)))
            return Waiting(f"releasing {node}")
        status = self.nodes.get(node)
        if status is not None and self.silent_s(node) > SILENT_S:
            await self.warn(run, f"{node} does not respond. It will be copied when it returns.")
        elif status and not (status.is_healthy_replica and status.sealed_epoch >= view.first_epoch):
            return self.doing(node)
        return DONE if await self.end(run, view, record) else Waiting("finishing")

    # ---- helpers

    async def _ask(
        self, run: JobRun, nodes: Sequence[NodeId], kind: Kind, record: UpgradeRecord
    ) -> dict[NodeId, Assessment]:
        return await ask(
            self.jobs, nodes, kind, report=run.progress, attempt=record.id, bin_dir=record.bin_dir
        )

    def _waited_s(self, what: object) -> float:
        """Return the time since the first call with the same `what`."""
        return self.clock.now_s() - self._since_s.setdefault(what, self.clock.now_s())


def stored_record(view: StoreView) -> UpgradeRecord:
    if view.upgrade is None:
        raise Rejected("the record of the upgrade was deleted", hint="Cancel this job.")
    return view.upgrade


def failure_of(answers: Mapping[NodeId, Assessment]) -> str:
    return "; ".join(f"{node}: {text}" for node, each in answers.items() for text in each.blockers)
