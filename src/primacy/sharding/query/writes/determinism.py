"""Finds expressions that would have a different value on each shard.

A call that takes a value from a sequence is *hoisted*: one shard evaluates it, and the statement
gets its value as a parameter. The search works on tokens, and a `Span` is a range of characters in
the text. The clock is the subject of `sessions/clock.py`.
"""

from collections.abc import Callable

from primacy.sharding.query.analysis.clock import qualifier_of, reads_clock, with_arguments
from primacy.sharding.query.analysis.code import named
from primacy.sharding.query.catalog.model import Catalog
from primacy.sharding.query.context import Context, Run
from primacy.sharding.query.reads.inputs import new_marker
from primacy.sharding.query.reads.values import evaluate
from primacy.sharding.query.sql.lexer import words
from primacy.sharding.query.sql.parameters import Sql, marker
from primacy.sharding.query.sql.syntax import Editor, Span


def calls_where(text: str, engine: str, is_wanted: Callable[[str], bool]) -> dict[Span, str]:
    """The innermost function calls whose text passes a test."""
    places: dict[Span, str] = {}
    end = 0
    # Going backwards finds inner calls first. `end` is where the last chosen call starts, so a call
    # that reaches beyond it encloses that one.
    for word, rest in reversed(with_arguments(text, engine)):
        if rest and (not places or rest[-1].end <= end):
            qualifier = qualifier_of(word, text)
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
    return any(reads_clock(code, context.engine) for code in codes) or is_volatile(context, text)


def is_volatile(context: Context, text: str) -> bool:
    """Whether the text may have another value each time, even within one statement."""
    return any(
        rest and word.text.lower() in context.catalog.volatile
        for code in code_with_routines(context.catalog, text)
        for word, rest in with_arguments(code, context.engine)
    )


def describes_server(context: Context, text: str) -> bool:
    """Whether it calls a function such as txid_current(), which is stable only on one server."""
    return any(
        rest
        and (name := word.text.lower()) in context.catalog.stable
        # Two tokens are just the parentheses of a call without arguments.
        and (len(rest) == 2 or name.startswith(("pg_", "txid_")))
        for code in code_with_routines(context.catalog, text)
        for word, rest in with_arguments(code, context.engine)
    )


def is_repeatable(context: Context, text: str) -> bool:
    """Whether a statement chooses the same rows on each shard that has the same data.

    Its own readings of the clock get the shared time, but those of its routines may not.
    """
    arbitrary = {"limit", "fetch", "offset", "over", "tablesample", "ctid"}
    codes = code_with_routines(context.catalog, text)
    return not (
        is_volatile(context, text)
        or any(reads_clock(code, context.engine) for code in codes[1:])
        or any(words(code, context.engine) & arbitrary for code in codes)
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
