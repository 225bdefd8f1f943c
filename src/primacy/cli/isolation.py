"""The option `--isolate` of the commands that start a cluster from existing data."""

import sys
from pathlib import Path
from typing import Annotated

import typer

from primacy.cli.format import complain
from primacy.errors import Rejected
from primacy.node.seeding import Isolate

IsolateOption = Annotated[
    bool | None,
    typer.Option(
        "--isolate/--no-isolate",
        help="With --from, turn off the data's subscriptions, archive command and scheduled jobs.",
        show_default="if it has any, a terminal asks and a script fails",
    ),
]


def isolation(source: Path | None, *, isolate: bool | None) -> Isolate:
    """Return the option's value or, if it was not given on a terminal, the question to ask."""
    if isolate is not None and source is None:
        raise Rejected(
            "--isolate and --no-isolate need --from",
            hint="They apply only when a cluster is created from existing data.",
        )
    if isolate is None and source is not None and sys.stdin.isatty():
        return _ask
    return isolate


def _ask(active_features: list[str]) -> bool:
    complain("This data would act as its original does, through:")
    for each in active_features:
        complain(f"  {each}")
    complain("Answer yes for a staging copy, and no if this cluster replaces the original.")
    return typer.confirm("Turn these off?", default=None, err=True)
