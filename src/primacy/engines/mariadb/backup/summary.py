"""Describes the transactions in an archived binary log.

`transactions` serves `primacy backup find` and the list of what a restore would discard. It gives a
statement's SQL if the log has it, and otherwise a line such as `UPDATE orders (database shop)`.
Passwords are hidden, and primacy's own writes are left out. `has_only_heartbeats` tells the
archiver that a chunk has no write of an application.

The input consists of *frames* (`frames.py`), each with the events of one transaction. A frame with
sequence 0 holds the format description event instead, which says whether events end in a checksum.

In table map and row events, the first six bytes are the table's id. In a table map, the names of
the database and the table begin at byte 8, each with a length byte before it and a zero after it.
"""

import re
import zlib
from collections.abc import Iterator
from dataclasses import replace
from itertools import starmap
from types import SimpleNamespace
from typing import IO, cast

import zstandard

from primacy.engines.archiving import Chunk, LoggedTransaction
from primacy.engines.mariadb.backup.frames import Frame, read_frames
from primacy.engines.mariadb.binlog import events
from primacy.engines.mariadb.tables import BEAT
from primacy.model import Position

STATEMENTS_MAX = 1000
# Two field numbers in MySQL's compressed transaction, and the value that stands for zstd.
_ALGORITHM, _PLAIN_SIZE, _ZSTD = 2, 3, 0
_VERBS = {
    **dict.fromkeys((23, 30, 166, 169), "INSERT INTO"),
    **dict.fromkeys((24, 31, 39, 167, 170), "UPDATE"),
    **dict.fromkeys((25, 32, 168, 171), "DELETE FROM"),
}
"""The types of row events, in their plain, partial and compressed forms."""
_WITHOUT_CHANGES = (
    *(events.MARIADB_GTID, events.MYSQL_GTID, events.XID),
    *(events.MARIADB_ROWS_QUERY, events.MYSQL_ROWS_QUERY),
)
_OMITTED = re.compile(
    r"(BEGIN|COMMIT)$|XA (START|END)|(UPDATE|(INSERT|REPLACE) INTO|DELETE FROM) primacy\."
    r"|(CREATE|ALTER|DROP) TABLE (IF NOT EXISTS )?primacy\.(checks|repair)\b"
    r"|(DELETE|INSERT INTO) `.* JOIN primacy\.checks ON "
)
_NOT_UTF8 = re.compile("[\\udc80-\\udcff]")
"""The surrogates that stand for bytes which are not valid UTF-8."""
_PASSWORD = re.compile(r"(\bIDENTIFIED\s+(?:BY|VIA|WITH)|^SET\s+PASSWORD)\b.*", re.I | re.S)


def transactions(chunks: Iterator[Chunk]) -> Iterator[LoggedTransaction]:
    for chunk in chunks:
        position_before, checksum_bytes = chunk.after, 0
        previous = position_before
        for frame in read_frames(chunk.data, chunk.last.sequence):
            if not frame.sequence:
                checksum_bytes = events.checksum_bytes(frame.read(frame.remaining))
                continue
            # A restore to `position_before` leaves this transaction out.
            # Transactions of other GTID domains share the sequence of the next one.
            if frame.sequence > previous.sequence:
                position_before, previous = (previous, Position(chunk.last.epoch, frame.sequence))
            distinct_statements: dict[str, None] = {}
            for text in _statements(frame, checksum_bytes):
                if len(distinct_statements) < STATEMENTS_MAX and not _OMITTED.match(text):
                    distinct_statements[text] = None
            if distinct_statements:
                yield LoggedTransaction(position_before, frame.time_s, tuple(distinct_statements))


def has_only_heartbeats(chunk: Chunk) -> bool:
    checksum_bytes = 0
    for frame in read_frames(chunk.data, chunk.last.sequence):
        if not frame.sequence:
            checksum_bytes = events.checksum_bytes(frame.read(frame.remaining))
        elif not all(starmap(_is_of_heartbeat, _events(frame, checksum_bytes))):
            return False
    return True


