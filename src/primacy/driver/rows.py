"""Row factories that give access to columns by name."""

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Protocol, overload

from primacy.sqlwire.protocol import Value

Described = tuple[tuple[str, None, None, None, None, None, None], ...]
"""A cursor's `description`. As in sqlite3, only the column names are filled in."""

RowFactory = Callable[[Any, tuple[Value, ...]], Any]
"""Called with the cursor and the row as a tuple. It may return any object."""


class HasDescription(Protocol):
    """The part of a cursor that row factories need."""

    @property
    def description(self) -> Described | None: ...


class Row:
    """A result row that can be indexed by position, slice or case-insensitive column name."""

    __slots__ = ("_names", "_values")

    def __init__(self, cursor: HasDescription, values: tuple[Value, ...]) -> None:
        self._names = tuple(each[0] for each in cursor.description or ())
        self._values = tuple(values)

    def keys(self) -> list[str]:
        return list(self._names)

    @overload
    def __getitem__(self, key: int | str) -> Value: ...
    @overload
    def __getitem__(self, key: slice) -> tuple[Value, ...]: ...
    def __getitem__(self, key: int | str | slice) -> Value | tuple[Value, ...]:
        if not isinstance(key, str):
            return self._values[key]
        for name, value in zip(self._names, self._values, strict=True):
            if name.lower() == key.lower():
                return value
        raise IndexError(f"there is no column {key!r}: the row has {', '.join(self._names)}")

    def __len__(self) -> int:
        return len(self._values)

    def __iter__(self) -> Iterator[Value]:
        return iter(self._values)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Row):
            return NotImplemented
        return (self._names, self._values) == (other._names, other._values)

    def __hash__(self) -> int:
        return hash((self._names, self._values))

    def __repr__(self) -> str:
        shown = ", ".join(f"{n}={v!r}" for n, v in zip(self._names, self._values, strict=True))
        return f"Row({shown})"


Sequence.register(Row)  # Like sqlite3.Row, a row can be passed as parameters.


def dict_row(cursor: HasDescription, values: tuple[Value, ...]) -> dict[str, Value]:
    """A row factory: a dict by column name.

    The last of several columns with one name has that name; the earlier ones are `name:1` and so
    on, counted backwards.
    """
    names = [each[0] for each in cursor.description or ()]
    row = dict(zip(names, values, strict=True))
    if len(row) < len(names):
        row = dict(zip(unique_names(names[::-1])[::-1], values, strict=True))
    return row


def unique_names(names: Sequence[str]) -> list[str]:
    """Column names in which repetitions of `id` have become `id:1`, `id:2` and so on."""
    unique: dict[str, None] = {}
    for name in names:
        candidate, count = name, 0
        while candidate in unique or (count and candidate in names):
            count += 1
            candidate = f"{name}:{count}"
        unique[candidate] = None
    return list(unique)
