"""The `primacy run` process: the store member, the failover agent and the router's supervisor.

SIGTERM and SIGINT leave the database, guard and router running, so the agent can be upgraded
without an outage. If a primary's agent does not return within the lease, the guard kills the
database.

`run_node` sets up the process, and restarts it with `exec` if that is asked for. `_node` starts all
its tasks in one task group, so an unhandled error in any of them ends the agent. The failover loop
itself is the `Agent` of the package `cluster`. It leaves its latest view in `window`, where the
other tasks and the HTTP API read it.
"""

import asyncio
import importlib
import os
import socket
import sys
from collections.abc import Callable
from contextlib import AsyncExitStack, ExitStack, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import cast

from primacy.clock import SystemClock
from primacy.cluster.causes import CauseRecorder
from primacy.cluster.snapshot import SnapshotSlot
from primacy.config import Config, load
from primacy.config.changes import PRELOAD_KEY, changes
from primacy.coordination.api import Store
from primacy.coordination.embedded.client import StoreClient
from primacy.coordination.embedded.server import StoreServer
from primacy.coordination.guarantees import DeclaredStore
from primacy.daemon.agent_tasks import twins
from primacy.daemon.agent_tasks.addresses import keep_addresses
from primacy.daemon.agent_tasks.allowed_clients import AllowedClientsFile
from primacy.daemon.agent_tasks.failed_start import restart_for_new_settings
from primacy.daemon.agent_tasks.feature_sync import sync_feature_level
from primacy.daemon.agent_tasks.job_resumer import resume_jobs
from primacy.daemon.agent_tasks.registry_publisher import publish_services
from primacy.daemon.agent_tasks.router_supervisor import RouterSupervisor
from primacy.daemon.agent_tasks.service_supervisor import (
    supervise_services,
    wait_for_outdated_services,
)
from primacy.daemon.agent_tasks.witness import WitnessTasks
from primacy.daemon.agent_wiring import agent_of, hooks_of, store_server
from primacy.daemon.host_monitor import reporting_host_errors
from primacy.daemon.store_member import first_error, report_older_disk, run_member
from primacy.engines.layout import Layout
from primacy.engines.sqlite.users import mark_users_outdated
from primacy.errors import Rejected
from primacy.health.doctor.monitor import Monitor
from primacy.health.drill.fault import serve_drills
from primacy.model import NodeId
from primacy.net.listening import listen, listens_on, wait_for_client
from primacy.node.adapter import adapter_for, server_setting_problems
from primacy.node.components import Components, store_client
from primacy.node.event_log import event_sink, flush_log
from primacy.node.lifecycle import Halt, ProcessLifecycle, pid_file, until_signal
from primacy.node.policy import policy
from primacy.node.store.external import announce, join
from primacy.operations import adoption
from primacy.operations.backup import restored
from primacy.operations.config_sync import ConfigSync
from primacy.operations.membership.follower import NodeFollower, removal_file, stop_services
from primacy.operations.upgrade.update_schedule import schedule_updates
from primacy.operations.upgrade.worker import serve_upgrades
from primacy.operations.verify.schedule import Schedule
from primacy.operations.verify.store_digests import publish_digests
from primacy.runtime import kept_listeners, loops
from primacy.runtime.descriptors import allow_open_files
from primacy.runtime.features import FeatureGate, Level
from primacy.runtime.files import make_open_folder
from primacy.runtime.imports import refuse_other_releases
from primacy.runtime.log_rotation import keep_logs_bounded
from primacy.runtime.memory import use_one_heap
from primacy.runtime.page import reset_page
from primacy.runtime.priority import raise_priority
from primacy.runtime.stalls import StallSummary
from primacy.runtime.stderr import print_error
from primacy.sharding import MAP_KEY
from primacy.telemetry import Counted
lazy from primacy.operations.adoption.follower import follow_source
lazy from primacy.security.node_sync import NodeSync

SWITCH_INTERVAL_S = 0.001
"""How long another thread may hold the GIL while the agent's loop waits for it.

Python's default of 5 ms adds up over the steps of a lease renewal.
"""

API_LOADED_AFTER_S = 20.0
"""When the HTTP API is loaded if no client has asked for it. It is not left for much later, because
an upgrade may replace the installed files while the agent runs."""

