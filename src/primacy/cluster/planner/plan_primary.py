"""Plans for an established primary: enabling writes, maintaining the sync set and switching over.

A pending change of the durability record is settled first, because both the old and the new record
apply until the store shows which one is in effect.

A switchover has these steps:

1. Check the target, and wait for idle sessions to leave and for the target to catch up.
2. `BeginHandover` makes the routers hold new work, and the remaining sessions are drained.
3. `OfferHandover` disables writes and publishes the end of the log.
4. The target claims the next epoch (`plan_replica.py`), or the offer expires and is withdrawn.

`view.page` is the deadline page, whose state is "open" while it permits writes. What a switchover
*leaves behind* are objects that the log does not carry, such as failover slots. Their `harm` is
"destroyed" if the last copy may be dropped, and "stranded" if they stay on this node.
`switchover_for_s` is the time since the last step of any switchover. A `plan_...` function returns
None if it has nothing to do, except that `plan_sync_set` then returns a wait.
"""

from primacy.cluster.actions import (
    AskSwitchover,
    BeginHandover,
    EndRequest,
    ForgetOldData,
    OfferHandover,
    Open,
    Plan,
    SetAcks,
    WithdrawHandover,
    act,
    give_up,
    wait,
)
from primacy.cluster.left_behind import LeftBehind, lasting, left_behind, named, refused, remedies
from primacy.cluster.planner.plan_drain import plan_departures, plan_drain
from primacy.cluster.planner.plan_opening import plan_ack_on, plan_prerequisites
from primacy.cluster.planner.plan_restore import plan_stop
from primacy.cluster.planner.plan_step_down import step_down_reason
from primacy.cluster.planner.plan_sync_set import plan_sync_set, plan_transition, resend
from primacy.cluster.planner.plan_task import plan_task
from primacy.cluster.planner.plan_upgrade import plan_pause
from primacy.cluster.policy import Policy, shares_site
from primacy.cluster.upstreams import ack_nodes
from primacy.cluster.versions import unable_to_follow
from primacy.cluster.view import View, is_silent
from primacy.codes import ReasonCode
from primacy.model import NodeId
from primacy.replication.durability import shown
from primacy.replication.records import (
    FAILOVER_KEY,
    SWITCHOVER_KEY,
    DurabilityRecord,
    NodeStatus,
    SwitchoverRequest,
)
from primacy.replication.suspicion import describe

HAND_OVER_AGAIN_S = 2.0
"""The pause between the attempts of a primary whose data is wrong to hand over."""

HAND_OVER_FIRST_S = 3.0
"""For how long a new primary whose data is wrong tries to hand over before it enables writes."""

HOLD_SEEN_S = 0.25
"""The time that the routers get to learn of that handover. Only in session mode do they report."""

LAST_CHECK_S = 2.0
OFFERS_MAX = 3
"""Failed attempts to offer a handover before the switchover is abandoned.

Each attempt delays clients, and the requester cannot withdraw a switchover that has begun.
"""


def plan_primary(view: View, policy: Policy) -> Plan:
    """Return the next step of a primary whose epoch has its durability record.

    `view.transition` is a change of the sync set in progress. `has_handed_over` says that the
    server was shut down for a switchover or an upgrade.

    `_open` enables writes whenever it finds them disabled. Everything that must be settled before a
    write, or that has disabled writes on purpose, therefore comes before it.
    """
    record = view.store.durability
    if record is None:
        return wait("no durability record")
    if view.engine.has_handed_over and view.store.handover is not None:
        return _during_handover(view, policy)  # The next check would step down, ending the offer.
    prerequisite = plan_prerequisites(view, policy, record.epoch)
    if prerequisite is not None:
        return prerequisite
    if reason := step_down_reason(view, policy, record):
        return give_up(record.epoch, reason)
    if view.transition is not None and view.transition.is_sent:
        return resend(view.transition)
    if view.engine.sending.acks < record.acks:
        return act(
            SetAcks(acks=record.acks, reason=f"the durability record requires {shown(record)}")
        )
    if view.store.handover is not None:
        return _during_handover(view, policy)
    urgent_step = plan_stop(view, policy, record) or _end_obsolete_request(view, record)
    if urgent_step is not None:
        return urgent_step
    if view.page.state != "open" or view.engine.is_read_only:
        return _hand_over_before_opening(view, policy, record) or _open(view, policy, record)
    return _while_writable(view, policy, record)


