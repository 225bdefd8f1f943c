"""Follows the binary log for schema changes, after which the copies may differ.

The log shows them however they reached the server: directly, through a router or in stored code.
A volatile default is reported at once, by the node on which clients have seen its values. The
objects of every schema change are recorded for a comparison, and so is the crash of a primary.

A *volatile default* is one such as `UUID()`. If a column with one is added to a table that has
rows, each node computes other values. `LogScanner` collects such tables in `unreported`, and the
changes after which to compare in `unrecorded`, in the order of the log.
`watch_schema_changes` passes both on. An event is *own* if this server wrote it as the primary.

Each agent reads its own binary log twice a second. For each object that a schema change of its own
server names, it writes a key under `cluster/verify/due/`, and a second one if the rows may have
changed. It saves its place in the log only afterwards. A new primary also writes the keys for the
last 15 s of the former primary's log, since that node may have died first. A log file that ends
with the node's own transaction, and not with a rotation or a stop, shows a crash as the primary.
All definitions and accounts are then due, as they are after a statement whose names cannot be read.
"""

import asyncio
import os
import re
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from itertools import filterfalse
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
    CHANGE_BYTES_MAX,
    EVENT_BYTES_MAX,
    QUERIES,
    LoggedStatement,
    SchemaChange,
    logged_statement,
)
from primacy.engines.mariadb.connection import Connection, rows
from primacy.engines.mariadb.failed_changes import FailedChanges, is_counted
from primacy.engines.mariadb.server import run_as_maintenance
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.node_state import replace_durably
from primacy.errors import PrimacyError
from primacy.sqlwire.lexer import tokens
from primacy.sqlwire.volatile_defaults import EMPTY_MARK, TableName, leading_name
from primacy.telemetry import Event, Sink

EVERY_S = 0.5
SAVE_EVERY_S = 60.0
ROUND_BYTES_MAX = 256 << 20
NEW_TABLES_MAX = 1000
INHERITED_S = 15.0
"""How long a replica keeps the primary's schema changes, in case it succeeds that primary."""
INHERITED_MAX = 1000
"""The limit on the number of those changes."""
NOTE_NAME = "schema-watch.json"

_HIDE_ROWS = (events.LOAD_DATA, events.COMPRESSED_TRANSACTION)
"""The events that can add rows without a table map."""
_GTIDS = (events.MARIADB_GTID, events.MYSQL_GTID, events.MYSQL_TAGGED_GTID)
_MAY_CHANGE_SCHEMA = re.compile(rb"(CREATE|ALTER|DROP|RENAME)\b", re.IGNORECASE)
# These name no object, which makes all definitions and accounts due.
_CRASH = SchemaChange(None, "a crash of the primary")
_FAILURE = SchemaChange(None, "a change of a table or an account that failed")
_DEFINITION = re.compile(rb"\s*(CREATE|ALTER)\b", re.IGNORECASE)
_MAY_BRING_ROWS = re.compile(rb"\b(SELECT|VALUES|RENAME|PARTITION|IMPORT)\b", re.IGNORECASE)
"""The words with which a CREATE or an ALTER can put rows into a table."""


class Cursor(msgspec.Struct, frozen=True):
    """How far the log has been examined. The default is its beginning."""

    file: str = ""
    identity: bytes = b""
    """The header of the file's first event, because a clone or a reset reuses the names."""
    offset: int = 0
    last_header: bytes = b""
    """The header of the event before `offset`. A reset within a second keeps the identity."""
    is_primary: bool = False
    """Whether the last transaction began on this node."""
    is_closed: bool = False
    """Whether the last event is one with which the server closes a file."""


