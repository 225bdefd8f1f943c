"""Reads statements from a SQL script, or from a PostgreSQL log in any of its three formats.

They are the input of `primacy shard check`. The start of the file tells whether it is a script or a
log in the text, CSV or JSON format. Each format's reader yields `_Record`s, from which
`_statements_of` takes the statements. For example, these lines give `SELECT * FROM t WHERE id =
'7'`:

    LOG:  execute <unnamed>: SELECT * FROM t WHERE id = $1
    DETAIL:  parameters: $1 = '7'
"""

import csv
import io
import json
import re
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from primacy.errors import Rejected
from primacy.sharding.client.control import script_statements
from primacy.sharding.query.router import STATEMENT_CHARS_MAX
from primacy.sqlwire.lexer import enclosed_tokens, statements, syntax, tokens
from primacy.textfile import read_stream

SCRIPT_BYTES_MAX = 256 << 20
_HEAD_BYTES = 1 << 16

_FIELD = re.compile(
    r"(?!\t)(.*?)\b(LOG|DETAIL|ERROR|FATAL|WARNING|NOTICE|HINT|CONTEXT|STATEMENT):  (.*)", re.DOTALL
)
"""The first line of a message in a text log: its prefix, its label and its text."""
_STATEMENT = re.compile(
    r"(?:\w{5}: )?(?:duration: [\d.]+ ms  )?(?:statement|execute (?!fetch from )[^:\n]*): (.*)",
    re.DOTALL,
)
"""A message that logs a statement, such as `duration: 0.1 ms  statement: SELECT 1`."""
_PARAMETER = re.compile(r"\$([0-9]+) = (NULL|'(?:[^']|'')*')")
"""One value in a message's detail, such as `$1 = '7'`."""
_PROCESS = re.compile(r"\[([0-9]+)")
"""The process ID in a line's prefix, such as `[4711]`. It identifies the session."""
_CSV_START = re.compile(r"[0-9]{4}-[0-9-]{5} [0-9:.]+ [\w+:-]+,")
"""The timestamp with which a CSV log begins."""
_CSV_PROCESS, _CSV_MESSAGE, _CSV_DETAIL = 3, 13, 14
_FENCE = re.compile(
    r"\b_primacy_map_[0-9]+ AS \(SELECT [\w.()]* ?FROM [\w.]+\)"
    r"(?:, _primacy_gate AS \([^()]*\))?(,?) "
)
"""The WITH queries by which primacy checks a statement's map, and makes a write pass the gate."""
_PSQL_COMMAND = re.compile(rf"{syntax('postgresql').not_code}|(?P<command>\\[^\n]*)", re.DOTALL)
"""A backslash command of psql. Strings and comments are matched only to skip them."""
_OWN = re.compile(r"\bprimacy_shard\b|\b_primacy_|'primacy:|\bprimacy\.heartbeat\b")
"""Matches the statements that primacy itself sends."""


class Sent(NamedTuple):
    """One statement of the application."""

    line: int
    sql: str
    session: str = ""
    """The server's process ID in a log, and empty in a script."""


class _Record(NamedTuple):
    """One message of a log, with the detail that may show its statement's parameters."""

    line: int
    session: str
    message: str
    detail: str = ""


def read_statements(path: Path, engine: str) -> Iterator[Sent]:
    """Yield the statements of a script or a log, without those that primacy itself has sent.

    The parameters that a log shows are put into the statement as literals.
    """
    try:
        with io.BufferedReader(io.FileIO(path), _HEAD_BYTES) as file:
            head = file.peek(_HEAD_BYTES).decode("utf-8-sig", errors="replace")
            if engine == "postgresql" and (reader := _reader_of_log(head)):
                text = io.TextIOWrapper(file, "utf-8-sig", errors="replace", newline="\n")
                with text:
                    for record in reader(iter(lambda: text.readline(STATEMENT_CHARS_MAX), "")):
                        yield from _statements_of(record)
                return
            script = read_stream(file, str(path), bytes_max=SCRIPT_BYTES_MAX)
    except OSError as error:
        hint = "Check the path and its permissions."
        raise Rejected(f"cannot read {path}: {error.strerror}", hint=hint) from None
    if engine == "postgresql":
        script = _PSQL_COMMAND.sub(lambda match: ";" if match["command"] else match[0], script)
    _check_closed(script, engine)
    yield from (Sent(*each) for each in script_statements(script, engine))


