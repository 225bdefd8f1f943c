"""Reads a site's binary log through the replication protocol.

The detection and repair of conflicts need the row events of this site and of its peers, whose files
are on other hosts. `Server` therefore asks for the log as a replica would, either from a GTID
position or from a `Place`, and stops at its end. It keeps table maps, row events and each
transaction's first statement. A domain is left out by asking for it from the sequence `NEVER`.
"""

import struct
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass
from hashlib import blake2b
from itertools import takewhile
from tempfile import SpooledTemporaryFile
from typing import IO, Any, NamedTuple

import pymysql
from pymysql.constants.COMMAND import COM_BINLOG_DUMP

from primacy.engines.archiving import LogPurged
from primacy.engines.mariadb.binlog import row_events
from primacy.engines.mariadb.binlog.events import (
    FORMAT_DESCRIPTION,
    HEADER,
    MAGIC,
    MARIADB_GTID,
    MARIADB_GTID_BODY,
    QUERIES,
    ROTATE,
    TABLE_MAP,
    checksum_bytes,
)
from primacy.engines.mariadb.binlog.row_events import RowEvent, RowWriter, Table
from primacy.engines.mariadb.binlog.statements import LoggedStatement, logged_statement
from primacy.engines.mariadb.connection import Connection, rows, value
from primacy.engines.mariadb.errors import LOG_REFUSED, code_of
from primacy.engines.mariadb.gtid import DOMAIN, NEVER, Gtid
from primacy.engines.mariadb.sites.catalog import positions
from primacy.engines.mariadb.sites.identity import position_text
from primacy.runtime.temporary import large_files_directory

IN_MEMORY_BYTES_MAX = 4 << 20
"""A larger transaction is buffered in a temporary file."""

_FIRST_OFFSET = len(MAGIC)
_STOP_AT_END = 1
"""A flag of COM_BINLOG_DUMP: do not wait for further events."""
_ROWS = {row_events.WRITE, row_events.UPDATE, row_events.DELETE, *row_events.COMPRESSED}
_BUFFERED = struct.Struct("<BI")
"""The type and the size that precede each event's body in a transaction's buffer."""


class Place(NamedTuple):
    file: str = ""
    offset: int = _FIRST_OFFSET


@dataclass(slots=True)
class Transaction:
    """The row events of one transaction, readable only until the next is taken from its stream."""

    gtid: Gtid
    place: Place
    buffer: IO[bytes]
    statement: LoggedStatement | None = None

    def events(self) -> Iterator[RowEvent]:
        """Yield the events that have whole rows."""
        return filter(None, self._parsed())

    @property
    def has_whole_rows(self) -> bool:
        """Whether it has row events, and all of them have every column."""
        return {each is not None for each in self._parsed()} == {True}

    def digest(self) -> bytes:
        digest = blake2b()
        for event in self.events():
            digest.update(event.images)
        return digest.digest()

    def _parsed(self) -> Iterator[RowEvent | None]:
        tables = {}
        self.buffer.seek(0)
        while header := self.buffer.read(_BUFFERED.size):
            kind, size = _BUFFERED.unpack(header)
            body = self.buffer.read(size)
            # Both kinds of event begin with the table's ID, in six bytes.
            if kind == TABLE_MAP:
                tables[body[:6]] = Table.parse(body)
            elif body[:6] in tables:
                yield RowEvent.parse(tables[body[:6]], kind, body)


@dataclass(frozen=True, slots=True)
class Server:
    """A connection to a site's server, and a way to open more. Streams raise `LogPurged`."""

    sql: Connection
    connect: Callable[[], AbstractContextManager[Connection]]

    def log_after(self, position: Mapping[int, int]) -> Iterator[Transaction]:
        state = position_text({**position, DOMAIN: NEVER})
        return _transactions(self._events(Place(), state))

    def log_of(self, domain: int, after: int) -> Iterator[Transaction]:
        """Yield the transactions of one domain that follow the sequence `after`."""
        position = dict.fromkeys(positions(self.sql), NEVER) | {domain: after}
        return (each for each in self.log_after(position) if each.gtid.domain == domain)

    def log_from(self, place: Place) -> Iterator[Transaction]:
        oldest = Place(str(value(self.sql, "SHOW BINARY LOGS")))
        return _transactions(self._events(max(place, oldest)))

    def log_end(self) -> Place:
        (status,) = rows(self.sql, "SHOW MASTER STATUS")
        return Place(str(status["File"]), int(str(status["Position"])))

    def files_newest_first(self) -> Iterator[Iterator[Transaction]]:
        """Yield the transactions of each log file. Within a file the oldest comes first."""

        def read(file: str) -> Iterator[Transaction]:
            return takewhile(lambda each: each.place.file == file, self.log_from(Place(file)))

        return (read(str(it["Log_name"])) for it in reversed(rows(self.sql, "SHOW BINARY LOGS")))

    def writer(self, session: Connection) -> RowWriter:
        """Return a writer of row events for `session`, in the format of the present log file."""
        events = self._events(Place(self.log_end().file))
        # Byte 4 of an event is its type.
        return RowWriter(session, next(it for it in events if it[4] == FORMAT_DESCRIPTION))

    def _events(self, place: Place, state: str | None = None) -> Iterator[bytes]:
        """Yield the raw events from `place`, or from the GTID position `state` if there is one."""
        with self.connect() as sql:
            rows(
                sql,
                "SET @master_binlog_checksum = 'NONE', @mariadb_slave_capability = 4,"
                " @slave_gtid_ignore_duplicates = 1, @slave_connect_state = %s,"
                " net_write_timeout = 3600",
                state,
            )
            driver: Any = sql  # PyMySQL has no public way to send this command.
            request = struct.pack("<IHI", place.offset, _STOP_AT_END, 0) + place.file.encode()
            driver._execute_command(COM_BINLOG_DUMP, request)  # noqa: SLF001 - see above.
            try:
                while not (packet := driver._read_packet()).is_eof_packet():  # noqa: SLF001 - see above.
                    yield packet.get_all_data()[1:]
            except pymysql.MySQLError as error:
                if code_of(error) in LOG_REFUSED and "purged" in error.args[1]:
                    raise LogPurged(error.args[1], hint="Run `primacy link verify`.") from error
                raise


def _transactions(events: Iterator[bytes]) -> Iterator[Transaction]:
    """Group raw events into transactions. All of them share one buffer, which is reused."""
    file = ""
    checksum_size = 0
    current = None
    with SpooledTemporaryFile(IN_MEMORY_BYTES_MAX, dir=str(large_files_directory())) as buffer:
        for event in events:
            _, kind, server_id, size, end, _ = HEADER.unpack_from(event)
            body = event[HEADER.size : len(event) - checksum_size]
            if kind == FORMAT_DESCRIPTION:
                checksum_size = checksum_bytes(event)
            elif kind == ROTATE:
                file = body[8:].decode()
            elif kind == MARIADB_GTID:
                if current:
                    yield current
                buffer.seek(0)
                buffer.truncate()
                sequence, domain = MARIADB_GTID_BODY.unpack_from(body)
                gtid = Gtid(domain, server_id, sequence)
                current = Transaction(gtid, Place(file, end - size), buffer)
            elif kind == TABLE_MAP or kind in _ROWS:
                buffer.write(_BUFFERED.pack(kind, len(body)) + body)
            elif kind in QUERIES and current and not current.statement:
                current.statement = logged_statement(kind, body, "mariadb")
        if current:
            yield current
