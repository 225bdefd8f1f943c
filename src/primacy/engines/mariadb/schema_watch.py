"""Follows the binary log for schema changes that have given each node different values.

The log shows them however they reached the server: directly, through a router or in stored code.
Each node reports only the statements that began on it, since clients have seen its values.
"""

import asyncio
import os
import re
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import IO

import msgspec

from primacy.clock import Clock
from primacy.engines.mariadb.base_tables import held_table
from primacy.engines.mariadb.binlog import events
from primacy.engines.mariadb.binlog.events import HEADER, MAGIC
from primacy.engines.mariadb.binlog.files import binary_logs
from primacy.engines.mariadb.binlog.spans import BinlogFile
from primacy.engines.mariadb.binlog.statements import (
    EVENT_BYTES_MAX,
    QUERIES,
    LoggedStatement,
    logged_statement,
)
from primacy.engines.mariadb.connection import Connection, rows
from primacy.engines.mariadb.server import run_as_maintenance
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.node_state import replace_durably
from primacy.errors import PrimacyError
from primacy.sqlwire.lexer import tokens
from primacy.sqlwire.volatile_defaults import TableName, leading_name
from primacy.telemetry import Event, Sink

EVERY_S = 0.5
SAVE_EVERY_S = 60.0
ROUND_BYTES_MAX = 256 << 20
NEW_TABLES_MAX = 1000
NOTE_NAME = "schema-watch.json"

_HIDE_ROWS = (events.LOAD_DATA, events.COMPRESSED_TRANSACTION)
"""The events that can add rows without a table map."""
_DEFINITION = re.compile(rb"\s*(CREATE|ALTER)\b", re.IGNORECASE)
_MAY_BRING_ROWS = re.compile(rb"\b(SELECT|VALUES|RENAME|PARTITION|IMPORT)\b", re.IGNORECASE)


class Cursor(msgspec.Struct, frozen=True):
    """How far the log has been examined. The default is its beginning."""

    file: str = ""
    identity: bytes = b""
    """The header of the file's first event, because a clone or a reset reuses the names."""
    offset: int = 0


class LogScanner:
    """Reads the log's files from a cursor on. Its methods block."""

    def __init__(self, data: Path, engine: str, cursor: Cursor | None) -> None:
        """Without a cursor, it begins at the present end of the log."""
        self._data = data
        self._engine = engine
        self._is_catching_up = cursor is None
        self.cursor = cursor or Cursor()
        self.unreported: set[TableName] = set()
        self._new_tables: set[TableName] = set()
        """Tables that have had no rows since their creation, as in a series of migrations."""

    def scan(self) -> None:
        """Add to `unreported` what this node has logged since the last call."""
        paths = binary_logs(self._data)
        for path in paths[-1:] if self._is_catching_up else self._unread(paths):
            with suppress(EOFError, FileNotFoundError), path.open("rb") as file:
                if not self._scan_file(path, file):
                    return
        self._is_catching_up = False

    def _unread(self, paths: list[Path]) -> list[Path]:
        current = self._data / self.cursor.file
        if current in paths and _identity(current) == self.cursor.identity:
            return paths[paths.index(current) :]
        self.cursor = Cursor()
        return paths

    def _scan_file(self, path: Path, file: IO[bytes]) -> bool:
        """Return whether this round has reached the end of the file."""
        description = BinlogFile(file).description
        checksum_bytes = events.checksum_bytes(description)
        _, _, own_id, *_ = HEADER.unpack_from(description)
        start = end = self.cursor.offset if path.name == self.cursor.file else len(MAGIC)
        for kind, server_id, size in _headers(file, start):
            end += size
            is_wanted = kind in QUERIES or (kind == events.TABLE_MAP and self._new_tables)
            is_own = server_id == own_id and not self._is_catching_up
            if not is_own or size > EVENT_BYTES_MAX or kind in _HIDE_ROWS:
                self._new_tables.clear()
            elif is_wanted:
                self._on_event(kind, file.read(size - HEADER.size - checksum_bytes))
            if end - start >= ROUND_BYTES_MAX:
                break
        self.cursor = Cursor(path.name, _identity(path), end)
        return end - start < ROUND_BYTES_MAX

    def _on_event(self, kind: int, body: bytes) -> None:
        if kind == events.TABLE_MAP:
            schema, table, _ = body[8:].decode(errors="replace").split("\0", 2)
            self._new_tables.discard(TableName(schema[1:], table[1:]))
        elif events.query_text(body) not in (b"BEGIN", b"COMMIT"):
            self._on_statement(logged_statement(kind, body, self._engine))

    def _on_statement(self, statement: LoggedStatement) -> None:
        self.unreported.update(set(statement.volatile_tables()) - self._new_tables)
        if not _DEFINITION.match(statement.text) or _MAY_BRING_ROWS.search(statement.text):
            self._new_tables.clear()
            return
        head = statement.plain[:1000].decode(errors="replace")
        code = [each for each in tokens(head, statement.syntax) if not each.is_blank]
        words = [each.keyword for each in code[:3]]
        is_new = words[:2] == ["CREATE", "TABLE"] and "IF" not in words
        table = leading_name(code[2:]).within(statement.schema)
        # With lower_case_table_names, row events would name another table in a different case.
        if is_new and str(table).islower() and len(self._new_tables) < NEW_TABLES_MAX:
            self._new_tables.add(table)


