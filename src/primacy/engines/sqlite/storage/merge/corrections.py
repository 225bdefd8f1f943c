"""Holds the values that merge rules store in place of those that a client wrote.

At a linked site, a column may have a rule such as `max`, under which writing 3 over 5 leaves 5.
SQLite has changed the row by then, so the right value is a *correction* that is written
afterwards (see `local_rows.py`).

Corrections can be applied only after all changes of a statement have been turned into
operations for the other sites. A statement may change any number of rows, so they wait in a
temporary database, which moves to disk when it grows.
"""

from collections.abc import Iterator

import apsw
from msgspec.msgpack import Decoder

from primacy.engines.sqlite.storage.images import encode
from primacy.engines.sqlite.storage.merge.messages import Key, Values

REUSED_BYTES_MAX = 1 << 20
"""A database that has held more is closed after use, which deletes its file."""

_CREATE = "PRAGMA journal_mode = OFF; BEGIN; CREATE TABLE pending(row PRIMARY KEY, data)"
_decode_row = Decoder(tuple[str, Key]).decode
_decode_values = Decoder(Values).decode


class Corrections:
    """A mapping from a table's name and a key to the columns that need another value."""

    def __init__(self) -> None:
        self._connection: apsw.Connection | None = None
        self.written_bytes = 0

    def __iter__(self) -> Iterator[tuple[str, Key, Values]]:
        for row, data in self._execute("SELECT * FROM pending"):
            yield *_decode_row(row), _decode_values(data)

    def put(self, table: str, key: Key, values: Values) -> None:
        row = encode((table, key))
        data = encode(values)
        self.written_bytes += len(row) + len(data)
        self._execute("INSERT INTO pending VALUES(?, ?)", row, data)

    def pop(self, table: str, key: Key) -> Values:
        """Remove and return a row's pending values, which are empty if it has none."""
        if not self.written_bytes:
            return {}
        cursor = self._execute(
            "DELETE FROM pending WHERE row = ? RETURNING data", encode((table, key))
        )
        return _decode_values(data) if (data := cursor.get) else {}

    def clear(self) -> None:
        if self._connection is not None and self.written_bytes > REUSED_BYTES_MAX:
            self._connection.close(force=True)
            self._connection = None
        elif self.written_bytes:
            self._execute("DELETE FROM pending")
        self.written_bytes = 0

    def _execute(self, sql: str, *parameters: bytes) -> apsw.Cursor:
        if self._connection is None:
            self._connection = apsw.Connection("")  # An empty name gives a temporary database.
            self._connection.execute(_CREATE).fetchall()
        return self._connection.execute(sql, parameters)
