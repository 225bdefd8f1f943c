"""Converts query parameters to protocol values, following Python's sqlite3."""

import datetime
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from primacy.driver.conversion import adapt, adapter_for, adapts_plain_values
from primacy.driver.exceptions import DataError, IntegerOverflow, ProgrammingError
from primacy.sqlwire.keywords import parameter_names
from primacy.sqlwire.protocol import Parameters, Value

Given = Sequence[object] | Mapping[str, object]

_INTEGER_MIN = -(2**63)
_INTEGER_MAX = 2**63 - 1
_PLAIN = frozenset({str, float, bytes, type(None)})
_BUILT_IN = _PLAIN | {int, bool, datetime.date, datetime.datetime, datetime.time}


def parameters_of(given: Given, sql: str = "") -> Parameters:
    """Convert a sequence or mapping. Raises `ProgrammingError` for unsupported types."""
    # Usually all values can be stored as they are, and no adapter applies to their types.
    if (type(given) is tuple or type(given) is list) and not adapts_plain_values():
        for value in given:
            kind = type(value)
            if kind not in _PLAIN and (
                kind is not int or not _INTEGER_MIN <= value <= _INTEGER_MAX
            ):
                break
        else:  # No value needs a conversion.
            return list(given)
    if isinstance(given, Mapping):
        return _named(given, sql)
    if isinstance(given, str | bytes) or not hasattr(given, "__getitem__"):
        raise ProgrammingError(
            f"parameters are of type {type(given).__name__}",
            hint="Pass a tuple or list for ?, a dict for :name.",
        )
    return [value_of(given[index], str(index + 1)) for index in range(len(given))]


def _named(given: Mapping[str, object], sql: str) -> Parameters:
    """Convert a mapping, ignoring an unsupported value that the statement does not use.

    The names are sorted, because the server recognizes a repeated idempotent request by its bytes.
    """
    values = {}
    for name in sorted(given, key=str):
        try:
            values[str(name)] = value_of(given[name], f":{name}")
        except DataError, ProgrammingError:
            if not sql or any(each[1:] == name for each in parameter_names(sql)):
                raise
    # A mapping such as `defaultdict` can supply names that it does not list. `name[1:]` is the name
    # without its prefix, such as the colon.
    if hasattr(given, "__missing__"):
        for name in parameter_names(sql):
            values[name[1:]] = value_of(given[name[1:]], name)
    return values


def value_of(value: object, place: str) -> Value:
    """Convert one parameter. `place` is its position or name, for error messages."""
    match value := _adapted(value):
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
        case datetime.date() if _is_missing(value):
            raise _unsupported(value, place)
        case datetime.datetime():
            return value.isoformat(" ")
        case datetime.date() | datetime.time():
            return value.isoformat()
        case _:
            return _buffer_of(value, place)


def _adapted(value: object) -> object:
    """Apply the application's adapter or the value's `__conform__` method, if there is one."""
    if adapter := adapter_for(type(value)):
        return adapter(value)
    if type(value) in _BUILT_IN:
        return value
    if hasattr(value, "__conform__"):
        return adapt(value, default=value)
    # A subclass such as pandas' Timestamp must be stored in the same form as its base class.
    for kind in (datetime.datetime, datetime.date, datetime.time):
        if isinstance(value, kind) and not _is_missing(value):
            return adapter(value) if (adapter := adapter_for(kind)) else value
    return value


def _is_missing(value: object) -> bool:
    """Recognize pandas' NaT, a datetime that stands for no time."""
    return value != value


def _buffer_of(value: Any, place: str) -> bytes:
    """Return the bytes of an array, or raise an error for any other value.

    sqlite3 also stores a NumPy integer as a BLOB, but no caller means that.
    """
    with suppress(TypeError, ValueError):
        if (buffer := memoryview(value)).ndim and hasattr(value, "__len__"):
            return buffer.tobytes()
    raise _unsupported(value, place)


def _unsupported(value: object, place: str) -> ProgrammingError:
    kind = type(value)
    package = kind.__module__.partition(".")[0]
    name = f"{package}.{kind.__name__}" if package in ("numpy", "pandas") else kind.__name__
    return ProgrammingError(
        f"parameter {place} is of type {name}, which is not supported",
        hint="Values are None, int, float, str, bytes, dates and times. Use an adapter.",
    )