def _is_of_heartbeat(kind: int, body: bytes) -> bool:
    if kind == events.QUERY:
        return events.query_text(body) in (b"BEGIN", b"COMMIT", BEAT.encode())
    if kind == events.TABLE_MAP:
        return body[8:].startswith(b"\7primacy\0\11heartbeat\0")  # Each name follows its length.
    return kind in _VERBS or kind in _WITHOUT_CHANGES


def _statements(frame: Frame, checksum_bytes: int) -> Iterator[str]:
    """Yield SQL text where the log has it, and otherwise the tables that row events change."""
    tables = {}
    has_text = False
    for kind, body in _events(frame, checksum_bytes):
        if kind == events.QUERY:
            yield _readable(events.query_text(body))
        elif kind == events.LOAD_DATA:  # A query event with 13 more bytes of fixed fields.
            yield _readable(events.query_text(body[:13] + body[26:]))
        elif kind in (events.MYSQL_ROWS_QUERY, events.MARIADB_ROWS_QUERY):
            has_text = True
            yield _readable(body[1:] if kind == events.MYSQL_ROWS_QUERY else body)
        elif kind == events.COMPRESSED_QUERY:
            text = events.query_text(body)
            # Skip the length of the plain text, whose own size is in the first byte.
            text = text[1 + (text[0] & 7) :]
            yield _readable(zlib.decompressobj().decompress(text, events.QUERY_BYTES_MAX))
        elif kind == events.TABLE_MAP:
            schema, table, _ = body[8:].split(b"\0", 2)
            tables[body[:6]] = _readable(schema[1:]), _readable(table[1:])
        elif kind in _VERBS and not has_text and body[:6] in tables:
            database, name = tables[body[:6]]
            if database != "primacy":
                yield f"{_VERBS[kind]} {name} (database {database})"


def _events(frame: Frame, checksum_bytes: int) -> Iterator[tuple[int, bytes]]:
    """Yield the type and body of each event. A long body is cut off.

    `frame.copy(None, size)` skips that many bytes.
    """
    while frame.remaining:
        _, kind, _, size, _, _ = events.HEADER.unpack(frame.read(events.HEADER.size))
        size -= events.HEADER.size
        if kind == events.COMPRESSED_TRANSACTION:
            payload = Frame(frame.sequence, frame.time_s, size - checksum_bytes, frame.stream)
            yield from _events(_decompressed(payload), checksum_bytes=0)
            # `payload` has read from the same stream. Account for that, and skip what it has left.
            frame.remaining -= size - checksum_bytes - payload.remaining
            frame.copy(None, payload.remaining + checksum_bytes)
            continue
        body = frame.read(min(size - checksum_bytes, events.QUERY_BYTES_MAX))
        frame.copy(None, size - len(body))
        yield kind, body


def _decompressed(payload: Frame) -> Frame:
    """Return the events that MySQL has compressed into one. Numbered fields precede them."""
    fields = {}
    while number := _packed_integer(payload):
        _packed_integer(payload)  # The size of the value.
        fields[number] = _packed_integer(payload)
    if fields.get(_ALGORITHM) != _ZSTD:
        return payload
    source = SimpleNamespace(read=lambda size: payload.read(min(size, payload.remaining)))
    plain = zstandard.ZstdDecompressor().stream_reader(cast(IO[bytes], source))
    return replace(payload, remaining=fields[_PLAIN_SIZE], stream=plain)


def _packed_integer(frame: Frame) -> int:
    """Read a length-encoded integer, whose first byte is its value or stands for its size."""
    first = frame.read(1)[0]
    size = {252: 2, 253: 3, 254: 8}.get(first)
    return int.from_bytes(frame.read(size), "little") if size else first


def _readable(statement: bytes) -> str:
    """Hide passwords, undo the rewriting of DROP TABLE, and read other bytes as latin1."""
    text = statement.decode(errors="surrogateescape")
    text = _NOT_UTF8.sub(lambda it: bytes([ord(it[0]) & 0xFF]).decode("cp1252", "replace"), text)
    if (plain := text.removesuffix(" /* generated by server */")) != text:
        text = re.sub(r"`(\w+)`", r"\1", plain)
    return _PASSWORD.sub(r"\1 ...", text)
