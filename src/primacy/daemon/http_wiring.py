"""Assemble the agent's HTTP API and dashboard. Imported after startup, because it loads slowly."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from functools import partial

from starlette.types import ASGIApp

from primacy.cluster.control.requests import ControlContext
from primacy.cluster.snapshot import SnapshotSlot
from primacy.config import ENGINES, Config, is_loopback
from primacy.coordination.embedded.server import StoreServer
from primacy.daemon.http_reload import following_nodes
from primacy.health.diagnostics.logs import read_log
from primacy.health.doctor.checks import examiner
from primacy.model import Address
from primacy.node.adapter import adapter_for
from primacy.node.components import Components, router_socket
from primacy.node.policy import policy
from primacy.node.store.access import roster, singles_of, store_of
from primacy.operations.verify.copies import reader_for
from primacy.security import tokens
from primacy.security.inspection import expiry_times
from primacy.telemetry import Counted
from primacy.web.access import Access
from primacy.web.app import Api
from primacy.web.collector import FactCollector, Node
from primacy.web.dashboard.largest_tables import LargestTables
from primacy.web.dashboard.node_page import NodeInfo
from primacy.web.dashboard.routes import Background, Dashboard, background
from primacy.web.facts import ProcessFacts
from primacy.web.server import ApiServer


def api_server(
    parts: Components, *, window: SnapshotSlot, server: StoreServer | None, counted: Counted
) -> ApiServer:
    """Create this node's HTTP server, which the agent runs in a task."""
    config, node = parts.config, parts.node
    listen = config.api_address(node)
    network = config.network(node)
    access = Access(
        config.api_token(),
        is_loopback=is_loopback(listen.host),
        reads_need_token=network.requires_tls,
        read_tokens=partial(tokens.read_tokens, config.state_dir(node) / tokens.FILE_NAME),
    )

    def count() -> ProcessFacts:
        return replace(process_facts(server, counted), certificates=expiry_times(network.tls))

    @asynccontextmanager
    async def build(state: Background) -> AsyncIterator[ASGIApp]:
        async with AsyncExitStack() as stack:
            store = await stack.enter_async_context(store_of(config))
            singles = await stack.enter_async_context(singles_of(config))
            collector = FactCollector(
                node_of(parts),
                snapshots=window,
                count=count,
                member=singles[node],
                clock=parts.clock,
            )
            api = Api(
                context=ControlContext(
                    store, roster(config), parts.clock, singles, examiner(config, store)
                ),
                collector=collector,
                capabilities=ENGINES[config.cluster.engine],
                access=access,
                events=parts.events,
                logs=partial(read_log, config, node),
            )
            largest = LargestTables(node, partial(reader_for, config, node), parts.clock)
            dashboard = Dashboard(api.operations, state, node_infos(config), largest=largest)
            yield api.application(dashboard.routes())

    @asynccontextmanager
    async def serve() -> AsyncIterator[ASGIApp]:
        async with (
            store_of(config) as store,
            background(store, parts.clock) as state,
            following_nodes(config, partial(build, state)) as application,
        ):
            yield application

    return ApiServer(listen, serve, network=network, clock=parts.clock, events=parts.events)


def node_infos(config: Config) -> dict[str, NodeInfo]:
    return {
        name: NodeInfo(
            site=node.site,
            address=str(Address(node.host, node.api_port)),
            read_write=str(node.rw),
            read_only=str(node.ro),
            can_promote=name in config.voters and not node.never_promote,
        )
        for name, node in config.nodes.items()
    }


def node_of(parts: Components) -> Node:
    config, node = parts.config, parts.node
    is_witness = node not in config.data_nodes
    return Node(
        cluster=config.cluster.name,
        name=node,
        is_witness=is_witness,
        placement=roster(config).placements[node],
        objectives=roster(config).objectives,
        position_unit=ENGINES[config.cluster.engine].position_unit,
        lease_ttl_s=config.lease_ttl_s,
        status_stale_after_s=policy(config).status_stale_after_s,
        page=None if is_witness else adapter_for(config).page(config, node),
        router=router_socket(config, node),
    )


def process_facts(server: StoreServer | None, counted: Counted) -> ProcessFacts:
    """Read the counters from the HTTP thread. They may be from slightly different moments."""
    if server is None:
        return ProcessFacts(events=dict(counted.counts))
    counts, stalls = server.counts, server.stalls
    return ProcessFacts(
        loop_stalls=0 if stalls is None else stalls.stall_count,
        loop_stall_longest_s=0.0 if stalls is None else stalls.longest_s,
        log_writes=counts.log_writes,
        log_write_total_s=counts.log_write_total_s,
        log_write_longest_s=counts.log_write_longest_s,
        events=dict(counted.counts),
    )
