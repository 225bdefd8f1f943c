"""The optional side processes of a node, and the program that runs one of them.

A service does work that must stay out of the agent's process, where it could delay lease renewal.
To add one, write a module with `async def serve(parts, port)` and list it in `SERVICES`. The
coroutine is cancelled on SIGTERM. `agent_tasks/service_supervisor.py` keeps the processes running.
"""

import argparse
import importlib
import os
import socket
import sys
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

from primacy.backup.state import HOLD_MARKER
from primacy.clock import SystemClock
from primacy.config import Config, load
from primacy.errors import PrimacyError
from primacy.model import NodeId
from primacy.net import names
from primacy.node.components import Components
from primacy.node.event_log import event_sink
from primacy.node.lifecycle import until_signal
from primacy.node.service_port import ServicePort, remove_sockets
from primacy.node.task_failures import noting_failures
from primacy.operations.config_sync import adopted_node_changes
from primacy.replication.records import SITE_KEY
from primacy.runtime import loops
from primacy.runtime.answering import answering
from primacy.runtime.imports import refuse_other_releases
from primacy.runtime.memory import use_one_heap
from primacy.runtime.tasks import background
from primacy.sharding import MAP_KEY
from primacy.telemetry import Event
from primacy.verification.records import ACTIVE_KEY

PROGRAM = "primacy.daemon.services"


@dataclass(frozen=True, slots=True, kw_only=True)
class Service:
    """How to run one kind of side process."""

    module: str
    """The module that defines `serve`. Only the service's own process imports it."""
    is_enabled: Callable[[Config, NodeId], bool]
    sections: tuple[str, ...] = ()
    """Configuration sections, besides `tls`, whose change restarts the service."""
    port: Callable[[Config, NodeId], int] | None = None
    """If set, the agent opens this port and starts the process at the first connection. `serve`
    then gets a `ServicePort`; otherwise it gets None and is started at once."""
    is_on_demand: bool = True
    """If false, a service with a port starts without waiting for a connection."""
    key: str = ""
    """If set, the process is not started until this key exists in the store."""
    has_large_buffers: bool = False
    """Whether its threads should share one heap, so that each does not keep memory of its own."""


SERVICES: dict[str, Service] = {
    "backup": Service(
        module="primacy.daemon.backup_service",
        has_large_buffers=True,
        is_enabled=lambda config, node: (
            node in config.data_nodes
            # The marker shows that log is still retained for an earlier archive.
            and bool(config.backup.url or (config.state_dir(node) / HOLD_MARKER).exists())
        ),
        sections=("backup", "nodes"),
    ),
    "etcd": Service(
        module="primacy.daemon.etcd_api",
        is_enabled=lambda config, _: config.etcd.enabled,
        port=lambda config, node: config.node(node).etcd_port,
        is_on_demand=False,  # It records history for clients that fail over from other nodes.
    ),
    "gateway": Service(
        module="primacy.daemon.libsql",
        is_enabled=lambda config, _: config.serves_http,
        sections=("sqlite",),
        port=lambda config, node: config.node(node).http_port,
    ),
    "links": Service(
        module="primacy.operations.links.service",
        is_enabled=lambda config, node: node in config.data_nodes,
        sections=("conflicts", "durability", "mariadb", "nodes"),
        key=SITE_KEY,
    ),
    "notify": Service(
        module="primacy.health.notify.service",
        is_enabled=lambda config, _: bool(config.notify.channels),
        sections=tuple(Config.model_fields),  # Its checks read the whole configuration.
    ),
    "shards": Service(
        module="primacy.operations.sharding",
        is_enabled=lambda *_: True,
        sections=("backup",),
        key=MAP_KEY,
    ),
    "verify": Service(
        module="primacy.operations.verify.service",
        is_enabled=lambda config, node: node in config.data_nodes,
        key=ACTIVE_KEY,
    ),
}


def watchdog_socket(run_dir: Path, pid: int) -> Path:
    """Return the socket on which a side process answers, to show the agent that it is alive."""
    return run_dir / f"alive-{pid}.sock"


async def _serve(service: Service, parts: Components, listener: socket.socket | None) -> None:
    async def follow_nodes() -> None:
        async for _ in adopted_node_changes(parts.config, parts.path, parts.node, parts.clock):
            pass

    run_dir = parts.config.state_dir(parts.node) / "run"
    port = listener and ServicePort(listener, run_dir)
    module = importlib.import_module(service.module)
    async with AsyncExitStack() as stack, background(parts.events, follow_nodes()):
        with suppress(OSError):  # The service must run on a full disk too.
            path = watchdog_socket(run_dir, os.getpid())
            await stack.enter_async_context(answering(path, lambda: b"."))
            stack.callback(remove_sockets, run_dir, os.getpid())
        await module.serve(parts, port)


def main() -> int:
    parser = argparse.ArgumentParser(description="Run a side process. The agent starts this.")
    parser.add_argument("--config", type=Path, required=True)
    parser.add_argument("--node", required=True)
    parser.add_argument("name", choices=SERVICES)
    parser.add_argument("digest", help="Identifies the settings and the release to the next agent.")
    options = parser.parse_args()
    service = SERVICES[options.name]
    refuse_other_releases()
    if service.has_large_buffers:
        use_one_heap()
    clock = SystemClock()
    listener = None
    if service.port is not None:  # The launcher can pass a socket only as standard output.
        listener = socket.socket(fileno=os.dup(1))
        os.dup2(2, 1)
    events = event_sink(clock, options.node, is_json=False)
    try:
        config = load(options.config)
        state_dir = config.state_dir(options.node)
        names.use_file(state_dir)
        events = event_sink(clock, options.node, is_json=False, state_dir=state_dir)
        events = noting_failures(events, state_dir / "run", options.name)
        parts = Components(config, options.config, options.node, clock, events)
        loops.run(until_signal(lambda: _serve(service, parts, listener)))
    except PrimacyError as error:
        events(Event("service-failed", {"service": options.name, "reason": str(error)}))
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
