"""How the `shard` commands find the sharded database."""

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Annotated

import typer

from primacy.cli.format import complain, echo, printable
from primacy.cli.options import loaded, run_to_end
from primacy.coordination.connect import open_cluster_store
from primacy.coordination.guarantees import DeclaredStore
from primacy.coordination.jobs import Report
from primacy.errors import Rejected
from primacy.operations.sharding import sharded_url
from primacy.sharding.map.url import ShardedUrl

UrlOption = Annotated[
    str | None,
    typer.Option("--url", help="URL of the sharded database, instead of a configuration file."),
]


def database_url(url: str | None, config: Path | None) -> ShardedUrl:
    if url is not None and config is not None:
        raise Rejected("--url and --config were both given", hint="Use one of them.")
    return sharded_url(loaded(config)) if url is None else ShardedUrl.parse(url)


def with_store[T](url: ShardedUrl, work: Callable[[DeclaredStore], Awaitable[T]]) -> T:
    async def run() -> T:
        async with open_cluster_store(url.store) as store:
            return await work(store)

    return run_to_end(run())


def reporter(*, as_json: bool) -> Report:
    return lambda line: (complain if as_json else echo)(printable(line))
