"""Adapters, which convert parameters, and converters, which convert result columns.

They work as in Python's sqlite3. Those registered with sqlite3 itself apply too, unless the same
type has one here. That package is imported late, because most programs never need it.

`stdlib.sqlite3` gives the registries of that package, and `stdlib.PROTOCOL` is its
`PrepareProtocol`, which is the second half of an adapter's key.
"""

import re
from collections.abc import Callable
from functools import lru_cache
from typing import Any
lazy import sqlite3

from primacy.driver import stdlib
from primacy.driver.exceptions import ProgrammingError

Converter = Callable[[bytes], Any]

PARSE_DECLTYPES = 1
PARSE_COLNAMES = 2

adapters: dict[tuple[type, Any], Callable[[Any], Any]] = {}
converters: dict[str, Converter] = {}

_MISSING: Any = object()
_PLAIN = frozenset((kind, stdlib.PROTOCOL) for kind in (int, float, str, bytes, type(None)))
_TYPE_IN_NAME = re.compile(r"\[([^][]*)\]")
"""The type in a column name such as `total [money]`."""


def register_adapter(kind: type, adapter: Callable[[Any], Any], /) -> None:
    """Convert parameters of exactly this type into a value that SQLite can store."""
    adapters[kind, stdlib.PROTOCOL] = adapter


def register_converter(type_name: str, converter: Converter, /) -> None:
    """Convert columns of this type from bytes, on connections opened with `detect_types`."""
    converters[type_name.upper()] = converter


def adapter_for(kind: type) -> Callable[[Any], Any] | None:
    """The adapter that the application has registered for exactly this type, here or in sqlite3."""
    key = kind, stdlib.PROTOCOL
    adapter = adapters.get(key) or stdlib.sqlite3.adapters.get(key)
    # Ignore sqlite3's default adapters for dates. They do what the driver does anyway, but warn.
    return None if getattr(adapter, "__module__", "") == "sqlite3.dbapi2" else adapter


def adapts_plain_values() -> bool:
    """Whether an adapter is registered for a type that SQLite can store as it is."""
    return not (_PLAIN.isdisjoint(adapters) and _PLAIN.isdisjoint(stdlib.sqlite3.adapters))


def adapt(value: object, protocol: Any = _MISSING, /, default: Any = _MISSING) -> Any:
    """Apply the value's adapter or `__conform__` method. Without one, return `default` or raise."""
    if protocol is _MISSING:
        protocol = sqlite3.PrepareProtocol
    if adapter := adapters.get((type(value), protocol)):
        return adapter(value)
    if (adapted := sqlite3.adapt(value, protocol, default)) is _MISSING:
        raise ProgrammingError(f"can't adapt {type(value).__name__}", hint="Register an adapter.")
    return adapted


def converter_for(column: str, declared: str | None, detect_types: int) -> Converter | None:
    for name in _type_names(column, declared, detect_types):
        if converter := converters.get(name) or stdlib.sqlite3.converters.get(name):
            return converter
    return None


@lru_cache(maxsize=1000)
def _type_names(column: str, declared: str | None, detect_types: int) -> tuple[str, ...]:
    """Return the names under which to look for a converter, in order of precedence."""
    names = _TYPE_IN_NAME.findall(column)[:1] if detect_types & PARSE_COLNAMES else []
    if detect_types & PARSE_DECLTYPES and declared:
        names.append(re.split(r"[ (]", declared)[0])
    return tuple(name.upper() for name in names)


def convert(value: object, converter: Converter | None, text_factory: Converter) -> Any:
    """Apply a column's converter, which gets bytes, or else the text factory to a string."""
    if converter is None:
        is_custom = text_factory is not str
        return text_factory(value.encode()) if is_custom and isinstance(value, str) else value
    if value is None:
        return None
    if isinstance(value, float):
        # Format it as SQLite would, which differs from Python's `str`.
        value = stdlib.text_of(value)
    data = value if isinstance(value, bytes) else str(value).encode()
    # As in sqlite3, an empty value becomes None.
    return converter(data) if data else None
