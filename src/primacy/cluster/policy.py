"""The failover and durability settings that the planner uses, identical on every node."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Literal

from primacy.cluster.backoff import DOUBLINGS_MAX
from primacy.cluster.failure_detector import CERTAIN_PHI
from primacy.model import NodeId
from primacy.replication.pull.acks import AckOn
from primacy.replication.records import DurabilityPolicy

DEGRADE_ADVICE = (
    "run `primacy durability set --on-timeout degrade`. While replicas are missing, writes then"
    " have fewer copies, and are lost if those are. That ends by itself when the replicas return,"
    " and `primacy durability reset` restores the policy."
)
"""The remedy wherever writes lack replicas. With `--acks 0`, a failover could lose them too."""

EPOCHS_KEPT = 1000
EPOCHS_KEPT_IN_ONE_OBJECT = 100
"""The limit on Consul, ZooKeeper and Kubernetes, where all keys share one small object."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Policy:
    """Durability settings, node preferences and timeouts. Times are in seconds."""

    data_nodes: tuple[NodeId, ...]
    """The nodes that have a database, sorted by name."""
    acks: int = 1
    """How many replicas must have a write before it is acknowledged to the client."""
    ack_on: AckOn = "received"
    on_timeout: Literal["block", "degrade"] = "block"
    timeout_s: float = 10.0
    """How long commits may be blocked before `degrade` acts."""
    degrade_failover: Literal["refuse", "lossy"] = "refuse"
    absent_failover: Literal["refuse", "lossy"] = "lossy"
    """With acks = 0: whether a replica that was not following the primary may be promoted."""
    lossy_wait_s: float = 3.0
    """With acks = 0: how long the old primary has to come back before a loss is risked."""
    lease_ttl_s: float = 3.0
    priority: Mapping[NodeId, int] = field(default_factory=dict)
    """Among equally advanced nodes, the highest priority wins. The default is 0."""
    never_promote: frozenset[NodeId] = frozenset()
    passive: frozenset[NodeId] = frozenset()
    """Nodes kept out of the sync set: non-voters, purpose replicas, the disaster-recovery site, and
    nodes that are joining or leaving."""
    delayed: frozenset[NodeId] = frozenset()
    """Passive nodes that apply the log late on purpose."""
    ack_sites: Mapping[NodeId, str] = field(default_factory=dict)
    """Each node's location if acknowledgements must come from outside the primary's, else empty."""
    upstreams: Mapping[NodeId, NodeId] = field(default_factory=dict)
    """Maps each cascading replica to its upstream."""
    preferred: frozenset[NodeId] = frozenset()
    """The promotable nodes of the preferred location. They outrank any `priority`."""
    return_to_preferred: bool = False
    """Whether to switch back to a preferred node automatically."""
    return_calm_s: float = 60.0
    """How long after the last sync set change or switchover to switch back."""

    refuses_stranding: bool = False
    """Whether a switchover is refused if something would stay behind on the former primary."""

    epochs_kept: int = EPOCHS_KEPT
    """For how many changes of primary the store keeps the records."""
    epoch_floor: int = 0
    """A restored cluster counts its epochs from here."""
    failovers_before_back_off: int = 3
    """How many automatic failovers may happen in five minutes before further ones are delayed."""
    member_out_after_s: float = 0.4
    """A member that has been unfit for this long leaves the sync set, if the rest can carry on."""
    position_unit: str = "transactions"
    """What log positions, `join_lag_max` and `handover_lag_max` count."""
    member_join_s: float = 0.0
    """For this long after a change of the sync set, a member may be reconnecting."""
    join_lag_max: int = 1000
    """The maximum lag at which a replica may join the sync set."""
    overloaded_for_s: float = 30.0
    """How long an overloaded primary may leave health checks unanswered. Its clients would
    overload a successor too."""
    hung_kill_after_s: float = 10.0
    """A server that has not answered for this long is killed and started again."""
    handover_timeout_s: float = 3.0
    """How long the primary waits before it withdraws a handover and enables writes again."""

    drain_s: float = 0.0
    """How long a switchover or a restart waits for routers to take their sessions away."""

    handover_lag_max: int = 20
    """The maximum lag of a switchover's target when writes are disabled.

    They stay disabled until it has caught up.
    """
    handover_catch_up_s: float = 20.0
    """How long a target that lags has to catch up before the request is refused."""

    def under(self, record: DurabilityPolicy | None) -> Policy:
        """Return this policy with the operator's runtime overrides applied."""
        if record is None:
            return self
        return replace(
            self,
            acks=record.acks,
            ack_on=record.ack_on or self.ack_on,
            on_timeout=record.on_timeout,
            timeout_s=record.timeout_s,
            degrade_failover=record.degrade_failover,
            absent_failover="refuse",
        )

    def led_by(self, primary: NodeId) -> Policy:
        """Return this policy with the nodes in the location of `primary` added to `passive`.

        This changes something only if acknowledgements must come from another location.
        """
        near = {node for node in self.ack_sites if shares_site(self.ack_sites, primary, node)}
        return replace(self, passive=self.passive | near) if near else self

    @property
    def ack_nodes(self) -> tuple[NodeId, ...]:
        """The nodes that are eligible for the sync set.

        Cascading replicas are included only if `acks` needs them. `never_promote` nodes are the
        last resort, since a write that only they have would block the election of any other node.
        """
        active = tuple(node for node in self.data_nodes if node not in self.passive)
        for left_out in (self.never_promote | self.upstreams.keys(), self.never_promote):
            able = tuple(node for node in active if node not in left_out)
            if len(able) > self.acks:
                return able
        return active

    def weight(self, node: NodeId) -> int:
        """Rank a node among equally advanced ones: highest first, cascading and passive last."""
        site = PREFERRED_SITE_WEIGHT if node in self.preferred else 0
        below = 2 * PREFERRED_SITE_WEIGHT if node in self.upstreams or node in self.passive else 0
        return site + self.priority.get(node, 0) - below

    @property
    def first_primary(self) -> NodeId:
        """The node that creates the database of a new cluster."""
        able = [node for node in self.data_nodes if node not in self.never_promote]
        # Of several with the highest weight, `max` returns the one whose name sorts last.
        return max(sorted(able, reverse=True), key=self.weight)

    @property
    def weights(self) -> Mapping[NodeId, int]:
        return {node: self.weight(node) for node in self.data_nodes}

    @property
    def return_after_s(self) -> float:
        """How long the previous primary defers to replicas before it returns by rule 5(a)."""
        return self.lease_ttl_s

    @property
    def stuck_after_s(self) -> float:
        """How long to wait before assuming that the acknowledgement of a received write is lost."""
        return max(1.0, self.lease_ttl_s / 2)

    @property
    def unreached_after_s(self) -> float:
        """A generous time for replicas to reconnect after a brief partition or a server start."""
        return max(5.0, 2 * self.lease_ttl_s)

    @property
    def tie_wait_s(self) -> float:
        """How long to defer to an equally advanced node that ranks higher."""
        return self.lease_ttl_s / 2

    @property
    def status_stale_after_s(self) -> float:
        """The base timeout for a node that has stopped reporting."""
        return max(1.5, self.lease_ttl_s)

    def is_silent(self, silent_s: float, phi: float) -> bool:
        """Whether to consider a node down after `silent_s` seconds without a status.

        The base timeout is halved if the failure detector's `phi` says that the node has failed,
        and doubled otherwise. Safety never depends on this.
        """
        is_certain = phi >= CERTAIN_PHI
        timeout_s = self.status_stale_after_s * (0.5 if is_certain else 2.0)
        return silent_s >= timeout_s


