"""Plans an operator's request to one node: reinitialise it, or restart its server or agent.

A task's field `of` names what is to be replaced: the data's incarnation, the server's count of
starts, or the agent's process. While the node still has that value, the work remains to be done.
Once it has another, only the outcome is recorded, so a task takes effect only once.

A task waits while the sync set cannot spare the node.

A task ends with `is_done` true for success and false for failure. `view.why_failed` has the last
error of each kind of action that is failing, by the name of its class.
"""

from primacy.cluster.actions import (
    EndTask,
    Plan,
    RestartAgent,
    Start,
    StopDatabase,
    SwitchPrograms,
    act,
    wait,
)
from primacy.cluster.planner.plan_drain import plan_drain
from primacy.cluster.policy import Policy
from primacy.cluster.versions import is_due
from primacy.cluster.view import View, has_earlier_task
from primacy.engines.api import ServerState
from primacy.replication.records import NodeTask, PrimaryRecord
from primacy.replication.upgrade import series_of

LOOK_AGAIN_S = 0.2
SWITCH_WITHIN_S = 20.0
"""The age of a task beyond which a failed change of programs is not tried again."""
UNCURED_AFTER_S = 10.0
"""After this time, a restarted agent reports success even if replication still fails.

The cure may need a restart of the server as well, which is a separate task.
"""


def plan_task(view: View, policy: Policy) -> Plan | None:
    """Return the next step of this node's task, or None if there is nothing to do now."""
    task = view.store.tasks.get(view.node)
    record = view.store.primary
    if task is None or record is None:
        return None
    if view.store.pause is not None and task.kind == "reinit":
        return end_task(view, task, is_done=False, reason="paused: no copy of the data is made")
    match task.kind:
        case "restart-agent" if task.of == view.agent:
            return restart_agent(view, task)
        case "restart-agent":
            return _after_agent_restart(view, task)
        case "restart-database":
            return _restart_database(view, policy, record, task)
        case "reinit":
            return _reinit(view, record, task)


def restart_agent(view: View, task: NodeTask) -> Plan:
    """Plan for the agent that is to be replaced, which stays if a new one could not start."""
    if why := view.why_failed.get(RestartAgent.__name__):
        reason = f"{view.node} would not start again: {why}"
        return end_task(view, task, is_done=False, reason=reason)
    return act(RestartAgent(reason="a restart of the agent was requested"))


def _after_agent_restart(view: View, task: NodeTask) -> Plan | None:
    """Plan the new agent's report. It is a failure if the server has refused the new settings."""
    if error := view.engine.settings_error:
        return end_task(view, task, is_done=False, reason=error)
    reason = "the agent has restarted"
    if view.engine.state is ServerState.RUNNING and view.state_for_s >= UNCURED_AFTER_S:
        return end_task(view, task, is_done=True, reason=reason)
    return _succeed_once_healthy(view, task, reason)


def is_to_be_copied(view: View) -> bool:
    """Whether a `reinit` is pending for this incarnation and it has left the current sync set."""
    task = view.store.tasks.get(view.node)
    durability = view.store.durability
    record = view.store.primary
    return (
        task is not None
        and task.kind == "reinit"
        and task.of == view.incarnation
        and record is not None
        and durability is not None
        and durability.epoch == record.epoch
        and not durability.names(view.node, view.incarnation)
    )


def _restart_database(
    view: View, policy: Policy, record: PrimaryRecord, task: NodeTask
) -> Plan | None:
    """Plan a restart of this node's server, by the first case that applies.

    1. This is the primary: fail the task.
    2. The server is not running: leave it to the other planners, unless it cannot start.
    3. It has started again since the request: report the outcome.
    4. Writes need this node, or its routers are still draining: wait.
    5. Otherwise stop it. The ordinary plan then starts it again.
    """
    if record.node == view.node:
        return _refuse_on_primary(view, task)
    if view.engine.state is not ServerState.RUNNING:
        # Report a failed start only if its cause is outside the data, such as a setting. Otherwise
        # the node repairs itself.
        if view.engine.is_copy_useless and (why := view.why_failed.get(Start.__name__)):
            return end_task(view, task, is_done=False, reason=f"{view.node}: {why} {REVERT_HINT}")
        return None
    if task.of != str(view.engine.starts):
        if view.engine.settings_error:
            return end_task(view, task, is_done=False, reason=view.engine.settings_error)
        return _succeed_once_healthy(view, task, "the server has restarted and is replicating")
    obstacle = _would_block(view)
    if obstacle:
        return wait(obstacle, LOOK_AGAIN_S)
    store = view.store
    draining = plan_drain(view, policy, (view.node,), store.task_mods[view.node], store.task_for_s)
    return draining or _stop_database(view, task)


