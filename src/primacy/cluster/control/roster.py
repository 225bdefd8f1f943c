"""The cluster's node list, with validation of the node names in operator requests."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from primacy.cluster.control.objectives import Objectives
from primacy.cluster.policy import shares_site
from primacy.engines.api import PositionUnit
from primacy.errors import NotFound, Rejected
from primacy.model import NodeId
from primacy.replication.records import DurabilityPolicy


@dataclass(frozen=True, slots=True, kw_only=True)
class Placement:
    """Where a node is and what it is reserved for."""

    site: str = ""
    purpose: str = ""
    """What a replica is reserved for. Such a replica neither acknowledges nor becomes primary."""
    delay_s: int = 0
    is_dr: bool = False
    """Whether the node is in the disaster-recovery site."""
    is_cascading: bool = False
    """Whether it is configured to replicate from another replica."""
    address: str = ""
    """The database server's own address."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Roster:
    """The cluster's name, its nodes and their roles."""

    cluster: str
    members: tuple[NodeId, ...]
    data_nodes: tuple[NodeId, ...]
    position_unit: PositionUnit = "transactions"
    never_promote: frozenset[NodeId] = frozenset()
    cascaded: frozenset[NodeId] = frozenset()
    """Cascading replicas, which join the sync set only while other replicas are missing."""
    durability: DurabilityPolicy | None = None
    """The configured policy, with `acks` resolved to a number."""

    non_voters: frozenset[NodeId] = frozenset()
    external_store: str = ""
    """The service that replaces the embedded store, such as "etcd"."""
    placements: Mapping[NodeId, Placement] = field(default_factory=dict)
    ack_sites: Mapping[NodeId, str] = field(default_factory=dict)
    """Each node's location if acknowledgements must come from outside the primary's, else empty."""
    objectives: Objectives = field(default_factory=Objectives)
    refuses_stranding: bool = False
    has_surveys: bool = False
    """Whether the primary lists its local objects afresh on request; see `cluster.surveyor`."""

    @property
    def voting_data_nodes(self) -> tuple[NodeId, ...]:
        """The data nodes that count for durability."""
        reserved = {node for node, each in self.placements.items() if each.purpose or each.is_dr}
        return tuple(node for node in self.data_nodes if node not in self.non_voters | reserved)

    @property
    def acks_max(self) -> int:
        """How many replicas can acknowledge, whichever node is primary."""
        nodes = self.voting_data_nodes
        primaries = set(nodes) - self.never_promote
        near = [sum(shares_site(self.ack_sites, one, each) for each in nodes) for one in primaries]
        return len(nodes) - 1 - max(near, default=0)

    @property
    def witnesses(self) -> frozenset[NodeId]:
        return frozenset(self.members) - frozenset(self.data_nodes)

    def node(self, name: str) -> NodeId:
        """Validate a node name. Raises `NotFound` if it is unknown."""
        if name not in self.members:
            raise NotFound(
                f"there is no node {name!r}: the nodes are {', '.join(self.members)}",
                hint="Name one of these.",
            )
        return NodeId(name)

    def candidate(self, name: str) -> NodeId:
        """Like `node`, but raise `Rejected` if the node cannot become primary."""
        node = self.node(name)
        if node in self.witnesses:
            raise Rejected(
                f"{node} is a witness: it has no data and cannot be primary",
                hint=f"Name one of {', '.join(self.data_nodes)}.",
            )
        placement = self.placements.get(node, Placement())
        if placement.is_dr:
            raise Rejected(
                f"{node} is in the disaster-recovery site",
                hint=f"Use `primacy promote --site {placement.site}`.",
            )
        if node in self.never_promote:
            key = "purpose" if placement.purpose else "never_promote"
            raise Rejected(
                f"{node} cannot be primary: nodes.{node}.{key} forbids it",
                hint="Name another node, or change the configuration.",
            )
        return node
