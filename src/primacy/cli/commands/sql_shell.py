"""Runs one statement or dot-command of the SQL shell and prints its result.

`sql.py` reads the input, and `sql_script.py` handles `.read` and `.once`. The shell of a sharded
database is a subclass of `Shell`, which overrides what depends on SQLite.
"""

import json
import math
import re
import shlex
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import chain

from rich.cells import cell_len

from primacy.cli.commands.csv_import import import_csv, parse_import
from primacy.cli.commands.csv_values import csv_line, plain
from primacy.cli.format import Json, complain, echo, echo_json, printable
from primacy.driver.connection import Connection, Cursor
from primacy.driver.dump import literal, terminated
from primacy.driver.rows import unique_names
from primacy.driver.scripts import bound, is_complete, numbered_statements
from primacy.errors import Rejected
from primacy.sqlwire.protocol import TIME_LIMIT_MAX_S, Row, Value

ROWS_PER_BLOCK = 1000
"""Rows that are aligned and printed together."""

COLUMN_WIDTH_MAX = 60
"""A longer value is printed in full, but does not widen its column."""

LONG_SCRIPT_CHARS = 256 << 10
"""A longer script is probably a dump, which is one long transaction."""

SEPARATORS = {"list": "|", "csv": ",", "tabs": "\t"}
TABLE_MODES = ("column", "columns", "table", "box")
IGNORED = (".bail", ".changes", ".echo", ".eqp", ".stats", ".timeout", ".timer", ".width")
"""Commands of the `sqlite3` shell on which neither a statement's effect nor its rows depend."""

HELP = """\
.dump [TABLE]     Print the SQL that recreates the database or one table
.headers on|off   Show or hide the column names
.help             Show this list
.import FILE TABLE
                  Load a CSV file. Options: --skip LINES, --encoding NAME, --decimal-point,
                  --decimal-comma, --empty-rows keep|skip, --keep-spaces, --csv
.json on|off      Print rows as JSON or as a table
.mode MODE        Print rows as column, csv, json, list or tabs
.nullvalue TEXT   Print NULL as TEXT, and import TEXT as NULL
.once [--bom] FILE
                  Write the output of the next statement to FILE
.print TEXT       Print TEXT
.quit             Exit (or press Ctrl-D)
.read FILE        Run the statements and commands in FILE
.schema [TABLE]   Show the CREATE statements
.separator TEXT   Separate the values of list and csv with TEXT
.server           Show the node that the shell is connected to
.tables           List tables and views
Anything else is SQL and ends with a semicolon. Each statement commits by itself unless you run
BEGIN. An open transaction blocks other writers, and is rolled back if it stays idle."""


