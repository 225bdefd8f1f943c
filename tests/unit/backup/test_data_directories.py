"""A replay loses the DATA DIRECTORY of a table, and changes nothing else."""

import io
import struct
import zlib

import pytest

from primacy.engines.mariadb.backup.directories import copy_transaction
from primacy.engines.mariadb.binlog import events
from primacy.engines.mariadb.binlog.frames import Frame

WITH_CHECKSUMS = b"\1...."
NO_BACKSLASH_ESCAPES, SJIS = 1 << 20, 13


def event(kind, body):
    data = events.HEADER.pack(0, kind, 1, events.HEADER.size + len(body) + 4, 0, 0) + body
    return data + struct.pack("<I", zlib.crc32(data))


def transaction(first, text, *, kind=events.QUERY, mode=0, collation=45):
    status = struct.pack("<BIBQ5sB3H", 0, 0, 1, mode, b"\6\3std", 4, collation, 0, 0)
    body = struct.pack("<8xB2xH", 3, len(status)) + status + b"app\0" + text
    return event(first, bytes(12) + b"\x20" + bytes(6)) + event(kind, body)


def copied(logged):
    frame, out = Frame(1, 0.0, len(logged), io.BytesIO(logged)), io.BytesIO()
    copy_transaction(frame.read(31), frame, WITH_CHECKSUMS, out)
    return out.getvalue()


@pytest.mark.parametrize("first", [events.MARIADB_GTID, events.MYSQL_GTID])
@pytest.mark.parametrize(
    ("form", "session"),
    [
        (b"CREATE TABLE t (a int) ENGINE = InnoDB, %s, COMMENT 'DATA DIRECTORY \"x\"'", {}),
        (b"ALTER TABLE t /*!50100 ADD PARTITION (PARTITION p %s, PARTITION q) */", {}),
        (b"SET STATEMENT lock_wait_timeout = 1 FOR CREATE TABLE t (a int) %s", {}),
        (b"CREATE TABLE t (a int COMMENT '\\') %s", {"mode": NO_BACKSLASH_ESCAPES}),
        ("CREATE TABLE t (a int COMMENT '表') %s".encode("sjis"), {"collation": SJIS}),
    ],
)
def test_clause_is_replaced(first, form, session):
    clause = b"data /* c */ directory = '/srv/it''s'"
    expected = transaction(first, form % b"MIN_ROWS 0".ljust(len(clause)), **session)
    assert copied(transaction(first, form % clause, **session)) == expected


def test_compressed_statement_is_unpacked():
    text = b"CREATE TABLE t (a int) MIN_ROWS 5 DATA DIRECTORY '/x'"
    packed = bytes([0x81, len(text)]) + zlib.compress(text)
    logged = transaction(events.MARIADB_GTID, packed, kind=events.COMPRESSED_QUERY)
    plain = b"CREATE TABLE t (a int) MIN_ROWS 5 MAX_ROWS 0".ljust(len(text))
    assert copied(logged) == transaction(events.MARIADB_GTID, plain)


@pytest.mark.parametrize(
    "text",
    [
        b"CREATE PROCEDURE p() CREATE TABLE t (a int) DATA DIRECTORY '/x'",
        b"CREATE TABLE t (directory int, INDEX directory (directory))",
    ],
)
def test_other_statements_stay_as_they_are(text):
    logged = transaction(events.MARIADB_GTID, text)
    assert copied(logged) == logged
