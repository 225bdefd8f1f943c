"""Recognizes the expressions whose value is known without asking a server.

A statement can be routed by `id = 7`, by `id = ?` and by `id = '7'::bigint`, but not by `id = 3 +
4`. Plans are reused with other parameters, so a `Constant` gives its value only at execution.

A *marker* is the planner's form of a placeholder. Its value may be `Encoded`, as the gateway
received it, or `Sql` that the planner has written.
"""

import re
from decimal import Decimal
from typing import Any, NamedTuple

from primacy.sharding.engines import DIALECTS
from primacy.sharding.map.keys import KeyType
from primacy.sharding.query.sql.parameters import MARKER, Encoded, Sql, Values
from primacy.sqlwire.lexer import NUMBER

_NUMBER = re.compile(rf"[+-]?{NUMBER}")
_STRING = re.compile(r"'((?:[^'\\\0]++|'')*+)'")
_CASTS = [
    re.compile(pattern, re.IGNORECASE)
    for pattern in (
        r"(?P<value>'[^']*'|-?[\d.]+)\s*::\s*(?P<type>[\w ]+)",
        r"CAST\s*\(\s*(?P<value>'[^']*'|-?[\d.]+)\s+AS\s+(?P<type>[\w ]+)\)",
        r"(?P<type>[\w ]+?)\s*(?P<value>'[^']*')",
    )
]
"""The three forms of a cast: `'7'::bigint`, `CAST('7' AS bigint)` and `bigint '7'`."""
# The casts that leave a valid key of each kind unchanged.
_HARMLESS_CASTS = {
    "number": "(small|big)?int(eger|[248])?",
    "text": "text|varchar|character varying",
    "bytes": "bytea",
    "uuid": "uuid",
    "date": "date",
    "time": "timestamp( without time zone)?",
    "instant": "timestamptz|timestamp with time zone",
}
_UNKNOWN = object()
"""The value of a marker that stands for SQL. Unlike None, it does not mean NULL."""


class Constant(NamedTuple):
    """A parameter, by the name of its marker, or else a literal. `Constant()` is NULL."""

    marker: str = ""
    literal: Any = None

    def value(self, values: Values) -> Any:
        """Its value in one execution. A marker that stands for SQL gives no valid shard key."""
        given = values[self.marker] if self.marker else self.literal
        if isinstance(given, Encoded):
            return given.value
        return _UNKNOWN if isinstance(given, Sql) else given


def constant_of(text: str, engine: str, key: KeyType | None = None) -> Constant | None:
    """Read a parameter, a number, a string without backslashes or NULL, or else return None.

    With `key`, it also reads a cast that leaves a shard key of that type unchanged.
    """
    if match := MARKER.fullmatch(text):
        return Constant(match[1])
    if match := _STRING.fullmatch(text):
        return Constant(literal=match[1].replace("''", "'"))
    if len(text) < 100 and _NUMBER.fullmatch(text):
        if text.lstrip("+-").isdigit() and -(2**63) <= int(text) < 2**63:
            return Constant(literal=int(text))
        # SQLite, the engine with dynamic types, has no exact decimals.
        is_float = DIALECTS[engine].has_dynamic_types or "e" in text.lower()
        return Constant(literal=float(text) if is_float else Decimal(text))
    if text.upper() == "NULL":
        return Constant()
    # A cast to an integer would round a key that can have a fraction.
    if key and not DIALECTS[engine].has_dynamic_types and (key.kind != "number" or key.scale == 0):
        for match in filter(None, (each.fullmatch(text) for each in _CASTS)):
            if re.fullmatch(_HARMLESS_CASTS[key.kind], match["type"].strip().lower()):
                return constant_of(match["value"], engine)
    return None
