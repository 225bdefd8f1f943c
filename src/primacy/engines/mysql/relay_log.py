"""Closes the relay log of a stopped MySQL server, so that its next start keeps all of it.

A starting server cuts its relay log at the first thing that it takes for malformed, such as the
second use of an XA name, and removes last files in which it recognises no end of a transaction. It
looks no further back than the last file with a rotation event of the source. So the agent removes
what is really incomplete, and then appends a file with nothing but such an event.

All functions block.

An event is *torn* if a crash has left it short or with wrong contents.
"""

import os
import struct
import uuid
from contextlib import suppress
from dataclasses import dataclass
from io import BytesIO
from pathlib import Path

from primacy.engines.mariadb.binlog import events
from primacy.engines.mariadb.binlog.events import HEADER, MAGIC
from primacy.engines.mariadb.binlog.files import log_number, relay_logs
from primacy.engines.mariadb.settings import Layout
from primacy.engines.mysql.gtids import GtidNotes, parse_set
from primacy.engines.programs import Owner
from primacy.runtime.files import replace_file

_ROTATION = struct.pack("<Q", len(MAGIC)) + b"binlog.000001"
_RELAY_LOG_EVENT = 0x40
"""With this flag, the applier ignores the position that a rotation names."""
_OTHER_SERVER_ID = 1
"""No node has this ID, so the event counts as the source's."""
# In an untagged GTID event, one or two commit times of seven bytes begin here. The top bit of the
# first says that a second follows. Then comes the transaction's size, as a length-encoded integer.
_COMMIT_TIME_OFFSET = 42
_HAS_ORIGINAL_TIME = 0x80
_PACKED_BYTES = {252: 2, 253: 3, 254: 8}
_UUID_FIELD, _NUMBER_FIELD, _TAG_FIELD, _SIZE_FIELD = 1, 2, 3, 8
"""The fields of a tagged GTID event."""


@dataclass(slots=True)
class _File:
    """What one file has before its first torn event.

    `end` is the offset at which the intact events end. `last_gtid` is the last GTID event, or
    empty. The *tail* is the file's part of the last transaction, and begins at the offset
    `tail_start`.
    """

    path: Path
    description: bytes = b""
    """Its first event."""
    end: int = 0
    last_gtid: bytes = b""
    previous_gtid: bytes = b""
    """The GTID event before the last one, if this file has it."""
    previous_bytes: int = 0
    """This file's part of the transaction before the last one."""
    tail_start: int = 0
    tail_bytes: int = 0
    """The events of its last transaction, which may have begun in an earlier file."""


def close_relay_log(layout: Layout, owner: Owner) -> None:
    """Record the last complete transaction, and keep the server from cutting the log before it.

    1. Read the files from the newest back to the one in which the last transaction begins.
    2. That transaction is complete if its events add up to the size that its GTID event states.
    3. Note the last complete GTID, so that a later seal can tell if the server has lost it.
    4. Cut off torn events, and the last transaction if it is incomplete.
    5. Append the closing file, and list it in the index.
    """
    index = layout.data / "relay.index"
    listed = _listed_files(index)
    tail: list[_File] = []
    for path in reversed(listed):
        tail.insert(0, _scan(path))
        if tail[0].last_gtid:
            break
    else:
        return
    first = tail[0]
    # `decode_gtid` returns the GTID and the transaction's size.
    is_complete = sum(each.tail_bytes for each in tail) >= decode_gtid(first.last_gtid)[1]
    last_complete = first.last_gtid if is_complete else _gtid_before(first, listed[: -len(tail)])
    if last_complete:
        relayed = parse_set(GtidNotes.load(layout).relayed)
        GtidNotes.update(layout, relayed=str(relayed | parse_set(decode_gtid(last_complete)[0])))
    rotation = events.new_event(
        events.ROTATE, _ROTATION, first.description, _OTHER_SERVER_ID, _RELAY_LOG_EVENT
    )
    closing = [MAGIC, first.description, rotation]
    for file in reversed(tail):  # No file is removed, because the applier may have reached it.
        if not file.description:
            replace_file(file.path, closing, owner=owner)
        elif is_complete or not file.tail_bytes:
            _truncate(file.path, file.end)
        else:
            _truncate(file.path, file.tail_start)
    last = layout.data / f"relay.{log_number(relay_logs(layout.data)[-1]) + 1:06}"
    replace_file(last, closing, owner=owner)
    replace_file(index, (f"./{each.name}\n".encode() for each in [*listed, last]), owner=owner)