def _stop_database(view: View, task: NodeTask) -> Plan:
    """Plan to stop the server, changing its programs if a rolling upgrade asks for that."""
    upgrade = view.store.upgrade
    if upgrade is None or not is_due(upgrade, view.engine.version, view.engine.bin_dir):
        return _stop_outside_upgrade(view, task)
    switch = SwitchPrograms(bin_dir=upgrade.bin_dir, reason=f"upgrading to {upgrade.version}")
    return _switch_programs(view, task, switch)


def _stop_outside_upgrade(view: View, task: NodeTask) -> Plan:
    """Plan to stop the server, unless it would not start again.

    `replacement` is set if other programs have been installed since the server started.
    """
    installed = view.engine.installed_version
    if view.engine.replacement is None:
        return act(StopDatabase(reason="a restart of the database was requested"))
    if series_of(installed) != series_of(view.engine.version):
        why = f"are of version {installed}; see `primacy upgrade`" if installed else "do not run"
        reason = f"{view.node} would not start again, because the installed programs {why}"
        return end_task(view, task, is_done=False, reason=reason)
    # The programs were updated in place, and an empty `bin_dir` keeps their directory.
    switch = SwitchPrograms(bin_dir="", reason=f"version {installed} has been installed")
    return _switch_programs(view, task, switch)


def _switch_programs(view: View, task: NodeTask, switch: SwitchPrograms) -> Plan:
    """Plan the change of programs, or fail the task once that has kept failing."""
    why = view.why_failed.get(SwitchPrograms.__name__)
    if why is not None and view.store.task_for_s > SWITCH_WITHIN_S:
        return end_task(view, task, is_done=False, reason=f"{view.node}: {why}")
    return act(switch)


def _reinit(view: View, record: PrimaryRecord, task: NodeTask) -> Plan | None:
    """Plan the waiting and the outcome of a new copy. The primary refuses the task."""
    if record.node == view.node and view.node in view.store.suspects:
        return None  # It hands over first.
    if record.node == view.node:
        return _refuse_on_primary(view, task)
    if task.of == view.incarnation:  # `plan_replica` clones it once it has left the sync set.
        obstacle = _would_block(view)
        return wait(f"a new copy was requested, but {obstacle}", LOOK_AGAIN_S) if obstacle else None
    # The task is done only when the replaced data has been deleted.
    if view.engine.has_old_data:
        return None
    return _succeed_once_healthy(view, task, f"{view.node} has a new copy of {record.node}'s data")


REVERT_HINT = (
    "If a setting is the cause, apply the previous file. If it was edited on the hosts, correct it"
    " there, and run `primacy restart --agents --node` with this node's name."
)
SWITCHOVER_HINT = "ask for a switchover first"


def _refuse_on_primary(view: View, task: NodeTask) -> Plan:
    reason = f"{view.node} is the primary: {SWITCHOVER_HINT}"
    return end_task(view, task, is_done=False, reason=reason)


def _succeed_once_healthy(view: View, task: NodeTask, reason: str) -> Plan | None:
    replication = view.engine.replication
    is_healthy = view.is_primary or (
        view.engine.state is ServerState.RUNNING
        and replication.is_receiving
        and replication.is_applying
        and replication.error is None
    )
    return end_task(view, task, is_done=True, reason=reason) if is_healthy else None


def end_task(view: View, task: NodeTask, *, is_done: bool, reason: str) -> Plan:
    return act(
        EndTask(
            node=view.node,
            mod=view.store.task_mods[view.node],
            request_id=task.request_id,
            is_done=is_done,
            reason=reason,
        )
    )


def _would_block(view: View) -> str:
    """Return why stopping this server would block writes, or an empty string.

    Nodes with an earlier task stop first, so they do not count as acknowledging.
    """
    durability = view.store.durability
    if durability is None or not durability.names(view.node, view.incarnation):
        return ""
    others = [
        each.node
        for each in durability.members
        if each.node != view.node
        and (status := view.store.nodes.get(each.node)) is not None
        and status.is_healthy_replica
        and status.acknowledges
        and not has_earlier_task(view, each.node, view.node)
    ]
    if len(others) >= durability.acks:
        return ""
    return (
        f"without node {view.node}, writes would be blocked: {len(others)} other member(s) of the"
        f" sync set can acknowledge, {durability.acks} must"
    )