EXIT_REMOVED = 78
"""The exit status after the node's removal or a `Halt`, an error that needs an operator.

The service unit does not restart an agent that exits with it.
"""

AGENT_FILES = 4096
"""File descriptors for the store's 1,000 clients, peers and log, the HTTP API and cloning."""


def run_node(
    config: Config, node: str, *, path: Path, launcher: Path | None, is_json: bool
) -> None:
    """Run the agent until SIGTERM or SIGINT, or until a component fails permanently."""
    use_one_heap()  # Otherwise the agent grows for hours, as large buffers visit each thread.
    refuse_other_releases()
    # Take over the listening sockets that the previous agent has kept open across its `exec`.
    kept_listeners.inherit()
    name = NodeId(node)
    clock = SystemClock()
    log = event_sink(clock, name, is_json=is_json, state_dir=config.state_dir(node))
    # This thins out the reports of short stalls of the event loop, and passes on all other events.
    events = StallSummary(log, clock.now_s)
    parts = Components(config, path.absolute(), name, clock, events, launcher)
    lifecycle = ProcessLifecycle()
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    allow_open_files(AGENT_FILES)
    raise_priority()
    run_dir = config.state_dir(node) / "run"
    _check_level(config.state_dir(node))
    # Without the guard's folder, the node is new. The deadline page outlives a removed state
    # directory, so it may still show the epochs of an earlier node.
    if node in config.data_nodes and not Layout(config.state_dir(node)).guard.exists():
        reset_page(adapter_for(config).page(config, name))
    _exit_if_removed(config, node)
    make_open_folder(run_dir)
    with pid_file(run_dir / "agent.pid"):
        try:
            loops.run(until_signal(lambda: _node(parts, lifecycle), lifecycle))
        except* Halt as errors:
            # A node that was removed or moved also stops its database and router.
            if lifecycle.is_leaving:
                loops.run(stop_services(config, node))
            _halt(first_error(errors))
        lifecycle.before_restart()  # A drill uses this hook to keep the agent away for a while.
    _exit_if_removed(config, node)
    if lifecycle.is_leaving:
        loops.run(stop_services(config, node))
    sys.stderr.flush()
    flush_log()
    if lifecycle.should_restart:
        kept_listeners.pass_on()
        os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])
    os._exit(0)  # Everything is closed. Interpreter shutdown would only delay the next agent.


def _check_level(state_dir: Path) -> None:
    """Exit if the cluster's feature level, as noted on disk, is too new for this release."""
    try:
        FeatureGate(state_dir).check_supported()
    except Rejected as error:
        hint = f"{error.hint} If they run this release, the file is damaged: delete it."
        _halt(Halt(error.what, hint=hint))


def _halt(error: BaseException) -> None:
    print_error(f"primacy: {error}")
    flush_log()
    os._exit(EXIT_REMOVED)


def _exit_if_removed(config: Config, node: str) -> None:
    marker = removal_file(config, node)
    if marker.exists():
        loops.run(stop_services(config, node))
        print_error(
            f"primacy: {marker.read_text()}. To use this host again, move {config.state_dir(node)}"
            " away and add it with `primacy node add`."
        )
        sys.exit(EXIT_REMOVED)