class LogScanner:
    """Reads the log's files from a cursor on. Its methods block."""

    def __init__(self, data: Path, engine: str, cursor: Cursor | None) -> None:
        """Without a cursor, it begins at the present end of the log."""
        self._data = data
        self._engine = engine
        self._is_catching_up = cursor is None
        self.cursor = cursor or Cursor()
        self.unreported: set[TableName] = set()
        self._new_tables: dict[str, TableName] = {}
        """Tables that have had no rows since their creation or since a router found them empty.

        The keys are in lower case, as row events may be with `lower_case_table_names`.
        """
        self._creations: list[SchemaChange] = []
        """The current transaction's CREATE. Rows that follow are from CREATE TABLE ... SELECT."""
        self.unrecorded: list[SchemaChange] = []
        self.inherited: deque[tuple[float, LoggedStatement]] = deque(maxlen=INHERITED_MAX)
        """Recent statements of another primary, each with the time at which it was read."""
        self.logged_changes = 0
        """The number of logged statements of the kinds that `failed_changes.py` counts."""
        self._now_s = 0.0

    def scan(self, now_s: float = 0.0) -> None:
        """Add to `unreported` and `unrecorded` what has been logged since the last call."""
        self._now_s = now_s
        paths = binary_logs(self._data)
        for path in paths[-1:] if self._is_catching_up else self._unread(paths):
            with suppress(EOFError, FileNotFoundError), path.open("rb") as file:
                if not self._scan_file(path, file):
                    return
        self._is_catching_up = False

    def _unread(self, paths: list[Path]) -> list[Path]:
        """Return the files from the cursor's on.

        If that is gone or replaced, start from the first.
        """
        current = self._data / self.cursor.file
        if current in paths and _is_same_file(current, self.cursor):
            return paths[paths.index(current) :]
        self.cursor = Cursor()
        return paths

    def _scan_file(self, path: Path, file: IO[bytes]) -> bool:
        """Return whether this round has reached the end of the file."""
        description = BinlogFile(file).description
        checksum_bytes = events.checksum_bytes(description)
        _, _, own_id, *_ = HEADER.unpack_from(description)
        start = end = self.cursor.offset if path.name == self.cursor.file else len(MAGIC)
        is_primary, is_closed = self.cursor.is_primary, self.cursor.is_closed
        # A primary that begins a new file without having closed the last one has crashed.
        if path.name != self.cursor.file and is_primary and not is_closed:
            self.unrecorded.append(_CRASH)
            is_primary = False
        header = self.cursor.last_header if path.name == self.cursor.file else b""
        for header in _headers(file, start):
            _, kind, server_id, size, _, _ = HEADER.unpack(header)
            end += size
            is_own, is_closed = server_id == own_id, kind in (events.STOP, events.ROTATE)
            # A GTID event begins a transaction.
            if kind in _GTIDS:
                is_primary = is_own
                self._on_transaction(is_own=is_own)
            is_read = size <= EVENT_BYTES_MAX and not self._is_catching_up
            # Rows may be added unseen, so no table is known to be empty any more.
            if not (is_own and is_read) or kind in _HIDE_ROWS:
                self._new_tables.clear()
            if kind == events.TABLE_MAP and self._creations:
                self._on_created_rows()
            if is_read and (kind in QUERIES or (kind == events.TABLE_MAP and self._new_tables)):
                self._on_event(kind, file.read(size - HEADER.size - checksum_bytes), is_own=is_own)
            if end - start >= ROUND_BYTES_MAX:
                break
        self.cursor = Cursor(path.name, _identity(path), end, header, is_primary, is_closed)
        return end - start < ROUND_BYTES_MAX

    def _on_transaction(self, *, is_own: bool) -> None:
        """Drop old inherited statements. At this node's first own write, record the rest."""
        self._creations = []
        while self.inherited and (is_own or self._now_s - self.inherited[0][0] > INHERITED_S):
            _, statement = self.inherited.popleft()
            changes = statement.schema_changes() if is_own else ()
            self.unrecorded += (each._replace(is_own=False) for each in changes)

    def _on_created_rows(self) -> None:
        """Record that the rows of a table from CREATE TABLE ... SELECT need comparing too."""
        for change in self._creations:
            named = change.named and change.named._replace(may_change_rows=True)
            self.unrecorded.append(change._replace(named=named))
        self._creations = []

    def _on_event(self, kind: int, body: bytes, *, is_own: bool) -> None:
        """Handle a table map, which shows that its table gets rows, or a logged statement."""
        if kind == events.TABLE_MAP:
            # After the table's ID and flags, each name has a length byte and ends with a zero.
            schema, table, _ = body[8:].decode(errors="replace").split("\0", 2)
            self._new_tables.pop(f"{schema[1:]}.{table[1:]}".lower(), None)
        elif events.query_text(body) not in (b"BEGIN", b"COMMIT"):
            statement = logged_statement(kind, body, self._engine)
            if is_own:
                self._on_statement(statement)
            elif len(body) <= CHANGE_BYTES_MAX and _MAY_CHANGE_SCHEMA.search(statement.text):
                self.inherited.append((self._now_s, statement))

    def _on_statement(self, statement: LoggedStatement) -> None:
        self.unreported.update(filterfalse(self._is_new, statement.volatile_tables()))
        self._follow_new_tables(statement)
        if _MAY_CHANGE_SCHEMA.search(statement.text):
            self.logged_changes += is_counted(statement.head())
            changes = statement.schema_changes()
            self._creations = changes if statement.text.startswith(b"CREATE") else []
            for change in changes:
                named = change.named
                if named and self._is_new(TableName(named.schema, named.name)):
                    named = named._replace(may_change_rows=False)
                self.unrecorded.append(change._replace(named=named))

    def _is_new(self, table: TableName) -> bool:
        return self._new_tables.get(str(table).lower()) == table

    def _follow_new_tables(self, statement: LoggedStatement) -> None:
        """Note a newly created table, or forget all of them if the statement might add rows."""
        if not _DEFINITION.match(statement.text) or _MAY_BRING_ROWS.search(statement.text):
            self._new_tables.clear()
            return
        head = statement.plain[:1000].decode(errors="replace")
        code = [each for each in tokens(head, statement.syntax) if not each.is_blank]
        words = [each.keyword for each in code[:3]]
        is_new = words[:2] == ["CREATE", "TABLE"] and "IF" not in words
        table = leading_name(code[2:]).within(statement.schema)
        # A router logs a statement with `EMPTY_MARK` for a table that it has found empty.
        if statement.text.endswith(EMPTY_MARK) or (
            is_new and len(self._new_tables) < NEW_TABLES_MAX
        ):
            self._new_tables[str(table).lower()] = table


