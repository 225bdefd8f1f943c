"""What the steps of all upgrade jobs share.

Each step polls the store and derives its next transaction from what it reads, so any process can
continue it. See `operations/polling.py`.

A `Poll` returns `DONE`, or a `Waiting` with the progress to show, and is then called again.
`run.save` keeps values in `job.data` for whichever process continues. The `UpgradeRecord` in the
store tells the agents the phase of the upgrade.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import NoReturn

from msgspec.structs import replace

from primacy.clock import SystemClock
from primacy.cluster import restore
from primacy.cluster.upgrade import put_txn
from primacy.cluster.view import StoreView
from primacy.config import Config
from primacy.coordination.api import Txn
from primacy.coordination.guarantees import DeclaredStore
from primacy.coordination.jobs import Job, JobRun, Jobs, Step
from primacy.coordination.records import read_prefix
from primacy.errors import Rejected
from primacy.model import NodeId
from primacy.operations.backup.base_job import KIND as BACKUP_KIND
from primacy.operations.backup.base_job import lasting_failure, request_backup
from primacy.operations.polling import DONE, Outcome, Waiting, until_done
from primacy.operations.polling import POLL_S as POLL_S
from primacy.replication.records import NODES_PREFIX, NodeStatus
from primacy.replication.upgrade import Phase, UpgradeRecord

BIN_DIRS_KEPT = 8
"""How many program directories of earlier upgrades the record keeps, for nodes that missed them."""
SILENT_S = 20.0
"""How long a node may be silent before a job stops counting on it."""

Poll = Callable[[JobRun, StoreView], Awaitable[Outcome]]


class Steps:
    def __init__(self, config: Config, store: DeclaredStore, job: Job) -> None:
        self.config = config
        self.store = store
        self.job = job
        self.clock = SystemClock()
        self.jobs = Jobs(store, self.clock)
        self.nodes: dict[NodeId, NodeStatus] = {}
        self._heard_s: dict[NodeId, float] = {}
        self.heard: set[NodeId] = set()
        """The nodes whose status has been seen to change, since a dead node's stays behind."""

    def polling(self, poll: Poll) -> Callable[[JobRun], Awaitable[None]]:
        """Make a step of `poll`, which gets a fresh view and fresh statuses each time."""

        async def read_and_poll(run: JobRun) -> Outcome:
            await self._read_nodes()
            return await poll(run, await restore.read_view(self.store))

        return partial(until_done, self.clock, read_and_poll)

    async def _read_nodes(self) -> None:
        found = (await read_prefix(self.store, NODES_PREFIX, NodeStatus)).values()
        for status in found:
            if status != self.nodes.get(status.node):
                self._heard_s[status.node] = self.clock.now_s()
                # The first reading of a status is not a change.
                self.heard |= {status.node} & self.nodes.keys()
        self.nodes = {each.node: each for each in found if each.node in self.config.data_nodes}

    def silent_s(self, node: NodeId) -> float:
        """How long this process has seen no new status of `node`."""
        return self.clock.now_s() - self._heard_s.setdefault(node, self.clock.now_s())

    def doing(self, node: NodeId) -> Waiting:
        """Report the current activity of `node` as the progress of the job."""
        status = self.nodes.get(node)
        return Waiting(f"{node}: {status.doing}") if status else Waiting(f"waiting for {node}")

    async def commit(self, run: JobRun, txn: Txn) -> bool:
        """Return whether `txn` took effect. It does so only while this process owns the job."""
        return (await self.store.txn(Txn((run.fence, *txn.compares), txn.then))).is_success

    async def own_record(self, run: JobRun, view: StoreView, phase: Phase) -> UpgradeRecord | None:
        """Return this job's record, or else create it and return None."""
        before = view.upgrade
        if before is not None and before.id == self.job.id:
            return before
        record = UpgradeRecord(
            id=self.job.id,
            phase=phase,
            bin_dir=self.job.params["bin_dir"],
            version=self.job.params["version"],
            earlier_bin_dirs=before.bin_dirs[-BIN_DIRS_KEPT:] if before else (),
        )
        await self.commit(run, put_txn(view, record))
        return None

    async def end(self, run: JobRun, view: StoreView, record: UpgradeRecord) -> bool:
        """Mark the upgrade as ended, and release any held replica. Return whether that worked."""
        return await self.commit(run, put_txn(view, replace(record, phase="ended", held=None)))

    async def give_up(self, run: JobRun, what: str, hint: str) -> NoReturn:
        """End a job that has left nothing to resume or to undo."""
        await run.update(state="cancelled", error=what, progress="")
        raise Rejected(what, hint=hint)

    def backup_steps(self) -> list[Step]:
        if not self.config.backup.url:
            return []
        return [Step("Take a base backup", self.polling(self._back_up), is_irreversible=True)]

    async def _back_up(self, run: JobRun, view: StoreView) -> Outcome:
        """Wait for a base backup that was taken in the current epoch or a later one.

        A lasting failure or a silent node ends the wait with only a warning, since the nodes keep
        trying.
        """
        if "backup_epoch" not in run.job.data:
            await run.save(backup_epoch=view.epoch)
        backups = [job for job in await self.jobs.all() if job.kind == BACKUP_KIND]
        for job in (each for each in backups if each.state == "done"):
            # A position is written as EPOCH/SEQUENCE.
            if int(job.data["position"].partition("/")[0]) >= run.job.data["backup_epoch"]:
                await run.save(backup=job.data["id"])
                return DONE
        job = await request_backup(self.jobs)
        if lasting_failure(job):
            await self.warn(
                run, f"the base backup has failed, and is tried again: {lasting_failure(job)}"
            )
            return DONE
        if lost := [node for node in self.nodes if self.silent_s(node) > SILENT_S]:
            # The primary may be unable to open, and the cure for that needs this job to end.
            await self.warn(run, f"{lost[0]} does not respond, so the base backup follows later")
            return DONE
        return Waiting(job.progress or "waiting for a node to start the backup")

    async def warn(self, run: JobRun, *texts: str) -> None:
        await run.save(warnings=list(dict.fromkeys([*run.job.data.get("warnings", []), *texts])))
