"""Reads the bytes of a column's default and ENUM or SET members on MariaDB and MySQL. No I/O.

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
    """Return the probe for one column. `schema` is empty for the session's database.

    The names must be quoted already. `declared` is the column's type, such as `enum('a','b')`.
    With `has_default`, the first row is the default. A type that is neither ENUM nor SET requires
    it, because there would be nothing else to insert.
    """
    values = ["DEFAULT"] if has_default else []
    if declared.startswith("enum("):
        # Inserting the number n stores the nth member, so `enum('a','b')` needs 1 and 2. The
        # pattern counts the quoted members, in which a quote is doubled.
        values += map(str, range(1, len(re.findall(r"'(?:[^']|'')*'", declared)) + 1))
    elif declared.startswith("set("):
        # A number is a bit mask of members, so `~0` stores all of them in one row. INSERT IGNORE
        # drops the bits that stand for no member.
        values.append("~0")
    prefix = f"{schema}." if schema else ""
    copy = f"{prefix}primacy_probe"
    return Probe(
        f"CREATE TEMPORARY TABLE {copy} SELECT {column} AS c FROM {prefix}{table} LIMIT 0",
        f"INSERT IGNORE INTO {copy} VALUES ({'), ('.join(values)})",
        # The explicit LIMIT overrides any `sql_select_limit` of the session.
        f"SELECT CAST(c AS BINARY) FROM {copy} LIMIT {len(values)}",
        f"DROP TEMPORARY TABLE {copy}",
    )
