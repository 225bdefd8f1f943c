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
            # A linearizable read costs a round of messages, and `_publish` compares this record.
            found = await store.range(PRIMARY_KEY, is_serializable=True)
            primary = confirmed(RouterView(), found, sent_at_s=now_s).primary
            if primary is None or primary.node != parts.node:
                await next_change(store, PRIMARY_KEY, found.revision)
                continue
            items = found.items + (await store.range(DURABILITY_KEY, is_serializable=True)).items
            items += (await store.range(NODES_PREFIX, is_prefix=True, is_serializable=True)).items
            view = listed(view, RangeResult(items, found.revision), sent_at_s=now_s, now_s=now_s)
            await _publish(store, found.items[0], _instances(parts, view, now_s))
        await parts.clock.sleep(PUBLISH_EVERY_S)


def _instances(parts: Components, view: RouterView, now_s: float) -> list[Instance]:
    config = parts.config
    found = []
    for name in config.data_nodes:
        node = config.node(name)
        question = Question(here=name, intent=Intent.RO)
        if name == parts.node:
            found.append(Instance("primary", node.host, node.rw_port))
        elif node.purpose and (seen := view.nodes.get(name)) is not None:
            is_current = now_s - seen.at_s <= route_policy(config).status_age_max_s
            if is_current and seen.status.is_whole_replica:
                found.append(Instance(f"replica-{node.purpose}", node.host, node.database_port))
        elif isinstance(route(question, view, route_policy(config), now_s=now_s), ToDatabase):
            found.append(Instance("replica", node.host, node.ro_port))
    return found


async def _publish(store: Store, primary: KeyValue, instances: list[Instance]) -> None:
    found = await store.range(CLUSTER_PREFIX, is_prefix=True, is_serializable=True)
    present = {item.key for item in found.items}
    ops: list[Put | Delete] = [Delete(key) for key in present - {each.key for each in instances}]
    for each in instances:
        if each.key not in present:
            lease = primary.lease if each.service == "primary" else NO_LEASE
            ops.append(Put(each.key, msgspec.json.encode(each), lease))
    if ops:
        await store.txn(Txn((unchanged(PRIMARY_KEY, primary.mod),), tuple(ops)))
