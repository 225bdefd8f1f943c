"""Renders a logged change as SQL for people to read.

Rows are identified by rowid or primary key. Review the SQL before running it on a database that has
changed since.

A record's payload is a list of *steps*: changed rows, a statement to repeat, a schema change,
AUTOINCREMENT counters, or messages for linked sites. In a `TableMap`, `stored` has the generated
columns, `alias` the column that is the rowid, and `key` the primary key of a WITHOUT ROWID table,
all as positions.
"""

from collections.abc import Iterable, Iterator
from typing import assert_never

import apsw

from primacy.engines.sqlite.storage.images import (
    Cell,
    Counters,
    Ddl,
    DdlWithPragmas,
    Delete,
    Insert,
    Published,
    Row,
    Rows,
    Statement,
    StatementWithPragmas,
    Step,
    TableMap,
    Update,
    decode,
)
from primacy.replication.log.record import DATA, PART_PREFIX, Header, Kind, run_of
from primacy.sqlwire.quoting import quoted

_ROWID_NAMES = ("rowid", "_rowid_", "oid")


def sql_of(payload: bytes) -> Iterator[str]:
    """Yield terminated statements and comments. Raises `Corrupt` for an invalid payload."""
    return lines_of(decode(payload))


def sql_of_record(header: Header, payload: bytes) -> Iterator[str]:
    """Like `sql_of`, for any record. The parts of a large transaction get BEGIN and COMMIT."""
    if header.kind in DATA:
        yield from sql_of(payload)
    elif header.kind is Kind.PART:
        # The run is the range of log indexes that the transaction's parts occupy.
        run = run_of(header, payload)
        yield f"-- part {header.index - run[0] + 1} of {len(run)}; void without the last"
        if header.index == run[0]:
            yield "BEGIN;"
        yield from sql_of(payload[PART_PREFIX.size :])
        if header.index == run[-1]:
            yield "COMMIT;"


def lines_of(steps: Iterable[Step]) -> Iterator[str]:
    for step in steps:
        if isinstance(step, StatementWithPragmas | DdlWithPragmas):
            for name, value in step.pragmas.items():
                yield _safe(f"-- ran with PRAGMA {name} = {value}")
        match step:
            case Rows():
                maps = step.maps
                for row in step.rows:
                    yield _row(row, maps[row.table])
            case Statement():
                yield from _statement(step)
            case Ddl():
                yield _ended(step.sql)
            case Counters():
                yield from _counters(step)
            case Published():
                yield f"-- messages for linked sites: {len(step.messages)}"
            case _:
                assert_never(step)


def literal(value: Cell) -> str:
    """Format a value as a SQL literal."""
    match value:
        case None:
            return "NULL"
        case str():
            text = "'" + value.replace("'", "''") + "'"
            return text if "\0" not in text else f"CAST(x'{value.encode().hex()}' AS TEXT)"
        case bytes():
            return f"x'{value.hex()}'"
        case float() if value in (float("inf"), float("-inf")):
            return "9e999" if value > 0 else "-9e999"
        case _:
            return repr(value)


def _row(row: Row, table: TableMap) -> str:
    name = quoted(table.name)
    match row:
        case Insert():
            pairs = [pair for pair in enumerate(row.values) if pair[0] not in table.stored]
            columns = [quoted(table.columns[at]) for at, _ in pairs]
            values = [literal(value) for _, value in pairs]
            if table.alias is None and not table.key:
                columns.insert(0, _rowid_name(table))
                values.insert(0, literal(row.rowid))
            return f"INSERT INTO {name}({', '.join(columns)}) VALUES({', '.join(values)});"
        case Delete():
            was = "" if row.old is None else f" -- was {', '.join(map(literal, row.old))}"
            return f"DELETE FROM {name} WHERE {_key(row.rowid, row.old, table)};{_safe(was)}"
        case Update():
            changed = zip(row.columns, row.values, strict=True)
            pairs = [(at, value) for at, value in changed if at not in table.stored]
            sets = [f"{quoted(table.columns[at])} = {literal(value)}" for at, value in pairs]
            if row.rowid != row.rowid_new and table.alias is None:
                sets.append(f"{_rowid_name(table)} = {row.rowid_new}")
            where = _key(row.rowid, row.old, table)
            return f"UPDATE {name} SET {', '.join(sets)} WHERE {where};{_safe(_was(row, table))}"
        case _:
            assert_never(row)


def _was(row: Update, table: TableMap) -> str:
    """Return a comment with the old values of the changed columns, if the log has them."""
    if row.old is None:
        return ""
    old = (f"{table.columns[at]} {literal(row.old[at])}" for at in row.columns)
    return f" -- was {', '.join(old)}"


def _key(rowid: int, old: tuple[Cell, ...] | None, table: TableMap) -> str:
    """Return the condition that identifies a row: its primary key, or else its rowid."""
    if table.key and old is not None:
        parts = (f"{quoted(table.columns[at])} = {literal(old[at])}" for at in table.key)
        return " AND ".join(parts)
    name = _rowid_name(table) if table.alias is None else quoted(table.columns[table.alias])
    return f"{name} = {rowid}"


def _rowid_name(table: TableMap) -> str:
    taken = {column.lower() for column in table.columns}
    return next((name for name in _ROWID_NAMES if name not in taken), "rowid")


def _statement(step: Statement) -> Iterator[str]:
    if step.params:
        named = step.params.items() if isinstance(step.params, dict) else enumerate(step.params, 1)
        values = ", ".join(f"{name}: {literal(value)}" for name, value in named)
        yield _safe(f"-- parameters {values}")
    yield f"-- at {step.now_ms} ms since 1970, seed {step.seed}, rows {step.rows_affected}"
    yield _ended(step.sql)


def _counters(step: Counters) -> Iterator[str]:
    # `old` and `new` are rows of `sqlite_sequence`: a table's name and its counter.
    for counter in step.counters:
        new = "gone" if counter.new is None else f"{counter.new[0]} {literal(counter.new[1])}"
        old = "none" if counter.old is None else f"{counter.old[0]} {literal(counter.old[1])}"
        yield _safe(f"-- counter of AUTOINCREMENT: {new}, was {old}")


def _ended(sql: str) -> str:
    """Add a missing semicolon outside any comment that the text ends with."""
    stripped = sql.rstrip()
    ending = next((each for each in ("", "\n;", " */;") if apsw.complete(stripped + each)), "\n;")
    return stripped + ending


def _safe(remark: str) -> str:
    """Escape line breaks, which would end the comment and turn the rest into executable SQL."""
    return remark.replace("\r", "\\r").replace("\n", "\\n")
