"""`primacy shard add`, `remove`, `table` and `url`.

They change or read the *shard map*, which lists the shards and how each table is distributed: by a
key, as a *reference table* with a full copy on every shard, or unsharded on the first shard.
"""

import dataclasses
from functools import partial
from pathlib import Path
from typing import Annotated, Literal

import typer
from msgspec.structs import replace

from primacy.cli.commands.shard.options import UrlOption, database_url, reporter, with_store
from primacy.cli.format import echo, echo_json, printable
from primacy.cli.options import ConfigOption, JsonOption, loaded
from primacy.config import CONFIG_NAME
from primacy.errors import Rejected
from primacy.local.engines import local_engine
from primacy.local.setup import is_local
from primacy.sharding.admin.shards import add_shard, remove_shard
from primacy.sharding.admin.tables import TableRequest, declare_table
from primacy.sharding.control import operate
from primacy.sharding.map.model import Scheme, ShardMap, Table
from primacy.sharding.map.storage import read_map
from primacy.textfile import read_first_line

ShardName = Annotated[str, typer.Argument(help="The shard's name.")]
SchemeOption = Annotated[
    Literal["hash", "range", "time", "region", "tenant"] | None,
    typer.Option(help="How keys are assigned to shards.", show_default="hash"),
]
ReferenceOption = Annotated[
    bool, typer.Option("--reference", help="Keep a full copy on every shard.")
]
UnshardedOption = Annotated[
    bool, typer.Option("--unsharded", help="Withdraw the declaration of an empty table.")
]
BoundsOption = Annotated[
    str, typer.Option(metavar="KEY,...", help="Where ranges start, for range and time.")
]
PlaceOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="KEY=SHARD",
        help="Put this key, or the range that starts at it, on a shard. May be repeated.",
    ),
]
ColocateOption = Annotated[
    str | None, typer.Option(metavar="TABLE", help="Use the ranges of this table.")
]


def add(
    name: ShardName,
    cluster: Annotated[
        str | None,
        typer.Argument(
            help="The cluster's URL for writes. A local or SQLite cluster can also be given by its"
            " configuration file.",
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
    url: UrlOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Register a cluster as a shard, or record a shard's new URL.

    The first shard keeps its data. Later ones receive the schema and the reference tables.
    """
    database = database_url(url, config)
    # The *map's key* gives access to the shard map. A URL has either that or a database user.
    if database.user:
        raise Rejected("adding a shard needs the map's key", hint="Use --config instead of --url.")
    if cluster is None or "://" not in cluster:
        cluster, single_node = _configured(Path(cluster) if cluster else config)
    password = read_first_line(password_file) if password_file else None
    shard = database.new_shard(name, cluster, password)
    shard = replace(shard, is_single_node=single_node)
    report = reporter(as_json=as_json)
    shard_map = with_store(database, lambda store: add_shard(store, database, shard, report))
    if as_json:
        echo_json({"shard": name, "version": shard_map.version, "url": database.render()})
    elif len(shard_map.shards) == 1:
        echo(f"{name} is the first shard. Connect applications to:\n  {database.render()}")
    elif any(name in each.shards for each in shard_map.keyspaces.values()):
        echo(f"Recorded the URL of {name}.")
    else:
        echo(f"{name} is a shard. `primacy shard rebalance` gives it a share of the rows.")


def _configured(path: Path | None) -> tuple[str, bool]:
    """Return the URL of a configured cluster, and whether it has a single data node."""
    config = loaded(path / CONFIG_NAME if path and path.is_dir() else path)
    engine = config.cluster.engine
    if not config.data_nodes or not (config.engine.is_builtin or is_local(config.directory)):
        raise Rejected(
            "the configuration does not name a database and a user",
            hint="Give the URL with which applications connect to the cluster.",
        )
    return local_engine(engine).url(config, is_read=False), len(config.data_nodes) == 1


def remove(
    name: ShardName,
    *,
    url: UrlOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Take a shard that owns no ranges out of the map. Its cluster keeps running."""
    database = database_url(url, config)
    work = partial(remove_shard, name)
    shard_map = with_store(database, lambda store: operate(store, database, work))
    if as_json:
        echo_json({"shard": name, "version": shard_map.version})
    else:
        echo(f"{name} is no longer a shard. Its cluster can be stopped.")


def table(
    name: Annotated[str, typer.Argument(help="The table, which need not exist yet.")],
    *,
    key: Annotated[str, typer.Option(metavar="COLUMN", help="The shard key.")] = "",
    by: SchemeOption = None,
    reference: ReferenceOption = False,
    unsharded: UnshardedOption = False,
    bounds: BoundsOption = "",
    place: PlaceOption = None,
    colocate_with: ColocateOption = None,
    url: UrlOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Declare how a table is distributed. Rows that it already has are moved online."""
    if bool(key) + reference + unsharded != 1 or (
        not key and (by or bounds or place or colocate_with)
    ):
        raise Rejected(
            "the options do not describe one way to distribute the table",
            hint="Give either --key COLUMN with --by SCHEME, or --reference alone.",
        )
    scheme: Scheme = "reference" if reference else "unsharded" if unsharded else by or "hash"
    starts = [each.strip() for each in bounds.split(",") if each.strip()]
    places = list(map(_placement, place or []))
    request = TableRequest(name, scheme, key, starts, places, colocate_with)
    database = database_url(url, config)
    report = reporter(as_json=as_json)
    declaration = with_store(
        database, lambda store: declare_table(store, database, request, report)
    )
    _show_declaration(declaration, with_store(database, read_map), as_json=as_json)


def _show_declaration(declaration: Table, shard_map: ShardMap, *, as_json: bool) -> None:
    shards = shard_map.shards_of(declaration)
    if as_json:
        echo_json(
            {
                "table": declaration.name,
                "scheme": declaration.scheme,
                "key": declaration.key,
                "exists": bool(declaration.columns),
                "shards": list(shards),
                "version": shard_map.version,
            }
        )
        return
    keyless = {"reference": "a reference table", "unsharded": "unsharded"}
    how = keyless.get(
        declaration.scheme, f"sharded by {declaration.scheme} on the key {declaration.key}"
    )
    # A table that has been declared but not created has no columns.
    if not declaration.columns:
        echo(printable(f"{declaration.name} does not exist yet. Once created, it will be {how}."))
        return
    echo(printable(f"{declaration.name} is {how}. Its rows are on {', '.join(shards)}."))
    if declaration.key and len(shards) < len(shard_map.shards):
        echo("To use the other shards, run `primacy shard split` or `primacy shard rebalance`.")


def _placement(text: str) -> tuple[str, str]:
    key, equals, shard = text.rpartition("=")
    if not equals:
        raise Rejected(f"--place {text!r} is not KEY=SHARD", hint="For example: --place eu=s1.")
    return key.strip(), shard.strip()


def print_url(
    *,
    user: Annotated[
        str, typer.Option(help="Print a URL for this database user, without the map's key.")
    ] = "",
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Print the URL for `primacy.connect`. Treat it as a password."""
    database = database_url(None, config)
    with_store(database, read_map)  # Raises if the cluster has no shard map.
    if user:
        database = dataclasses.replace(database, user=user, secret="PASSWORD")
    if as_json:
        echo_json({"url": database.render()})
    else:
        echo(database.render())
