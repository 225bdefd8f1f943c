"""`primacy shard transactions`: lists or finishes the transactions that are in doubt.

A transaction across shards is *in doubt* while it is prepared on a shard but not finished there.
Its *decider* is the shard that records whether it commits.
"""

from contextlib import closing
from typing import Annotated

import msgspec
import typer

from primacy.cli.commands.shard.options import UrlOption, database_url, with_store
from primacy.cli.format import complain, console, echo, echo_json, printable, table
from primacy.cli.options import ConfigOption, JsonOption
from primacy.sharding.map.storage import read_map
from primacy.sharding.transactions.resolver import Resolver
from primacy.telemetry import Event


def transactions(
    *,
    resolve: Annotated[
        bool,
        typer.Option("--resolve", help="First finish them. Undecided ones are rolled back."),
    ] = False,
    url: UrlOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """List the in-doubt transactions with their decisions. Exits with 1 if a shard is down."""
    database = database_url(url, config)
    with closing(Resolver(with_store(database, read_map), database, _report)) as resolver:
        if resolve:
            resolver.resolve(grace_s=0)  # Do not leave recent ones to their own clients.
        report = resolver.report()
    if as_json:
        echo_json(msgspec.to_builtins(report))
    elif report.transactions:
        rows = [
            (each.id, ", ".join(each.shards), each.decider, each.decision, f"{each.age_s} s")
            for each in report.transactions
        ]
        console().print(table(("transaction", "prepared on", "decider", "decision", "age"), rows))
    elif not report.unreachable:
        echo("No transaction is in doubt.")
    if report.unreachable:
        complain(f"these shards did not answer: {', '.join(report.unreachable)}")
        raise typer.Exit(1)


def _report(event: Event) -> None:
    outcome = event.fields.get("decision") or f"not finished: {event.fields['why']}"
    complain(printable(f"transaction {event.fields['transaction']}: {outcome}"))
