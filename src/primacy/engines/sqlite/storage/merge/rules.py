"""The conflict rules, and the values that they compute. No I/O.

A column's rule decides what concurrent writes leave in it: the latest value (`lww`), the sum of the
increments, the merged elements of a JSON array, the largest or smallest value, or all of the
values. `rows.py` applies the rules.
"""

import json
from collections.abc import Iterable

from primacy.engines.sqlite.storage.images import Cell

LWW = "lww"
COUNTER = "counter"
SET = "set"
MAX = "max"
MIN = "min"
MULTI_VALUE = "multi-value"
BUILT_IN = (LWW, COUNTER, SET, MAX, MIN, MULTI_VALUE)
CALLBACK = "callback:"
"""The prefix of a rule that names a callback."""

SET_ELEMENTS_MAX = 10_000

_to_json = json.JSONEncoder(
    ensure_ascii=False, separators=(",", ":"), sort_keys=True, default=bytes.hex
).encode


def wrapped(number: int) -> int:
    """Wrap a counter at 64 bits, because an overflow error would depend on the delivery order."""
    return (number + (1 << 63)) % (1 << 64) - (1 << 63)


def extreme(rule: str, values: Iterable[Cell]) -> Cell:
    """The largest or smallest value in SQLite's order of types, ignoring NULL."""
    present = [each for each in values if each is not None]
    if not present:
        return None
    choose = max if rule == MAX else min
    # The two flags put numbers before text and text before blobs.
    return choose(present, key=lambda each: (type(each) is bytes, type(each) is str, each))


def all_values(values: Iterable[Cell]) -> Cell:
    """What a multi-value register shows: its only value, or a JSON array of all of them."""
    distinct = list(dict.fromkeys(values))
    return distinct[0] if len(distinct) == 1 else _to_json(distinct)


def parse_set(value: Cell) -> list[str] | None:
    """The canonical JSON of each element. NULL is empty, and any other non-array gives None."""
    if value is None:
        return []
    try:
        parsed = json.loads(value) if isinstance(value, str) else None
        if not isinstance(parsed, list):
            return None
        return [_to_json(each).encode().decode() for each in parsed]  # Refuses lone surrogates.
    except ValueError, RecursionError:
        return None


def format_set(elements: Iterable[str]) -> str:
    """A JSON array without duplicates: numbers in ascending order, then the rest by their text."""

    def order(element: str) -> tuple[float, str]:
        return float(element if element[-1].isdigit() else "inf"), element

    return f"[{','.join(sorted(set(elements), key=order))}]"
