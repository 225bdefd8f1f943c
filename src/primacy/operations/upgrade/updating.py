"""The job that takes one step of an automatic update, with the checks of `primacy upgrade`.

A failed job stays in the store, where it holds back the other nodes until an operator has acted.

An update is due when the package manager has replaced the programs of a running server.
`update_plan.py` chooses the step: the restart of one replica, or a switchover. The job asks it
again before acting, since the cluster may have changed meanwhile.

An `UpdateStep` has a `successor` if it is a switchover. Each step of the job returns `DONE`, or a
`Waiting` to be called again. A step that is no longer due does nothing, and the job goes on to its
end.
"""

from dataclasses import replace

import msgspec

from primacy.cluster.control import requests, tasks
from primacy.cluster.control.node_health import node_problem
from primacy.cluster.view import StoreView
from primacy.config import Config
from primacy.coordination.guarantees import DeclaredStore
from primacy.coordination.jobs import Job, JobRun, Jobs, Step
from primacy.errors import Conflict, Rejected, Unavailable
from primacy.model import NodeId
from primacy.operations.evidence import Evidence, read_evidence
from primacy.operations.polling import DONE, Outcome, Waiting
from primacy.operations.upgrade.orders import ask
from primacy.operations.upgrade.rolling import NODE_WITHIN_S, SWITCHOVER_WITHIN_S, Rolling
from primacy.operations.upgrade.update_plan import UPDATE_GROUP, UpdateStep, Wait, next_step
from primacy.replication.records import SWITCHOVER_KEY, TASKS_PREFIX

METHOD = "update"
LOOK_EVERY_S = 1.0
SWITCH_AGAIN_AFTER_S = 10.0
HEALTHY_WITHIN_S = 600.0


async def take_step(config: Config, jobs: Jobs, step: UpdateStep) -> None:
    """Create the job and run it. Another agent continues it if this process ends."""
    params = {"action": METHOD, "method": METHOD, **msgspec.to_builtins(step)}
    what = f"Switch over from {step.node}" if step.successor else f"Restart {step.node}"
    title = f"{what} for the update to version {step.version}"
    job = await jobs.create("upgrade", title, params, group=UPDATE_GROUP, auto_resume=True)
    await jobs.run(job.id, Updating(config, jobs.store, job).steps())


class Updating(Rolling):
    def __init__(self, config: Config, store: DeclaredStore, job: Job) -> None:
        super().__init__(config, store, job)
        self._step = msgspec.convert(job.params, UpdateStep)
        self._deadline_s: float | None = None

    def steps(self) -> list[Step]:
        change = "Switch over" if self._step.successor else "Restart the server"
        return [
            Step("Check the new programs", self.polling(self._check)),
            Step(change, self.polling(self._restart_or_switch)),
            Step("Wait until the node is healthy", self.polling(self._await_health)),
        ]

    async def _check(self, run: JobRun, _: StoreView) -> Outcome:
        node = self._step.node
        if not await self._is_still_due(run):
            return DONE
        answers = await ask(
            self.jobs, [node], "check-update", report=run.progress, bin_dir=self._step.bin_dir
        )
        # A node that has gone down meanwhile, as for a reboot, has not failed the checks.
        if (blockers := answers[node].blockers) and await self._is_still_due(run):
            raise Rejected(f"{node}: {' '.join(blockers).rstrip('.')}", hint="Nothing was changed.")
        return DONE

    async def _restart_or_switch(self, run: JobRun, _: StoreView) -> Outcome:
        node = self._step.node
        has_task = (await self.store.range(TASKS_PREFIX, is_prefix=True)).items
        if has_task or (await self.store.range(SWITCHOVER_KEY)).items:
            return Waiting("a restart or a switchover is under way")
        if not await self._is_still_due(run):
            return DONE
        await run.save(is_begun=True)
        if self._step.successor is None:
            await self._restart(node)
            return DONE
        # This raises after too many attempts, quoting `_refusal`.
        self._count(f"the switchover from {node}")
        try:
            await requests.switchover(
                self._context,
                to=self._step.successor,
                timeout_s=SWITCHOVER_WITHIN_S,
                is_unattended=True,
            )
        except Conflict as error:
            self._refusal = error.what
            await run.save(is_begun=False)
            await self.clock.sleep(SWITCH_AGAIN_AFTER_S)
            return Waiting(error.what)
        return DONE

    async def _restart(self, node: NodeId) -> None:
        try:
            await tasks.perform(self._context, node, "restart-database", timeout_s=NODE_WITHIN_S)
        except Conflict:
            if await tasks.primary_of(self._context) != node:  # Otherwise a failover came first.
                raise

    async def _await_health(self, _run: JobRun, _: StoreView) -> Outcome:
        node = self._step.node
        self._deadline_s = self._deadline_s or self.clock.now_s() + HEALTHY_WITHIN_S
        await self.clock.sleep(LOOK_EVERY_S)
        snapshot = (await self._evidence()).status
        if node not in snapshot.members or (problem := node_problem(snapshot, node)) is None:
            return DONE
        if self.clock.now_s() > self._deadline_s:
            raise Rejected(f"{node}: {problem.description}", hint=problem.remedy)
        return Waiting(f"{node}: {problem.description}")

    async def _is_still_due(self, run: JobRun) -> bool:
        """Whether this job's step is still the next one.

        If it has not begun and has to wait after all, the job is withdrawn. A new job takes it
        later.
        """
        # The result is None if no update is due, and a `Wait` if one is due but cannot begin.
        step = next_step(await self._evidence())
        if step not in (None, self._step) and not run.job.data.get("is_begun"):
            reason = step.reason if isinstance(step, Wait) else "another step comes first"
            await self.give_up(run, f"postponed: {reason}", "The update continues by itself.")
        return step == self._step

    async def _evidence(self) -> Evidence:
        """Read the evidence without this job, which would otherwise wait for itself."""
        evidence = await read_evidence(self.config, self.store, self.clock)
        if not evidence.has_store:
            raise Unavailable("the store cannot be read", hint="It is tried again.")
        return replace(evidence, jobs=[job for job in evidence.jobs if job.id != self.job.id])
