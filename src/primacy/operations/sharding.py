"""Connects a sharded database to the cluster whose store holds its map."""

import asyncio
import socket

from primacy.config import Config
from primacy.coordination.guarantees import DeclaredStore
from primacy.coordination.jobs import Job, Step
from primacy.node.components import Components
from primacy.node.store.access import store_of, store_url
from primacy.sharding.map.url import ShardedUrl, map_key
lazy from primacy.operations import restore_points
lazy from primacy.sharding.admin.monitor import monitor
lazy from primacy.sharding.moves.job import MoveJobs
lazy from primacy.sharding.transactions import resolver
lazy from primacy.sharding.transactions.gates.upkeep import keep_gates


def sharded_url(config: Config) -> ShardedUrl:
    secret = map_key(config.base_secret())
    return ShardedUrl(config.cluster.engine, store_url(config), secret=secret)


def job_steps(config: Config, store: DeclaredStore, job: Job) -> list[Step]:
    return MoveJobs(store, sharded_url(config)).steps(job)


async def serve(parts: Components, _listener: socket.socket | None) -> None:
    """The `shards` service, which the agents start once the store holds a shard map."""
    url = sharded_url(parts.config)
    async with store_of(parts.config) as store, asyncio.TaskGroup() as tasks:
        tasks.create_task(monitor(store, url, parts.clock))
        tasks.create_task(resolver.serve(store, url, parts.events))
        tasks.create_task(keep_gates(store, url, parts.clock))
        if parts.config.backup.url and parts.node in parts.config.data_nodes:
            tasks.create_task(restore_points.serve(parts, store, url))