# This starts the store and the HTTP API first, then the tasks that every node has, and last those
# of a data node or a witness. `monitor` runs the doctor's checks, and its `start_watch` tests
# whether the node could start again. `supervise_services` runs the side processes. `causes` records
# why a primary was lost.
async def _node(parts: Components, lifecycle: ProcessLifecycle) -> None:
    # Each event passes through the monitor, the recorder of causes and the counter to the log.
    counted = Counted(parts.events)
    window = SnapshotSlot()
    causes = CauseRecorder(
        parts.node, counted, snapshots=window, clock=parts.clock, ttl_s=parts.config.lease_ttl_s
    )
    state_dir = parts.config.state_dir(parts.node)
    monitor = Monitor(replace(parts, events=causes), window)
    parts = replace(parts, events=monitor)
    async with AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
        tasks.create_task(keep_addresses(parts), name="addresses")
        store = await stack.enter_async_context(
            store_client(parts.config, parts.clock, near=parts.node)
        )
        await stack.enter_async_context(reporting_host_errors(store, window))
        server = await _start_store(parts, store, window, tasks)
        # A SQL user may have been removed while this node was away.
        await asyncio.to_thread(mark_users_outdated, state_dir)
        nodes = await _follow_configuration(parts, lifecycle, store, server, tasks)
        if parts.config.api.enabled:
            api = tasks.create_task(_api(parts, server, window, counted), name="api")
            lifecycle.stop_first(api)  # It is slow to stop, so the lease is renewed meanwhile.
        else:
            kept_listeners.release("api")  # Close the port if the previous agent has left it open.
        await _start_upkeep(parts, lifecycle, store, tasks, _watch_shard_clients(server, monitor))
        tasks.create_task(monitor.run(store), name="doctor")
        tasks.create_task(monitor.start_watch.run(), name="start-check")
        tasks.create_task(supervise_services(parts, store), name="services")
        if parts.node in parts.config.data_nodes:
            await _finish_adoption(parts, store)
            # This does nothing unless the cluster starts from a restored backup.
            await restored.load_keys(parts, store)
            hooks = hooks_of(parts)
            agent = await stack.enter_async_context(
                agent_of(
                    parts,
                    store,
                    window,
                    hooks,
                    instance=lifecycle.name,
                    restart=partial(_restart, parts, lifecycle),
                )
            )
            monitor.watch(agent.engine)
            tasks.create_task(causes.run(store), name="causes")
            nodes.on_change.append(lambda: agent.set_policy(policy(parts.config)))
            tasks.create_task(hooks.run(), name="hooks")
            tasks.create_task(agent.run(), name="agent")
            tasks.create_task(publish_services(parts, store), name="registry")
            tasks.create_task(serve_upgrades(parts, store, agent.engine), name="upgrades")
            tasks.create_task(schedule_updates(parts, store, window), name="updates")
            tasks.create_task(serve_drills(parts, lifecycle, store), name="drills")
            tasks.create_task(
                restart_for_new_settings(parts, window, lifecycle.restart), name="settings"
            )
        else:
            tasks.create_task(_serve_as_witness(parts, lifecycle, store), name="witness")


def _watch_shard_clients(server: StoreServer | None, monitor: Monitor) -> Callable[[], list[str]]:
    """Only the embedded store can tell who follows the shard map with release 0.8.0."""
    if server is not None:
        monitor.old_shard_clients = partial(server.watchers_below, Level.V10, MAP_KEY)
    return monitor.old_shard_clients


async def _start_upkeep(
    parts: Components,
    lifecycle: ProcessLifecycle,
    store: DeclaredStore,
    tasks: asyncio.TaskGroup,
    old_shard_clients: Callable[[], list[str]],
) -> None:
    """Wait until no node can be older than release 0.8.0, and start the tasks of every node."""
    state_dir, may_serve = parts.config.state_dir(parts.node), asyncio.Event()
    levels = sync_feature_level(parts, store, lifecycle.name, may_serve, old_shard_clients)
    tasks.create_task(levels, name="feature-level")
    await may_serve.wait()
    tasks.create_task(Schedule(parts, store).run(), name="comparisons")
    tasks.create_task(resume_jobs(parts, store), name="jobs")
    tasks.create_task(_sync_security(parts, store), name="security")
    tasks.create_task(keep_logs_bounded(state_dir, parts.clock), name="logs")


async def _start_store(
    parts: Components, store: DeclaredStore, window: SnapshotSlot, tasks: asyncio.TaskGroup
) -> StoreServer | None:
    """Start this node's member of the embedded store, or join the external one."""
    if parts.config.store.url:
        await join(parts.config, parts.node, store, parts.clock, parts.events)
        tasks.create_task(announce(parts.config, parts.node, store, parts.clock), name="store")
        return None
    # Refuse to start if a *twin*, a second machine with this node's identity, answers.
    await twins.refuse_if_answered(parts)
    # This does nothing unless the cluster starts from a restored backup.
    await restored.create_store(parts)
    # The local member tells the client of each new leader, so that it switches over at once.
    server = store_server(parts, window, on_leader=cast(StoreClient, store).led_by)
    tasks.create_task(run_member(server, parts, store), name="store")
    tasks.create_task(report_older_disk(server, parts, store), name="store-report")
    tasks.create_task(publish_digests(server, store, parts.node, parts.clock), name="store-digest")
    return server


