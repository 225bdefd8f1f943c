"""The steps of a rollback to the replica that keeps the old version.

The job proves that the replica can take over before it stops writes, and again before the switch.
If the replica is lost after all, the cluster carries on with the data of its last primary.
"""

from msgspec.structs import replace

from primacy.backup.state import read_state
from primacy.cluster import restore
from primacy.cluster.features import cluster_level
from primacy.cluster.upgrade import carry_on_txn, go_back_txn
from primacy.cluster.view import StoreView
from primacy.config import Config
from primacy.coordination.api import Txn
from primacy.coordination.guarantees import DeclaredStore
from primacy.coordination.jobs import Job, JobRun
from primacy.errors import Rejected
from primacy.model import NodeId, Position
from primacy.node.policy import policy
from primacy.operations.backup.base_job import request_backup
from primacy.operations.restore.job import ARCHIVER_ROUNDS
from primacy.operations.upgrade.converting import Converting, failure_of, stored_record
from primacy.operations.upgrade.orders import ask
from primacy.replication.upgrade import UpgradeRecord, series_of
from primacy.runtime.features import Level

ALIVE_S = 8.0
"""A running node publishes its status well within this time."""
ARCHIVE_WITHIN_S = 60.0


class RollingBack(Converting):
    def __init__(self, config: Config, store: DeclaredStore, job: Job) -> None:
        super().__init__(config, store, job)
        self._held = NodeId(job.params["held"])
        self._rounds: set[float] = set()

    async def stop_writes(self, run: JobRun, view: StoreView) -> str:
        if view.restore is not None and view.restore.stopped_at is not None:
            return ""
        if view.restore is None:
            if waiting := await self._prove(run, view):
                return waiting
            await self.commit(run, restore.begin_txn(view, self.job.id, self._held))
        return self.doing(view.primary.node) if view.primary else "waiting for a primary"

    async def resume_writes(self, run: JobRun, view: StoreView) -> str:
        if view.restore is None:
            return ""
        await self.commit(run, restore.end_txn(view))
        return "enabling writes"

    async def save_log(self, run: JobRun, view: StoreView) -> str:
        end = view.restore and view.restore.stopped_at
        if view.primary is None or not end or end.epoch != view.primary.epoch:
            return "waiting for a primary"
        if not await self._is_archived(end) and self._waited_s("archive") < ARCHIVE_WITHIN_S:
            return "waiting for the archiver"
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
        return ""

    async def _is_archived(self, end: Position) -> bool:
        if not self.config.backup.url or (state := await read_state(self.store)) is None:
            return True
        self._rounds.add(state.current_at_s)
        return state.has_archived(end) or len(self._rounds) >= ARCHIVER_ROUNDS

    async def roll_back(self, run: JobRun, view: StoreView) -> str:
        record = stored_record(view)
        if not record.is_rolled_back:
            if waiting := await self._prove(run, view):
                return waiting
            await run.update(can_cancel=False)
            stopped = run.job.data.get("stopped", record.node)
            leaving = replace(record, node=stopped, is_rolled_back=True)
            await self.commit(run, go_back_txn(view, leaving, self._held, ""))
            return f"{self._held} starts from the old version"
        if waiting := await self.upgrade(run, view):
            return waiting
        if record.failure and view.primary is not None:
            await self._check_outcome(run, record, view.primary.node)
        return ""

    async def _prove(self, run: JobRun, view: StoreView) -> str:
        """Give up unless the old version could start and have its writes acknowledged."""
        current = policy(self.config).under(view.policy).led_by(self._held)
        others = set(current.ack_nodes) - {self._held}
        alive = {node for node in self.heard if self.silent_s(node) <= ALIVE_S}
        obstacle = ""
        if self._held not in self.config.data_nodes:
            obstacle = f"{self._held}, which had the old version, has been removed"
        elif self._held not in alive or len(others & alive) < current.acks:
            absent = sorted(others - alive) if self._held in alive else [self._held]
            if any(self.silent_s(node) <= ALIVE_S for node in absent):
                return f"waiting for a report from {', '.join(absent)}"
            obstacle = f"the old version needs {', '.join(absent)}, which does not respond"
        elif self.nodes[self._held].state != "stopped":
            obstacle = f"{self._held} no longer has the old version's data"
        elif await cluster_level(self.store) >= Level.V5:
            answers = await ask(
                self.jobs,
                [self._held],
                "check-previous",
                report=run.progress,
                attempt=stored_record(view).id,
                silent_s=ALIVE_S,
            )
            obstacle = failure_of(answers).rstrip(". ")
        if obstacle:
            if view.restore is not None and not await self.commit(run, restore.end_txn(view)):
                return "enabling writes"
            hint = "Nothing was discarded. Try again, or run `primacy upgrade --finish`."
            await self.give_up(run, f"cannot roll back: {obstacle}", hint)
        return ""

    async def _starting_nodes(self, record: UpgradeRecord) -> list[NodeId]:
        can_carry_on = await cluster_level(self.store) >= Level.V5
        return [self._held, record.node] if can_carry_on else [self._held]

    def _start_txn(self, view: StoreView, record: UpgradeRecord, node: NodeId, why: str) -> Txn:
        if node == self._held:
            return go_back_txn(view, replace(record, held=node), node, "")
        return carry_on_txn(view, record, why)

    async def _check_outcome(self, run: JobRun, record: UpgradeRecord, primary: NodeId) -> None:
        """The last primary may have copied the old version before the held replica was lost."""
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