def shares_site(sites: Mapping[NodeId, str], one: NodeId, other: NodeId) -> bool:
    """Whether these are two different nodes that `sites` puts in the same location."""
    return one != other and one in sites and sites[one] == sites.get(other)


AcksWord = Literal["quorum", "all"]


def acks_of(acks: int | AcksWord, *, data_node_count: int) -> int:
    """Convert `durability.acks` to a number of replicas. The primary is part of a quorum."""
    match acks:
        case "quorum":
            return data_node_count // 2
        case "all":
            return data_node_count - 1
        case int():
            return acks


def layout_note(data_node_count: int, *, acks: int, on_timeout: str) -> str:
    """Return a warning about the limits of two data nodes, or an empty string."""
    if data_node_count != 2 or acks == 0:
        return ""
    if on_timeout == "block":
        return (
            "two data nodes: while one is down or reboots, the other's writes are blocked, since"
            f' acks = {acks} needs a replica. Add a third, or set durability.on_timeout = "degrade"'
        )
    return (
        "two data nodes: while one is away for longer than durability.timeout_s, a write is on the"
        " other alone, and only that one may be primary next"
    )


PREFERRED_SITE_WEIGHT = 10_000
"""Higher than any configurable priority."""

BACK_OFF_WINDOW_S = 300.0
BACK_OFF_FIRST_S = 5.0
BACK_OFF_MAX_S = 60.0
"""After too many automatic failovers in the window, the delay doubles up to this limit."""


def back_off_s(recent_failover_count: int, *, free_count: int) -> float:
    """How long to wait before the next automatic failover; 0 up to `free_count` of them."""
    beyond = recent_failover_count - free_count
    if beyond < 0:
        return 0.0
    doubled: float = BACK_OFF_FIRST_S * 2.0 ** min(beyond, DOUBLINGS_MAX)
    return min(BACK_OFF_MAX_S, doubled)
