"""Receives a base backup through the replication protocol.

pg_basebackup cannot leave the WAL out without also waiting for the user's `archive_command`, and
its pipe would copy all data twice more.
"""

import select
from collections.abc import Iterator

import psycopg
from psycopg.pq import ExecStatus
from psycopg.pq.abc import PGconn, PGresult

from primacy.engines.postgresql.timelines import parse_lsn
from primacy.errors import Rejected

_DATA = ord("d")
"""The first byte of a message that carries a part of the tar file."""


class BaseStream:
    """One BASE_BACKUP command. Call `start`, `data` and `end` in this order."""

    def __init__(self, connection: PGconn) -> None:
        self._connection = connection
        self._readable = select.poll()
        self._readable.register(connection.socket, select.POLLIN)

    def start(self, *, with_wal: bool) -> int:
        """Send the command, and return the LSN at which recovery from this backup begins."""
        options = f"LABEL 'primacy', CHECKPOINT 'fast', WAIT false, WAL {with_wal}".encode()
        self._connection.send_query(b"BASE_BACKUP (%b)" % options)
        while self._connection.flush():
            pass
        start = self._lsn()
        # The second result has a row for each tablespace, including the data directory itself.
        if self._result().ntuples > 1:
            raise Rejected(
                "the server has tablespaces, which cannot be backed up",
                hint="Move their tables to pg_default, and drop them.",
            )
        self._result()  # The start of the COPY stream.
        return start

    def data(self) -> Iterator[memoryview]:
        """Yield the data directory as a tar file."""
        while True:
            # The call does not block. It returns 0 if no message is ready, and -1 at the end.
            count, message = self._connection.get_copy_data(1)
            if count < 0:
                return
            if count == 0:
                self._receive()
            elif message[0] == _DATA:
                yield message[1:]

    def end(self) -> int:
        """Return the LSN at which the backup is consistent. Raises if a page checksum was wrong."""
        end = self._lsn()
        self._result()
        while self._next_result() is not None:
            pass
        return end

    def _lsn(self) -> int:
        """Return the LSN in the next result that has rows."""
        while (result := self._result()).status != ExecStatus.TUPLES_OK:
            pass
        return parse_lsn((result.get_value(0, 0) or b"").decode())

    def _result(self) -> PGresult:
        if (result := self._next_result()) is None:
            raise psycopg.OperationalError("the base backup ended early")
        return result

    def _next_result(self) -> PGresult | None:
        while self._connection.is_busy():
            self._receive()
        result = self._connection.get_result()
        if result is not None and result.status == ExecStatus.FATAL_ERROR:
            raise psycopg.OperationalError(result.error_message.decode(errors="replace"))
        return result

    def _receive(self) -> None:
        self._readable.poll()
        self._connection.consume_input()
