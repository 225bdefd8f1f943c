"""Publishes the primary and the readable replicas in the service registry.

Only the primary's agent publishes. Its own entry is attached to its lease and vanishes with it.
The entries name the routers' ports, so a client with an outdated answer is still routed correctly.
"""

from contextlib import suppress

import msgspec

from primacy.coordination.api import (
    NO_LEASE,
    Delete,
    KeyValue,
    Put,
    RangeResult,
    Store,
    Txn,
    unchanged,
)
from primacy.coordination.recipes.operations import next_change
from primacy.coordination.recipes.registry import CLUSTER_PREFIX, Instance
from primacy.errors import PrimacyError
from primacy.model import NodeId
from primacy.node.components import Components, route_policy
from primacy.replication.records import DURABILITY_KEY, NODES_PREFIX, PRIMARY_KEY
from primacy.routing.route import Intent, Question, ToDatabase, route
from primacy.routing.view import RouterView, confirmed, listed

PUBLISH_EVERY_S = 2.0


async def publish_services(parts: Components, store: Store) -> None:
    """Run until cancelled."""
    view = RouterView()
    while True:
        with suppress(PrimacyError):  # The agent reports store outages itself.
            now_s = parts.clock.boottime_s()
            # A possibly stale read saves a round of messages. It is safe, because `_publish` writes
            # only if this record is still current.
            election = await store.range(PRIMARY_KEY, is_serializable=True)
            if _primary_node(election, now_s) != parts.node:
                await next_change(store, PRIMARY_KEY, election.revision)
                continue
            view = await _refresh_view(store, view, election, now_s)
            await _publish(store, election.items[0], _instances(parts, view, now_s))
        await parts.clock.sleep(PUBLISH_EVERY_S)


def _primary_node(election: RangeResult, now_s: float) -> NodeId | None:
    """Decode the result of reading `PRIMARY_KEY` as a router does."""
    primary = confirmed(RouterView(), election, sent_at_s=now_s).primary
    return primary.node if primary else None


async def _refresh_view(
    store: Store, view: RouterView, election: RangeResult, now_s: float
) -> RouterView:
    """Return what a router would know now. The earlier `view` tells how old each status is."""
    durability = await store.range(DURABILITY_KEY, is_serializable=True)
    statuses = await store.range(NODES_PREFIX, is_prefix=True, is_serializable=True)
    records = RangeResult(election.items + durability.items + statuses.items, election.revision)
    # `listed` gives the router's view after it has read these records in a full listing.
    return listed(view, records, sent_at_s=now_s, now_s=now_s)


def _instances(parts: Components, view: RouterView, now_s: float) -> list[Instance]:
    """List the primary, and each replica whose own router would serve reads from it.

    A replica that is reserved for a purpose, such as analytics, is listed as `replica-PURPOSE` with
    the port of its database. It need only be healthy itself, even if it has lost its upstream.
    """
    config = parts.config
    instances = []
    for name in config.data_nodes:
        node = config.node(name)
        question = Question(here=name, intent=Intent.RO)
        if name == parts.node:
            instances.append(Instance("primary", node.host, node.rw_port))
        elif node.purpose and (report := view.nodes.get(name)) is not None:
            is_current = now_s - report.at_s <= route_policy(config).status_age_max_s
            if is_current and report.status.is_whole_replica and not view.is_barred(name):
                instances.append(Instance(f"replica-{node.purpose}", node.host, node.database_port))
        elif isinstance(route(question, view, route_policy(config), now_s=now_s), ToDatabase):
            instances.append(Instance("replica", node.host, node.ro_port))
    return instances


async def _publish(store: Store, primary: KeyValue, instances: list[Instance]) -> None:
    """Make the registry list exactly `instances`, unless the primary's record has changed."""
    entries = await store.range(CLUSTER_PREFIX, is_prefix=True, is_serializable=True)
    stored_keys = {item.key for item in entries.items}
    ops: list[Put | Delete] = [
        Delete(key) for key in stored_keys - {each.key for each in instances}
    ]
    for each in instances:
        if each.key not in stored_keys:
            lease = primary.lease if each.service == "primary" else NO_LEASE
            ops.append(Put(each.key, msgspec.json.encode(each), lease))
    if ops:
        await store.txn(Txn((unchanged(PRIMARY_KEY, primary.mod),), tuple(ops)))
