"""Derives the planner's policy, and which copies are compared, from the configuration."""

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
"""The limits of the `wan` profile: a distant replica's reports are a few round trips old."""
MEMBER_JOIN_S = 5.0
"""A database server restarts its receiver in order to acknowledge, which is slow on a busy host."""


def policy(config: Config) -> Policy:
    """Build the planner's policy from the configuration."""
    data_nodes = config.data_nodes
    engine = config.engine.capabilities
    defaults = Policy(data_nodes=data_nodes)
    if config.cluster.profile == "wan":
        defaults = WAN_POLICY
    return Policy(
        data_nodes=data_nodes,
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
        join_lag_max=engine.distance(defaults.join_lag_max),
        handover_lag_max=engine.distance(defaults.handover_lag_max),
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
        refuses_stranding=config.cluster.on_left_behind == "refuse",
    )


def compared_nodes(config: Config) -> list[NodeId]:
    """A delayed replica is never at the primary's position, so it is not compared."""
    return [node for node in config.data_nodes if not config.node(node).delay_s]


def compares_migrations(config: Config) -> bool:
    """Whether the copies are compared after a schema change."""
    is_needed = config.engine.capabilities.replicas_share_mistakes
    return is_needed and config.verify.every_s > 0 and len(compared_nodes(config)) > 1
