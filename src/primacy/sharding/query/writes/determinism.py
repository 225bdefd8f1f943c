"""Finds expressions that would have a different value on each shard, and evaluates them once.

On one server, `UPDATE t SET seen = now()` gives all rows the same time. To keep that true, the call
is *hoisted*: one shard evaluates it, and all get its value as a parameter. The search works on
tokens, and a `Span` is a range of characters in the text.
"""

import re
from collections.abc import Callable

from primacy.sharding.query.analysis.code import named
from primacy.sharding.query.catalog.model import Catalog
from primacy.sharding.query.context import Context, Run
from primacy.sharding.query.reads.inputs import new_marker
from primacy.sharding.query.reads.values import evaluate
from primacy.sharding.query.sql.lexer import without_comments, words
from primacy.sharding.query.sql.parameters import MARKER, Sql, marker
from primacy.sharding.query.sql.syntax import Editor, Span
from primacy.sqlwire.lexer import Token

_SQLITE_NOW = "datetime('now', 'subsec')"
_KEYWORD = re.compile("CURRENT_(DATE|TIME|TIMESTAMP)|LOCALTIME(STAMP)?|UTC_(DATE|TIME|TIMESTAMP)")
_QUALIFIER = re.compile(r'(?:\w+|"[^"]+"|`[^`]+`)\s*\.\s*$')
_CLOCK = re.compile("NOW|CURDATE|CURTIME|(TRANSACTION|STATEMENT)_TIMESTAMP")
_DEFAULTS_TO_NOW = re.compile("UNIX_TIMESTAMP|UNIXEPOCH|JULIANDAY|DATE|TIME|DATETIME|STRFTIME")


def _calls(text: str, engine: str) -> list[tuple[Token, list[Token]]]:
    """Return each word with its argument list, which includes the parentheses.

    The list is empty if no parenthesis follows the word.
    """
    tokens = list(without_comments(text, engine))
    open_at = []
    closing: dict[int, int] = {}
    for index, token in enumerate(tokens):
        if token.text == "(":
            open_at.append(index)
        elif token.text == ")" and open_at:
            closing[open_at.pop()] = index + 1
    return [
        (each, tokens[n : closing.get(n, 0)]) for n, each in enumerate(tokens, 1) if each.keyword
    ]


def clock_reads(text: str, engine: str) -> dict[Span, str]:
    """The places that read the statement's time, each with an expression for its value.

    These are keywords such as CURRENT_TIMESTAMP, calls such as `now()`, and date functions without
    a time argument. On SQLite, that argument can also be 'now', or a parameter that may have this
    value.
    """
    places = {}
    for word, rest in _calls(text, engine):
        where = word.start, (rest[-1] if rest else word).end
        if _DEFAULTS_TO_NOW.fullmatch(word.keyword):
            # The time is the first argument, except that strftime() has its format before it.
            given = [each for each in rest if each.text not in "(,)"][word.keyword == "STRFTIME" :]
            first = given[0].text.lower() if given else ""
            if rest and first in ("", "'subsec'", "'subsecond'"):
                places[where] = text[slice(*where)]
            elif first == "'now'" and engine == "sqlite":
                places[given[0].start, given[0].end] = _SQLITE_NOW
            elif MARKER.fullmatch(first) and engine == "sqlite":
                places[given[0].start, given[0].end] = (
                    f"iif({first} LIKE 'now', {_SQLITE_NOW}, {first})"
                )
        elif _KEYWORD.fullmatch(word.keyword) or (rest and _CLOCK.fullmatch(word.keyword)):
            places[where] = text[slice(*where)]
    return places


def calls_where(text: str, engine: str, is_wanted: Callable[[str], bool]) -> dict[Span, str]:
    """The innermost function calls whose text passes a test."""
    places: dict[Span, str] = {}
    end = 0
    # Going backwards finds inner calls first. `end` is where the last chosen call starts, so a call
    # that reaches beyond it encloses that one.
    for word, rest in reversed(_calls(text, engine)):
        if rest and (not places or rest[-1].end <= end):
            start = word.start
            # Include a schema before the name. 70 characters cover the longest, with its quotes.
            if qualifier := _QUALIFIER.search(text, max(start - 70, 0), start):
                start = qualifier.start()
            if is_wanted(call := text[start : rest[-1].end]):
                places[start, rest[-1].end] = call
                end = start
    return places


def code_with_routines(catalog: Catalog, text: str) -> list[str]:
    """The text, and the code of the routines and views that it uses."""
    codes = [text]
    if not catalog.operators and not _may_name_code(catalog, text):
        return codes
    for code in codes:  # It grows.
        uses = named(catalog, code)
        routines = (catalog.routines.get(name) for name in sorted(uses.calls))
        views = (each.view for each in uses.reads.values())
        codes += {each: 0 for each in (*routines, *views) if each and each not in codes}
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