class Shell:
    def __init__(self, connection: Connection, *, is_json: bool) -> None:
        self._connection = connection
        self._is_json = is_json
        self._mode = "column"
        self._separator = ""
        # Whether the user has asked for this separator. Otherwise `.import` may detect another.
        self._is_separator_chosen = False
        self._null: str | None = None
        self._has_headers: bool | None = None
        """By default, only a table has them."""
        # Set by `.quit`.
        self.is_over = False

    @property
    def banner(self) -> str:
        return f"primacy sql, connected to {self._connection.server}"

    @property
    def prompt(self) -> str:
        return "primacy*> " if self._connection.in_transaction else "primacy> "

    def statements(self, script: str, *, line: int) -> Iterable[tuple[int, str]]:
        """Split a script that begins at `line` into statements, each with its line number."""
        return numbered_statements(script, line=line)

    def is_complete(self, text: str) -> bool:
        return is_complete(text)

    def prepare_for_script(self, text: str) -> None:
        if len(text) > LONG_SCRIPT_CHARS:
            self.raise_time_limits()

    @contextmanager
    def script(self) -> Iterator[None]:
        """Run the block's statements as one script, which may load a dump."""
        connection = self._connection
        with connection._sql_session.script() as run:  # noqa: SLF001 - our driver.
            yield
        if warning := connection._run_steps(run.check()):  # noqa: SLF001 - our driver.
            complain(f"warning: {printable(warning)}")

    def raise_time_limits(self) -> None:
        self._connection.execute(f"PRAGMA time_limit_s = {TIME_LIMIT_MAX_S}")

    def _execute(self, text: str) -> Cursor:
        return self._connection.execute(*bound(text))

    def run(self, text: str) -> None:
        if text.startswith("."):
            self._command(split_arguments(text))
            return
        cursor = self._execute(text)
        if cursor.description is not None:
            self._show(cursor)
        elif self._is_json:
            echo_json({"rows_affected": max(0, cursor.rowcount)}, is_compact=True)
        elif cursor.rowcount >= 0:
            echo(f"{cursor.rowcount} row{'' if cursor.rowcount == 1 else 's'} changed")
        cursor.close()

    def _command(self, words: list[str]) -> None:
        match words:
            case [".help"]:
                echo(HELP)
            case [".quit" | ".exit"]:
                self.is_over = True
            case [".tables"]:
                self._tables()
            case [".schema"] | [".schema", _]:
                self._schema("".join(words[1:]))
            case [".dump"] | [".dump", _]:
                self._dump("".join(words[1:]))
            case [".server"]:
                echo(self._connection.server)
            case [".import", *arguments]:
                self._import(arguments)
            case [".print", *text]:
                _echo_sql(" ".join(text))
            case _:
                self._set_format(words)

    def _set_format(self, words: list[str]) -> None:
        """Run a dot-command that changes the output format. Raises `Rejected` for any other."""
        match words:
            case [".json", "on" | "off" as state]:
                self._is_json = state == "on"
            case [".headers" | ".header", state] if state.lower() in ("on", "off"):
                self._has_headers = state.lower() == "on"
            case [".mode", mode] if mode in (*TABLE_MODES, *SEPARATORS, "json"):
                self._mode = mode
                self._separator = SEPARATORS.get(mode, "")
                self._is_separator_chosen = mode == "tabs"
            case [name, *_] if name in IGNORED:
                complain(f"note: {name} has no effect here")
            case [".nullvalue", text]:
                self._null = text
            case [".separator", text] if text and (
                self._mode != "csv" or len(text) == 1 or text == "\\t"
            ):
                self._mode = self._mode if self._mode in SEPARATORS else "list"
                self._separator = text.replace("\\t", "\t")
                self._is_separator_chosen = True
            case _:
                raise Rejected(
                    f"unknown command or arguments: {' '.join(words)}", hint="See .help."
                )

    def _import(self, arguments: list[str]) -> None:
        request = parse_import(arguments)
        # The subclass for shards holds another kind of connection.
        connection: object = self._connection
        if not isinstance(connection, Connection):
            raise Rejected(
                ".import does not work on a sharded database",
                hint="Use COPY through the gateway, or executemany() of the Python driver.",
            )
        is_usual = request.is_csv or not self._separator
        separator = "," if is_usual else self._separator
        if len(separator) != 1 or separator in '"\r\n':
            raise Rejected("the separator must be one character", hint="Change it with .separator.")
        is_fixed = self._is_separator_chosen and not is_usual
        count = import_csv(connection, request, separator, self._null, is_fixed=is_fixed)
        if self._is_json:
            echo_json({"rows_affected": count}, is_compact=True)
        else:
            echo(f"{count} row{'' if count == 1 else 's'} imported")

    def _tables(self) -> None:
        for (name,) in self._ask(
            "SELECT name FROM sqlite_schema WHERE type IN ('table', 'view') AND name NOT LIKE "
            r"'sqlite\_%' ESCAPE '\' AND name NOT LIKE '\_primacy\_%' ESCAPE '\' ORDER BY name"
        ):
            echo(shown(name))

    def _schema(self, name: str) -> None:
        for (sql,) in self._ask(
            "SELECT sql FROM sqlite_schema WHERE sql IS NOT NULL AND (tbl_name = "
            f"{literal(name)} COLLATE NOCASE OR {literal(name)} = '') "
            r"AND name NOT LIKE '\_primacy\_%' ESCAPE '\' ORDER BY tbl_name, rowid"
        ):
            _echo_sql(terminated(str(sql)))

    def _dump(self, only: str) -> None:
        for line in self._connection.iterdump(table=only):
            _echo_sql(line)

    def _ask(self, sql: str) -> Iterable[Row]:
        return self._connection.execute(sql)

    def _show(self, cursor: Cursor) -> None:
        names = [each[0] for each in cursor.description or ()]
        if self._is_json:
            names = unique_names(names)
            for row in cursor:
                values = [as_json(value) for value in row]
                echo_json(dict(zip(names, values, strict=True)), is_compact=True)
        elif self._mode == "json":
            _show_array(unique_names(names), cursor)
        elif self._mode in SEPARATORS:
            self._show_separated(chain([names] if self._has_headers else [], cursor))
        else:
            self._show_table(names, cursor)

    def _show_separated(self, rows: Iterable[Iterable[Value]]) -> None:
        null = self._null or ""
        for row in rows:
            if self._mode == "csv":
                _echo_sql(csv_line(row, self._separator, null))
            else:
                _echo_sql(self._separator.join(null if v is None else plain(v) for v in row))

    def _show_table(self, names: list[str], cursor: Cursor) -> None:
        widths = [0] * len(names)
        rows = [*([] if self._has_headers is False else [names]), *cursor.fetchmany(ROWS_PER_BLOCK)]
        while rows:
            cells = [[shown(self._null if each is None else each) for each in row] for row in rows]
            for place, column in enumerate(zip(*cells, strict=True)):
                widths[place] = max(widths[place], *map(_width, column))
            echo("\n".join(_aligned(row, widths) for row in cells))
            rows = cursor.fetchmany(ROWS_PER_BLOCK)


