"""`primacy shard explain` and `primacy shard schema`."""

from contextlib import closing
from dataclasses import asdict
from typing import Annotated, Any

import typer

from primacy.cli.commands.shard.options import UrlOption, database_url
from primacy.cli.format import echo, echo_json, printable
from primacy.cli.options import ConfigOption, JsonOption
from primacy.errors import Rejected
lazy from primacy.sharding.client.connection import ShardedConnection
lazy from primacy.sharding.client.schema import inspect_schema


def explain(
    sql: Annotated[str, typer.Argument(help="The statement. It is not run.")],
    values: Annotated[
        list[str] | None, typer.Argument(help="Values for its placeholders, in order.")
    ] = None,
    *,
    url: UrlOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Show which shards a statement uses, what they are sent, and how results are combined."""
    with closing(ShardedConnection(database_url(url, config).render())) as connection:
        steps = connection.explain(sql, values or None)
    if as_json:
        shards = sorted({name for step in steps for name in step.shards})
        echo_json({"shards": shards, "steps": [asdict(step) for step in steps]})
        return
    for number, step in enumerate(steps, 1):
        echo(f"{number}. {step.action}" + (f": {', '.join(step.shards)}" if step.shards else ""))
        for line in step.sql.splitlines():
            echo(f"     {printable(line)}")


def schema(
    *,
    resume: Annotated[
        bool, typer.Option("--resume", help="Finish an interrupted schema change.")
    ] = False,
    abandon: Annotated[
        bool,
        typer.Option(
            "--abandon", help="Forget an interrupted change, and accept the schemas as they are."
        ),
    ] = False,
    url: UrlOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Compare the schemas of the shards, and show an unfinished schema change.

    Exits with 1 if the schemas differ or a change is unfinished.
    """
    if resume and abandon:
        raise Rejected("--resume and --abandon were both given", hint="Use one of them.")
    pending, drift = inspect_schema(
        database_url(url, config).render(), resume=resume, abandon=abandon
    )
    if as_json:
        facts: dict[str, Any] = {"pending": None, "drift": drift}
        if pending:
            facts |= {"pending": pending.sql, "shards": pending.shards, "remedy": pending.remedy}
        echo_json(facts)
    else:
        for line in drift or ["All shards have the same schema."]:
            echo(printable(line))
        if pending:
            echo(f"Unfinished: {printable(pending.sql)}")
            for name, progress in pending.shards.items():
                echo(f"  {name}: {progress}")
            echo(pending.remedy)
    raise typer.Exit(1 if pending or drift else 0)
