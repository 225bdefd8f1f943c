"""`primacy shard status`: examines the shards now, and shows the result with the shard map.

*Drift* is a difference between the shards' schemas. A *reference table* has a full copy on every
shard, and those copies are compared only if all shards answer and none has drifted.
"""

import asyncio
from functools import partial
from typing import Annotated

import msgspec
import typer

from primacy.cli.commands.shard.options import UrlOption, database_url, with_store
from primacy.cli.format import console, echo_json
from primacy.cli.options import ConfigOption, JsonOption
from primacy.cli.shard_status import render_shards
from primacy.coordination.api import Store
from primacy.sharding.admin.monitor import observe
from primacy.sharding.control import operate
from primacy.sharding.status import ShardingStatus, read_status
lazy from primacy.sharding.client.copies import compare_copies


def status(
    *,
    counts: Annotated[
        bool, typer.Option(help="Count the rows and compare the copies of reference tables.")
    ] = True,
    url: UrlOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Show the shards, tables, ranges, jobs and in-doubt transactions.

    Exits with 1 if a shard is down, a job has failed, or schemas or copies of a table differ.
    """
    database = database_url(url, config)
    work = partial(observe, count_rows=counts, drift=True)

    async def read(store: Store) -> ShardingStatus:
        state = await operate(store, database, work)
        if counts and not state.drift and not any(each.error for each in state.shards.values()):
            state.copies = await asyncio.to_thread(compare_copies, database.render())
        return await read_status(store, state)

    sharding_status = with_store(database, read)
    if as_json:
        echo_json(msgspec.to_builtins(sharding_status))
    else:
        console().print(render_shards(sharding_status))
    raise typer.Exit(1 if sharding_status.problems else 0)
