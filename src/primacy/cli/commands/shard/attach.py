"""`primacy shard attach`: connect the shards of a restored database.

A restored shard map has no addresses. To *attach* a shard is to give it the address of the new
cluster that was started from its data.
"""

from pathlib import Path
from typing import Annotated

import typer
from msgspec.structs import replace

from primacy.cli.commands.shard import layout
from primacy.cli.commands.shard.options import database_url, reporter, with_store
from primacy.cli.format import echo, echo_json
from primacy.cli.options import ConfigOption, JsonOption
from primacy.sharding.restore.attaching import attach_shard
from primacy.textfile import read_first_line


def attach(
    name: Annotated[str, typer.Argument(help="The restored shard's name.")],
    cluster: Annotated[
        str | None,
        typer.Argument(
            help="The cluster that was started from it, as for `shard add`.",
            show_default="the cluster of --config",
        ),
    ] = None,
    *,
    password_file: Annotated[
        Path | None, typer.Option(help="File with the password, if the cluster's URL has none.")
    ] = None,
    single_node: Annotated[
        bool,
        typer.Option("--single-node", help="The cluster has no replicas, so it cannot fail over."),
    ] = False,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Give a shard of a restored database its new cluster. The last one opens the database.

    Use the configuration of the cluster that was started from the first shard.
    """
    database = database_url(None, config)
    if cluster is None or "://" not in cluster:
        cluster, single_node = layout._configured(Path(cluster) if cluster else config)  # noqa: SLF001 - shared with `add`.
    password = read_first_line(password_file) if password_file else None
    shard = replace(database.new_shard(name, cluster, password), is_single_node=single_node)
    report = reporter(as_json=as_json)
    missing = with_store(database, lambda store: attach_shard(store, database, shard, report))
    if as_json:
        echo_json(
            {"shard": name, "missing": missing, "url": None if missing else database.render()}
        )
    elif missing:
        echo(f"Attached {name}. Still to attach: {', '.join(missing)}.")
    else:
        echo(f"All shards are attached. Connect applications to:\n  {database.render()}")
