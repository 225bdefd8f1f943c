"""`primacy export`: write the cluster's database to a plain SQLite file."""

from pathlib import Path
from typing import Annotated

import typer

from primacy.cli.current_nodes import current_config
from primacy.cli.format import echo, echo_json
from primacy.cli.options import ConfigOption, JsonOption, run_to_end
from primacy.cli.progress import progress_printer
from primacy.config import Config
from primacy.coordination.records import read
from primacy.engines.api import Progress
from primacy.engines.sqlite.export import check_target, export_database
from primacy.errors import Rejected, Unavailable
from primacy.model import NodeId
from primacy.node.adapters.sqlite import export_settings
from primacy.node.store.access import store_of
from primacy.replication.records import (
    DURABILITY_KEY,
    PRIMARY_KEY,
    DurabilityRecord,
    PrimaryRecord,
)


def export(
    file: Annotated[Path, typer.Argument(help="The SQLite file to write.")],
    *,
    node: Annotated[
        str | None,
        typer.Option(help="The node to read. A replica may lag.", show_default="the primary"),
    ] = None,
    force: Annotated[bool, typer.Option("--force", help="Replace FILE if it exists.")] = False,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Write a consistent copy of the database to a plain SQLite file, while writes continue."""
    cluster = current_config(config)
    if not cluster.engine.is_builtin:
        raise Rejected(
            f"`primacy export` needs the SQLite engine; this cluster runs {cluster.cluster.engine}",
            hint="Use that database's own dump program.",
        )
    check_target(file, may_replace=force)
    settings = export_settings(cluster)
    donor = NodeId(node) if node else run_to_end(_primary(cluster))
    settings.check_peer(donor)
    show = progress_printer()

    def progress(step: Progress) -> None:
        show(f"{step.label}: {step.done_bytes >> 20} of {step.total_bytes >> 20} MiB")

    gtids = run_to_end(export_database(settings, donor, file, progress))
    size = file.stat().st_size
    if as_json:
        echo_json({"file": str(file.resolve()), "size_bytes": size, "node": donor, "gtids": gtids})
    else:
        echo(f"Wrote {file} ({size:,} bytes) from node {donor}.")


async def _primary(config: Config) -> NodeId:
    """The primary, provided that it has applied every acknowledged write."""
    async with store_of(config) as store:
        primary, _ = await read(store, PRIMARY_KEY, PrimaryRecord)
        durability, _ = await read(store, DURABILITY_KEY, DurabilityRecord)
    if primary and durability and durability.epoch == primary.epoch:
        return primary.node
    raise Unavailable("the cluster has no primary", hint="Try again, or name a node with --node.")
