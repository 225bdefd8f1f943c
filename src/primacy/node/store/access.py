"""Connects commands to the store that the configuration file describes."""

import random
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from urllib.parse import quote

from primacy.clock import SystemClock
from primacy.cluster.control.audit import audited
from primacy.cluster.control.objectives import Objectives
from primacy.cluster.control.roster import Placement, Roster
from primacy.config import Config
from primacy.config.live import NodeMap
from primacy.config.loader import LOGINS_NAME
from primacy.coordination.api import Store
from primacy.coordination.embedded.client import StoreClient
from primacy.coordination.guarantees import DeclaredStore
from primacy.coordination.url import EMBEDDED, parse_url
from primacy.errors import Rejected
from primacy.model import NodeId
from primacy.net.threads import wait_for_first
from primacy.net.tls import Tls
from primacy.net.tunnels import routed
from primacy.node.store.external import AgentView, external_store, external_url
from primacy.replication.records import DurabilityPolicy


def roster(config: Config) -> Roster:
    """Describe the cluster's nodes for `cluster.control`."""
    return Roster(
        cluster=config.cluster.name,
        members=config.members,
        external_store=config.store.service,
        data_nodes=config.data_nodes,
        position_unit=config.engine.capabilities.position_unit,
        never_promote=frozenset(name for name in config.members if config.node(name).never_promote),
        # These nodes are not expected in the sync set: cascading replicas, and those that do not
        # count for durability.
        cascaded=frozenset({*config.upstreams, *set(config.data_nodes) - set(config.active_nodes)}),
        non_voters=frozenset(config.members) - frozenset(config.voters),
        durability=configured_durability(config),
        placements={name: _placement(config, name) for name in config.members},
        ack_sites=config.ack_sites,
        refuses_stranding=config.cluster.on_left_behind == "refuse",
        has_surveys=config.cluster.engine == "postgresql",
        objectives=Objectives(
            rpo_s=config.durability.rpo_s,
            rto_s=config.durability.rto_s,
            replicas=config.candidates if len(config.candidates) > 1 else config.data_nodes,
            dr_nodes=() if config.ack_sites else config.dr_nodes,
        ),
    )


def _placement(config: Config, name: NodeId) -> Placement:
    node = config.nodes[name]
    return Placement(
        site=node.site,
        purpose=node.purpose,
        delay_s=node.delay_s,
        is_dr=name in config.dr_nodes,
        is_cascading=bool(node.upstream),
        address=str(node.database_address),
    )


def configured_durability(config: Config) -> DurabilityPolicy:
    """Return the configured policy in the form of the record that can override it."""
    return DurabilityPolicy(
        request_id="",  # No operator's request has made it.
        acks=config.acks,
        ack_on=config.durability.ack_on,
        on_timeout=config.durability.on_timeout,
        timeout_s=config.durability.timeout_s,
        degrade_failover=config.durability.degrade_failover,
    )


def store_url(config: Config) -> str:
    """The URL of the cluster's store, with the credentials that commands on this host use."""
    if config.store.url:
        return external_url(config)
    url = f"{EMBEDDED}://{','.join(f'{name}={config.node(name).store}' for name in config.members)}"
    if (tls := config.admin_tls()) is None:
        return url
    files = {"tls_ca": tls.ca_file, "tls_cert": tls.cert_file, "tls_key": tls.key_file}
    return f"{url}?{'&'.join(f'{key}={quote(path)}' for key, path in files.items() if path)}"


def hosts_of(config: Config) -> list[str]:
    """The hosts through which this process reaches the nodes and an external store."""
    store = parse_url(config.store.url).servers if config.store.url else []
    addresses = [*(node.store for node in config.nodes.values()), *store]
    return [routed(each).host for each in addresses]


def _credentials(config: Config) -> Tls | None:
    tls = config.admin_tls()
    if tls and (config.directory / LOGINS_NAME).exists() and not Path(tls.cert_file).exists():
        raise Rejected(
            f"the administrator's certificate {tls.cert_file} is missing",
            hint="If the CA's key is lost too, run `primacy certs rotate --ca`. Otherwise"
            " `primacy deploy` issues a new one where that key is.",
        )
    return tls


@asynccontextmanager
async def store_of(config: Config) -> AsyncIterator[DeclaredStore]:
    """Open a store client that follows the current leader.

    It adds the changes that an operator makes through it to the audit trail.
    """
    if config.store.url:
        async with external_store(config) as store:
            yield audited(store, SystemClock())
        return
    await wait_for_first(hosts_of(config), needs_majority=True)
    addresses = NodeMap(config, lambda each: each.store)
    async with StoreClient(
        addresses, SystemClock(), random.Random(), tls=_credentials(config)
    ) as client:
        yield audited(client, SystemClock())


@asynccontextmanager
async def singles_of(config: Config) -> AsyncIterator[Mapping[NodeId, Store]]:
    """Open one client per member, each connected only to that member, to read its own view."""
    if config.store.url:
        async with external_store(config) as store:
            yield {name: AgentView(store, name) for name in config.members}
        return
    await wait_for_first(hosts_of(config), needs_majority=True)
    async with AsyncExitStack() as stack:
        singles: dict[NodeId, Store] = {}
        for name in config.members:
            client = StoreClient(
                {name: config.node(name).store},
                SystemClock(),
                random.Random(),
                tls=_credentials(config),
            )
            singles[name] = await stack.enter_async_context(client)
        yield singles
