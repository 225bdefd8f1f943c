"""The dependencies and file locations that the agent and the router share."""

import random
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from pathlib import Path

from primacy.clock import Clock
from primacy.config import Config
from primacy.config.changes import digest
from primacy.config.live import NodeMap
from primacy.coordination.embedded.client import ATTEMPT_S, StoreClient
from primacy.coordination.guarantees import DeclaredStore
from primacy.model import NodeId
from primacy.routing.route import RoutePolicy
from primacy.runtime.hangs import HangLimits
from primacy.telemetry import Sink
lazy from primacy.node.store.external import external_store

ATTEMPTS_PER_LEASE = 4
"""Limits each store attempt, so that one unresponsive member cannot use up a whole lease."""

RENEWAL_SHARE = 0.8
"""For this part of the lease, the answer to a renewal can still be of use."""

PLANNER_KEYS = {
    "cache_size",
    "delay_s",
    "dr_site",
    "failovers_before_back_off",
    "minor_updates",
    "never_promote",
    "on_left_behind",
    "preferred_site",
    "priority",
    "return_to_preferred",
    "site",
    "upstream",
}
"""Keys of a node or of the cluster whose change needs no restart of the router."""


@dataclass(frozen=True, slots=True)
class Components:
    """What every component of a node's process is built from."""

    config: Config
    path: Path
    """The configuration file, which is also passed to the router."""
    node: NodeId
    clock: Clock
    events: Sink
    launcher: Path | None = None
    """The socket of the host's launcher, which starts the processes that outlive the agent."""


def rng() -> random.Random:
    """Return a generator for timeout and reconnect jitter. It must not be used for secrets."""
    return random.Random()


def store_client(
    config: Config, clock: Clock, *, near: NodeId
) -> AbstractAsyncContextManager[DeclaredStore]:
    """Create the store client of the agent or router that runs on node `near`."""
    if config.store.url:
        return external_store(config)
    attempt_s = config.lease_ttl_s / ATTEMPTS_PER_LEASE
    return StoreClient(
        NodeMap(config, lambda each: each.store),
        clock,
        rng(),
        attempt_s=attempt_s if config.cluster.profile == "wan" else min(ATTEMPT_S, attempt_s),
        renewal_s=RENEWAL_SHARE * config.lease_ttl_s,
        near=near,
        cluster_id=config.cluster.id,
        tls=config.network(near).client_tls,
    )


def route_policy(config: Config) -> RoutePolicy:
    engine = config.engine.capabilities
    return RoutePolicy(
        ttl_s=config.lease_ttl_s,
        lag_max_transactions=engine.distance(config.router.lag_max_transactions),
        lag_max_s=config.router.lag_max_s,
        ro_to_primary=config.router.ro_to_primary,
        sites=NodeMap(config, lambda each: each.site),
        purposes=NodeMap(config, lambda each: each.purpose),
        are_sites_distant=config.cluster.profile == "wan",
        drain_s=config.router.effective_drain_s,
        refuses_unreplicated=config.router.unreplicated_writes != "allow",
        refuses_replacement=(
            config.cluster.engine == "mariadb" and config.router.replace_table_select == "refuse"
        ),
    )


def router_pid_file(config: Config, node: NodeId) -> Path:
    return config.state_dir(node) / "run" / "router.pid"


def router_hang_file(config: Config, node: NodeId) -> Path:
    """Where a router's first process tells the agent that it has killed another one."""
    return config.state_dir(node) / "run" / "router.hung"


def router_digest(config: Config) -> str:
    """Return a digest of the router's settings.

    A change restarts the router and disconnects its clients. The digest therefore omits keys that
    only the planner reads, and the lists of clients. It includes default values, so that a router
    does not keep those of an earlier release.
    """
    shown = config.model_dump_json(
        include={"router", "tls", "nodes", "cluster", "store"},
        exclude={
            "nodes": {"__all__": PLANNER_KEYS},
            "cluster": {*PLANNER_KEYS, "unix_users"},
            "router": {"allow", "direct_clients"},
        },
    )
    return digest(shown)


def router_hang_limits(config: Config) -> HangLimits:
    """Return the limits beyond which a router is killed as hung.

    They need not be longer, since a router that stalls for a whole lease closes its sessions
    anyway.
    """
    return HangLimits(blocked_checks=5, cpu_s=max(8.0, 2 * config.lease_ttl_s))


def router_socket(config: Config, node: NodeId) -> Path:
    """Return the socket on which the node's router reports its status."""
    return config.state_dir(node) / "run" / "router.sock"
