"""Compressed events of a binary log are described like plain ones."""

import io
import struct
import zlib
from compression import zstd

import pytest

from primacy.engines.mariadb.backup import summary
from primacy.engines.mariadb.binlog import events
from primacy.engines.mariadb.binlog.frames import Frame


def event(kind, body, checksum=b""):
    size = events.HEADER.size + len(body) + len(checksum)
    return events.HEADER.pack(0, kind, 1, size, 0, 0) + body + checksum


def statements(data):
    frame = Frame(1, 0.0, len(data), io.BytesIO(data))
    return list(summary._statements(frame, 4))  # noqa: SLF001 - a chunk would need an archive.


@pytest.mark.parametrize("padding", [0, 300_000])
def test_compressed_transaction_of_mysql_lists_its_statements(padding):
    plain = event(30, bytes(8 + padding)) + event(events.QUERY, bytes(14) + b"DELETE FROM big")
    packed = zstd.compress(plain)
    fields = struct.pack("<3B3BQ3BQB", 2, 1, 0, 3, 9, 254, len(plain), 1, 9, 254, len(packed), 0)
    data = event(events.COMPRESSED_TRANSACTION, fields + packed, b"CRC!")
    data += event(events.QUERY, bytes(14) + b"DROP TABLE t", b"CRC!")
    assert statements(data) == ["DELETE FROM big", "DROP TABLE t"]


def test_compressed_statement_of_mariadb_is_shown():
    body = bytes(14) + b"\x81\x0c" + zlib.compress(b"DROP TABLE t")
    assert statements(event(events.COMPRESSED_QUERY, body, b"CRC!")) == ["DROP TABLE t"]


@pytest.mark.parametrize("encoding", ["utf-8", "cp1252"])
def test_statement_of_a_latin1_client_can_be_found(encoding):
    body = bytes(14) + "DROP TABLE café_€".encode(encoding)
    assert statements(event(events.QUERY, body, b"CRC!")) == ["DROP TABLE café_€"]
