"""Runs a cluster on an external store.

The first agent marks the cluster's prefix with a digest of the cluster's secret, so that another
cluster of the same name cannot use it. Each agent also keeps a leased key, which tells commands
that it is running.
"""

import asyncio
import hmac
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from msgspec.structs import replace

from primacy.clock import Clock
from primacy.config import Config
from primacy.coordination.api import Delete, Put, Store, StoreStatus, Txn, absent
from primacy.coordination.connect import open_cluster_store
from primacy.coordination.guarantees import EXCLUSION, DeclaredStore, Guarantee, require
from primacy.coordination.holding import in_background
from primacy.coordination.prefixed import PrefixedStore
from primacy.coordination.url import below, parse_url
from primacy.errors import OutcomeUnknown, PrimacyError, Rejected, Unavailable
from primacy.model import NodeId
from primacy.replication.records import EPOCH_KEY
from primacy.telemetry import Event, Sink
lazy from primacy.coordination.backends.etcd_version import check_url

OWNER_KEY = "primacy/owner"
AGENTS_PREFIX = "cluster/agents/"
RETRY_S = 1.0
WITHDRAW_S = 0.5
CONNECT_S = 3.0


def external_url(config: Config) -> str:
    return below(config.store.url, config.cluster.name)


@asynccontextmanager
async def external_store(config: Config) -> AsyncIterator[DeclaredStore]:
    async with open_cluster_store(external_url(config)) as store:
        require(store, EXCLUSION | {Guarantee.SURVIVES_RESTART}, what="a database cluster")
        # Find a working host now, because status requests allow too little time for that.
        with suppress(Unavailable, TimeoutError):
            async with asyncio.timeout(CONNECT_S):
                await store.status()
        yield store


async def join(config: Config, node: NodeId, store: Store, clock: Clock, events: Sink) -> None:
    """Wait for the store, and raise `Rejected` if this node must not use it."""
    embedded = config.state_dir(node) / "store"
    if any(embedded.rglob("wal-*.log")):
        raise Rejected(
            f"store.url is set, but {embedded} holds an embedded store",
            hint="A cluster cannot change its store. Create a new one and import the data.",
        )
    secret_digest = hmac.digest(config.secret(), b"store-owner", "sha256").hex().encode()
    owners: list[bytes] = []
    while not owners:
        try:
            owners = [each.value for each in (await store.range(OWNER_KEY)).items]
            if not owners:  # A full store would refuse the put even if its condition is false.
                if not (await store.range(EPOCH_KEY)).items:  # The cluster is new.
                    await check_leases(config)
                await store.txn(Txn((absent(OWNER_KEY),), (Put(OWNER_KEY, secret_digest),)))
        except (Unavailable, OutcomeUnknown) as error:
            events(Event("store-unconfirmed", {"reason": error.what}))
            await clock.sleep(RETRY_S)
    if owners != [secret_digest]:
        raise Rejected(
            f"the store already has a cluster named {config.cluster.name} with another secret",
            hint="Choose another cluster.name or another path in store.url. Only if this is that"
            f" cluster with a new secret, not a restore, run `primacy kv delete {OWNER_KEY}`.",
        )
    with suppress(Unavailable, TimeoutError):
        try:
            async with asyncio.timeout(RETRY_S):
                await check_leases(config)
        except Rejected as error:
            events(Event("store-outdated", {"reason": error.what}))


async def check_leases(config: Config) -> None:
    """Raise `Rejected` if the store can end leases early, unless its URL accepts that."""
    url = parse_url(config.store.url) if config.store.service == "etcd" else None
    if url and not url.accepts_lost_leases:
        await check_url(url)


async def announce(config: Config, node: NodeId, store: Store, clock: Clock) -> None:
    """Keep this agent's key in the store until cancelled."""

    async def withdraw() -> None:
        with suppress(PrimacyError):
            await store.txn(Txn(then=(Delete(AGENTS_PREFIX + node),)))

    try:
        await _keep_key(config, node, store, clock)
    finally:
        async with in_background(withdraw()) as withdrawing:
            await asyncio.wait([withdrawing], timeout=WITHDRAW_S)


async def _keep_key(config: Config, node: NodeId, store: Store, clock: Clock) -> None:
    while True:
        with suppress(PrimacyError):
            lease = await store.grant(config.lease_ttl_s)
            await store.txn(Txn(then=(Put(AGENTS_PREFIX + node, b"", lease.lease),)))
            while True:
                await clock.sleep(lease.ttl_s / 3)
                await store.renew(lease.lease)
        await clock.sleep(RETRY_S)


class AgentView(PrefixedStore):
    """Stands in for a node's own store member: `status` fails unless its agent is running."""

    def __init__(self, store: DeclaredStore, node: NodeId) -> None:
        super().__init__(store, "")  # With an empty prefix, all other calls pass through unchanged.
        self._node = node

    async def status(self) -> StoreStatus:
        if not (await self.range(AGENTS_PREFIX + self._node)).items:
            raise Unavailable(f"{self._node} is not connected to the store", hint="Check its log.")
        return replace(await super().status(), node=self._node, membership=None)
