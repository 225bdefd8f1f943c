"""Replaces placeholders of any style with markers, and markers with the driver's placeholders.

A marker is a string literal that contains a name between NUL characters. It parses wherever a value
does, survives when text is cut and reordered, and cannot occur in the application's SQL.

`template_of` turns `id = ?` or `id = %s` into a text with the marker `p0`, whose *slot* is index 0
of the application's parameters. The planner cuts that text up and may add markers of its own.
`render` then gives each shard's statement just the parameters that are left in it.
"""

import re
from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from primacy.driver.exceptions import ProgrammingError
from primacy.sharding.engines import DIALECTS
from primacy.sharding.query.api import Parameters
from primacy.sharding.query.sql.lexer import with_plain_names
from primacy.sqlwire.lexer import enclosed_tokens, tokens

MARKER = re.compile(r"'\0(\w+)\0'")
Values = dict[str, Any]
"""The values of markers, by name."""

_PERCENT = re.compile(r"%(?:%|(?:\(([^)]+)\))?[sbt])")
"""`%%`, `%s` or `%(name)s`. psycopg also accepts `b` and `t` in place of `s`."""
_PLACEHOLDER = re.compile(r"\?\d*|[:@$]\w+")


class Sql(str):
    """A marker's value that is SQL written by the planner. It may contain further markers."""


class Encoded(ABC):
    """A parameter that goes to the shards as a client has encoded it, with its type."""

    __slots__ = ()
    type: int
    """The OID of its PostgreSQL type."""

    @property
    @abstractmethod
    def value(self) -> object:
        """Its value for routing, or an object that is no valid key if that is unknown."""


def marker(name: str) -> str:
    return f"'\0{name}\0'"


@dataclass(frozen=True, slots=True)
class Template:
    """A statement with markers, and without comments or a final semicolon."""

    text: str
    slots: dict[str, int | str]
    """For each marker, its index or name in the application's parameters."""
    is_native: bool
    """Whether the engine's driver understands the original placeholders."""
    original: str

    def values(self, parameters: Any) -> Values:
        """Map each marker to its parameter. Raises `ProgrammingError` if they do not match."""
        try:
            if isinstance(parameters, str | bytes):
                raise TypeError
            by_marker = {name: parameters[slot] for name, slot in self.slots.items()}
            if parameters and not isinstance(parameters, Mapping):
                last = max((int(slot) for slot in self.slots.values()), default=-1)
                if len(parameters) != last + 1:
                    raise IndexError
        except LookupError, TypeError:
            raise ProgrammingError(
                f"the parameters do not match the statement's {len(self.slots)} placeholders",
                hint="Give one value for each: in order, or in a dict if they have names.",
            ) from None
        return by_marker


def template_of(sql: str, parameters: Parameters, engine: str) -> Template:
    """Replace a statement's placeholders with markers.

    It looks for the driver's own style first, and for the others only if there are none. Of
    `parameters`, only the type matters, and whether there are any.
    """
    if "\0" in sql:
        raise ProgrammingError("the statement contains NUL", hint="Pass the value as a parameter.")
    is_named = isinstance(parameters, Mapping)
    uses_percents = DIALECTS[engine].uses_percent_placeholders
    if uses_percents:
        text, slots = (sql, {}) if parameters is None else _mark_percents(sql)
    else:
        text, slots = _mark_symbols(sql, engine, is_named=is_named)
    # If there are parameters but no native placeholders, try the other style.
    is_native = bool(slots or not parameters)
    if not is_native:
        other_text, other_slots = (
            _mark_symbols(sql, engine, is_named=is_named) if uses_percents else _mark_percents(sql)
        )
        is_native = not other_slots
        text, slots = (text, slots) if is_native else (other_text, other_slots)
    return Template(
        _without_comments(text, engine),
        {name: slot for slot, name in slots.items()},
        is_native,
        sql,
    )


def _mark_percents(sql: str) -> tuple[str, dict[int | str, str]]:
    """Replace `%s` and `%(name)s`. Returns the text, and the name of each slot's marker."""
    slots: dict[int | str, str] = {}

    def replace(match: re.Match[str]) -> str:
        if match[0] == "%%":
            return "%"
        return marker(slots.setdefault(match[1] or len(slots), f"p{len(slots)}"))

    return _PERCENT.sub(replace, sql), slots


def _mark_symbols(sql: str, engine: str, *, is_named: bool) -> tuple[str, dict[int | str, str]]:
    """As `_mark_percents`, for placeholders such as `?`, `?1`, `$1` and `:name`."""
    slots: dict[int | str, str] = {}
    index_by_name: dict[str, int] = {}
    parts = []
    end = 0
    count = 0
    is_sqlite = not DIALECTS[engine].uses_percent_placeholders
    # The characters that can begin a placeholder. On the servers, only `:name` can have a name.
    prefixes = "?:@$" if is_sqlite else ":" if is_named else "?:$"
    for token in tokens(sql, engine):
        sign = token.text[0] if token.kind == "word" else token.text  # MySQL's names can have $.
        if sign not in prefixes or not (match := _PLACEHOLDER.match(sql, token.start)):
            continue
        name = match[0][1:]
        # `?2` gives its position, and so does `$2` except on SQLite, where it is a name.
        if name.isdecimal() and (token.text == "?" or not is_sqlite):
            index = int(name) - 1
        else:
            index = index_by_name.setdefault(match[0], count) if name else count
        count = max(count, index + 1)
        marker_name = slots.setdefault(name if is_named else index, f"p{len(slots)}")
        parts += [sql[end : token.start], marker(marker_name)]
        end = match.end()
    return "".join(parts) + sql[end:], slots


def _without_comments(sql: str, engine: str) -> str:
    parts = []
    end = 0
    if any(mark in sql for mark in ("--", "/*", "#")):
        for token in enclosed_tokens(sql, engine):
            if token.is_blank:
                parts.append(sql[end : token.start])
                end = token.end
    text = " ".join([*parts, sql[end:]]).strip("; \t\r\n\f\ufeff")
    return with_plain_names(text) if engine == "postgresql" else text


def render(text: str, values: Values, engine: str) -> tuple[str, Parameters]:
    """Produce the SQL and parameters for the driver. Values never become part of the text."""
    if "\0" not in text:
        return text, None
    numbers: dict[str, int] = {}
    uses_percents = DIALECTS[engine].uses_percent_placeholders

    def expand(part: str) -> str:
        return MARKER.sub(replace, part.replace("%", "%%") if uses_percents else part)

    def replace(match: re.Match[str]) -> str:
        if isinstance(value := values[name := match[1]], Sql):
            return expand(value)
        is_new = name not in numbers
        number = numbers.setdefault(name, len(numbers) + 1)
        if not uses_percents:
            return "?" if is_new else f"?{number}"
        return f"%(p{number})s"

    sql = expand(text)
    if not uses_percents:
        return sql, tuple(values[name] for name in numbers)
    if not numbers:
        return sql.replace("%%", "%"), None
    return sql, {f"p{number}": values[name] for name, number in numbers.items()}


def displayed(text: str) -> str:
    """Return the text with `?` for each marker, for people to read."""
    return MARKER.sub("?", text)
