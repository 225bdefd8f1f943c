"""The `primacy router` process.

It keeps running while the agent restarts. It avoids the agent's imports in order to start quickly,
because clients wait for it after a crash.

This module builds the `Router` of the package `routing` from the configuration. To use several
cores, the first process forks *siblings* that serve the same ports. It alone writes the pid file
and watches the others, and all of them end when one does.

The agent learns from the pid file which router is running. Its *note* is a digest of the router's
settings, by which the agent sees that they are outdated. A *gate* holds replies that a failover
could make untrue, and `mode` is the state of session mode, or None for plain TCP.
"""

import asyncio
import json
import os
import signal
import traceback
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, closing, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from pkgutil import resolve_name
from typing import NoReturn

from primacy.clock import SystemClock
from primacy.cluster.suspects import record_unreplicated
from primacy.config import Config
from primacy.config.live import NodeMap
from primacy.coordination.api import Store
from primacy.daemon.watchdog import until_exit
from primacy.model import NodeId
from primacy.net.allowed import FILE_NAME, AllowedClients
from primacy.net.unix_users import ANYONE
from primacy.node.adapter import adapter_for
from primacy.node.components import (
    Components,
    route_policy,
    router_digest,
    router_hang_file,
    router_hang_limits,
    router_pid_file,
    router_socket,
    store_client,
)
from primacy.node.event_log import event_sink, flush_log
from primacy.node.lifecycle import pid_file, until_signal, write_pid_file
from primacy.node.task_failures import noting_failures
from primacy.operations.config_sync import adopted_node_changes
from primacy.routing.lazy_page import LazyPage
from primacy.routing.listeners import CONNECTIONS_MAX, ListenerLimits
from primacy.routing.moving.mode import SessionMode
from primacy.routing.pipe import Gate
from primacy.routing.remote.protocol import ClusterSettings
from primacy.routing.reply_gate.gate import ReplyGate
from primacy.routing.reply_gate.witness import Witness
from primacy.routing.router import Router, RouterSettings
from primacy.routing.session import Permits
from primacy.routing.siblings import Siblings
from primacy.routing.status_socket import serving_status, socket_of_process
from primacy.runtime import loops
from primacy.runtime.cgroups import usable_cores
from primacy.runtime.descriptors import allow_open_files
from primacy.runtime.features import (
    NEWEST_LEVEL,
    declare_process,
    declared_level,
)
from primacy.runtime.files import make_open_folder, replace_file
from primacy.runtime.imports import refuse_other_releases
from primacy.runtime.processes import watch
from primacy.runtime.release import note_release
from primacy.telemetry import Event, Sink
lazy from primacy.engines.mariadb.settings import Layout
lazy from primacy.engines.postgresql.settings import PostgresLayout
lazy from primacy.routing.reply_gate.barrier import Barrier
lazy from primacy.routing.reply_gate.statements import gate_of_node

DISK_FULL_RETRY_S = 2.0
"""The retry interval for creating the pid file and the status socket on a full disk."""
ROUTER_FILES = 64
"""File descriptors for listeners, the store and Python, besides two for each connection."""
WARN_BELOW_CONNECTIONS = 5000
"""Without a configured limit, descriptors for fewer connections than this are worth an event."""
DEFAULT_PROCESSES_MAX = 8

_ABOUT_THE_ROUTER = frozenset(
    f"router-{name}"
    for name in (
        *("rw-opened", "rw-closed", "narrow", "untold", "host-unknown"),
        *("record-unreadable", "store-unreachable"),
    )
)
"""All processes would log these events, so only the first does."""


@dataclass(frozen=True, slots=True)
class _Shared:
    """What a router creates before it forks, because its processes share parts of it."""

    mode: SessionMode | None
    gate: Gate | None
    siblings: Siblings


def run_router(config: Config, node: str, *, path: Path, is_json: bool) -> None:
    """Runs until SIGTERM or SIGINT, or until one of its processes ends."""
    refuse_other_releases()
    name, run_dir = NodeId(node), config.state_dir(node) / "run"
    make_open_folder(run_dir)
    mode, siblings = _session_mode(config, name), Siblings(process_count(config))
    shared = _Shared(mode, _reply_gate(config, name), siblings)
    if siblings.count > 1:
        _load_code(config)
        if mode is not None:
            mode.prepare_fork()
        siblings.fork()
    clock = SystemClock()
    events = event_sink(clock, name, is_json=is_json, state_dir=config.state_dir(node))
    events = noting_failures(events if siblings.is_first else _own(events), run_dir, "router")
    parts = Components(config, path.absolute(), name, clock, events)
    if not siblings.is_first:
        _run_child(lambda: _router(parts, shared, has_pid_file=True))  # The first writes that.
    _declare(parts)
    with pid_file(router_pid_file(config, name), note=router_digest(config)) as is_written:
        try:
            loops.run(until_signal(lambda: _router(parts, shared, has_pid_file=is_written)))
        finally:
            siblings.end_children()


