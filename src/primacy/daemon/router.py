"""The `primacy router` process.

It keeps running while the agent restarts. It avoids the agent's imports in order to start quickly,
because clients wait for it after a crash.
"""

import asyncio
import os
from contextlib import AsyncExitStack, suppress
from functools import partial
from pathlib import Path
from pkgutil import resolve_name

from primacy.clock import SystemClock
from primacy.cluster.suspects import record_unreplicated
from primacy.config import Config
from primacy.config.live import NodeMap
from primacy.coordination.api import Store
from primacy.daemon.adapter import adapter_for
from primacy.daemon.components import (
    Components,
    route_policy,
    router_digest,
    router_pid_file,
    router_socket,
    store_client,
)
from primacy.daemon.config_sync import adopted_node_changes
from primacy.daemon.event_log import event_sink
from primacy.daemon.lifecycle import pid_file, until_signal, write_pid_file
from primacy.daemon.task_failures import noting_failures
from primacy.model import NodeId
from primacy.net.allowed import FILE_NAME, AllowedClients
from primacy.routing.lazy_page import LazyPage
from primacy.routing.listeners import CONNECTIONS_MAX, ListenerLimits
from primacy.routing.moving.mode import SessionMode
from primacy.routing.remote.protocol import ClusterSettings
from primacy.routing.router import Router, RouterSettings
from primacy.routing.session import Permits
from primacy.routing.status_socket import serving_status
from primacy.runtime import loops
from primacy.runtime.descriptors import allow_open_files
from primacy.runtime.features import NEWEST_LEVEL, declare_process, declared_level
from primacy.runtime.files import make_open_folder
from primacy.runtime.release import note_release
from primacy.telemetry import Event

DISK_FULL_RETRY_S = 2.0
"""The retry interval for creating the pid file and the status socket on a full disk."""
ROUTER_FILES = 64
"""File descriptors for listeners, the store and Python, besides two for each connection."""
WARN_BELOW_CONNECTIONS = 5000
"""Without a configured limit, descriptors for fewer connections than this are worth an event."""


def run_router(config: Config, node: str, *, path: Path, is_json: bool) -> None:
    """Runs until SIGTERM or SIGINT."""
    name = NodeId(node)
    clock = SystemClock()
    events = event_sink(clock, name, is_json=is_json, state_dir=config.state_dir(node))
    run_dir = config.state_dir(node) / "run"
    make_open_folder(run_dir)
    events = noting_failures(events, run_dir, "router")
    parts = Components(config, path.absolute(), name, clock, events)
    _declare(parts)
    with pid_file(router_pid_file(config, name), note=router_digest(config)) as is_written:
        loops.run(until_signal(lambda: _router(parts, has_pid_file=is_written)))


def _declare(parts: Components) -> None:
    """Tell the agent which release this is. It must precede the pid file."""
    path = router_pid_file(parts.config, parts.node)
    note_release(path)
    with suppress(OSError):  # The disk is full, so the pid file cannot be written either.
        declare_process(path, os.getpid())


async def _router(parts: Components, *, has_pid_file: bool) -> None:
    limits = _limits(parts)
    async with AsyncExitStack() as stack:
        store = await stack.enter_async_context(
            store_client(parts.config, parts.clock, near=parts.node)
        )
        router = router_of(parts, store, limits)
        tasks = await stack.enter_async_context(asyncio.TaskGroup())
        tasks.create_task(_serve_status(parts, router))
        tasks.create_task(_follow_nodes(parts))
        if not has_pid_file:
            tasks.create_task(_retry_pid_file(parts))
        await router.run()


async def _follow_nodes(parts: Components) -> None:
    config = parts.config
    async for _ in adopted_node_changes(config, parts.path, parts.node, parts.clock):
        await _retry_pid_file(parts)


async def _serve_status(parts: Components, router: Router) -> None:
    """Serve the status socket, retrying while the disk is too full to create it.

    Clients are served meanwhile, but the agent reports the router as down.
    """
    while True:
        try:
            async with serving_status(router_socket(parts.config, parts.node), router.status):
                await asyncio.Event().wait()
        except OSError as error:
            parts.events(Event("router-untold", {"reason": str(error)}))
            await parts.clock.sleep(DISK_FULL_RETRY_S)


