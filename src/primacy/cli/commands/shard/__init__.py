"""`primacy shard`: manage a database that is spread over several clusters."""

import typer

from primacy.cli.commands.shard import (
    attach,
    check,
    gateway,
    layout,
    moves,
    queries,
    repair,
    routines,
    serve,
    status,
    transactions,
)

app = typer.Typer(help="Spread one database over several clusters.", no_args_is_help=True)

app.command()(layout.add)
app.command()(layout.remove)
app.command()(attach.attach)
app.command()(layout.table)
app.command()(routines.function)
app.command("url")(layout.print_url)
app.command()(serve.serve)
app.command()(gateway.gateway)
app.command()(status.status)
app.command()(repair.repair)
app.command()(queries.explain)
app.command()(check.check)
app.command()(queries.schema)
app.command()(transactions.transactions)

app.command()(moves.split)
app.command()(moves.move)
app.command()(moves.merge)
app.command()(moves.rebalance)
app.command()(moves.isolate)
