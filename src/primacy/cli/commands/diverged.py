"""`primacy diverged`: inspect saved unreplicated transactions. See docs/manual/damage.md.

A node has *diverged* if it has transactions that the current primary lacks, as a failed primary
may. It saves them in a file before it rejoins, and records an entry in the store. An entry with
`why_replaced` stands for data that was replaced as a whole. `ended` says how the node's data was
repaired, and `is_errant` that the transactions were written on a replica.
"""

import sys
from typing import Annotated

import typer

from primacy.cli.access import AccessOptions
from primacy.cli.format import console, echo, echo_json, printable, table
from primacy.cli.options import (
    ApiOption,
    ConfigOption,
    JsonOption,
    TokenFileOption,
)
from primacy.cluster.control import bodies, operations
from primacy.cluster.control.answers import (
    DivergedAnswer,
    as_json,
)
from primacy.cluster.control.display import Json, when
from primacy.cluster.control.diverged import diverged_line, readable_path

app = typer.Typer(help="Inspect transactions saved from a failed primary, and replaced data.")

COLUMNS = ("id", "node", "saved", "transactions", "tables", "node's data", "dismissed")


@app.command(name="list")
def list_command(
    *,
    config: ConfigOption = None,
    api: ApiOption = None,
    token_file: TokenFileOption = None,
    is_json: JsonOption = False,
) -> None:
    """List the saved sets of transactions, oldest first."""
    answer = AccessOptions(config, api, token_file).run(operations.DIVERGED, bodies.EmptyQuery())
    if is_json:
        echo_json(as_json(answer))
    elif not answer.diverged:
        echo("nothing has diverged")
    else:
        console().print(table(COLUMNS, [_row(each) for each in answer.diverged]))


@app.command(name="show")
def show_command(
    *,
    ident: Annotated[str, typer.Argument(metavar="ID", help="An id from `diverged list`.")],
    config: ConfigOption = None,
    api: ApiOption = None,
    token_file: TokenFileOption = None,
    is_json: JsonOption = False,
) -> None:
    """Print the SQL of an entry. Run it on the host that saved it, or use that node's --api."""
    access = AccessOptions(config, api, token_file)
    answer = access.run(operations.DIVERGED_TEXT, bodies.DivergedQuery(id=ident))
    if is_json:
        shown: dict[str, Json] = {
            **as_json(answer.facts),
            "content": answer.text,
            "more_lines": answer.more_lines,
        }
        echo_json(shown)
        return
    echo(_facts(answer.facts))
    echo(printable(answer.text, keep="\n\t") if sys.stdout.isatty() else answer.text)
    if answer.more_lines:
        echo(f"... {answer.more_lines} more lines in {readable_path(answer.facts)}")


@app.command(name="dismiss")
def dismiss_command(
    *,
    ident: Annotated[
        str | None,
        typer.Argument(
            metavar="[ID]",
            help="An id from `diverged list`, or a marked node. Defaults to all listed entries.",
        ),
    ] = None,
    config: ConfigOption = None,
    api: ApiOption = None,
    token_file: TokenFileOption = None,
    is_json: JsonOption = False,
) -> None:
    """Mark entries as handled so that `status` stops reporting them.

    Saved transactions stay on disk. Damaged data that was replaced is deleted. The name of a
    suspected node withdraws the mark on its data.
    """
    access = AccessOptions(config, api, token_file)
    answer = access.run(operations.DISMISS_DIVERGED, bodies.DismissBody(id=ident))
    if is_json:
        echo_json(as_json(answer))
    else:
        names = ", ".join(each.id for each in answer.diverged)
        echo(f"dismissed: {names}" if names else "nothing was left to dismiss")


def _row(answer: DivergedAnswer) -> list[str]:
    qualifier = "" if answer.is_certain else "at least "
    is_replaced = answer.why_replaced and not answer.is_uncompared
    return [
        answer.id,
        answer.node,
        when(answer.saved_at_s),
        "unknown" if answer.why_replaced and not answer.count else f"{qualifier}{answer.count}",
        "all: replaced data" if is_replaced else ", ".join(answer.tables) or "-",
        answer.ended or ("may have differed" if answer.is_uncompared else "not rejoined yet"),
        "-" if answer.dismissed_at_s is None else when(answer.dismissed_at_s),
    ]


def _facts(answer: DivergedAnswer) -> str:
    if answer.why_replaced:
        return diverged_line(answer)
    extra = f" (and {answer.own_count} of primacy's own)" if answer.own_count else ""
    where = f"written while {answer.node} was a replica in" if answer.is_errant else "not in"
    why = (f"\ncould not be undone row by row: {answer.obstacle}") if answer.obstacle else ""
    return (
        f"{answer.count} transaction(s){extra} on {answer.node}, {answer.first} to {answer.last}:"
        f" {where} epoch {answer.epoch} and later; its data was"
        f" {answer.ended or 'not replaced yet'}"
        f"{why}\nsaved in: {answer.path}\n"
    )
