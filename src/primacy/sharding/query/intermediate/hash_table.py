"""A hash table inside a PostgreSQL query, for rows that have no index.

It is a jsonb object from hashes of keys to arrays of rows. An uncorrelated subquery builds it, so
the server does that once in a statement, and finds a hash in it by binary search.

`reads/correlation.py` uses it for gathered rows that a subquery would otherwise scan for each outer
row. With the object written out, a lookup has this form:

    SELECT CAST(_row ->> 0 AS integer) AS id, CAST(_row ->> 1 AS text) AS name
    FROM jsonb_array_elements({"hash of 7": [["7", "Ann"]], ...} -> hash of the wanted key)

Different keys can have one hash, so the query must still compare the keys.
"""

from typing import NamedTuple

from primacy.sharding.query.intermediate.base import ColumnType

_COMMON_TYPES = {
    "bigint": {"smallint", "integer", "bigint"},
    "numeric": {"smallint", "integer", "bigint", "numeric"},
    "text": {"text", "character varying"},
}
"""By a type, those that can be cast to it without changing which values are equal."""
_HASHABLE_TYPES = (
    "bpchar",
    "bytea",
    "citext",
    "date",
    "double precision",
    "inet",
    "interval",
    "jsonb",
    "real",
    "time without time zone",
    "timestamp with time zone",
    "timestamp without time zone",
    "uuid",
)


class Key(NamedTuple):
    stored: str
    """An expression over the rows in the table."""
    wanted: str
    """The value to look up."""
    type: str


def key_type(one: ColumnType, other: ColumnType) -> str:
    """A type in which equal values of the two types have equal hashes, or "" if none is known."""
    if one.collation != other.collation:
        return ""
    if one.name == other.name and one.name in _HASHABLE_TYPES:
        return one.name
    return next(
        (name for name, each in _COMMON_TYPES.items() if {one.name, other.name} <= each), ""
    )


def hash_table(table: str, columns: dict[str, ColumnType], keys: list[Key], via: str) -> str:
    """A query for the rows of a FROM item whose keys have the same hashes as the wanted values.

    If `via` is given, the values are those of all rows of that FROM clause.
    """
    stored = _hash([(each.stored, each.type) for each in keys])
    wanted = _hash([(each.wanted, each.type) for each in keys])
    row = ", ".join(f'{_as_text(name, kind)} COLLATE "C"' for name, kind in columns.items())
    keys_not_null = " AND ".join(f"({each.stored}) IS NOT NULL" for each in keys)
    table_sql = (
        f"(SELECT jsonb_object_agg(_hash, _rows) FROM (SELECT {stored}, jsonb_agg(ARRAY[{row}]) "
        f"FROM {table} WHERE {keys_not_null} GROUP BY 1) _buckets(_hash, _rows))"
    )
    hashes = f"(SELECT DISTINCT {wanted} FROM {via}) _wanted(_hash), " if via else ""
    items = ", ".join(
        f"CAST(_row ->> {index} AS {kind.name}){kind.collation and ' COLLATE ' + kind.collation} "
        f"AS {name}"
        for index, (name, kind) in enumerate(columns.items())
    )
    bucket = f"{table_sql} -> ({'_wanted._hash' if via else wanted})"
    return f"SELECT {items} FROM {hashes}jsonb_array_elements({bucket}) _bucket(_row)"


def _as_text(column: str, kind: ColumnType) -> str:
    """Return SQL for a column's text. A plain cast would remove the padding of char(n)."""
    return f"textin(bpcharout({column}))" if kind.name == "bpchar" else f"{column}::text"


def _hash(values: list[tuple[str, str]]) -> str:
    """Return SQL for the hash of some expressions, each of which comes with its type.

    `hash_array` applies the hash function of the element's type, under its collation.
    """
    return " || ".join(f"hash_array(ARRAY[CAST({sql} AS {kind})])::text" for sql, kind in values)
