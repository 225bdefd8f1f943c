"""Checksums for comparing sites. They ignore rowids and the order of columns, which may differ."""

from collections.abc import Callable, Iterable
from hashlib import blake2b

from primacy.engines.sqlite.storage.images import Cell, encode, quoted
from primacy.engines.sqlite.storage.merge.catalog import KEY_COLUMNS
from primacy.engines.sqlite.storage.merge.definitions import fold
from primacy.engines.sqlite.storage.schema import OWN

Query = Callable[[str, tuple[Cell, ...]], Iterable[Cell]]

_TABLES = f"""
SELECT name FROM sqlite_schema
WHERE type = 'table' AND name NOT GLOB 'sqlite_*' AND name NOT GLOB '{OWN}*' ORDER BY name"""
_COLUMNS = "SELECT lower(name) FROM pragma_table_xinfo(?) ORDER BY 1"


def table_checksums(query: Query) -> dict[str, tuple[int, str]]:
    """The row count and digest of each table. Call it inside a transaction."""
    sums = {}
    for (table,) in list(query(_TABLES, ())):
        columns, key = (
            ", ".join(quoted(name) for (name,) in query(sql, (table,)))
            for sql in (_COLUMNS, KEY_COLUMNS)
        )
        digest, count = blake2b(columns.encode(), digest_size=16), 0
        for row in query(f"SELECT {columns} FROM {quoted(table)} ORDER BY {key}", ()):
            digest.update(encode(row))
            count += 1
        sums[fold(table)] = count, digest.hexdigest()
    return sums