def _show_array(names: list[str], rows: Iterable[Row]) -> None:
    """Print one JSON array, as the `sqlite3` shell does."""
    lead = "["
    for row in rows:
        sys.stdout.write(lead + json.dumps(dict(zip(names, map(as_json, row), strict=True))))
        lead = ",\n"
    echo("[]" if lead == "[" else "]")


def _width(cell: str) -> int:
    return min(COLUMN_WIDTH_MAX, cell_len(cell[:COLUMN_WIDTH_MAX]))


def _aligned(row: list[str], widths: list[int]) -> str:
    padded = [cell + " " * (width - _width(cell)) for cell, width in zip(row, widths, strict=True)]
    return "  ".join([*padded[:-1], row[-1]])


def split_arguments(command: str) -> list[str]:
    if re.fullmatch(r"\S+\s+\\\w", command):  # The backslash of `.nullvalue \N` escapes nothing.
        return command.split()
    try:
        return shlex.split(command)
    except ValueError:  # A name may contain a single quotation mark.
        return command.split()


def _echo_sql(sql: str) -> None:
    echo(printable(sql, keep="\n\t") if sys.stdout.isatty() else sql)


def shown(value: Value) -> str:
    """A value on one line of a table."""
    if value is None or isinstance(value, bytes):
        return literal(value)
    return printable(str(value))


def as_json(value: object) -> Json:
    """Convert a value to JSON. Blobs and infinities, which JSON lacks, become SQL literals."""
    match value:
        case bytes():
            return literal(value)
        case float() if not math.isfinite(value):
            return literal(value) if math.isinf(value) else "NaN"
        case None | int() | float() | str() | dict():
            return value
        case list():
            return [as_json(each) for each in value]
        case _:  # A decimal or a date, for example, from a sharded server engine.
            return str(value)