def _check_closed(script: str, engine: str) -> None:
    for token in enclosed_tokens(script, engine):
        if token.kind == "unclosed":
            line = script.count("\n", 0, token.start) + 1
            raise Rejected(
                f"line {line} opens a quote or a comment that is never closed",
                hint="Correct the script. The missing quote may be in an earlier line.",
            )


def _reader_of_log(head: str) -> Callable[[Iterable[str]], Iterator[_Record]] | None:
    """Returns None if a file that starts in this way is no log."""
    if head.startswith('{"timestamp"'):
        return _json_records
    if _CSV_START.match(head):
        return _csv_records
    is_log = any(each[2] == "LOG" for each in map(_FIELD.match, head.splitlines()) if each)
    return _text_records if is_log else None


def _json_records(lines: Iterable[str]) -> Iterator[_Record]:
    for number, line in enumerate(lines, 1):
        try:
            fields = json.loads(line)
            yield _Record(number, *(str(fields.get(e, "")) for e in ("pid", "message", "detail")))
        except ValueError, AttributeError, RecursionError:  # The last line may be incomplete.
            continue


def _csv_records(lines: Iterable[str]) -> Iterator[_Record]:
    csv.field_size_limit(STATEMENT_CHARS_MAX)
    reader = csv.reader(lines)
    number = 1
    try:
        for row in reader:
            if len(row) > _CSV_DETAIL:
                yield _Record(number, row[_CSV_PROCESS], row[_CSV_MESSAGE], row[_CSV_DETAIL])
            number = reader.line_num + 1
    except csv.Error as error:
        raise Rejected(f"line {number} is not valid CSV: {error}", hint="Check the log.") from None


def _text_records(lines: Iterable[str]) -> Iterator[_Record]:
    """A message goes on in lines that start with a tab, and its detail follows it directly."""
    record = None
    for number, prefix, label, text in _fields(lines):
        if record and label == "DETAIL":
            record = record._replace(detail=text)
            continue
        if record:
            yield record
        process = _PROCESS.search(prefix)
        record = _Record(number, process[1] if process else "", text) if label == "LOG" else None
    if record:
        yield record


def _fields(lines: Iterable[str]) -> Iterator[tuple[int, str, str, str]]:
    """Yield each message's line number, line prefix, label (such as LOG) and complete text.

    The first item is an empty one from before the first message, which has no label.
    """
    start, prefix, label, parts, size = 0, "", "", list[str](), 0
    for number, line in enumerate(lines, 1):
        if line.startswith("\t"):
            size += len(line)
            if size <= 2 * STATEMENT_CHARS_MAX:  # The planner refuses a longer one anyway.
                parts.append(line[1:])
        elif field := _FIELD.match(line):
            yield start, prefix, label, "".join(parts)
            start, prefix, label, parts, size = number, field[1], field[2], [field[3]], 0
    yield start, prefix, label, "".join(parts)


def _statements_of(record: _Record) -> Iterator[Sent]:
    if logged := _STATEMENT.match(record.message):
        text = _without_fence(logged[1])
        for _, sql in statements(_with_parameters(text, record.detail), "postgresql"):
            if not _OWN.search(sql):
                yield Sent(record.line, sql, record.session)


def _without_fence(sql: str) -> str:
    """Undo what the gateway or the driver has added to a statement for a single shard."""
    if (fence := _FENCE.search(sql)) is None:
        return sql
    # With a comma after it, it had joined the application's own WITH clause, which must stay.
    return (sql[: fence.start()] if fence[1] else "") + sql[fence.end() :]


def _with_parameters(sql: str, detail: str) -> str:
    """Replace `$1`, `$2` and so on by the literals that a log message's detail shows."""
    if not detail.lower().startswith("parameters: "):
        return sql
    values = {f"${number}": value for number, value in _PARAMETER.findall(detail)}
    parts, end = [], 0
    for token in tokens(sql, "postgresql"):
        placeholder = (
            re.match(r"\$[0-9]+", sql[token.start : token.start + 7]) if token.text == "$" else None
        )
        if placeholder and placeholder[0] in values:
            parts += [sql[end : token.start], values[placeholder[0]]]
            end = token.start + placeholder.end()
    return "".join(parts) + sql[end:]
