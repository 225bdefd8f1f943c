"""Plans a node's part in a major upgrade that converts the data.

The primary shuts down, keeps its lease, and converts its data while the replicas stop at the end of
its log. It then switches to a new history, which `plan_restore` starts like a restored one. See
docs/contributors/protocols/upgrade.md.

The upgrade record passes through the phases `requested`, `draining`, `stopped`, `converted` and
`switched`, and to `reverted` if the cluster goes back to the old data.

The record's `awaited` lists the replicas, and the archiver, that have not reached the end of the
log yet. The *held* replica stays stopped with the old version, so that a rollback is possible.

`live_attempt` returns the record while the upgrade may still reach its switch. In it, `node` is the
converting primary, `stopped_at` the end of its log, and `first_epoch` the epoch with which the new
history begins. To *relink* is to reuse a replica's files after the switch, instead of cloning it.
"""

from primacy.cluster.actions import (
    BeginUpgrade,
    Convert,
    EndRequest,
    FailUpgrade,
    Plan,
    Relink,
    StopAtEnd,
    StopForUpgrade,
    SwitchToUpgrade,
    act,
    wait,
)
from primacy.cluster.planner.plan_drain import plan_drain
from primacy.cluster.planner.plan_task import end_task, restart_agent
from primacy.cluster.policy import Policy
from primacy.cluster.upgrade import live_attempt
from primacy.cluster.view import View, is_silent
from primacy.engines.api import ServerState
from primacy.model import NodeId, Position
from primacy.replication.records import SWITCHOVER_KEY
from primacy.replication.upgrade import ARCHIVE, UpgradeRecord

STRAGGLER_S = 30.0
"""How long the primary waits for the end of its log to reach a replica or the archive."""
HELD = "it keeps the old version until `primacy upgrade --finish`"
LINKS_MAX = 3
"""Failed attempts to reuse a replica's files, after which it is cloned."""


def plan_pause(view: View, policy: Policy) -> Plan | None:
    """Plan for a writable primary that is asked to upgrade, or return None if it is not.

    Any switchover is refused first. The primary then begins the upgrade, waits for the routers to
    move their sessions away, and shuts down.
    """
    store = view.store
    if (record := live_attempt(store)) is None:
        return None
    if store.switchover is not None:
        return act(
            EndRequest(
                key=SWITCHOVER_KEY,
                mod=store.switchover_mod,
                request_id=store.switchover.request_id,
                is_done=False,
                reason="an upgrade is in progress",
            )
        )
    if record.phase == "requested":
        return act(BeginUpgrade(reason=f"an upgrade to {record.version} was requested"))
    nodes = (view.node, *record.replicas)
    drain_wait = plan_drain(view, policy, nodes, store.upgrade_mod, store.upgrade_for_s)
    return drain_wait or act(StopForUpgrade(reason="shutting down for the upgrade"))


def plan_conversion(view: View, policy: Policy) -> Plan | None:
    """Plan between the primary's shutdown and the switch, or else return None."""
    record = live_attempt(view.store)
    if record is None or record.phase == "requested":
        return None
    if view.node == record.node:
        # `has_handed_over` says that the server has been shut down for the upgrade.
        return _as_primary(view, policy, record) if view.engine.has_handed_over else None
    if record.stopped_at is None or view.node not in record.replicas:
        return None
    return _as_replica(view, record, record.stopped_at)


def _as_primary(view: View, policy: Policy, record: UpgradeRecord) -> Plan:
    """Record the end of the log, convert, and switch once nothing is awaited, or give up."""
    if record.stopped_at is None:
        return act(StopForUpgrade(reason="recording where its log ends"))
    if record.phase == "stopped":
        return act(Convert(reason=f"converting the data to version {record.version}"))
    if not record.awaited:
        return act(SwitchToUpgrade(reason="the data is converted, and the replicas have stopped"))
    for name in record.awaited:
        if why := _why_not_ready(view, policy, name, record.stopped_at):
            return act(FailUpgrade(reason=why))
    names = ", ".join("the archiver" if name == ARCHIVE else name for name in record.awaited)
    return wait(f"the data is converted: waiting for {names}", look_again_s=1.0)


def _why_not_ready(view: View, policy: Policy, name: str, end: Position) -> str:
    """Return a reason to give up on an awaited replica or the archiver, or "" to go on waiting.

    A replica that has the whole log may take as long as it needs to apply it.
    """
    is_late = view.store.upgrade_for_s > STRAGGLER_S
    if name == ARCHIVE:
        return "the remaining log could not be archived" if is_late else ""
    status = view.store.nodes.get(NodeId(name))
    if status is None or is_silent(view, policy, status.node):
        return f"{name} does not respond"
    is_behind = status.state == "running" and status.received < end
    return f"{name} has not received the end of the log" if is_late and is_behind else ""


def _as_replica(view: View, record: UpgradeRecord, end: Position) -> Plan:
    """Stop once this replica has the log up to `end`, and those that follow it have stopped."""
    if view.node not in record.awaited:
        return wait(f"stopped while {record.node} converts the data")
    if view.engine.state is ServerState.RUNNING:
        if view.engine.received < end:
            return wait(f"stops for the upgrade at {end}", look_again_s=0.02)
        for name, status in view.store.nodes.items():
            if status.upstream == view.node and name in record.awaited:
                return wait(f"stops for the upgrade once {name} has the end of the log")
    return act(StopAtEnd(end=end, reason="stopping at the end of the primary's log"))


def _task_of_held(view: View) -> Plan | None:
    """Plan an operator's task for the held replica, or return None if it has none.

    Its agent can restart, but its data and its stopped server stay untouched.
    """
    task = view.store.tasks.get(view.node)
    if task is None:
        return None
    if task.kind != "restart-agent":
        return end_task(view, task, is_done=False, reason=f"{view.node} is not changed: {HELD}")
    if task.of == view.agent:
        return restart_agent(view, task)
    return end_task(view, task, is_done=True, reason="the agent has restarted")


def plan_reuse(view: View) -> Plan | None:
    """Plan for data of the history before a switch. None means that it must be cloned."""
    store = view.store
    record = store.upgrade
    if record is None or record.first_epoch != store.first_epoch:
        return None
    if record.holds and record.held == view.node:
        return _task_of_held(view) or wait(HELD)
    failure_count = view.failures.get(Relink.__name__, 0)
    if record.phase == "reverted" and not failure_count and store.primary is not None:
        return act(Relink(donor=None, reason="going back to its data of the old version"))
    if record.phase != "switched" or view.node not in record.replicas or failure_count >= LINKS_MAX:
        return None
    donor = store.nodes.get(store.primary.node) if store.primary else None
    # A primary has the new data once it refuses the epochs before `first_epoch`.
    if donor is None or donor.state != "running" or donor.sealed_epoch < record.first_epoch:
        return wait("its files are upgraded once the primary has started")
    return act(Relink(donor=donor.node, reason=f"upgrading its files like those of {donor.node}"))