def _identity(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(len(MAGIC) + events.FLAGS_OFFSET)


def _headers(file: IO[bytes], offset: int) -> Iterator[tuple[int, int, int]]:
    """Yield the type, server ID and size of each complete event, with the file at its body."""
    file_size = file.seek(0, os.SEEK_END)
    file.seek(offset)
    while len(header := file.read(HEADER.size)) == HEADER.size:
        _, kind, server_id, size, _, _ = HEADER.unpack(header)
        offset += size
        if size < HEADER.size or offset > file_size:
            return
        yield kind, server_id, size
        file.seek(offset)


async def watch_schema_changes(
    settings: MariaDbSettings, clock: Clock, sink: Sink, report: Callable[[str], Awaitable[None]]
) -> None:
    """Run until cancelled. The cursor is saved only after `report` has succeeded."""
    path = settings.layout.notes / NOTE_NAME
    saved = await asyncio.to_thread(_read_cursor, path)
    scanner = LogScanner(settings.layout.data, settings.dialect.engine, saved)
    save_at_s, failure = clock.now_s(), ""
    while True:
        try:
            await asyncio.to_thread(scanner.scan)
            for table in sorted(scanner.unreported):
                if await _may_have_rows(settings, table):
                    await report(f"a column with a non-deterministic default was added to {table}")
                scanner.unreported.remove(table)
                save_at_s = clock.now_s()
            if clock.now_s() >= save_at_s and scanner.cursor.file and scanner.cursor != saved:
                await asyncio.to_thread(replace_durably, path, msgspec.json.encode(scanner.cursor))
                saved, save_at_s = scanner.cursor, clock.now_s() + SAVE_EVERY_S
        except (PrimacyError, OSError) as error:
            if str(error) != failure:
                failure = str(error)
                sink(Event("schema-watch-failed", {"reason": failure}))
        await clock.sleep(EVERY_S)


def _read_cursor(path: Path) -> Cursor | None:
    try:
        return msgspec.json.decode(path.read_bytes(), type=Cursor)
    except (OSError, msgspec.DecodeError):
        return None


async def _may_have_rows(settings: MariaDbSettings, table: TableName) -> bool:
    """A table that is not found may have been renamed since."""

    def query(sql: Connection) -> bool:
        with held_table(sql, table.quoted) as is_table:
            return not is_table or bool(rows(sql, f"SELECT 1 FROM {table.quoted} LIMIT 1"))

    try:
        return await run_as_maintenance(settings, query)
    except PrimacyError:
        return True
