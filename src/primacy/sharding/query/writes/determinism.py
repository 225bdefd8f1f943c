"""Finds expressions that would have a different value on each shard, and evaluates them once.

On one server, `UPDATE t SET seen = now()` gives all rows the same time. To keep that true, the call
is *hoisted*: one shard evaluates it, and all get its value as a parameter. The search works on
tokens, and a `Span` is a range of characters in the text.
"""

import re
from collections.abc import Callable

from primacy.sharding.engines import DIALECTS
from primacy.sharding.query.analysis.code import named
from primacy.sharding.query.catalog.model import Catalog
from primacy.sharding.query.context import Context, Run
from primacy.sharding.query.reads.inputs import new_marker
from primacy.sharding.query.reads.values import evaluate
from primacy.sharding.query.sql.lexer import without_comments, words
from primacy.sharding.query.sql.parameters import MARKER, Sql, marker
from primacy.sharding.query.sql.syntax import Editor, Span
from primacy.sqlwire.lexer import Token
from primacy.sqlwire.table_names import split_at_commas

_SQLITE_NOW = "datetime('now', 'subsec')"
_CLOCK_FUNCTION = re.compile("NOW|CURDATE|CURTIME|(TRANSACTION|STATEMENT)_TIMESTAMP")
_DATE_FUNCTION = re.compile(
    "UNIX_TIMESTAMP|UNIXEPOCH|JULIANDAY|DATE|TIME|DATETIME|STRFTIME|TIMEDIFF"
)
"""The functions that take a time, which is the current one by default."""
_QUALIFIER = re.compile(r'(\w+|"[^"]+"|`[^`]+`)\s*\.\s*$')
_QUALIFIER_CHARS_MAX = 70
"""This covers the longest name of a schema, with its quotes and the dot."""


def _calls(text: str, engine: str) -> list[tuple[Token, list[Token]]]:
    """Return each word with its argument list, which includes the parentheses.

    The list is empty if no parenthesis follows the word. An alias after AS is left out.
    """
    tokens = list(without_comments(text, engine))
    open_at = []
    list_ends: dict[int, int] = {}  # By the index of the opening parenthesis.
    for index, token in enumerate(tokens):
        if token.text == "(":
            open_at.append(index)
        elif token.text == ")" and open_at:
            list_ends[open_at.pop()] = index + 1
    calls = []
    for index, token in enumerate(tokens):
        start = index + 1
        arguments = tokens[start : list_ends.get(start, start)]
        is_alias = not arguments and index > 0 and tokens[index - 1].keyword == "AS"
        if token.keyword and not is_alias:
            calls.append((token, arguments))
    return calls


def _qualifier_of(word: Token, text: str) -> re.Match[str] | None:
    """Find the name and the dot that precede a word, as in `pg_catalog.now`."""
    return _QUALIFIER.search(text, max(word.start - _QUALIFIER_CHARS_MAX, 0), word.start)


def _clock_keywords(engine: str) -> set[str]:
    """The words that read the clock without parentheses. Other engines' words can name a column."""
    keywords = {"CURRENT_DATE", "CURRENT_TIME", "CURRENT_TIMESTAMP"}
    if engine != "sqlite":
        keywords |= {"LOCALTIME", "LOCALTIMESTAMP"}
    if DIALECTS[engine].is_mysql:
        keywords |= {"UTC_DATE", "UTC_TIME", "UTC_TIMESTAMP"}
    return keywords


def clock_reads(text: str, engine: str) -> dict[Span, str]:
    """The places that read the statement's time, each with an expression for its value.

    These are keywords such as CURRENT_TIMESTAMP, calls such as `now()`, and date functions without
    a time argument. On SQLite, that argument can also be 'now', or a parameter that may have this
    value.
    """
    places: dict[Span, str] = {}
    keywords = _clock_keywords(engine)
    for word, rest in _calls(text, engine):
        if rest and _DATE_FUNCTION.fullmatch(word.keyword):
            times = _time_arguments(word, rest)
            reads_clock = not times or times[0].text.lower() in ("'subsec'", "'subsecond'")
            if engine == "sqlite" and not reads_clock:
                places |= _arguments_meaning_now(times)
        else:
            is_call = bool(rest and _CLOCK_FUNCTION.fullmatch(word.keyword))
            reads_clock = is_call or word.keyword in keywords
        if not reads_clock:
            continue
        # Any other qualifier than PostgreSQL's own schema shows a user's column or function.
        qualifier = _qualifier_of(word, text)
        if qualifier is None or qualifier[1].strip('"').lower() == "pg_catalog":
            start = qualifier.start() if qualifier else word.start
            end = rest[-1].end if rest else word.end
            places[start, end] = text[start:end]
    return places


