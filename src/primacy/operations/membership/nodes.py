"""Describe the nodes of a running cluster, and choose ports for new ones."""

from pathlib import Path
from typing import Any

from primacy.cluster import features
from primacy.config import Config
from primacy.config.sections import PORTS_PER_NODE
from primacy.node.store.access import store_of
from primacy.operations.membership.change import Table
from primacy.operations.membership.records import reachable_members
from primacy.operations.membership.request import refresh_file


async def describe_nodes(config: Config, path: Path) -> dict[str, Any]:
    """Return the result of `primacy node list`. The configuration at `path` is kept current."""
    async with store_of(config) as store:
        await refresh_file(store, config, path)
        stored = (await store.status()).membership
        voters = (stored or config).voters
        members = (stored or config).members
        levels = await features.node_levels(store, config.members)
        reachable = await reachable_members(config)
        # A learner is meant to vote, but the store has not made it a voter yet.
        roles = {n: "learner" if n in config.voters else "non-voter" for n in members}
        roles |= dict.fromkeys(voters, "voter")
        nodes = [
            {
                "name": name,
                "host": config.nodes[name].host,
                "membership": roles.get(name, "none"),
                "state": "up" if name in reachable else "down",
                "feature_level": levels[name],
            }
            for name in config.members
        ]
        return {"feature_level": await features.cluster_level(store), "nodes": nodes}


def assign_ports(config: Config, tables: dict[str, Table], base_port: int | None) -> None:
    """Give a node that shares its host with another one the ports above those in use there.

    `tables` has the new nodes' sections of the configuration, and is changed in place. A given
    `base_port` is used instead for the first new node on each host.
    """
    highest: dict[str, int] = {}
    for name in config.nodes.keys() - tables.keys():
        node = config.nodes[name]
        ports = [*config.ports(name).values(), (node.base_port or 0) + PORTS_PER_NODE - 1]
        ports += [node.http_port, node.etcd_port]  # They can be turned on later.
        if base_port is None:
            highest[node.host] = max(highest.get(node.host, 0), *ports)
    for each in tables.values():
        first = highest[each["host"]] + 1 if each["host"] in highest else base_port
        if first is not None:
            each["base_port"] = first
            highest[each["host"]] = first + PORTS_PER_NODE - 1
