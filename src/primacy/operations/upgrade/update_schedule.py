"""The agent task that starts the steps of an automatic update. Only the primary's does.

An update is due when the package manager has replaced the programs of a running server, which the
node's status shows as its `replacement`. A step restarts one replica, or switches over.

`snapshots.newest` is the agent's latest view of the cluster. Each step runs as a job of the group
`UPDATE_GROUP`.
"""

import asyncio
import importlib

from primacy.cluster.snapshot import SnapshotSlot
from primacy.coordination.guarantees import DeclaredStore
from primacy.coordination.jobs import ACTIVE_PREFIX, Jobs
from primacy.errors import PrimacyError
from primacy.node.components import Components
from primacy.operations.evidence import read_evidence
from primacy.operations.upgrade.update_plan import UPDATE_GROUP, UpdateStep, next_step, unhealthy
from primacy.runtime.tasks import task_failed
from primacy.telemetry import Event

CHECK_EVERY_S = 3.0


async def schedule_updates(
    parts: Components, store: DeclaredStore, snapshots: SnapshotSlot
) -> None:
    """Run until cancelled. A step must be due twice in a row, which lets other work go first."""
    jobs = Jobs(store, parts.clock)
    previous_step = None
    while parts.config.updates_servers:
        await parts.clock.sleep(CHECK_EVERY_S)
        step = None
        try:
            step = await _due_step(parts, jobs, snapshots)
            if step is not None and step == previous_step:
                parts.events(Event("update-started", {"of": step.node, "version": step.version}))
                # Import it in a thread, so that the renewal of the lease is not delayed.
                module = "primacy.operations.upgrade.updating"
                updating = await asyncio.to_thread(importlib.import_module, module)
                await updating.take_step(parts.config, jobs, step)
        except (PrimacyError, OSError) as error:
            if step is not None:  # Outages of the store are reported elsewhere.
                parts.events(Event("update-stopped", {"of": step.node, "reason": str(error)}))
        except Exception as error:  # noqa: BLE001 - a faulty update must not stop the agent.
            parts.events(task_failed("updates", error))
        previous_step = step


async def _due_step(parts: Components, jobs: Jobs, snapshots: SnapshotSlot) -> UpdateStep | None:
    """Return the step to take now, or None if there is none or this node is not the primary.

    This also dismisses a failed job once the operator has completed the update by other means.
    """
    if snapshots.newest is None or not snapshots.newest.view.is_primary:
        return None
    is_replaced = any(each.replacement for each in snapshots.newest.view.store.nodes.values())
    # Read the full evidence only if an update is due, or one of its jobs has not ended.
    if not is_replaced and not (await jobs.store.range(ACTIVE_PREFIX + UPDATE_GROUP)).items:
        return None
    evidence = await read_evidence(parts.config, jobs.store, parts.clock)
    if not evidence.has_store:
        return None
    step = next_step(evidence)
    if step is None and not unhealthy(evidence):
        for job in evidence.jobs:
            if job.group == UPDATE_GROUP and job.state == "failed":
                await jobs.cancel(job.id, ())
    return step if isinstance(step, UpdateStep) else None
