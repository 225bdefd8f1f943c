"""Recognizes the part of a result that has been received, when its query runs again.

After a lost connection or snapshot, a query can be run again and continued, provided that it begins
with the same rows. A `Done` is one page of rows, whose `cursor` is 0 on the last page.
"""

import hashlib
from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from primacy.driver.effects import Steps
from primacy.sqlwire.protocol import Done, Row

_encode = msgspec.msgpack.encode


class ReceivedRows:
    """A digest of the rows so far, which does not depend on how they were divided into pages."""

    def __init__(self, heading: list[str] | str | None) -> None:
        """`heading` has the names of the columns, or the message of an error."""
        self.row_count = 0
        self.is_complete = True
        self.calls_digest = 0
        """A digest of the query's calls of the client's functions, which see values in no row."""
        self._hash = hashlib.sha256(_encode(heading))

    def add(self, rows: list[Row], *, is_last: bool) -> None:
        # Encoding the rows together is faster than one by one. MessagePack then begins with the
        # array's length, in 1, 3 or 5 bytes, which is cut off so that page sizes do not matter.
        length_bytes = 1 if len(rows) < 1 << 4 else 3 if len(rows) < 1 << 16 else 5
        self._hash.update(memoryview(_encode(rows))[length_bytes:])
        self.row_count += len(rows)
        self.is_complete = is_last

    @property
    def digest(self) -> bytes:
        return self._hash.digest()

    def skip(self, page: Done, fetch: Callable[[int], Steps[Done]]) -> Steps[tuple[Done, bool]]:
        """Read as many rows from a new result, whose first page is given.

        Returns the rest of the last page that was needed, and whether the rows were the same.
        """
        repeated = ReceivedRows(page.columns)
        while True:
            missing_count = self.row_count - repeated.row_count
            repeated.add(page.rows[:missing_count], is_last=not page.cursor)
            if repeated.is_complete or repeated.row_count == self.row_count:
                return replace(page, rows=page.rows[missing_count:]), repeated.digest == self.digest
            page = yield from fetch(page.cursor)