def _open(view: View, policy: Policy, record: DurabilityRecord) -> Plan:
    """Plan to enable writes, now that this epoch's durability record is stored.

    MariaDB and MySQL refuse that until a replica acknowledges. The members may have failed or been
    cloned since they were recorded, so the sync set is then maintained first.
    """
    if view.failures.get(Open.__name__):
        step = _sync_set_step(view, policy, record)
        if step.action is not None:
            return step
    if view.engine.sending.acks > record.acks:
        return act(  # Degraded during promotion: the first write must not wait for replicas.
            SetAcks(
                acks=record.acks,
                may_release=True,
                reason=f"enabling writes, acknowledged by {shown(record)}",
            )
        )
    reason = f"the promotion is complete: writes wait for {shown(record)}"
    return act(Open(epoch=record.epoch, reason=reason))


def _sync_set_step(view: View, policy: Policy, record: DurabilityRecord) -> Plan:
    if view.transition is not None:
        return plan_transition(view, policy, record, view.transition)
    return plan_sync_set(view, policy, record)


def _while_writable(view: View, policy: Policy, record: DurabilityRecord) -> Plan:
    """Plan for a primary that accepts writes."""
    if view.transition is not None:
        return plan_transition(view, policy, record, view.transition)
    if (upgrade_step := plan_pause(view, policy)) is not None:
        return upgrade_step
    if view.store.switchover is not None:
        return _begin_handover(view, policy, record)
    task = plan_task(view, policy)
    if task is not None:
        return task
    step = plan_ack_on(view, policy) or plan_sync_set(view, policy, record)
    if step.action is not None:
        return step
    if view.engine.has_old_data and view.store.first_epoch and view.store.restore is None:
        return act(ForgetOldData(reason="the restore is complete: removing the discarded data"))
    handover_step = _hand_over_if_wrong(view, policy, record, step)
    return handover_step or _return_to_preferred(view, policy, record, step) or step


def _end_obsolete_request(view: View, record: DurabilityRecord) -> Plan | None:
    """Answer and remove an operator's request that no longer applies."""
    if view.page.state != "open":
        return None
    switchover = view.store.switchover
    failover = view.store.failover
    # The caller has found no offer in the store, so writes were disabled for one that failed.
    if switchover is not None and view.engine.is_read_only:
        why = "the handover could not be recorded: enabling writes again"
        return _end_switchover(view, switchover, why)  # This invalidates an offer in flight.
    if failover is not None and not view.engine.is_read_only:
        return act(
            EndRequest(
                key=FAILOVER_KEY,
                mod=view.store.failover_mod,
                request_id=failover.request_id,
                is_done=False,
                reason=f"{view.node} is primary of epoch {record.epoch}: there is no loss to "
                "accept. Use `primacy switchover` to change the primary",
            )
        )
    return None


# ---- switchover