def _time_arguments(function: Token, rest: list[Token]) -> list[Token]:
    """Return the first token, apart from parentheses, of each argument that gives a time."""
    arguments = [
        [token for token in argument if token.text not in ("(", ")")]
        for argument in split_at_commas(rest[1:-1])
    ]
    if function.keyword == "STRFTIME":  # Its format comes first.
        times = arguments[1:2]
    elif function.keyword == "TIMEDIFF":
        times = arguments[:2]
    else:
        times = arguments[:1]
    return [each[0] for each in times if each]


def _arguments_meaning_now(times: list[Token]) -> dict[Span, str]:
    """Return the time arguments of an SQLite function that are 'now', or may be as parameters."""
    places = {}
    for token in times:
        if token.text.lower() == "'now'":
            places[token.start, token.end] = _SQLITE_NOW
        elif MARKER.fullmatch(name := token.text.lower()):
            places[token.start, token.end] = f"iif({name} LIKE 'now', {_SQLITE_NOW}, {name})"
    return places


def calls_where(text: str, engine: str, is_wanted: Callable[[str], bool]) -> dict[Span, str]:
    """The innermost function calls whose text passes a test."""
    places: dict[Span, str] = {}
    end = 0
    # Going backwards finds inner calls first. `end` is where the last chosen call starts, so a call
    # that reaches beyond it encloses that one.
    for word, rest in reversed(_calls(text, engine)):
        if rest and (not places or rest[-1].end <= end):
            qualifier = _qualifier_of(word, text)
            start = qualifier.start() if qualifier else word.start
            if is_wanted(call := text[start : rest[-1].end]):
                places[start, rest[-1].end] = call
                end = start
    return places


def code_with_routines(catalog: Catalog, text: str) -> list[str]:
    """The text, and the code of the routines and views that it uses."""
    codes = [text]
    if not catalog.operators and not _may_name_code(catalog, text):
        return codes
    for code in codes:  # The loop also visits what it appends.
        uses = named(catalog, code)
        routines = (catalog.routines.get(name) for name in sorted(uses.calls))
        views = (each.view for each in uses.reads.values())
        for used_code in (*routines, *views):
            if used_code and used_code not in codes:
                codes.append(used_code)
    return codes


def _may_name_code(catalog: Catalog, text: str) -> bool:
    """A quick test that spares most statements the scan."""
    lowered = text.lower()
    views = (name.rpartition(".")[2] for name, each in catalog.relations.items() if each.view)
    return any(name.lower() in lowered for name in (*catalog.routines, *views))


def is_nondeterministic(context: Context, text: str) -> bool:
    """Whether the text may have another value on each shard, even with the same rows."""
    codes = code_with_routines(context.catalog, text)
    reads_clock = (clock_reads(code, context.engine) or "'now'" in code.lower() for code in codes)
    return any(reads_clock) or is_volatile(context, text)


def is_volatile(context: Context, text: str) -> bool:
    """Whether the text may have another value each time, even within one statement."""
    return any(
        rest and word.text.lower() in context.catalog.volatile
        for code in code_with_routines(context.catalog, text)
        for word, rest in _calls(code, context.engine)
    )


def describes_server(context: Context, text: str) -> bool:
    """Whether it calls a function such as txid_current(), which is stable only on one server."""
    return any(
        rest
        and (name := word.text.lower()) in context.catalog.stable
        # Two tokens are just the parentheses of a call without arguments.
        and (len(rest) == 2 or name.startswith(("pg_", "txid_")))
        for code in code_with_routines(context.catalog, text)
        for word, rest in _calls(code, context.engine)
    )


def is_repeatable(context: Context, text: str) -> bool:
    """Whether a statement chooses the same rows whenever it runs on the same data."""
    arbitrary = {"limit", "fetch", "offset", "over", "tablesample", "ctid"}
    return not is_nondeterministic(context, text) and not any(
        words(code, context.engine) & arbitrary
        for code in code_with_routines(context.catalog, text)
    )


class Hoisted:
    """A text in which some expressions have been replaced by markers for their values."""

    def __init__(self, text: str, places: dict[Span, str]) -> None:
        editor = Editor(text)
        self.expressions: dict[str, str] = {}
        for where, expression in places.items():
            self.expressions[name := new_marker()] = expression
            editor.edits[where] = marker(name)
        self.text = str(editor)

    def bind(self, run: Run) -> None:
        """Evaluate the expressions once, and give the markers their values."""
        for name, value in zip(
            self.expressions, evaluate(run, list(self.expressions.values())), strict=True
        ):
            run.values[name] = Sql(value.sql(run))