async def _retry_pid_file(parts: Components) -> None:
    """Retry writing the pid file, by which the agent recognizes this router and its settings."""
    path = router_pid_file(parts.config, parts.node)
    while not write_pid_file(path, router_digest(parts.config)):
        await parts.clock.sleep(DISK_FULL_RETRY_S)
    if declared_level(path, os.getpid()) < NEWEST_LEVEL:
        _declare(parts)


def _limits(parts: Components) -> ListenerLimits:
    """Return the configured connection limit, if any, lowered to fit the file descriptor limit.

    Excess clients then get an error, and cannot use up the descriptors needed to reach the store.
    """
    configured = parts.config.router.max_connections
    wanted = configured or CONNECTIONS_MAX
    usual = ListenerLimits()
    files = allow_open_files(2 * wanted + usual.refusals_max + ROUTER_FILES) - ROUTER_FILES
    possible = min(wanted, max(1, files // 2))
    if possible < (configured or WARN_BELOW_CONNECTIONS):
        parts.events(Event("router-narrow", {"connections": possible, "configured": configured}))
    cause = "router.max_connections" if possible == configured else "its limit on open files"
    return ListenerLimits(
        connections_max=possible,
        refusals_max=min(usual.refusals_max, max(files - 2 * possible, ROUTER_FILES // 2)),
        advice=f"; raise {cause}",
    )


def router_of(parts: Components, store: Store, limits: ListenerLimits) -> Router:
    config = parts.config
    node = parts.node
    own = config.node(node)
    engine = config.engine.capabilities
    settings = RouterSettings(
        node=node,
        databases=NodeMap(config, lambda each: each.database_address, data_only=True),
        peer_addresses=NodeMap(config, lambda each: each.peer_router),
        network=config.network(node),
        secret=config.secret(),
        rw=own.rw,
        ro=own.ro,
        peer=own.peer_router,
        policy=route_policy(config),
        encode_refusal=adapter_for(config).encode_refusal,
        session_type=resolve_name(config.engine.router_session),
        send_proxy_header=engine.accepts_proxy_header,
        hold_s=config.router.hold_s,
        limits=limits,
        allowed=AllowedClients(config.state_dir(node) / FILE_NAME, config.router.allow),
        mode=_session_mode(parts, store),
        shared=lambda: _shared_settings(config),
    )
    return Router(
        settings,
        store=store,
        clock=parts.clock,
        permits=_permits(config, node),
        events=parts.events,
    )


def _session_mode(parts: Components, store: Store) -> SessionMode | None:
    config, node = parts.config, parts.node
    if config.router.mode == "tcp":
        return None
    mode: SessionMode = resolve_name(config.engine.session_mode).for_node(
        config.secret(), config.network(node), config.router.custom_settings, config.state_dir(node)
    )
    mode.record_unreplicated = partial(record_unreplicated, store, parts.clock, node)
    return mode


def _shared_settings(config: Config) -> ClusterSettings:
    policy = route_policy(config)
    return ClusterSettings(
        engine=config.cluster.engine,
        peers={n: (config.node(n).host, config.node(n).peer_router_port) for n in config.members},
        purposes=dict(policy.purposes),
        ttl_s=policy.ttl_s,
        drain_s=policy.drain_s,
        hold_s=config.router.hold_s,
        lag_max_transactions=policy.lag_max_transactions,
        lag_max_s=policy.lag_max_s,
        ro_to_primary=policy.ro_to_primary,
        custom_settings=config.router.custom_settings,
        refuses_unreplicated=policy.refuses_unreplicated,
        refuses_replacement=policy.refuses_replacement,
        refuses_hazards=policy.refuses_hazards,
    )


def _permits(config: Config, node: NodeId) -> Permits:
    """Return the node's deadline page. A witness has none, so nothing is permitted there."""
    if node not in config.data_nodes:
        return LazyPage(None)
    return LazyPage(adapter_for(config).page(config, node))
