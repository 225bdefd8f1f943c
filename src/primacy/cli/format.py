"""Print command output as text, tables or JSON."""

import json
import sys
from collections.abc import Sequence

lazy from rich.console import Console

from primacy.cluster.control.display import Json as Json
from primacy.cluster.control.display import seconds as seconds
from primacy.cluster.control.display import steps as steps
from primacy.cluster.control.display import when as when
lazy from primacy.cli.fitted_table import FittedTable

PIPE_WIDTH = 180
"""The output width when stdout is not a terminal, wide enough that rows do not wrap."""


def console() -> Console:
    return Console(width=None if sys.stdout.isatty() else PIPE_WIDTH, highlight=False)


def table(
    columns: Sequence[str],
    rows: Sequence[Sequence[str]],
    *,
    title: str = "",
    optional: Sequence[str] = (),
) -> FittedTable:
    """Build a table. Cells are plain text and are never interpreted as markup.

    A narrow terminal loses the `optional` columns, in that order, until the table fits.
    """
    cells = [[printable(cell, keep="\n\t").expandtabs() for cell in row] for row in rows]
    return FittedTable([printable(each) for each in columns], cells, title, optional)


def printable(text: str, *, keep: str = "") -> str:
    """Escape control characters other than `keep`, so that a terminal does not act on them."""
    if text.isprintable():
        return text
    return "".join(
        each if each.isprintable() or each in keep else repr(each)[1:-1] for each in text
    )


def echo(text: str) -> None:
    """Print text on stdout and flush it. What the locale cannot express is printed as UTF-8."""
    try:
        sys.stdout.write(f"{text}\n")
    except UnicodeEncodeError:
        sys.stdout.flush()
        sys.stdout.buffer.write(f"{text}\n".encode(errors="surrogateescape"))
    sys.stdout.flush()


def echo_json(value: Json, *, is_compact: bool = False) -> None:
    """Print a JSON value. `is_compact` puts it on one line, for streams of objects."""
    text = json.dumps(value) if is_compact else json.dumps(value, indent=2)
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


def complain(text: str) -> None:
    """Print a message on stderr."""
    sys.stderr.write(f"primacy: {text}\n")
    sys.stderr.flush()


def complain_json(value: Json) -> None:
    """Print a JSON value on one line of stderr."""
    sys.stderr.write(f"{json.dumps(value)}\n")
    sys.stderr.flush()
