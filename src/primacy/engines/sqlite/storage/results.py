"""The parameters and the result of a statement on the writer, and the limits of that result."""

import apsw
import msgspec

from primacy.engines.sqlite.storage.images import Params, Value
from primacy.errors import Rejected
from primacy.sqlwire.keywords import first_word

ROWS_MAX = 100_000
"""The row limit of a result on the writer. Larger queries must use a reader, which pages them."""

ANSWER_BYTES_MAX = 64 << 20
"""The size limit of such a result, which stays in memory until the client has fetched it all."""

ROW_BYTES_MAX = 19 << 20
"""The size limit of one result row, which must fit into a message.

It is checked here, so that a write fails before its commit and not when its result is sent.
"""


class Result(msgspec.Struct, frozen=True, gc=False):
    """The result of one statement."""

    columns: tuple[str, ...]
    rows: list[tuple[Value, ...]]
    rows_affected: int
    last_insert_rowid: int
    types: tuple[str | None, ...] = ()


def all_rows(
    connection: apsw.Connection, sql: str, params: Params, rows_max: int
) -> list[tuple[Value, ...]]:
    """Run a statement and return its rows. Raises `Rejected` if they exceed a limit."""
    cursor = connection.cursor()
    rows: list[tuple[Value, ...]] = []
    size_bytes = 0
    try:
        for row in cursor.execute(sql, params, can_cache=not is_explanation(sql)):
            rows.append(row)
            weight = weight_of(row)
            size_bytes += weight
            if weight > ROW_BYTES_MAX:
                raise _too_much(f"{ROW_BYTES_MAX >> 20} MiB in one row")
            if len(rows) > rows_max:
                raise _too_much(f"{rows_max} rows")
            if size_bytes > ANSWER_BYTES_MAX:
                raise _too_much(f"{ANSWER_BYTES_MAX >> 20} MiB")
    finally:
        cursor.close(force=True)  # Discard any remaining rows.
    return rows


def is_explanation(sql: str) -> bool:
    """Whether it is an EXPLAIN, which must not be cached since it misses schema changes."""
    return first_word(sql) == "EXPLAIN"


def weight_of(row: tuple[Value, ...]) -> int:
    """The approximate size of a row in a response, in bytes."""
    size_bytes = 9 * len(row)  # MessagePack needs at most nine bytes for a number.
    for value in row:
        if type(value) is str:  # `isascii` takes constant time.
            size_bytes += len(value) if value.isascii() else len(value.encode())
        elif type(value) is bytes:
            size_bytes += len(value)
    return size_bytes


def _too_much(limit: str) -> Rejected:
    return Rejected(
        f"the result has more than {limit}",
        hint="Use LIMIT, or run the query outside the write transaction.",
    )


def plain_parameters(params: Params) -> list[Value] | dict[str, Value]:
    """Convert parameters for the log: buffers become bytes, and booleans become integers."""
    if isinstance(params, dict):
        return {key: _plain_value(value) for key, value in params.items()}
    return [_plain_value(value) for value in params]


def _plain_value(value: object) -> Value:
    match value:
        case None | float() | str() | bytes():
            return value
        case int():
            return int(value)
        case bytearray() | memoryview():
            return bytes(value)
        case _:
            raise Rejected(
                f"a parameter of type {type(value).__name__} cannot be logged",
                hint="Use None, int, float, str or bytes.",
            )