def _begin_handover(view: View, policy: Policy, record: DurabilityRecord) -> Plan:
    """Plan steps 1 to 3 of a requested switchover, or end the request with the reason."""
    request = view.store.switchover
    if request is None:
        return wait("no switchover was requested")
    target = request.target or _best_target(view, policy, record)
    problem = _problem_with(view, policy, record, target)
    if target is None or problem:
        return _end_switchover(view, request, problem, is_done=target == view.node)
    objection = _hold_if_unchecked(view, policy, request, target)
    if objection := objection or _hold_for_left_behind(view, policy, request, target):
        return objection
    # A switchover that a former primary began is older than the primary record. It is begun again,
    # so that the routers drain this node's sessions.
    if request.is_begun and view.store.switchover_mod > view.store.primary_mod:
        if view.failures.get(OfferHandover.__name__, 0) >= OFFERS_MAX:
            refusal = view.why_failed.get(OfferHandover.__name__, "")
            why = f"{view.node} could not hand over and remains primary: {refusal}"
            return _end_switchover(view, request, why)
        store = view.store
        drain_wait = plan_drain(
            view, policy, (view.node, target), store.switchover_mod, store.switchover_for_s
        )
        return drain_wait or act(
            OfferHandover(
                request_id=request.request_id,
                target=target,
                epoch=record.epoch,
                reason=f"switchover to {target}, as requested",
            )
        )
    if not request.is_begun and (departure_wait := plan_departures(view, policy, target)):
        return departure_wait
    lag = view.engine.received.sequence - view.store.nodes[target].applied.sequence
    if lag > policy.handover_lag_max:
        if view.store.switchover_for_s < policy.handover_catch_up_s:
            return wait(
                f"{target} is {lag} {policy.position_unit} behind: it catches up first", 0.05
            )
        why = (
            f"{target} is still {lag} {policy.position_unit} behind after "
            f"{policy.handover_catch_up_s:.0f} s: writes were not interrupted"
        )
        return _end_switchover(view, request, why)
    return act(
        BeginHandover(
            mod=view.store.switchover_mod,
            target=target,
            reason=f"{target} can take over: disabling writes next",
        )
    )


def _hold_if_unchecked(
    view: View, policy: Policy, request: SwitchoverRequest, target: NodeId
) -> Plan | None:
    """Wait for a check of the target, and then give up. The target would not accept the offer.

    Once the switchover has begun, the routers hold new statements, so the last check is near.
    """
    if not (unchecked := view.store.nodes[target].unchecked):
        return None
    within_s = policy.drain_s + LAST_CHECK_S if request.is_begun else policy.handover_catch_up_s
    if (left_s := within_s - view.store.switchover_for_s) > 0:
        return wait(f"on {target}, {unchecked}: the switchover waits", look_again_s=left_s)
    why = f"on {target}, {unchecked}. Try again when `primacy status` no longer says so"
    return _end_switchover(view, request, why)


def _left_behind(view: View, target: NodeId) -> list[LeftBehind]:
    """List what a switchover to `target` would leave behind, other than transient settings.

    This uses the node's latest observation, which it may not have published yet.
    """
    own_status = NodeStatus(
        node=view.node, local_objects=view.engine.local_objects, collations=view.engine.collations
    )
    nodes = {**view.store.nodes, view.node: own_status}
    return lasting(left_behind(nodes, view.store.suspects, view.node, target))


def _obstacles(view: View, policy: Policy, target: NodeId) -> list[LeftBehind]:
    """List those of the things left behind for which an operator's switchover is refused."""
    return refused(_left_behind(view, target), refuses_stranding=policy.refuses_stranding)


def _hold_for_left_behind(
    view: View, policy: Policy, request: SwitchoverRequest, target: NodeId
) -> Plan | None:
    """Refuse a switchover that would leave something behind, or wait for copies that may come.

    One that no operator has asked for is *unattended*, and is refused even for minor objects.
    Returns None to go ahead, as it always does with `--force` or if this node's data is wrong.
    """
    if request.is_unattended:
        obstacles = _left_behind(view, target)
    else:
        obstacles = _obstacles(view, policy, target)
    if not obstacles or request.is_forced or view.store.is_wrong(view.node):
        return None
    lacking = f"{target} has no ready copy of {named(each.what for each in obstacles)}"
    left_s = policy.handover_catch_up_s - view.store.switchover_for_s
    are_being_copied = all(each.is_being_copied for each in obstacles)
    if are_being_copied and left_s > 0 and not request.is_begun:
        return wait(f"{lacking} yet: writes continue meanwhile", look_again_s=left_s)
    why = f"{lacking}. {remedies(obstacles)} `primacy switchover --force` goes ahead regardless"
    return _end_switchover(view, request, why)


