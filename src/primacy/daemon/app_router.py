"""The router on an application's host: its file, and the process that runs it.

Such a router lets applications connect to a loopback address, and moves their sessions when the
primary changes. Its host has no cluster configuration and no access to the store. The file gives
only a name, a key and some nodes, from whose routers it learns the cluster's settings and state.
"""

import tomllib
from dataclasses import replace
from pathlib import Path
from pkgutil import resolve_name
from typing import Annotated, cast

import msgspec

from primacy.clock import SystemClock
from primacy.config.engines import engine_named
from primacy.config.rules import is_loopback
from primacy.coordination.api import Store
from primacy.errors import PrimacyError, Rejected
from primacy.model import Address, NodeId
from primacy.net.network import PLAIN, Network
from primacy.net.threads import wait_for_first
from primacy.net.tls import Tls
from primacy.node.adapter import EngineAdapter
from primacy.node.lifecycle import event_sink, until_signal
from primacy.routing.lazy_page import LazyPage
from primacy.routing.listeners import CONNECTIONS_MAX, ListenerLimits
from primacy.routing.remote.client import RemoteCluster
from primacy.routing.remote.protocol import ClusterSettings, router_id
from primacy.routing.route import RoutePolicy
from primacy.routing.router import Router, RouterSettings
from primacy.runtime import loops
from primacy.runtime.descriptors import allow_open_files
from primacy.runtime.systemd_watchdog import report_alive
from primacy.runtime.tasks import background
from primacy.telemetry import Event, Sink
from primacy.textfile import read_text

FILE_NAME = "router.toml"
RETRY_S = 1.0
REFRESH_S = 10.0
"""How often the router asks for the cluster's nodes."""
SPARE_FILES = 64

Port = Annotated[int, msgspec.Meta(ge=1, le=65_535)]


class RouterFile(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Everything that the application's host holds."""

    cluster: Annotated[str, msgspec.Meta(pattern=r"^[a-z][a-z0-9-]{0,30}$")]
    name: Annotated[str, msgspec.Meta(pattern=r"^[A-Za-z0-9_-]{1,32}$")]
    key: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{64}$")]
    host: str = "127.0.0.1"
    rw_port: Port
    ro_port: Port
    ca_file: str = ""
    nodes: Annotated[dict[NodeId, tuple[str, Port]], msgspec.Meta(min_length=1, max_length=64)]
    """The peer ports to try first."""


def load_file(path: Path) -> RouterFile:
    hint = "Correct it, or write it again with `primacy app-router add`."
    try:
        file = msgspec.convert(tomllib.loads(read_text(path)), RouterFile)
        is_private = not path.stat().st_mode & 0o007
    except (OSError, ValueError, RecursionError, msgspec.ValidationError) as error:
        raise Rejected(f"cannot use {path}: {error}", hint=hint) from None
    if not is_private:
        raise Rejected(f"every user can read the key in {path}", hint=f"Run: chmod 600 {path}")
    if not is_loopback(file.host):
        raise Rejected(
            f"host {file.host!r} is not a loopback address, and this router's clients have no TLS",
            hint="Run one router on each application host.",
        )
    return file


def run_app_router(path: Path, *, is_json: bool) -> None:
    """Runs until SIGTERM or SIGINT."""
    router_file = load_file(path)
    network = PLAIN
    if router_file.ca_file:
        tls = Tls(str(path.parent / router_file.ca_file), cluster=router_file.cluster)
        tls.context(is_server=False)  # Fail now if the file cannot be loaded.
        network = Network(mode="require", tls=tls)
    events = event_sink(SystemClock(), router_id(router_file.name), is_json=is_json)
    loops.run(until_signal(lambda: _run(router_file, network, events)))


async def _run(own: RouterFile, network: Network, events: Sink) -> None:
    peers = {node: Address(*address) for node, address in own.nodes.items()}
    cluster = RemoteCluster(own.name, bytes.fromhex(own.key), peers, network)
    # For each node, the job for which it is reserved, if any. `_refresh` keeps this current.
    purposes: dict[NodeId, str] = {}
    await wait_for_first(each.host for each in peers.values())
    settings = await _refresh(cluster, purposes, events)
    router = Router(
        _router_settings(own, settings, cluster, purposes, network),
        store=cast(Store, cluster),  # A router without a peer port uses no other methods.
        clock=SystemClock(),
        permits=LazyPage(None),  # This host has no database, and so no deadline page.
        events=events,
    )

    async def follow() -> None:
        while True:
            await SystemClock().sleep(REFRESH_S)
            await _refresh(cluster, purposes, events)

    async with background(events, follow(), report_alive(SystemClock())):
        await router.run()


async def _refresh(
    cluster: RemoteCluster, purposes: dict[NodeId, str], events: Sink
) -> ClusterSettings:
    """Wait until a node answers, and update the maps that the router shares."""
    while True:
        try:
            settings = await cluster.settings()
        except PrimacyError as error:
            events(Event("router-store-unreachable", {"why": error.what}))
            await SystemClock().sleep(RETRY_S)
            continue
        cluster.silence_s = settings.ttl_s
        cluster.peers.clear()
        cluster.peers.update({node: Address(*each) for node, each in settings.peers.items()})
        purposes.update(settings.purposes)
        return settings


def _router_settings(
    own: RouterFile,
    settings: ClusterSettings,
    cluster: RemoteCluster,
    purposes: dict[NodeId, str],
    network: Network,
) -> RouterSettings:
    engine = engine_named(settings.engine)
    adapter: EngineAdapter = resolve_name(engine.adapter)()  # It needs no driver here.
    # Allow three file descriptors for each connection.
    possible = max(1, (allow_open_files(3 * CONNECTIONS_MAX) - SPARE_FILES) // 3)
    limits = ListenerLimits(connections_max=possible, advice="; raise its limit on open files")
    return RouterSettings(
        node=router_id(own.name),
        databases={},
        peer_addresses=cluster.peers,
        rw=Address(own.host, own.rw_port),
        ro=Address(own.host, own.ro_port),
        peer=None,
        policy=RoutePolicy(
            ttl_s=settings.ttl_s,
            lag_max_transactions=settings.lag_max_transactions,
            lag_max_s=settings.lag_max_s,
            ro_to_primary=settings.ro_to_primary,
            purposes=purposes,
            drain_s=settings.drain_s,
            refuses_unreplicated=settings.refuses_unreplicated,
            refuses_replacement=settings.refuses_replacement,
        ),
        encode_refusal=adapter.encode_refusal,
        hold_s=settings.hold_s,
        session_type=resolve_name(engine.router_session),
        network=network,
        secret=bytes.fromhex(own.key),
        app_name=own.name,
        limits=replace(limits, refusals_max=min(limits.refusals_max, possible)),
        mode=resolve_name(engine.session_mode).for_application(cluster, settings),
    )
