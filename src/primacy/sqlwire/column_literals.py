"""Reads the bytes of a column's default and members on MariaDB and MySQL. No I/O.

These servers describe a column in `utf8mb3`, so they show `?` for an emoji and for a byte that is
not UTF-8. They log `CREATE TABLE ... SELECT` with such a description, and the replicas then get the
question marks. No catalog has the true values. A *probe* gets them by copying the column into a
temporary table, which is not logged, and inserting its default and each member.
"""

import re
from typing import NamedTuple


class Probe(NamedTuple):
    """Four statements, to be run in this order."""

    create: str
    fill: str
    read: str
    drop: str


def probe_of(schema: str, table: str, column: str, declared: str, *, has_default: bool) -> Probe:
    """Take quoted names and the column's type. `schema` is empty for the session's database.

    A type that is neither ENUM nor SET needs `has_default`, which evaluates the default.
    """
    values = ["DEFAULT"] if has_default else []
    if declared.startswith("enum("):
        values += map(str, range(1, len(re.findall(r"'(?:[^']|'')*'", declared)) + 1))
    elif declared.startswith("set("):
        values.append("~0")  # The bits that are no members are ignored.
    prefix = f"{schema}." if schema else ""
    copy = f"{prefix}primacy_probe"
    return Probe(
        f"CREATE TEMPORARY TABLE {copy} SELECT {column} AS c FROM {prefix}{table} LIMIT 0",
        f"INSERT IGNORE INTO {copy} VALUES ({'), ('.join(values)})",
        f"SELECT CAST(c AS BINARY) FROM {copy} LIMIT {len(values)}",
        f"DROP TEMPORARY TABLE {copy}",
    )
