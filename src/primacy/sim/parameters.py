"""The parameters of one simulated run. `settings` derives them from the seed."""

from dataclasses import dataclass
from typing import Literal

from primacy.cluster.policy import Policy
from primacy.consensus.interface import Algorithm
from primacy.consensus.raft.node import Limits, Timing
from primacy.coordination.embedded.member import MemberLimits
from primacy.model import NodeId
from primacy.replication.pull.acks import AckOn
from primacy.sim.core.disk import DiskRates
from primacy.sim.core.network import NetworkRates

EngineName = Literal["mariadb", "sqlite"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Setup:
    """One run's configuration."""

    seed: int
    engine: EngineName = "mariadb"
    consensus: Algorithm = "raft"
    ack_on: AckOn = "received"
    nodes: tuple[NodeId, ...]
    data_nodes: tuple[NodeId, ...]
    policy: Policy
    timing: Timing
    limits: Limits
    member_limits: MemberLimits
    network: NetworkRates
    disk: DiskRates
    clock_rates: tuple[float, ...]
    faults: tuple[tuple[str, float], ...]
    """The possible faults and their relative weights."""
    fault_every_s: float
    wall_rate: float
    """The rate of the wall clocks. A high one lets the failover back-off expire within a run."""
    write_every_s: float
    store_patience_s: float
    """How long a store client retries before it reports an unknown outcome."""
    are_disks_returned: bool = True
    """Whether a removed data disk is returned at the end, even if its writes exist elsewhere."""
    follow_s: float = 0.0
    """How long a server takes to switch to a new upstream."""
    are_requests_bound: bool = False
    """Whether switchover requests are bound to a lease, as those of the CLI are."""
    upgrades: bool = False
    stops_for_handover: bool = False
    """Whether a primary shuts down before it hands over, as on PostgreSQL."""
    has_forks: bool = False
    """Whether a log can end within a record, and a rewind needs the primary, as on PostgreSQL."""
    has_statements: bool = False
    """Whether a statement can have another result on each copy, as on MariaDB and MySQL."""

    def __str__(self) -> str:
        policy = self.policy
        of = "" if self.engine == "mariadb" else f"{self.engine}, "
        of += "" if self.consensus == "raft" else f"{self.consensus}, "
        on = f" {self.ack_on}" if self.ack_on == "applied" else ""
        below = "".join(f", {node} below {above}" for node, above in policy.upstreams.items())
        return (
            f"{of}{len(self.nodes)} nodes ({len(self.data_nodes)} data), ttl {policy.lease_ttl_s},"
            f" acks {policy.acks}{on} {policy.on_timeout}{below},"
            f" fault every {self.fault_every_s:.1f} s"
        )
