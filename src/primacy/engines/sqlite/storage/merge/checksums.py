"""Checksums for comparing sites. They ignore rowids and the order of columns, which may differ.

A *site* is one of several linked clusters. `query` runs SQL with parameters at one of them. A
*withheld* row is one that a merge has kept out of its table.
"""

from collections.abc import Iterable
from hashlib import blake2b
from itertools import groupby

from primacy.engines.sqlite.storage.images import encode
from primacy.engines.sqlite.storage.merge.catalog import KEY_COLUMNS, Query, objects_of
from primacy.engines.sqlite.storage.merge.definitions import fold, normalized
from primacy.engines.sqlite.storage.schema import OWN
from primacy.sqlwire.quoting import quoted

_TABLES = f"""
SELECT name FROM sqlite_schema
WHERE type = 'table' AND name NOT GLOB 'sqlite_*' AND name NOT GLOB '{OWN}*' ORDER BY name"""
_COLUMNS = "SELECT lower(name) FROM pragma_table_xinfo(?)"


def table_checksums(query: Query) -> dict[str, tuple[int, str]]:
    """The row count and digest of each table. Call it inside a transaction."""
    sums = {}
    for (table,) in list(query(_TABLES, ())):
        columns, key = (
            ", ".join(quoted(name) for (name,) in query(sql, (table,)))
            for sql in (f"{_COLUMNS} ORDER BY 1", KEY_COLUMNS)
        )
        digest = blake2b(columns.encode(), digest_size=16)
        count = 0
        for row in query(f"SELECT {columns} FROM {quoted(table)} ORDER BY {key}", ()):
            digest.update(encode(row))
            count += 1
        sums[fold(table)] = count, digest.hexdigest()
    return sums


def withheld_checksums(rows: Iterable[tuple[str, bytes]]) -> dict[str, tuple[int, str]]:
    """The count and digest of each table's withheld rows, from sorted tables and encoded keys."""
    sums = {}
    for table, group in groupby(rows, lambda row: row[0]):
        keys = [key for _, key in group]
        sums[f"{table} (withheld)"] = len(keys), blake2b(encode(keys), digest_size=16).hexdigest()
    return sums


def object_definitions(query: Query) -> dict[str, str]:
    """The normalized SQL of each index, view, trigger and stored pragma, by kind and name."""
    return {
        f"{each.kind} {fold(each.name)}": " ".join(normalized(each.sql))
        for each in objects_of(query)
        if each.kind != "table"
    }


def column_orders(query: Query) -> dict[str, list[str]]:
    """The columns of each table, in the order of `SELECT *`."""
    return {
        fold(table): [name for (name,) in query(f"{_COLUMNS} ORDER BY cid", (table,))]
        for (table,) in list(query(_TABLES, ()))
    }
