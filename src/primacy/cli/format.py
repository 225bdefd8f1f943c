"""Print command output as text, tables or JSON."""

import json
import sys
from collections.abc import Sequence
from contextlib import suppress

lazy from rich.console import Console

from primacy.cli.pipes import OutputClosed
from primacy.cluster.control.display import Json as Json
from primacy.cluster.control.display import seconds as seconds
from primacy.cluster.control.display import steps as steps
from primacy.cluster.control.display import when as when
lazy from primacy.cli.fitted_table import FittedTable

PIPE_WIDTH = 180
"""The output width when stdout is not a terminal, wide enough that rows do not wrap."""

_RUN_A_COMMAND = ("lock", "elect", "cron", "exec")
"""These leave standard output to the command that they run, whose options are not theirs."""

_is_json_due = False
"""The command line has `--json`, and no complete document has been printed."""


def use_json(arguments: Sequence[str]) -> None:
    """Note whether the outcome of this command line has to be JSON, even if it fails."""
    global _is_json_due
    _is_json_due = "--json" in arguments and arguments[0] not in _RUN_A_COMMAND


def report_error(kind: str, what: str, hint: str = "") -> None:
    """Print an error on stderr, and with `--json` also on stdout."""
    complain(f"{what.removesuffix('.')}. {hint}" if hint else what)
    echo_json_error(kind, what, hint)


def echo_json_error(kind: str, what: str, hint: str) -> None:
    if _is_json_due:
        with suppress(OutputClosed, OSError):
            echo_json({"error": what, "hint": hint, "kind": kind}, is_compact=True)


def report_unchanged(why: str) -> None:
    if _is_json_due:
        echo_json({"is_changed": False, "detail": why})
    else:
        echo(f"Nothing changed: {why.removesuffix('.')}.")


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
    global _is_json_due
    _is_json_due &= is_compact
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
