"""`primacy shard repair`: makes the other shards agree with the first.

It repairs either the *reference tables*, of which every shard has a full copy, or the *catalog*:
the schemas, owners, privileges and roles.
"""

import sys
from functools import partial
from typing import Annotated

import msgspec
import typer

from primacy.cli.commands.shard.options import UrlOption, database_url, reporter, with_store
from primacy.cli.format import echo, echo_json, printable
from primacy.cli.options import ConfigOption, JsonOption
from primacy.errors import Rejected
from primacy.sharding.map.url import ShardedUrl
lazy from primacy.sharding.admin.catalogs import plan_repair, repair_catalogs
lazy from primacy.sharding.client.copies import repair_copies
lazy from primacy.sharding.control import operate


def repair(
    tables: Annotated[
        list[str] | None, typer.Argument(help="Reference tables. The default is all of them.")
    ] = None,
    *,
    catalog: Annotated[
        bool,
        typer.Option(
            "--catalog", help="Repair the schemas, owners, privileges and roles instead of rows."
        ),
    ] = False,
    yes: Annotated[
        bool, typer.Option("--yes", help="With --catalog, make the changes without asking.")
    ] = False,
    url: UrlOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Make the copies of reference tables equal to the rows on the first shard.

    It runs as one transaction, for which writers of those tables wait. A row that only a copy has
    is deleted, unless another row refers to it.

    With --catalog, it shows the statements that make each shard's catalog equal to the first
    shard's, and asks before it runs them. It exits with 1 if a difference remains.
    """
    if catalog and tables:
        raise Rejected("--catalog repairs the whole catalog", hint="Leave the tables out.")
    if catalog:
        _repair_catalogs(database_url(url, config), is_approved=yes, as_json=as_json)
        return
    repaired = repair_copies(
        database_url(url, config).render(), tables or (), reporter(as_json=as_json)
    )
    if as_json:
        echo_json({"repaired": msgspec.to_builtins(repaired)})
        return
    for each in repaired:
        echo(printable(f"Repaired {each.rows:,} of the rows of {each.table} on {each.shard}."))
    echo("All copies are equal.")


def _repair_catalogs(database: ShardedUrl, *, is_approved: bool, as_json: bool) -> None:
    show = reporter(as_json=as_json)
    plan = remainder = with_store(database, lambda store: operate(store, database, plan_repair))
    for line in plan.lines():
        show(line)
    is_approved = bool(plan.statements) and (is_approved or _confirm())
    if is_approved:
        work = partial(repair_catalogs, plan, show)
        remainder = with_store(database, lambda store: operate(store, database, work))
    if as_json:
        outcome = {"applied": is_approved, "remaining": remainder.differences}
        echo_json(msgspec.to_builtins(plan) | outcome)
    for line in remainder.advice():
        show(line)
    if plan.statements and not is_approved:
        show("Nothing was changed. Pass --yes to make these changes.")
    elif remainder.differences:
        show(f"Still different: {'; '.join(remainder.differences)}.")
    else:
        show("All shards have the same catalog.")
    raise typer.Exit(1 if remainder.differences else 0)


def _confirm() -> bool:
    return sys.stdin.isatty() and typer.confirm("Make these changes?", err=True)