def _end_switchover(
    view: View, request: SwitchoverRequest, why: str, *, is_done: bool = False
) -> Plan:
    return act(
        EndRequest(
            key=SWITCHOVER_KEY,
            mod=view.store.switchover_mod,
            request_id=request.request_id,
            is_done=is_done,
            reason=why,
        )
    )


def _hand_over_if_wrong(
    view: View, policy: Policy, record: DurabilityRecord, idle: Plan
) -> Plan | None:
    """Request a switchover if this node's data is wrong and an intact replica can take over.

    `idle` is the wait that would otherwise be planned, whose reason is repeated.
    """
    if (target := _intact_successor(view, policy, record)) is None:
        return None
    left_s = HAND_OVER_AGAIN_S - view.store.switchover_for_s
    if left_s > 0:
        return wait(f"{idle.reason}; then handing over to {target}", look_again_s=left_s)
    return _ask_to_hand_over(view, target)


def _hand_over_before_opening(view: View, policy: Policy, record: DurabilityRecord) -> Plan | None:
    """Take steps 1 and 2 of that switchover before a new primary with wrong data enables writes.

    The routers then hold all clients until the successor has taken over. Otherwise a client could
    update a row that only this node has, and the replicas would skip that acknowledged write.

    Step 3 needs an open epoch, so this returns None when it is due. It also does so if no attempt
    has succeeded within `HAND_OVER_FIRST_S`, since writes would otherwise stay disabled.
    """
    store = view.store
    if view.page.state == "open" or (target := _intact_successor(view, policy, record)) is None:
        return None
    if store.switchover is None:
        is_in_time = store.durability_for_s < HAND_OVER_FIRST_S
        return _ask_to_hand_over(view, target) if is_in_time else None
    step = _begin_handover(view, policy, record)
    if not isinstance(step.action, OfferHandover):
        return step
    left_s = HOLD_SEEN_S - store.switchover_for_s
    return wait("the routers begin to hold clients", look_again_s=left_s) if left_s > 0 else None


def _intact_successor(view: View, policy: Policy, record: DurabilityRecord) -> NodeId | None:
    """Return the replica to hand over to if this node's data is wrong, and otherwise None."""
    if not view.store.is_wrong(view.node) or view.store.pause is not None:
        return None
    target = _best_target(view, policy, record)
    is_intact = target is not None and not view.store.is_wrong(target)
    return target if target and is_intact and not view.store.is_unchecked(target) else None


def _ask_to_hand_over(view: View, target: NodeId) -> Plan:
    return act(
        AskSwitchover(
            request_id=f"suspected-{view.store.revision}",
            target=target,
            code=ReasonCode.PRIMARY_DATA_WRONG,
            reason=f"handing over to {target}: {describe(view.store.suspects[view.node])}",
        )
    )


def _return_to_preferred(
    view: View, policy: Policy, record: DurabilityRecord, idle: Plan
) -> Plan | None:
    """Request a switchover to the preferred location, if configured, once the cluster is stable."""
    is_away = policy.return_to_preferred and view.node not in policy.preferred
    if not is_away or view.store.pause is not None:
        return None
    target = _best_target(view, policy, record)
    if target is None or target not in policy.preferred:
        return None
    if obstacles := _obstacles(view, policy, target):
        lacking = named(each.what for each in obstacles)
        why = f"not back to {target}, which lacks {lacking}"
        return wait(f"{idle.reason}; {why}", idle.look_again_s)
    left_s = policy.return_calm_s - min(view.store.durability_for_s, view.store.switchover_for_s)
    if left_s > 0:
        return wait(f"{idle.reason}; then back to {target}", look_again_s=left_s)
    return act(
        AskSwitchover(
            request_id=f"return-{view.store.revision}",
            target=target,
            code=ReasonCode.PREFERRED_SITE,
            reason=f"{target} is in the preferred site, and the cluster has been stable for "
            f"{policy.return_calm_s:.0f} s",
        )
    )