async def _follow_configuration(
    parts: Components,
    lifecycle: ProcessLifecycle,
    store: Store,
    server: StoreServer | None,
    tasks: asyncio.TaskGroup,
) -> NodeFollower:
    """Start the tasks that keep the configuration file, the nodes and the router current.

    `config_sync` installs the file that is published in the store. It hands changes of the nodes to
    `nodes.follow`, and *adopts* the settings that need no restart into the running `parts.config`.
    `pass_on_settings` then brings those to the node's other processes.
    """
    config_sync = ConfigSync(
        parts.path, parts.node, lifecycle.name, store=store, clock=parts.clock, events=parts.events
    )
    nodes = NodeFollower(parts, lifecycle, store, server)
    config_sync.follow = nodes.follow
    config_sync.config = parts.config
    allowed = AllowedClientsFile(parts.config, parts.node, parts.clock, parts.events)
    await allowed.write()  # Before any port opens.
    routers = RouterSupervisor(parts)

    async def pass_on_settings() -> bool:
        routers.replace_if_outdated()
        is_written = await allowed.write()
        await wait_for_outdated_services(parts)
        return is_written

    config_sync.is_router_current = routers.is_current
    config_sync.on_adopted = pass_on_settings
    tasks.create_task(routers.run(), name="router-keeper")
    tasks.create_task(allowed.run(), name="allowed-clients")
    tasks.create_task(nodes.run(), name="nodes")
    tasks.create_task(config_sync.run(), name="config-keeper")
    tasks.create_task(twins.refuse_if_published(parts, store, lifecycle), name="twins")
    return nodes


async def _finish_adoption(parts: Components, store: Store) -> None:
    """If `primacy adopt` has copied a server here, follow it until the cluster takes over."""
    if (parts.config.state_dir(parts.node) / adoption.STATE_NAME).exists():
        await follow_source(parts, store)


async def _sync_security(parts: Components, store: Store) -> None:
    """Run the task that applies users, tokens and certificates. It is imported in a thread."""

    def create() -> NodeSync:
        return NodeSync(parts.config, parts.node, store, parts.clock, parts.events)

    await (await asyncio.to_thread(create)).run()


async def _serve_as_witness(parts: Components, lifecycle: ProcessLifecycle, store: Store) -> None:
    witness = WitnessTasks(
        parts.node, lifecycle.name, store=store, clock=parts.clock, events=parts.events
    )
    await witness.wait_for_restart_request(partial(_check_restart, parts))
    lifecycle.restart()


def _restart(parts: Components, lifecycle: ProcessLifecycle) -> None:
    _check_restart(parts)
    lifecycle.restart()


def _check_restart(parts: Components) -> None:
    """Raise `Rejected` if the files would keep an agent from starting, or its server afterwards."""
    after = load(parts.path)
    if (tls := after.network(parts.node).tls) is not None:
        tls.check()
    # The key is PostgreSQL's `shared_preload_libraries`. A missing library would stop its start.
    has_new_libraries = any(each.key == PRELOAD_KEY for each in changes(parts.config, after))
    if has_new_libraries and (problems := server_setting_problems(after)):
        raise Rejected(str(problems[0]), hint=f"Correct {parts.path} on every host.")


async def _api(
    parts: Components, server: StoreServer | None, window: SnapshotSlot, counted: Counted
) -> None:
    """Serve the HTTP API. Its port opens at once, but its imports do not delay the node's start."""
    with ExitStack() as stack:
        listener = None
        with suppress(OSError):  # The server tries again, and reports the error.
            listener = stack.enter_context(_api_listener(parts))
            await wait_for_client(listener, within_s=API_LOADED_AFTER_S)
        if server is not None:
            await server.is_open.wait()
        http = await asyncio.to_thread(importlib.import_module, "primacy.daemon.http_wiring")
        await http.api_server(parts, window=window, server=server, counted=counted).run(listener)


def _api_listener(parts: Components) -> socket.socket:
    """Open the API's port, unless it has stayed open while the agent restarted itself."""
    address = parts.config.api_address(parts.node)
    listener = kept_listeners.take("api")
    if listener is not None and not listens_on(listener, address):
        listener.close()
        listener = None
    listener = listener or listen(address)
    kept_listeners.keep("api", listener)
    return listener
