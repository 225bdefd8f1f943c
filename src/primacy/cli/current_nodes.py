"""Gives commands the cluster's current nodes when the local file predates a change of nodes."""

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from primacy.cli.options import loaded, run_to_end
from primacy.cli.reach import reach
from primacy.cluster.control.status_reader import ANSWER_WITHIN_S
from primacy.config import Config
from primacy.config.live import adopt_nodes
from primacy.coordination.api import Store
from primacy.errors import PrimacyError
from primacy.model import NodeId
from primacy.node.store.access import singles_of
from primacy.operations.config_sync import parsed
from primacy.replication.records import CONFIG_KEY, ConfigRecord, decoded

OTHERS_WITHIN_S = 0.2
"""How long to wait for the other members once one has answered, in case that one is behind."""


def current_config(path: Path | None) -> Config:
    """Load the configuration with the cluster's current nodes. The file is not changed."""
    config = loaded(path)
    run_to_end(update_nodes(config))
    return config


async def update_nodes(config: Config) -> None:
    """Give `config` the newest node list that a member has. Does nothing if none answers."""
    with suppress(PrimacyError):
        async with singles_of(config) as members:
            await _adopt_newest(config, members)


@asynccontextmanager
async def current_singles(config: Config) -> AsyncIterator[Mapping[NodeId, Store]]:
    """Update the nodes of `config`, and yield a client for each. Their connections are reused."""
    async with singles_of(config) as members:
        if not await _adopt_newest(config, members):
            yield members
            return
    async with singles_of(config) as members:
        yield members


async def _adopt_newest(config: Config, members: Mapping[NodeId, Store]) -> bool:
    """Give `config` the members' newest node list, and return whether that has changed it.

    The members are asked directly, because the leader may be a node that `config` lacks.
    """
    initial_version = config.cluster.nodes_version
    texts: set[str] = set()

    async def ask(member: Store, deadline: asyncio.Timeout) -> None:
        with suppress(PrimacyError):
            result = await member.range(CONFIG_KEY, is_serializable=True)
            texts.update(decoded(ConfigRecord, item.value).text for item in result.items)
            if not deadline.expired():
                deadline.reschedule(asyncio.get_running_loop().time() + OTHERS_WITHIN_S)

    with suppress(PrimacyError, TimeoutError):
        async with asyncio.timeout(ANSWER_WITHIN_S) as deadline, asyncio.TaskGroup() as tasks:
            for member in members.values():
                tasks.create_task(ask(member, deadline))
    for text in texts:
        stored, _ = parsed(text, config.directory)
        if stored is not None and stored.cluster.nodes_version > config.cluster.nodes_version:
            adopt_nodes(config, stored)
            reach(config)  # New nodes may need SSH tunnels too.
    return config.cluster.nodes_version != initial_version