def _best_target(view: View, policy: Policy, record: DurabilityRecord) -> NodeId | None:
    """Choose among the replicas that could take over, or return None if there is none.

    The criteria are, in this order: checked and unsuspected data, not having just been excluded,
    the least left behind, the configured weight, this node's location, the applied position, and
    the name that sorts last.
    """
    candidates = [
        node for node in policy.data_nodes if not _problem_with(view, policy, record, node)
    ]
    return max(
        sorted(candidates, reverse=True),
        key=lambda node: (
            not view.store.is_unchecked(node),
            not view.store.is_doubted(node),
            node not in view.engine.sending.excluded,
            -len(_left_behind(view, node)),
            policy.weight(node),
            shares_site(policy.ack_sites, view.node, node),
            view.store.nodes[node].applied,
        ),
        default=None,
    )


def _problem_with(
    view: View, policy: Policy, record: DurabilityRecord, target: NodeId | None
) -> str:
    """Return why `target` cannot take over, or an empty string if it can."""
    if target is None:
        return "no replica is ready to take over: see `primacy status`"
    if target == view.node:
        return f"{target} is the primary already"
    if target not in policy.data_nodes:
        return f"{target} is not a data node of this cluster: {', '.join(policy.data_nodes)}"
    if bar := _bar_to_promotion(view, policy, target):
        return bar
    status: NodeStatus | None = view.store.nodes.get(target)
    if (
        status is None
        or is_silent(view, policy, target)
        or not view.is_fit_receiver(target, record.epoch)
    ):
        state = _unfit_state(view, policy, target)
        return f"{target} is not a healthy replica of this primary: {state}"
    # This node is exempt: in a rolling upgrade, it takes the new version before it follows.
    if older := [n for n in unable_to_follow(view.store.nodes, target) if n != view.node]:
        return f"{target} runs version {status.version}, which {', '.join(older)} cannot follow"
    if shares_site(policy.ack_sites, view.node, target) and target not in policy.passive:
        return ""  # It cannot join the sync set, but it takes over only once it has the whole log.
    if record.acks > 0 and not record.names(target, status.incarnation):
        return f"{target} is not in the sync set {shown(record)} yet: wait until it is"
    return ""


def _bar_to_promotion(view: View, policy: Policy, target: NodeId) -> str:
    if target in policy.never_promote:
        return f"{target} is configured as never promote"
    if target in policy.upstreams and target not in ack_nodes(view, policy):
        return (
            f"{target} is a cascading replica: to make it primary, remove "
            f"nodes.{target}.upstream first"
        )
    if view.store.is_wrong(target) and not view.store.is_wrong(view.node):
        return f"{target} cannot take over: {describe(view.store.suspects[target])}"
    return ""


def _unfit_state(view: View, policy: Policy, node: NodeId) -> str:
    status = view.store.nodes.get(node)
    if status is None or is_silent(view, policy, node):
        return "it does not report"
    return status.error or ("it does not replicate" if status.state == "running" else status.state)


def _during_handover(view: View, policy: Policy) -> Plan:
    """Wait with writes disabled for the target to take over, or withdraw an expired offer."""
    offer = view.store.handover
    if offer is None:
        return wait("no hand-over is offered")
    left_s = policy.handover_timeout_s - view.store.handover_for_s
    is_stale = view.store.primary is None or offer.epoch != view.store.primary.epoch
    if left_s <= 0 or is_stale:
        has_stopped = view.engine.has_handed_over
        result = "an election follows" if has_stopped else f"{view.node} remains primary"
        why = f"{offer.target} did not take over within {policy.handover_timeout_s:.1f} s: {result}"
        return act(WithdrawHandover(request_id=offer.request_id, epoch=offer.epoch, reason=why))
    return wait(f"writes are disabled: {offer.target} takes over", look_again_s=left_s)