def _gtid_before(file: _File, earlier_paths: list[Path]) -> bytes:
    """Return the GTID event that precedes the file's last one, if its transaction is complete."""
    gtid, size_bytes = file.previous_gtid, file.previous_bytes
    for path in reversed(earlier_paths):
        if gtid:
            break
        earlier = _scan(path)
        gtid, size_bytes = earlier.last_gtid, size_bytes + earlier.tail_bytes
    return gtid if gtid and size_bytes >= decode_gtid(gtid)[1] else b""


def _listed_files(index: Path) -> list[Path]:
    """Return the files in the index, or in its copy if a crash came while it was being replaced."""
    for candidate in (index, index.with_name("relay.index_crash_safe")):
        with suppress(FileNotFoundError):
            lines = os.fsdecode(candidate.read_bytes()).splitlines()
            return [index.with_name(Path(line).name) for line in lines if line]
    return []


def _scan(path: Path) -> _File:
    """Read a file up to its first torn event, and note where its last transaction begins."""
    file = _File(path)
    with suppress(FileNotFoundError), path.open("rb") as stream:
        for event, content in events.intact_events(stream):
            file.end = event.end
            if event.kind in events.FRAMING:
                file.description = file.description or content
                continue
            if event.kind in events.GTIDS:
                file.previous_gtid, file.previous_bytes = file.last_gtid, file.tail_bytes
                file.last_gtid, file.tail_bytes = content, 0
            if not file.tail_bytes:
                file.tail_start = event.start
            file.tail_bytes += len(content)
    return file


def _truncate(path: Path, size: int) -> None:
    with os.fdopen(os.open(path, os.O_RDWR | os.O_NOFOLLOW), "r+b") as file:
        file.truncate(size)
        os.fsync(file.fileno())


def decode_gtid(event: bytes) -> tuple[str, int]:
    """Return the GTID of a GTID event, and the size of its transaction including that event."""
    body = event[HEADER.size :]
    if HEADER.unpack_from(event)[1] == events.MYSQL_TAGGED_GTID:
        return _decode_tagged(BytesIO(body))
    source, number = struct.unpack_from("<x16sq", body)
    at = _COMMIT_TIME_OFFSET + (14 if body[_COMMIT_TIME_OFFSET + 6] & _HAS_ORIGINAL_TIME else 7)
    width = _PACKED_BYTES.get(body[at], 0)
    size = int.from_bytes(body[at + 1 : at + 1 + width], "little") if width else body[at]
    return f"{uuid.UUID(bytes=source)}:{number}", size


def _decode_tagged(body: BytesIO) -> tuple[str, int]:
    """Decode a tagged GTID event: three integers, and then fields that begin with their number."""
    for _ in range(3):
        _read_integer(body)
    source, number, tag = b"", 0, ""
    while (field := _read_integer(body)) != _SIZE_FIELD:
        if field == _UUID_FIELD:
            source = bytes(_read_integer(body) for _ in range(16))
        elif field == _NUMBER_FIELD:
            number = _read_integer(body) >> 1  # The lowest bit is the sign.
        elif field == _TAG_FIELD:
            tag = body.read(_read_integer(body)).decode()
        else:
            _read_integer(body)
    name = ":".join(filter(None, (str(uuid.UUID(bytes=source)), tag, str(number))))
    return name, _read_integer(body)


def _read_integer(body: BytesIO) -> int:
    """Read a variable-length integer. Each trailing one of its first byte adds a further byte."""
    (first,) = body.read(1)
    further = (first ^ (first + 1)).bit_length() - 1
    rest = int.from_bytes(body.read(further), "little")
    return rest if further == 8 else (rest << 8 | first) >> (further + 1)
