"""Converts query parameters to protocol values, following Python's sqlite3."""

import datetime
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress

from primacy.driver.conversion import adapt, adapters
from primacy.driver.exceptions import DataError, IntegerOverflow, ProgrammingError
from primacy.sqlwire.keywords import parameter_names
from primacy.sqlwire.protocol import Parameters, Value

Given = Sequence[object] | Mapping[str, object]

_INTEGER_MIN, _INTEGER_MAX = -(2**63), 2**63 - 1
_PLAIN = frozenset({str, float, bytes, type(None)})
_BUILT_IN = (str, float, bytes, type(None), int, datetime.date, datetime.time)


def parameters_of(given: Given, sql: str = "") -> Parameters:
    """Convert a sequence or mapping. Raises `ProgrammingError` for unsupported types."""
    if type(given) is tuple and not adapters:  # Usually no value needs converting.
        for value in given:
            kind = type(value)
            if kind not in _PLAIN and (
                kind is not int or not _INTEGER_MIN <= value <= _INTEGER_MAX
            ):
                break
        else:
            return list(given)
    if isinstance(given, Mapping):
        return _named(given, sql)
    if isinstance(given, str | bytes) or not hasattr(given, "__getitem__"):
        raise ProgrammingError(
            f"parameters are of type {type(given).__name__}",
            hint="Pass a tuple or list for ?, a dict for :name.",
        )
    return [value_of(given[index], str(index + 1)) for index in range(len(given))]


def rows_of(given: Iterable[Given], sql: str = "") -> list[Parameters]:
    return [parameters_of(each, sql) for each in given]


def _named(given: Mapping[str, object], sql: str) -> Parameters:
    """Sorted, because the server recognizes a repeated idempotent request by its bytes."""
    found = {}
    for name in sorted(given, key=str):
        try:
            found[str(name)] = value_of(given[name], f":{name}")
        except (DataError, ProgrammingError):
            if not sql or any(each[1:] == name for each in parameter_names(sql)):
                raise
    if hasattr(given, "__missing__"):
        for name in parameter_names(sql):
            found[name[1:]] = value_of(given[name[1:]], name)
    return found


def value_of(value: object, place: str) -> Value:
    has_adapter = adapters and any(kind is type(value) for kind, _ in adapters)
    if has_adapter or not isinstance(value, _BUILT_IN):
        with suppress(ProgrammingError):  # Reported below, with the parameter's place.
            value = adapt(value)
    match value:
        case None:
            return None
        case float():
            return float(value)
        case str():
            return str.__str__(value)  # For an enum, this gives its value instead of its name.
        case int():  # Includes bool, which SQLite stores as 0 or 1.
            if not _INTEGER_MIN <= value <= _INTEGER_MAX:
                raise IntegerOverflow(
                    f"parameter {place} is an integer of more than 64 bits",
                    hint="SQLite's integers are signed 64-bit values. Store it as text.",
                )
            return int(value)
        case bytes() | bytearray() | memoryview():
            return bytes(value)
        case datetime.datetime():
            return value.isoformat(" ")
        case datetime.date() | datetime.time():
            return value.isoformat()
        case _:
            raise ProgrammingError(
                f"parameter {place} is of type {type(value).__name__}, which is not supported",
                hint="Values are None, int, float, str, bytes, dates and times. Use an adapter.",
            )
