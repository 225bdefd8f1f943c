"""`primacy shard function`: declares which rows a routine, trigger or policy uses.

Stored code that might use the rows of another shard is refused. With a *declaration*, the user
promises that it does not, for example because one parameter is the shard key of all its rows.
"""

from dataclasses import asdict
from functools import partial
from typing import Annotated

import typer

from primacy.cli.commands.shard.options import UrlOption, database_url, with_store
from primacy.cli.format import echo, echo_json, printable
from primacy.cli.options import ConfigOption, JsonOption
from primacy.errors import Rejected
from primacy.sharding.admin.routines import declare_routine, list_declarations
from primacy.sharding.control import operate
from primacy.sharding.query.catalog.model import RoutineDeclaration


def function(
    name: Annotated[
        str,
        typer.Argument(
            help="A function, procedure, trigger or policy. Without it, list the declarations."
        ),
    ] = "",
    *,
    table: Annotated[
        str, typer.Option("--table", metavar="TABLE", help="The sharded table whose key it uses.")
    ] = "",
    key: Annotated[
        str, typer.Option(metavar="PARAMETER", help="The name or position of the key's parameter.")
    ] = "",
    per_row: Annotated[
        bool,
        typer.Option("--per-row", help="A trigger or policy that uses only its own row's key."),
    ] = False,
    unsharded: Annotated[
        bool, typer.Option("--unsharded", help="Its dynamic SQL uses no declared table.")
    ] = False,
    withdraw: Annotated[bool, typer.Option("--withdraw", help="Remove the declaration.")] = False,
    url: UrlOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Declare that a function concerns one shard key, so that it can use sharded tables."""
    # A name needs exactly one kind of declaration, and the listing needs none.
    kinds = bool(key) + per_row + unsharded + withdraw
    if kinds != bool(name) or bool(table) != bool(key or per_row):
        raise Rejected(
            "the options do not describe one declaration",
            hint="Give a name, and --table with --key or --per-row, or --unsharded, or --withdraw.",
        )
    database = database_url(url, config)
    if not name:
        found = with_store(database, lambda store: operate(store, database, list_declarations))
        if as_json:
            echo_json({"functions": list(map(asdict, found))})
        else:
            echo("\n".join(map(_described, found)) or "No function is declared.")
        return
    work = partial(declare_routine, RoutineDeclaration(name, table, key), withdraw=withdraw)
    done = with_store(database, lambda store: operate(store, database, work))
    if as_json:
        echo_json(asdict(done) | {"is_declared": not withdraw})
    else:
        echo(printable(f"{done.name} is no longer declared.") if withdraw else _described(done))


def _described(declared: RoutineDeclaration) -> str:
    if not declared.table:
        return printable(f"{declared.name} uses no declared table.")
    source = f"its parameter {declared.parameter}" if declared.parameter else "its row"
    return printable(f"{declared.name} concerns one key of {declared.table}, given by {source}.")
