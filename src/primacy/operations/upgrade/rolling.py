"""The steps of a rolling upgrade: each replica in turn, one switchover, then the former primary.

While the upgrade's record in the store is in the phase `rolling`, a request to restart a server
also changes its programs. A node is *due* until it runs the record's version. Each step is a poll,
which is called again with a fresh view of the store until it returns `DONE`.

`self.nodes` has each node's latest status, and `doing(node)` returns a `Waiting` that says what it
is doing. `end` closes the record, and returns False if it has to be called again.
"""

from collections import Counter
from dataclasses import replace

from primacy.cluster.control import requests, tasks
from primacy.cluster.control.health import health_problems
from primacy.cluster.versions import is_due
from primacy.cluster.view import StoreView
from primacy.config import Config
from primacy.coordination.guarantees import DeclaredStore
from primacy.coordination.jobs import Job, JobRun
from primacy.errors import Conflict, Rejected
from primacy.model import NodeId
from primacy.node.policy import policy
from primacy.node.store.access import roster
from primacy.operations.polling import DONE, Outcome, Waiting
from primacy.operations.upgrade.steps import Steps
from primacy.replication.records import SWITCHOVER_KEY, TASKS_PREFIX
from primacy.replication.upgrade import UpgradeRecord

TRIES_MAX = 3
SWITCHOVER_WITHIN_S = 60.0
NODE_WITHIN_S = 3600.0
"""After this, the job waits for the node to become healthy, and then looks at its version."""


class Rolling(Steps):
    def __init__(self, config: Config, store: DeclaredStore, job: Job) -> None:
        super().__init__(config, store, job)
        self._context = requests.ControlContext(store, roster(config), self.clock)
        self._tries: Counter[str] = Counter()
        # Why the last restart or switchover was refused, for the error after too many tries.
        self._refusal = ""

    async def replicas(self, run: JobRun, view: StoreView) -> Outcome:
        """The first step: upgrade every replica."""
        record = await self.own_record(run, view, "rolling")
        if record is None:
            return Waiting("starting")
        return await self._next_replica(run, view, record) or DONE

    async def primary(self, run: JobRun, view: StoreView) -> Outcome:
        """The second step: switch over, and upgrade the former primary as a replica."""
        record = view.upgrade
        if record is None or record.phase != "rolling":
            return DONE
        if (waiting := await self._next_replica(run, view, record)) or view.primary is None:
            return waiting or DONE
        if not self._is_due(record, view.primary.node):
            await run.save(primary=view.primary.node)
            return DONE if await self.end(run, view, record) else Waiting("finishing")
        if (await self.store.range(SWITCHOVER_KEY)).items:
            return Waiting("a switchover is under way")
        self._count(f"the switchover from {view.primary.node}")
        try:
            force = self.job.params.get("force", False)
            await requests.switchover(
                self._context, to=None, timeout_s=SWITCHOVER_WITHIN_S, force=force
            )
        except Conflict as error:
            self._refusal = error.what
        return Waiting("switching over")

    async def withdraw(self, run: JobRun) -> None:
        """End the upgrade when it is cancelled. Nodes keep the version that they have reached."""

        async def poll(run: JobRun, view: StoreView) -> Outcome:
            record = view.upgrade
            if record is None or record.id != self.job.id:
                return DONE
            return DONE if await self.end(run, view, record) else Waiting("cancelling")

        await self.polling(poll)(run)
        run.report("  Nodes keep the version that they have reached; see `primacy status`.")

    async def _next_replica(
        self, run: JobRun, view: StoreView, record: UpgradeRecord
    ) -> Waiting | None:
        """Upgrade one replica if all nodes are healthy. Return None if all have been upgraded."""
        # A task, such as a restart, is still under way on that node.
        for item in (await self.store.range(TASKS_PREFIX, is_prefix=True)).items:
            return self.doing(NodeId(item.key.removeprefix(TASKS_PREFIX)))
        if (problem := self._problem(view)) or view.primary is None:
            return Waiting(f"waiting until all nodes are healthy: {problem}")
        due = [n for n in self.config.data_nodes if self._is_due(record, n)]
        # A replica that serves others goes after them, so that none has to follow a newer version.
        upstreams = {status.upstream for name, status in self.nodes.items() if name in due}
        replicas = sorted(set(due) - {view.primary.node}, key=lambda n: (n in upstreams, n))
        if not replicas:
            return None
        node = replicas[0]
        self._count(f"the upgrade of {node}")
        await run.progress(f"{node}: upgrading from {self.nodes[node].version} to {record.version}")
        try:
            await tasks.perform(self._context, node, "restart-database", timeout_s=NODE_WITHIN_S)
        except Conflict as error:
            self._refusal = error.what
        return self.doing(node)

    def _is_due(self, record: UpgradeRecord, node: NodeId) -> bool:
        return is_due(record, self.nodes[node].version, self.nodes[node].bin_dir)

    def _problem(self, view: StoreView) -> str:
        """Return what is unhealthy in the cluster, or "" if a node may be restarted."""
        silent = {node: self.silent_s(node) for node in self.nodes}
        seen = replace(view, nodes=self.nodes, silent_for_s=silent)
        acks = view.durability.acks if view.durability else 0
        expected = policy(self.config).ack_nodes if acks else ()
        sites = self.config.ack_sites
        return "; ".join(health_problems(seen, self.config.data_nodes, expected, sites))

    def _count(self, what: str) -> None:
        """Count an attempt at `what`, and raise `Rejected` if there have been too many."""
        self._tries[what] += 1
        if self._tries[what] > TRIES_MAX:
            raise Rejected(
                f"{what} has failed {TRIES_MAX} times: {self._refusal or 'see `primacy why`'}",
                hint=f"The cluster is still running. Remove the cause and run `primacy jobs resume"
                f" {self.job.id}`, or run `primacy jobs cancel {self.job.id}`.",
            )