def process_count(config: Config) -> int:
    """Return the configured number of processes, or by default one for every two cores."""
    usual = max(1, min(usable_cores() // 2, DEFAULT_PROCESSES_MAX))
    return config.router.processes or usual


def _load_code(config: Config) -> None:
    """Import the router's code before the fork, so that it takes memory only once."""
    adapter_for(config)
    resolve_name(config.engine.router_session)
    loops.new_event_loop().close()


def _own(events: Sink) -> Sink:
    """Return a sink that drops the events which only the first process logs."""
    return lambda event: None if event.name in _ABOUT_THE_ROUTER else events(event)


def _run_child(work: Callable[[], Awaitable[None]]) -> NoReturn:
    """Run a forked process, and exit without returning to the command that started the first."""
    try:
        loops.run(until_signal(work))
    except BaseException:  # noqa: BLE001 - it is printed.
        traceback.print_exc()
    finally:
        flush_log()
        os._exit(1)


async def _end_with_child(parts: Components, index: int, pid: int) -> None:
    """End the whole router when one process has ended or hangs. The agent starts a new one."""
    path = socket_of_process(router_socket(parts.config, parts.node), index)

    def tell_agent(hang: Event) -> None:
        try:
            text = json.dumps(dict(hang.fields))
            replace_file(router_hang_file(parts.config, parts.node), [text.encode()])
        except OSError:
            parts.events(hang)

    if (child := watch(pid)) is not None:
        with closing(child):
            await until_exit(child, "router", path, router_hang_limits(parts.config), tell_agent)
    parts.events(Event("router-process-ended", {"pid": pid}))
    signal.raise_signal(signal.SIGTERM)  # Stop this process in the usual way.


def _declare(parts: Components) -> None:
    """Tell the agent which release this is. It must precede the pid file."""
    path = router_pid_file(parts.config, parts.node)
    note_release(path)
    with suppress(OSError):  # The disk is full, so the pid file cannot be written either.
        declare_process(path, os.getpid())


async def _router(parts: Components, shared: _Shared, *, has_pid_file: bool) -> None:
    """Run one process's router and its background tasks, until cancelled.

    Without `has_pid_file`, it keeps trying to write that file.
    """
    limits, siblings = _limits(parts), shared.siblings
    async with AsyncExitStack() as stack:
        store = await stack.enter_async_context(
            store_client(parts.config, parts.clock, near=parts.node)
        )
        router = _router_of(parts, store, limits, shared)
        tasks = await stack.enter_async_context(asyncio.TaskGroup())
        tasks.create_task(_serve_status(parts, router, siblings.index))
        tasks.create_task(_follow_nodes(parts, siblings))
        for index, pid in siblings.children.items():
            tasks.create_task(_end_with_child(parts, index, pid))
        if not has_pid_file:
            tasks.create_task(_retry_pid_file(parts))
        await router.run()


async def _follow_nodes(parts: Components, siblings: Siblings) -> None:
    """Take over each new node list, and put the new digest of the settings into the pid file."""
    config = parts.config
    async for _ in adopted_node_changes(config, parts.path, parts.node, parts.clock):
        if siblings.is_first:
            await _retry_pid_file(parts)


async def _serve_status(parts: Components, router: Router, index: int) -> None:
    """Serve the status socket, retrying while the disk is too full to create it.

    Clients are served meanwhile, but the agent reports the router as down.
    """
    path = socket_of_process(router_socket(parts.config, parts.node), index)
    while True:
        try:
            async with serving_status(path, router.status):
                await asyncio.Event().wait()
        except OSError as error:
            parts.events(Event("router-untold", {"reason": str(error)}))
            await parts.clock.sleep(DISK_FULL_RETRY_S)


async def _retry_pid_file(parts: Components) -> None:
    """Retry writing the pid file, by which the agent recognizes this router and its settings.

    It also repeats `_declare` if that has failed.
    """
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
    # `refusals_max` limits the excess clients that are connected only to be sent their error.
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


def _router_of(parts: Components, store: Store, limits: ListenerLimits, shared: _Shared) -> Router:
    config, mode = parts.config, shared.mode
    node = parts.node
    own = config.node(node)
    engine = config.engine.capabilities
    if mode is not None:
        mode.record_unreplicated = partial(record_unreplicated, store, parts.clock, node)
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
        unix_users=config.network(node).unix_users if config.has_anonymous_sql else ANYONE,
        mode=mode,
        gate=shared.gate,
        siblings=shared.siblings,
        shared=lambda: _shared_settings(config),
    )
    return Router(
        settings,
        store=store,
        clock=parts.clock,
        permits=_permits(config, node),
        events=parts.events,
    )


def _session_mode(config: Config, node: NodeId) -> SessionMode | None:
    if config.router.mode == "tcp":
        return None
    mode: SessionMode = resolve_name(config.engine.session_mode).for_node(
        config.secret(), config.network(node), config.router.custom_settings, config.state_dir(node)
    )
    return mode


def _reply_gate(config: Config, node: NodeId) -> Gate | None:
    """Return what holds the replies of this node's database, if it needs that."""
    if node not in config.data_nodes:
        return None
    state_dir, clock = config.state_dir(node), SystemClock()
    if config.cluster.engine in ("mariadb", "mysql"):
        layout = Layout(state_dir.absolute())
        return gate_of_node(layout, config.secret(), clock, holds_commits=config.has_reply_gate)
    if not config.has_reply_gate:
        return None
    database = config.node(node).database_address
    barrier = Barrier(database, config.secret(), config.network(node), state_dir, clock)
    return ReplyGate(Witness(PostgresLayout(state_dir).log), barrier.commit, clock)


def _shared_settings(config: Config) -> ClusterSettings:
    """Return the settings that the routers on applications' hosts ask for."""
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
        refuses_hazards=policy.refuses_unreplicated,
    )


def _permits(config: Config, node: NodeId) -> Permits:
    """Return the node's deadline page. A witness has none, so nothing is permitted there."""
    if node not in config.data_nodes:
        return LazyPage(None)
    return LazyPage(adapter_for(config).page(config, node))
