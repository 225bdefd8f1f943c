"""Finds the sequences, their present state, and the columns that have one as their default.

A new primary needs these to move each sequence past the values already given out (`advance.py`).

It searches the tables' definition files, and remembers what it has found in each. Asking
`information_schema` would open every table, and would run the functions of views as the agent.
Everything here blocks.

A server *reserves* a sequence's values in blocks, and stores only the end of the block.
"""

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import NamedTuple

import pymysql

from primacy.engines.mariadb.base_tables import held_table
from primacy.engines.mariadb.connection import Connection, Row, rows
from primacy.engines.mariadb.data_checks import user_schemas
from primacy.errors import Unavailable
from primacy.sqlwire import lexer
from primacy.sqlwire.table_names import TableName, leading_name

READ_TOGETHER_MAX = 50

_NAME = "CONVERT(CONVERT(BINARY %s USING filename) USING utf8mb4)"
"""Decodes the name of a file or directory."""
_COLUMNS = (
    "SELECT COLUMN_NAME, COLUMN_DEFAULT, COLUMN_TYPE, COLUMN_KEY, DATA_TYPE, NUMERIC_PRECISION,"
    " NUMERIC_SCALE, CHARACTER_MAXIMUM_LENGTH FROM information_schema.COLUMNS"
    " WHERE TABLE_SCHEMA = %s AND TABLE_NAME = %s AND COLUMN_DEFAULT LIKE '%%nextval(%%'"
)
_INTEGER_BITS = {"tinyint": 8, "smallint": 16, "mediumint": 24, "int": 32, "bigint": 64}
_DIGITS_MAX = 20
_CALL_TOKENS = 6
"""The length of nextval(`schema`.`name`)."""
_STATE = (
    "SELECT {index} AS at, next_not_cached_value, minimum_value, maximum_value, increment,"
    " cache_size, cycle_count, LASTVAL({name}) IS NULL FROM {name}"
)
"""LASTVAL refuses a view that has taken the name, before any of the view's functions runs."""


class State(NamedTuple):
    reserved: int
    """The first value that the server has not reserved."""
    minimum: int
    maximum: int
    increment: int
    cache: int
    cycles: int

    @property
    def stride(self) -> int:
        """An increment of 0 stands for `auto_increment_increment`, which the server applies."""
        return self.increment or 1

    def steps_to(self, value: int) -> int:
        """Return how many whole increments lie between the reservation and `value`."""
        return (value - self.reserved) // self.stride


class Column(NamedTuple):
    """A column whose default draws from a sequence."""

    table: TableName
    name: str
    sequence: TableName
    is_exact: bool
    """Whether the default is the sequence's value itself, and not an expression with it."""
    is_number: bool
    has_index: bool
    minimum: int
    maximum: int

    @property
    def is_quick_to_search(self) -> bool:
        return self.is_exact and self.is_number and self.has_index


@dataclass(slots=True)
class _Definition:
    """What one `.frm` file says. `name` and `columns` are filled in when first needed."""

    path: Path
    # The file's inode and time of change.
    version: tuple[int, int]
    is_sequence: bool
    # Whether the file mentions `nextval(`, so that a column may have it as its default.
    has_next_value: bool
    name: TableName | None = None
    columns: list[Column] | None = None


class _Folder(NamedTuple):
    changed_ns: int
    is_settled: bool
    """Whether two readings found the same `changed_ns`. One could miss a change in that tick."""
    definitions: Mapping[str, _Definition]
    # The sequences, and the tables that may use one.
    relevant: list[_Definition]


class Catalog:
    """The sequences of one data directory, and the columns that use them.

    Several threads may use it, because each only replaces an entry by a complete one.
    """

    def __init__(self, data: Path) -> None:
        self._data = data
        self._folders: dict[Path, _Folder] = {}

    def sequences(self, connection: Connection) -> list[TableName]:
        return [_name(connection, each) for each in self._scan() if each.is_sequence]

    def columns(self, connection: Connection) -> Iterator[Column]:
        for each in self._scan():
            if each.has_next_value:
                if each.columns is None:
                    each.columns = _read_columns(connection, _name(connection, each))
                yield from each.columns

    def fill(self, connection: Connection) -> None:
        """Read whatever has changed, so that a promotion need not."""
        rows(connection, "SET SESSION lock_wait_timeout = 1")
        list(self.columns(connection))
        self.sequences(connection)

    def _scan(self) -> list[_Definition]:
        try:
            paths = user_schemas(self._data)
        except OSError as error:
            raise Unavailable(f"cannot list the databases: {error}", hint="Try again.") from error
        folders = {}
        for path in paths:
            with suppress(OSError):  # It was just dropped, or the server cannot read it either.
                folders[path] = _read_folder(path, self._folders.get(path))
        self._folders = folders
        return [each for folder in folders.values() for each in folder.relevant]


