"""The planner's entry point: returns the next action for this node, with its reason.

From any state, repeated steps lead to one writable primary. The view may be outdated, so safety
conditions are checked again by a store transaction or by the engine. The rules are in
docs/contributors/protocols/failover.md.

    no primary record          plan_vacant    bootstrap, seal, claim an epoch
    this node was elected      plan_opening   write the epoch row, record the sync set
    this node is the primary   plan_primary   enable writes, maintain the sync set, switch over
    another node is primary    plan_replica   clone, rejoin, follow, take over
    damage, in any role        plan_damage    report it, settle a mismatch, keep replaced data
    a restore in place         plan_restore   stop writes, replace the data, start from it
    a major upgrade            plan_upgrade   stop all servers, convert the data, reuse the files

A `Plan` has either an `action`, or none and the reason for waiting. A lease's `epoch` is 0 until
this node has claimed one. `view.page` is the deadline page, which is closed unless this node is a
primary.
"""

from primacy.cluster.actions import (
    Clone,
    Demote,
    ForgetOldData,
    GiveUp,
    KeepOldData,
    Kill,
    Plan,
    give_up,
    wait,
)
from primacy.cluster.planner.plan_damage import plan_damage, plan_discard
from primacy.cluster.planner.plan_opening import plan_opening
from primacy.cluster.planner.plan_primary import plan_primary
from primacy.cluster.planner.plan_replica import plan_replica
from primacy.cluster.planner.plan_restore import plan_after_switch, plan_first_election
from primacy.cluster.planner.plan_upgrade import plan_conversion
from primacy.cluster.planner.plan_vacant import plan_vacant
from primacy.cluster.policy import Policy
from primacy.cluster.versions import preferring_oldest
from primacy.cluster.view import View
from primacy.codes import Reason, ReasonCode
from primacy.engines.api import ServerState


def plan(view: View, policy: Policy) -> Plan:
    """Return this node's next step, or what it is waiting for.

    `policy` comes from the configuration file. A runtime policy in the store overrides it.
    """
    return _next_step(view, preferring_oldest(policy.under(view.store.policy), view.store.nodes))


def _next_step(view: View, policy: Policy) -> Plan:
    """Handle the states in which the role does not matter, and otherwise plan by role."""
    if view.node not in policy.data_nodes:
        return wait("a witness: it votes and holds no data")
    if (ending := _end_without_data(view)) is not None:
        return ending
    if view.engine.state is ServerState.FOREIGN:
        return wait(f"the data directory was not created by primacy: {view.engine.detail}")
    if not view.is_store_current:
        return wait(
            "the store has not responded for a full lease: it has no majority or is unreachable"
        )
    # A restore in place or a major upgrade replaces the data, whatever this node's role is.
    if (replacing := plan_after_switch(view, policy) or plan_conversion(view, policy)) is not None:
        return replacing
    return _with_damage(view, policy, _by_role(view, policy))


def _with_damage(view: View, policy: Policy, step: Plan) -> Plan:
    """Choose between `step`, the next step for this node's role, and one that concerns damage.

    A step that ends this node's writes always goes first. Otherwise damage is dealt with first.
    While that action fails, `step` goes ahead, unless it could destroy data that has yet to be
    kept.
    """
    if isinstance(step.action, GiveUp | Kill | Demote):
        return step
    first = plan_damage(view, policy)
    if first is None:
        return step if step.action else plan_discard(view) or step
    if step.action is None or isinstance(step.action, ForgetOldData):
        return first
    if isinstance(step.action, Clone) and isinstance(first.action, KeepOldData):
        return first  # A clone deletes the data that the previous clone has set aside.
    return step if type(first.action).__name__ in view.failures else first


def _by_role(view: View, policy: Policy) -> Plan:
    record = view.store.primary
    if record is None:
        return _without_record(view, policy)
    if record.node != view.node:
        return plan_replica(view, policy)
    if record.incarnation != view.incarnation:
        return wait(
            f"the primary record names an earlier instance of {view.node}: its lease must "
            "end first",
            look_again_s=policy.lease_ttl_s,
        )
    durability = view.store.durability
    if durability is not None and durability.epoch == record.epoch:
        return plan_primary(view, policy)
    return plan_opening(view, policy)


def _end_without_data(view: View) -> Plan | None:
    """Step down if this node is the primary but its data is gone.

    Otherwise the agent would renew the lease forever and prevent a failover.
    """
    record = view.store.primary
    lease = view.lease
    if record is None or record.node != view.node or lease is None or lease.epoch != record.epoch:
        return None
    is_gone = view.engine.state in (ServerState.ABSENT, ServerState.FOREIGN)
    if not is_gone and view.incarnation in (None, record.incarnation):
        return None
    reason = Reason(ReasonCode.DATA_GONE, "the data that this node had as primary is gone")
    return give_up(record.epoch, reason)


def _without_record(view: View, policy: Policy) -> Plan:
    """Step down if this node's lease has ended in the store, and otherwise plan an election."""
    lease = view.lease
    if lease is not None and lease.epoch > 0:
        text = f"the primary record of epoch {lease.epoch} is gone: the lease has ended"
        return give_up(lease.epoch, Reason(ReasonCode.LEASE_ENDED, text))
    if view.page.state != "closed":
        text = (
            f"the deadline page is {view.page.state} for epoch {view.page.epoch}, but "
            "there is no primary record"
        )
        return give_up(view.page.epoch, Reason(ReasonCode.LEASE_ENDED, text))
    return plan_first_election(view) or plan_vacant(view, policy)
