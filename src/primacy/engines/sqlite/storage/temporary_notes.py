"""Describes what a temporary database has besides tables and views. No I/O.

A *note* is a short text such as `table sqlite_sequence`, `pragma user_version = 3` or `index DIGEST
on DIGEST`. Each note travels in the connection's state like the name of a table, so that the next
server can keep these names from reaching permanent objects too.
"""

import hashlib
import re

OWN_TABLES = {
    "sqlite_sequence": "CREATE TABLE t (n INTEGER PRIMARY KEY AUTOINCREMENT); DROP TABLE t",
    "sqlite_stat1": "ANALYZE sqlite_schema",
}
"""The tables that SQLite adds and never removes, and the statements that make it add them."""

_HEADER = re.compile(r"pragma (?:user_version|application_id) = -?[0-9]{1,10}")


def note_of_own_table(name: str) -> str:
    return f"table {name}"


def note_of_header(pragma: str, value: int) -> str:
    return f"pragma {pragma} = {value}"


def note_of_index(index: str, table: str) -> str:
    return f"{index_prefix(index)} {table_suffix(table)}"


def index_prefix(index: str) -> str:
    return f"index {_digest(index)}"


def table_suffix(table: str) -> str:
    return f"on {_digest(table)}"


def script_of(note: str) -> str | None:
    """Return the SQL that recreates what a note describes, or None for an index or a table name."""
    if _HEADER.fullmatch(note):
        return note
    return OWN_TABLES.get(note.removeprefix("table ")) if note.startswith("table ") else None


def _digest(name: str) -> str:
    """Shorten a name, since a note with two whole names could exceed the limit for one."""
    return hashlib.sha256(name.encode(errors="replace")).hexdigest()[:16]
