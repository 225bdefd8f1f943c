"""The position row, which records how much of the log the database file contains.

It is written in the same commit as the data, after the records are durable. Replaying the log from
it therefore restores exactly the logged history.
"""

from collections.abc import Callable

import apsw

from primacy.engines.sqlite.storage.schema import LOCAL as TABLE
from primacy.model import Epoch
from primacy.replication.log.record import Point

# `place` is the index of the last applied record, and `chain` a checksum of the log up to it.
_CREATE = f"""
CREATE TABLE IF NOT EXISTS {TABLE}(
    one INTEGER PRIMARY KEY CHECK (one = 1), epoch INTEGER, place INTEGER, chain INTEGER)"""
_FIRST = f"INSERT OR IGNORE INTO {TABLE} VALUES(1, 0, 0, 0)"
_PAGE = "SELECT rootpage FROM sqlite_schema WHERE name = ?"
_READ = f"SELECT epoch, place, chain FROM {TABLE}"
_WRITE = f"UPDATE {TABLE} SET epoch = ?, place = ?, chain = ?"

_CHAIN_OFFSET = 1 << 64
"""Converts between the unsigned 64-bit chain hash and SQLite's signed INTEGER."""


def prepare(connection: apsw.Connection) -> None:
    """Create the position row if needed, before any other use of the file. It is never logged."""
    connection.execute(_CREATE)
    connection.execute(_FIRST)


def read(connection: apsw.Connection) -> Point:
    epoch, place, chain = connection.execute(_READ).get
    return Point(Epoch(epoch), place, chain % _CHAIN_OFFSET)


def page(connection: apsw.Connection) -> int:
    """The number of the database page that contains the position row."""
    root_page: int = connection.execute(_PAGE, (TABLE,)).get
    return root_page


def write(execute: Callable[[str, tuple[int, ...]], object], point: Point) -> None:
    """Update the position, in the same transaction as the data that it describes."""
    chain = point.chain - _CHAIN_OFFSET if point.chain >> 63 else point.chain
    execute(_WRITE, (point.epoch, point.index, chain))


def rewrite(connection: apsw.Connection, *, times: int) -> None:
    """Write the row again as it is. This is the only way to set what `changes()` returns."""
    connection.execute(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT ?) "
        f"REPLACE INTO {TABLE} SELECT {TABLE}.* FROM n, {TABLE}",
        (times,),
    )
