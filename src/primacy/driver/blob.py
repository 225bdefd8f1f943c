"""File-like access to one BLOB, as `sqlite3.Blob`.

The value, at most 8 MiB, is read when it is opened. Each write is an UPDATE of the whole value, and
fails if someone else has changed it since.
"""

import operator
import os
from collections.abc import Callable
from typing import Any, NoReturn, Self

from primacy.driver.exceptions import ProgrammingError


class Blob:
    """Returned by `Connection.blobopen`. Its length cannot change."""

    def __init__(
        self,
        value: bytes,
        store: Callable[[bytes, bytes], None],
        check: Callable[[], None],
        check_current: Callable[[bytes], None] = lambda _: None,
    ) -> None:
        """Wrap `value`. The callbacks come from the connection.

        - `store(old, new)` updates the row.
        - `check()` raises if the connection is unusable.
        - `check_current(value)` raises if it finds that the row no longer has that value.
        """
        self._check_current = check_current
        self._value = value
        self._store = store
        self._check = check
        self._offset = 0
        self._is_closed = False

    def close(self) -> None:
        self._check()
        self._is_closed = True

    def read(self, length: int = -1, /) -> bytes:
        data: bytes = self[self._offset : None if length < 0 else self._offset + length]
        self._offset += len(data)
        return data

    def write(self, data: bytes, /) -> None:
        end = self._offset + memoryview(data).nbytes
        if end > len(self):
            raise ValueError("data longer than blob length")
        self[self._offset : end] = data
        self._offset = end

    def tell(self) -> int:
        self._check_open()
        return self._offset

    def seek(self, offset: int, origin: int = os.SEEK_SET, /) -> None:
        origins = {os.SEEK_SET: 0, os.SEEK_CUR: self._offset, os.SEEK_END: len(self)}
        if origin not in origins:
            raise ValueError("'origin' should be os.SEEK_SET, os.SEEK_CUR, or os.SEEK_END")
        position = origins[origin] + operator.index(offset)
        if not 0 <= position <= len(self):
            raise ValueError("offset out of blob range")
        self._offset = position

    def __len__(self) -> int:
        self._check_open()
        return len(self._value)

    def __getitem__(self, index: int | slice) -> Any:
        self._check_open()
        part = self._value[index]
        self._check_current(self._value)
        return part

    def __delitem__(self, _index: object) -> None:
        raise TypeError("Blob doesn't support item or slice deletion")

    def __iter__(self) -> NoReturn:
        raise TypeError("'Blob' object is not iterable")

    def __setitem__(self, index: int | slice, data: Any) -> None:
        self._check_open()
        if isinstance(index, slice) and len(self._value[index]) != memoryview(data).nbytes:
            raise IndexError("Blob slice assignment is wrong size")
        changed = bytearray(self._value)
        changed[index] = data
        self._store(self._value, bytes(changed))
        self._value = bytes(changed)

    def __enter__(self) -> Self:
        self._check_open()
        return self

    def __exit__(self, *_: object) -> None:
        self._check_open()
        self.close()

    def _check_open(self) -> None:
        self._check()
        if self._is_closed:
            raise ProgrammingError("Cannot operate on a closed blob", hint="Open it again.")
