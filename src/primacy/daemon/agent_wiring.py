"""Builds the agent's components from the configuration."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace

from primacy.cluster.agent import Agent
from primacy.cluster.hooks import Hooks, HookSettings
from primacy.cluster.page_monitor import PageMonitor
from primacy.cluster.primary_lease import PrimaryLease
from primacy.cluster.snapshot import SnapshotSlot
from primacy.config.live import NodeMap
from primacy.consensus.raft.node import Timing
from primacy.coordination.api import Store
from primacy.coordination.embedded.server import StoreServer, StoreSettings
from primacy.daemon.host_monitor import HostMonitor
from primacy.engines.layout import Layout
from primacy.model import NodeId
from primacy.node.adapter import EngineContext, adapter_for
from primacy.node.components import Components, rng
from primacy.node.policy import policy
from primacy.runtime.tasks import background

FOUNDING_S = 0.2
"""The wait before a new store's first election. There is no leader to wait for, so it need not grow
with the lease."""


def store_server(
    parts: Components, window: SnapshotSlot, *, on_leader: Callable[[NodeId], None]
) -> StoreServer:
    """Build this node's member of the embedded store. `window` has the agent's latest view."""
    config = parts.config
    node = parts.node
    settings = StoreSettings(
        cluster=config.cluster.name,
        node=node,
        members=NodeMap(config, lambda each: each.peer),
        non_voters=frozenset(config.members) - frozenset(config.voters),
        cluster_id=config.cluster.id,
        client_address=config.node(node).store,
        directory=config.state_dir(node) / "store",
        network=config.network(node),
        secret=config.secret(),
        timing=replace(Timing.for_lease(config.lease_ttl_s), founding_s=FOUNDING_S),
        consensus=config.cluster.consensus,
    )
    return StoreServer(
        settings,
        clock=parts.clock,
        rng=rng(),
        events=parts.events,
        on_leader=on_leader,
        is_primary=lambda: window.newest is not None and window.newest.view.is_primary,
    )


def hooks_of(parts: Components) -> Hooks:
    config = parts.config
    settings = HookSettings(
        cluster=config.cluster.name,
        node=parts.node,
        command=tuple(config.hooks.role_changed),
        timeout_s=config.hooks.timeout_s,
    )
    return Hooks(settings, clock=parts.clock, events=parts.events)


@asynccontextmanager
async def agent_of(
    parts: Components,
    store: Store,
    window: SnapshotSlot,
    hooks: Hooks,
    *,
    instance: str,
    restart: Callable[[], None],
) -> AsyncIterator[Agent]:
    """Create the agent of a data node, and serve clone requests until the context exits.

    The agent publishes its snapshots to `window`. `instance` identifies this process, and `restart`
    restarts it.
    """
    config = parts.config
    node = parts.node
    clock = parts.clock
    events = parts.events
    adapter = adapter_for(config)
    context = EngineContext(launcher=parts.launcher, clock=clock, events=events, store=store)
    host = HostMonitor(parts, window)
    async with adapter.engine(config, node, context) as engine, background(events, host.run()):
        lease = PrimaryLease(node=node, store=store, engine=engine, clock=clock, events=events)
        yield Agent(
            node=node,
            store=store,
            engine=engine,
            lease=lease,
            policy=policy(config),
            clock=clock,
            read_page=PageMonitor(adapter.page(config, node)),
            read_host=host.view,
            events=events,
            show=window.show,
            on_role=hooks.notify,
            instance=instance,
            restart=restart,
            restore_dir=Layout(config.state_dir(node)).restore,
            may_idle=True,
        )
