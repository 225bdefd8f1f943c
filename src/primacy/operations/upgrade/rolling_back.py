"""The steps of `primacy upgrade --rollback`, which discards the writes made in the new version.

The *held replica* has been stopped since the upgrade, and still has the old version's data. A
rollback restarts the cluster from it by the protocol of a restore in place (`cluster/restore.py`).
So `view.restore` exists while writes are to be stopped, and has `stopped_at` once they are.

1. Stop writes on the primary.
2. Have the primary save the log that will be discarded.
3. Start the cluster from the held replica. From here on, the job cannot be cancelled.
4. Take a base backup, if the cluster has an archive.

The job checks that the replica can take over before step 1, and again before step 3. If the replica
is lost after all, the cluster carries on with the data of its last primary.

Each step is a function that is called with a fresh view until it returns `DONE`. `Waiting` says
what it still waits for. `Converting`, the base class, has the steps of the upgrade itself.
"""

from msgspec.structs import replace

from primacy.backup.state import read_state
from primacy.cluster import restore
from primacy.cluster.upgrade import carry_on_txn, go_back_txn
from primacy.cluster.view import StoreView
from primacy.config import Config
from primacy.coordination.api import Txn
from primacy.coordination.guarantees import DeclaredStore
from primacy.coordination.jobs import Job, JobRun, Step
from primacy.errors import Rejected
from primacy.model import NodeId, Position
from primacy.node.policy import policy
from primacy.operations.backup.base_job import request_backup
from primacy.operations.polling import DONE, Outcome, Waiting
from primacy.operations.restore.job import ARCHIVER_ROUNDS
from primacy.operations.upgrade.converting import Converting, failure_of, stored_record
from primacy.operations.upgrade.orders import ask
from primacy.replication.upgrade import UpgradeRecord, series_of

ALIVE_S = 8.0
"""A running node publishes its status well within this time."""
ARCHIVE_WITHIN_S = 60.0