def _identity(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(len(MAGIC) + events.FLAGS_OFFSET)


def _is_same_file(path: Path, cursor: Cursor) -> bool:
    """Whether this is still the file that the cursor refers to.

    One that ends before the cursor counts, since it may have been truncated after a crash.
    """
    if _identity(path) != cursor.identity:
        return False
    if not cursor.last_header or path.stat().st_size < cursor.offset:
        return True
    with path.open("rb") as file:
        file.seek(cursor.offset - HEADER.unpack(cursor.last_header)[3])
        return file.read(events.FLAGS_OFFSET) == cursor.last_header[: events.FLAGS_OFFSET]


def _headers(file: IO[bytes], offset: int) -> Iterator[bytes]:
    """Yield the header of each complete event, with the file at its body."""
    file_size = file.seek(0, os.SEEK_END)
    file.seek(offset)
    while len(header := file.read(HEADER.size)) == HEADER.size:
        size = HEADER.unpack(header)[3]
        offset += size
        if size < HEADER.size or offset > file_size:
            return
        yield header
        file.seek(offset)


async def watch_schema_changes(
    settings: MariaDbSettings,
    clock: Clock,
    sink: Sink,
    report: Callable[[str], Awaitable[None]],
    record: Callable[[Sequence[SchemaChange]], Awaitable[None]],
) -> None:
    """Run until cancelled. The cursor is saved only after `report` and `record` have succeeded."""
    path = settings.layout.notes / NOTE_NAME
    saved = await asyncio.to_thread(_read_cursor, path)
    scanner = LogScanner(settings.layout.data, settings.dialect.engine, saved)
    save_at_s, failure, failed = clock.now_s(), "", FailedChanges(settings)
    was_primary = scanner.cursor.is_primary
    while True:
        try:
            if not scanner.unrecorded:  # While the store is away, the rest waits in the log.
                await asyncio.to_thread(scanner.scan, clock.now_s())
                is_primary, logged = scanner.cursor.is_primary, scanner.logged_changes
                # A schema change that fails is not logged, but may have had an effect.
                if await failed.have_grown(clock.now_s(), logged, is_primary=is_primary):
                    scanner.unrecorded.insert(0, _FAILURE)
            # At a takeover, `record` reports what the former primary has left uncompared.
            if scanner.unrecorded or (scanner.cursor.is_primary and not was_primary):
                await record(scanner.unrecorded)
                scanner.unrecorded.clear()
                save_at_s = clock.now_s()
            was_primary = scanner.cursor.is_primary
            for table in sorted(scanner.unreported):
                if await _may_have_rows(settings, table):
                    await report(f"a column with a non-deterministic default was added to {table}")
                scanner.unreported.remove(table)
                save_at_s = clock.now_s()
            is_savable = scanner.cursor.file and scanner.cursor != saved and not scanner.inherited
            if is_savable and clock.now_s() >= save_at_s:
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
    """Return False only if the table is certainly empty. A missing one may have been renamed."""

    def query(sql: Connection) -> bool:
        with held_table(sql, table.quoted) as is_table:
            return not is_table or bool(rows(sql, f"SELECT 1 FROM {table.quoted} LIMIT 1"))

    try:
        return await run_as_maintenance(settings, query)
    except PrimacyError:
        return True
