"""The result of a statement on one shard, which may still be arriving.

A long result is a `Stream`, which occupies its connection until all rows have been read. If the
application sends another statement before that, the remaining rows are moved to a temporary file,
or skipped if their cursor has been closed. A result that is cut short must raise an error, and
never look complete.
"""

import pickle
import re
import tempfile
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from types import GeneratorType
from typing import IO, Any

import msgspec

from primacy.driver.exceptions import Error, Unavailable

Row = tuple[Any, ...]
Parameters = Sequence[Any] | Mapping[str, Any] | None
Description = Sequence[Sequence[Any]]

BATCH_ROWS = 1000
SPOOL_MEMORY_BYTES = 1 << 20
FOR_WRITE = "\n/* for a write */"
"""Ends a query that is part of a write on MariaDB or MySQL.

In strict mode, a write fails where a query only warns, as after a division by zero. The session
therefore raises such a query's warnings as errors.
"""


def size_bytes(value: object) -> int:
    """Roughly how much of a request a value takes."""
    if isinstance(value, str) and not value.isascii():
        return len(value.encode(errors="replace"))
    return len(value) if isinstance(value, str | bytes | bytearray | memoryview) else 8


class Result(msgspec.Struct):
    rows: Iterator[Row]
    describe: Callable[[], Description | None] = lambda: None
    """Builds the description, which most callers never ask for."""
    rowcount: int = -1
    lastrowid: int | None = None

    @property
    def description(self) -> Description | None:
        return self.describe()

    def close(self) -> None:
        """Discard the rows that have not been read."""
        if isinstance(self.rows, Generator):
            self.rows.close()


@dataclass(frozen=True, slots=True)
class CopyInput:
    """The data of PostgreSQL's COPY FROM STDIN, which is given as the only parameter."""

    chunks: Callable[[], Iterable[bytes]]
    line_of: Callable[[int], int] = int
    """Converts the number of a line in this data to its number in the user's input."""

    def located(self, context: str) -> str:
        """Correct the line number in the context of an error, whatever its language."""
        # Matches the start of a line such as `COPY orders, line 7, column id`.
        numbers = r"(?m)^(COPY [^,]*, \D*)(\d+)"
        return re.sub(numbers, lambda match: f"{match[1]}{self.line_of(int(match[2]))}", context)


def copy_input(parameters: Parameters) -> CopyInput | None:
    first = parameters[0] if isinstance(parameters, tuple) and parameters else None
    return first if isinstance(first, CopyInput) else None


class Stream:
    """Reads a result in batches, and can move the rest to a file to free the connection."""

    def __init__(self, fetch: Callable[[], Sequence[Row]], abandon: Callable[[], None]) -> None:
        """`fetch` returns no rows at the end. `abandon` is called if the end is not wanted."""
        self._fetch = fetch
        self._abandon = abandon
        self._is_arriving = True
        self._is_wanted = True
        self._spool: IO[bytes] | None = None
        self._error: Error | None = None

    def rows(self, first: Sequence[Row]) -> Iterator[Row]:
        rows = self._generate(first)
        next(rows)  # A generator that has not started would not run its `finally`.
        return rows

    def _generate(self, batch: Sequence[Row]) -> Iterator[Row]:
        try:
            # `rows` consumes this empty row to start the generator.
            yield ()
            while batch:
                yield from batch
                batch = self._next_batch()
        finally:
            self._is_wanted = False
            if self._spool is not None:
                self._spool.close()

    def _next_batch(self) -> Sequence[Row]:
        if self._error is not None:
            raise self._error
        if self._spool is not None:
            spooled: Sequence[Row] = pickle.load(self._spool)
            return spooled
        return self._receive()

    def _receive(self) -> Sequence[Row]:
        """Fetch the next batch. After an error, the result no longer counts as arriving."""
        self._is_arriving = False
        batch = self._fetch()
        self._is_arriving = bool(batch)
        return batch

    def cut(self) -> None:
        """Note that the connection has been closed."""
        if self._is_arriving:
            self._is_arriving = False
            self._error = _rows_lost()

    @property
    def is_arriving(self) -> bool:
        return self._is_arriving

    @property
    def is_wanted(self) -> bool:
        return self._is_wanted

    def free_connection(self) -> None:
        """Read the remaining rows into a temporary file, or skip them if they are not wanted."""
        if not self._is_arriving:
            return
        if not self._is_wanted:
            self._abandon()
            return
        self._spool = spool = tempfile.SpooledTemporaryFile(SPOOL_MEMORY_BYTES)  # noqa: SIM115 - closed with the rows.
        self._error = _rows_lost()  # Until all of them are in the file.
        while self._is_arriving:
            pickle.dump(self._receive(), spool)
        spool.seek(0)
        self._error = None


def complete_or_failing(rows: Iterator[Row]) -> Iterator[Row]:
    """Keep raising after an error. A bare generator would end, as if the result were complete."""
    if not isinstance(rows, GeneratorType):
        return rows
    is_complete = False

    def read() -> Iterator[Row]:
        nonlocal is_complete
        yield from rows
        is_complete = True

    def after_last() -> Row | None:
        if not is_complete:
            raise _rows_lost()
        return None

    return chain(read(), iter(after_last, None))


def _rows_lost() -> Unavailable:
    return Unavailable("the rest of the rows cannot be read", hint="Run the query again.")