class RollingBack(Converting):
    def __init__(self, config: Config, store: DeclaredStore, job: Job) -> None:
        super().__init__(config, store, job)
        self._held_replica = NodeId(job.params["held"])
        # The times of the archiver's reports that have been seen, each of which ends a round.
        self._archiver_reports_s: set[float] = set()

    def steps(self) -> list[Step]:
        polling = self.polling
        return [
            Step("Stop writes", polling(self.stop_writes), undo=polling(self.resume_writes)),
            Step("Save the log of the new version", polling(self.save_log)),
            Step("Start from the old version", polling(self.roll_back)),
            *self.backup_steps(),
        ]

    async def stop_writes(self, run: JobRun, view: StoreView) -> Outcome:
        if view.restore is not None and view.restore.stopped_at is not None:
            return DONE
        if view.restore is None:
            if waiting := await self._check_takeover(run, view):
                return waiting
            await self.commit(run, restore.begin_txn(view, self.job.id, self._held_replica))
        return self.doing(view.primary.node) if view.primary else Waiting("waiting for a primary")

    async def resume_writes(self, run: JobRun, view: StoreView) -> Outcome:
        if view.restore is None:
            return DONE
        await self.commit(run, restore.end_txn(view))
        return Waiting("enabling writes")

    async def save_log(self, run: JobRun, view: StoreView) -> Outcome:
        """Give the archiver time to catch up, and have the primary save the log to be discarded."""
        end = view.restore and view.restore.stopped_at
        if view.primary is None or not end or end.epoch != view.primary.epoch:
            return Waiting("waiting for a primary")
        if not await self._is_archived(end) and self._waited_s("archive") < ARCHIVE_WITHIN_S:
            return Waiting("waiting for the archiver")
        answers = await self._ask(run, [view.primary.node], "save-log", stored_record(view))
        if failure := failure_of(answers):
            raise Rejected(
                f"the log could not be saved: {failure}",
                hint=f"Writes are stopped, and nothing was discarded. Run `primacy jobs resume"
                f" {self.job.id}`, or enable writes with `primacy jobs cancel {self.job.id}`.",
            )
        await run.save(stopped=view.primary.node)
        await self.warn(
            run, *(f"{view.primary.node}: {w}" for w in answers[view.primary.node].warnings)
        )
        return DONE

    async def _is_archived(self, end: Position) -> bool:
        """Whether the archiver has reached `end`, has had enough rounds to do so, or is absent."""
        if not self.config.backup.url or (state := await read_state(self.store)) is None:
            return True
        self._archiver_reports_s.add(state.current_at_s)
        return state.has_archived(end) or len(self._archiver_reports_s) >= ARCHIVER_ROUNDS

    async def roll_back(self, run: JobRun, view: StoreView) -> Outcome:
        """Begin the history of the old version, and wait until a primary has started."""
        record = stored_record(view)
        if not record.is_rolled_back:
            if waiting := await self._check_takeover(run, view):
                return waiting
            await run.update(can_cancel=False)
            last_primary = run.job.data.get("stopped", record.node)
            new_record = replace(record, node=last_primary, is_rolled_back=True)
            await self.commit(run, go_back_txn(view, new_record, self._held_replica, ""))
            return Waiting(f"{self._held_replica} starts from the old version")
        outcome = await self.upgrade(run, view)  # It waits for the start, or tries another node.
        if isinstance(outcome, Waiting):
            return outcome
        if record.failure and view.primary is not None:
            await self._check_outcome(run, record, view.primary.node)
        return DONE

    async def _check_takeover(self, run: JobRun, view: StoreView) -> Waiting | None:
        """Check that the old version could start and have its writes acknowledged.

        Return None if it could, and `Waiting` while that is unknown. Otherwise enable writes again,
        end the job and raise `Rejected`.
        """
        old_policy = policy(self.config).under(view.policy).led_by(self._held_replica)
        replicas = set(old_policy.ack_nodes) - {self._held_replica}
        # `heard` has the nodes whose status this process has seen change.
        live_nodes = {node for node in self.heard if self.silent_s(node) <= ALIVE_S}
        obstacle = ""
        if self._held_replica not in self.config.data_nodes:
            obstacle = f"{self._held_replica}, which had the old version, has been removed"
        elif self._held_replica not in live_nodes or len(replicas & live_nodes) < old_policy.acks:
            missing_nodes = (
                sorted(replicas - live_nodes)
                if self._held_replica in live_nodes
                else [self._held_replica]
            )
            if any(self.silent_s(node) <= ALIVE_S for node in missing_nodes):
                return Waiting(f"waiting for a report from {', '.join(missing_nodes)}")
            obstacle = f"the old version needs {', '.join(missing_nodes)}, which does not respond"
        elif self.nodes[self._held_replica].state != "stopped":
            obstacle = f"{self._held_replica} no longer has the old version's data"
        else:
            answers = await ask(
                self.jobs,
                [self._held_replica],
                "check-previous",
                report=run.progress,
                attempt=stored_record(view).id,
                silent_s=ALIVE_S,
            )
            obstacle = failure_of(answers).rstrip(". ")
        if obstacle:
            if view.restore is not None and not await self.commit(run, restore.end_txn(view)):
                return Waiting("enabling writes")
            hint = "Nothing was discarded. Try again, or run `primacy upgrade --finish`."
            await self.give_up(run, f"cannot roll back: {obstacle}", hint)
        return None

    def _starting_nodes(self, record: UpgradeRecord) -> list[NodeId]:
        """Try the held replica, and then the last primary with the new version's data."""
        return [self._held_replica, record.node]

    def _start_txn(self, view: StoreView, record: UpgradeRecord, node: NodeId, why: str) -> Txn:
        """Start the old version on the held replica, or else carry on with the new one."""
        if node == self._held_replica:
            return go_back_txn(view, replace(record, held=node), node, "")
        return carry_on_txn(view, record, why)

    async def _check_outcome(self, run: JobRun, record: UpgradeRecord, primary: NodeId) -> None:
        """End the job with an error if the cluster runs the new version again.

        A recorded failure does not imply that, since the last primary may have copied the old
        version before the held replica was lost.
        """
        if series_of(self.nodes[primary].version) != series_of(record.version):
            return
        if self.config.backup.url:
            await request_backup(self.jobs)
        await self.give_up(
            run,
            f"the rollback failed: {record.failure.rstrip('.')}",
            f"The cluster runs version {record.version} again with all of its writes, apart from"
            " unlogged tables. You can dismiss the saved log; see `primacy diverged list`.",
        )
