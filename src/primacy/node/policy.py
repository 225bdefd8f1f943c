"""Derives the planner's policy, and which copies are compared, from the configuration.

The *policy* has the settings by which the planner chooses the primary and the sync set. The nodes'
copies of the data are *compared* to find a replica that has silently become different.
"""

from primacy.cluster.policy import EPOCHS_KEPT, EPOCHS_KEPT_IN_ONE_OBJECT, Policy
from primacy.config import Config
from primacy.model import NodeId

WAN_POLICY = Policy(
    data_nodes=(),
    member_out_after_s=2.0,
    join_lag_max=10_000,
    handover_lag_max=2000,
    handover_timeout_s=9.0,
)
"""The limits of the `wan` profile, which are wider because a distant replica's reports are a few
round trips old. Only these four are used: how long an unfit replica stays in the sync set, the lag
in transactions at which one may join it or take over, and how long a handover may take.
"""
MEMBER_JOIN_S = 5.0
"""How long a replica may take to reconnect after joining the sync set. A database server restarts
its receiver in order to acknowledge, which is slow on a busy host. primacy's own does not."""


def policy(config: Config) -> Policy:
    """Build the planner's policy from the configuration."""
    data_nodes = config.data_nodes
    engine = config.engine.capabilities
    defaults = Policy(data_nodes=data_nodes)
    if config.cluster.profile == "wan":
        defaults = WAN_POLICY
    return Policy(
        data_nodes=data_nodes,
        # Some external stores keep all keys in one small object, which has room for less history.
        epochs_kept=EPOCHS_KEPT_IN_ONE_OBJECT if config.store.is_one_object else EPOCHS_KEPT,
        epoch_floor=config.cluster.epoch_floor,
        acks=config.acks,
        ack_on=config.durability.ack_on,
        on_timeout=config.durability.on_timeout,
        timeout_s=config.durability.timeout_s,
        degrade_failover=config.durability.degrade_failover,
        absent_failover=config.durability.absent_failover,
        lossy_wait_s=config.durability.wait_s,
        lease_ttl_s=config.lease_ttl_s,
        failovers_before_back_off=config.cluster.failovers_before_back_off,
        priority={name: config.node(name).priority for name in data_nodes},
        never_promote=frozenset(name for name in data_nodes if config.node(name).never_promote),
        position_unit=engine.position_unit,
        # `distance` converts a number of transactions to the unit of the engine's log positions.
        join_lag_max=engine.distance(defaults.join_lag_max),
        handover_lag_max=engine.distance(defaults.handover_lag_max),
        # These data nodes never join the sync set, for example because they do not vote.
        passive=frozenset(data_nodes) - frozenset(config.active_nodes),
        member_out_after_s=defaults.member_out_after_s,
        member_join_s=0.0 if config.engine.is_builtin else MEMBER_JOIN_S,
        handover_timeout_s=defaults.handover_timeout_s,
        drain_s=config.router.effective_drain_s,
        delayed=frozenset(config.delays_s),
        ack_sites=config.ack_sites,
        upstreams=config.upstreams,
        preferred=frozenset(config.preferred_nodes),
        return_to_preferred=config.cluster.return_to_preferred,
        # Whether to refuse a switchover that would leave an object, such as a slot, behind.
        refuses_stranding=config.cluster.on_left_behind == "refuse",
    )


def compared_nodes(config: Config) -> list[NodeId]:
    """Return the data nodes except delayed replicas, which are never at the primary's position."""
    return [node for node in config.data_nodes if not config.node(node).delay_s]