@cache
def catalog_of(data: Path) -> Catalog:
    """Return the agent's catalog, which a periodic check keeps filled for a quick promotion."""
    return Catalog(data)


def read_states(connection: Connection, names: Sequence[TableName]) -> dict[TableName, State]:
    """Read the sequences, except those that are locked or were just dropped."""
    states: dict[TableName, State] = {}
    for start in range(0, len(names), READ_TOGETHER_MAX):
        states |= _read_together(connection, names[start : start + READ_TOGETHER_MAX])
    return states


def _read_folder(path: Path, before: _Folder | None) -> _Folder:
    changed_ns = path.stat().st_mtime_ns
    is_unchanged = before is not None and before.changed_ns == changed_ns
    if before is not None and is_unchanged and before.is_settled:
        return before
    known = before.definitions if before else {}
    definitions = {}
    with os.scandir(path) as entries:
        for entry in entries:
            if entry.name.endswith(".frm") and not entry.name.startswith("#"):
                with suppress(OSError):
                    definitions[entry.name] = _read_definition(entry, known.get(entry.name))
    relevant = [each for each in definitions.values() if each.is_sequence or each.has_next_value]
    return _Folder(changed_ns, is_unchanged, definitions, relevant)


def _read_definition(entry: os.DirEntry[str], before: _Definition | None) -> _Definition:
    version = entry.inode(), entry.stat().st_ctime_ns
    if before is not None and before.version == version:
        return before
    path = Path(entry.path)
    content = path.read_bytes()
    # A `.frm` file has the names of its columns between these bytes, and its defaults as text.
    is_sequence = b"\xffnext_not_cached_value\xff" in content
    return _Definition(path, version, is_sequence, has_next_value=b"nextval(" in content)


def _name(connection: Connection, definition: _Definition) -> TableName:
    """Return the table's name, which the server decodes from the name of its file."""
    if definition.name is None:
        path = definition.path
        query = f"SELECT {_NAME} AS db, {_NAME} AS name"
        (row,) = rows(connection, query, path.parent.name, path.stem)
        definition.name = TableName(str(row["db"]), str(row["name"]))
    return definition.name


def _read_together(connection: Connection, names: Sequence[TableName]) -> dict[TableName, State]:
    """Read sequences in one query. If it fails, try each half, and omit those that fail alone."""
    parts = (_STATE.format(index=index, name=name.quoted) for index, name in enumerate(names))
    query = f"SET STATEMENT lock_wait_timeout = 0 FOR {' UNION ALL '.join(parts)}"
    try:
        found = [[int(str(each)) for each in row.values()] for row in rows(connection, query)]
    except pymysql.MySQLError:
        if not connection.open:
            raise
        middle = len(names) // 2
        if not middle:
            return {}
        return _read_together(connection, names[:middle]) | _read_together(
            connection, names[middle:]
        )
    # The last column is only there for the check by LASTVAL.
    return {names[index]: State(*values) for index, *values, _ in found}


def _read_columns(connection: Connection, table: TableName) -> list[Column]:
    with held_table(connection, table.quoted) as is_table:
        found = rows(connection, _COLUMNS, *table) if is_table else []
    return [column for row in found for column in _columns_of(table, row)]


def _columns_of(table: TableName, row: Row) -> Iterator[Column]:
    """Yield the column once for each sequence in its default. The server qualifies their names."""
    code = list(lexer.tokens(str(row["COLUMN_DEFAULT"]), "mariadb"))
    for index, token in enumerate(code):
        if token.keyword == "NEXTVAL":
            yield Column(
                table,
                str(row["COLUMN_NAME"]),
                leading_name(code[index + 2 :]),
                index == 0 and len(code) == _CALL_TOKENS,
                row["NUMERIC_PRECISION"] is not None,
                bool(row["COLUMN_KEY"]),
                *_range_of(row),
            )


def _range_of(column: Row) -> tuple[int, int]:
    """Return the lowest and the highest number that a column can hold."""
    is_unsigned = "unsigned" in str(column["COLUMN_TYPE"])
    if bits := _INTEGER_BITS.get(str(column["DATA_TYPE"])):
        half = 1 << (bits - 1)
        return (0, 2 * half - 1) if is_unsigned else (-half, half - 1)
    width = column["NUMERIC_PRECISION"] or column["CHARACTER_MAXIMUM_LENGTH"] or _DIGITS_MAX
    digits = min(int(str(width)) - int(str(column["NUMERIC_SCALE"] or 0)), _DIGITS_MAX)
    return 0 if is_unsigned else 1 - 10**digits, 10**digits - 1
