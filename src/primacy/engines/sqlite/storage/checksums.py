"""Checksums of whole tables, taken in one snapshot, for comparing two nodes.

They cover rows, rowids, value types and AUTOINCREMENT counters.
"""

from collections.abc import Iterable
from contextlib import closing
from hashlib import blake2b
from itertools import islice
from pathlib import Path

import apsw
import msgspec

from primacy.engines.sqlite.storage import position
from primacy.engines.sqlite.storage.connection import StorageSettings, open_own_reader
from primacy.engines.sqlite.storage.schema import Table, load
from primacy.errors import Conflict
from primacy.replication.log.record import Point
from primacy.sqlwire.quoting import quoted

SUMMED_BYTES_MAX = 256 << 20
"""The limit for all tables together. Above it, cloning the node is as fast."""

ROWS_AT_A_TIME = 500

MISSING_ROWS = -1

_encode = msgspec.msgpack.Encoder().encode


class TableSum(msgspec.Struct, frozen=True):
    """A table's checksum and row count, which is `MISSING_ROWS` if it does not exist."""

    table: str
    rows: int
    digest: str


class TableSums(msgspec.Struct, frozen=True):
    """Checksums at one position, in the requested order."""

    point: Point
    sums: tuple[TableSum, ...]


def table_sums(path: Path, settings: StorageSettings, tables: Iterable[str]) -> TableSums:
    """Read the tables in full (blocking). Raises `Conflict` if they are too large."""
    with closing(open_own_reader(path, settings)) as connection:
        connection.execute("BEGIN")
        point = position.read(connection)
        schema = load(connection)
        budget_bytes = SUMMED_BYTES_MAX
        sums: list[TableSum] = []
        for name in tables:
            table = schema.tables.get(name)
            if table is None:
                sums.append(TableSum(name, MISSING_ROWS, ""))
                continue
            table_sum, size_bytes = _sum_of(connection, table, budget_bytes)
            budget_bytes -= size_bytes
            sums.append(table_sum)
        return TableSums(point, tuple(sums))


def _sum_of(connection: apsw.Connection, table: Table, bytes_max: int) -> tuple[TableSum, int]:
    """Return a table's checksum and the bytes read. Raises `Conflict` beyond `bytes_max`."""
    hasher = blake2b(_encode(table.map.columns), digest_size=16)
    size_bytes = count = 0
    rows = connection.execute(_all_rows(table))
    while batch := list(islice(rows, ROWS_AT_A_TIME)):
        data = _encode(batch)
        count += len(batch)
        size_bytes += len(data)
        if size_bytes > bytes_max:
            raise Conflict(
                f"the tables to be compared have more than {SUMMED_BYTES_MAX >> 20} MiB",
                hint="Clone the node.",
            )
        hasher.update(data)
    if table.has_counter:
        counter = "SELECT seq FROM sqlite_sequence WHERE name = ?"
        hasher.update(_encode(connection.execute(counter, (table.name,)).fetchall()))
    return TableSum(table.name, count, hasher.hexdigest()), size_bytes


def _all_rows(table: Table) -> str:
    """A query for all rows in storage order, by rowid or primary key."""
    name = quoted(table.name)
    if table.is_keyed:
        key = ", ".join(quoted(table.map.columns[at]) for at in table.map.key)
        return f"SELECT * FROM {name} ORDER BY {key}"
    rowid = quoted(table.rowid_name) if table.map.alias is not None else table.rowid_name
    return f"SELECT {rowid}, * FROM {name} ORDER BY {rowid}"
