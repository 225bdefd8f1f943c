"""Names, headers and sync marks of log segment files. See `docs/contributors/formats/log.md`.

A segment is created under a temporary name and renamed, so its header is always complete.

A *sync mark* is a small entry between the records, which says how far the file had been synced when
it was written. Damage before that offset cannot be a write that a crash has torn. Each mark repeats
the random *salt* from the file's header, so that a record's payload cannot pass for one.

A header has the `Point` (epoch, index and chain hash) of the last record before the file, and the
*GTID list*, which says which node wrote which of the earlier records.
"""

import os
import secrets
import struct
import zlib
from pathlib import Path
from typing import NamedTuple

from primacy.errors import Corrupt, Rejected
from primacy.model import Epoch
from primacy.replication.gtid import GtidSet
from primacy.replication.log.record import (
    HEADER_BYTES,
    Kind,
    Point,
    encode_local,
    header_at,
    is_sound,
    length_at,
)
from primacy.runtime.files import replace_file

MAGIC = b"PRMYLOG1"
VERSION = 1

HEAD_BYTES_MAX = 8 << 20
"""The size limit of a file header, including its GTID list."""

_PREFIX = struct.Struct("<8sI")  # Magic, version.
# The prefix and its checksum, the file's number, the epoch, index and chain hash of the preceding
# record, the salt, and the length of the GTID list.
_HEAD = struct.Struct("<8sIIQQQQQI")
_HEAD_BYTES = _HEAD.size + 4  # With the header's own checksum.
_MARK = struct.Struct("<IIQQ")  # Length, checksum, salt, durable offset.
MARK_BYTES = _MARK.size


class Head(NamedTuple):
    """A segment file's header, which summarizes the log before that file."""

    number: int
    before: Point
    gtids: GtidSet
    salt: int
    first_offset: int
    """The offset of the first record after the header."""


def file_path(directory: Path, number: int) -> Path:
    return directory / f"log-{number:012d}.bin"


def file_numbers(directory: Path) -> list[int]:
    """The sorted numbers of the segment files. Other files are ignored."""
    names = (path.stem.removeprefix("log-") for path in directory.glob("log-*.bin"))
    return sorted(int(name) for name in names if len(name) == 12 and name.isdigit())


def create_file(directory: Path, number: int, *, before: Point, gtids: GtidSet) -> Head:
    """Create a segment file. A crash leaves either a `.new` file or the complete one."""
    salt = secrets.randbits(64)
    listed = encode_local(Kind.GTID_LIST, str(gtids).encode(), at=before)
    prefix_crc = zlib.crc32(_PREFIX.pack(MAGIC, VERSION))
    place = (before.epoch, before.index, before.chain)
    fixed = _HEAD.pack(MAGIC, VERSION, prefix_crc, number, *place, salt, len(listed))
    fixed += zlib.crc32(fixed).to_bytes(4, "little")
    path = file_path(directory, number)
    try:
        replace_file(path, [fixed, listed])
    except OSError:
        path.with_name(path.name + ".new").unlink(missing_ok=True)
        raise
    return Head(number, before, gtids, salt, len(fixed) + len(listed))


def read_head(path: Path, number: int) -> Head:
    """Read a file's header. Raises `Corrupt` if damaged, or `Rejected` for a newer version."""
    with path.open("rb") as file:
        fixed = file.read(_HEAD_BYTES)
        stored, epoch, index, chain, salt, length = _fixed_part(path, fixed)
        if stored != number:
            raise corrupt(path, _PREFIX.size + 4, f"the header has the file number {stored}")
        if length > HEAD_BYTES_MAX:
            raise corrupt(path, _HEAD.size - 4, f"the header declares {length} bytes")
        listed = file.read(length)
    if length_at(listed, 0) != length or not is_sound(listed, 0, length):
        raise corrupt(path, _HEAD_BYTES, "the GTID list in its header is damaged")
    header = header_at(listed)
    before = Point(Epoch(epoch), index, chain)
    if header.kind is not Kind.GTID_LIST or header.point != before:
        raise corrupt(path, _HEAD_BYTES, "the GTID list in its header belongs to another file")
    gtids = GtidSet.parse(listed[HEADER_BYTES:].decode())
    return Head(number, before, gtids, salt, _HEAD_BYTES + length)


def _fixed_part(path: Path, fixed: bytes) -> tuple[int, int, int, int, int, int]:
    """Verify a header, and return its file number, epoch, index, chain, salt and list length."""
    if len(fixed) < _HEAD_BYTES:
        raise corrupt(path, 0, f"the file has {len(fixed)} bytes, which is less than its header")
    magic, version, prefix_crc, number, epoch, index, chain, salt, length = _HEAD.unpack_from(fixed)
    if magic != MAGIC or prefix_crc != zlib.crc32(fixed[: _PREFIX.size]):
        raise corrupt(path, 0, "the header is damaged, or this is not a primacy log")
    if version != VERSION:
        raise Rejected(
            f"{path} has version {version} of the log's format, this primacy reads {VERSION}",
            hint="Nothing was changed. Run the release that wrote it, or a newer one.",
        )
    if int.from_bytes(fixed[_HEAD.size :], "little") != zlib.crc32(fixed[: _HEAD.size]):
        raise corrupt(path, 0, "the header is damaged")
    return number, epoch, index, chain, salt, length


# Sync marks


def encode_mark(salt: int, durable_offset: int) -> bytes:
    """Encode a mark stating that the file was already synced up to `durable_offset`.

    Marks are local to the file and are never replicated.
    """
    rest = struct.pack("<QQ", salt, durable_offset)
    return struct.pack("<II", MARK_BYTES, zlib.crc32(rest, MARK_BYTES)) + rest


def mark_at(
    data: bytes | memoryview, offset: int, salt: int, *, file_offset: int = 0
) -> int | None:
    """Return the durable offset in the mark at `offset`, or None if there is no valid mark.

    `file_offset` is where `data` begins in its file.
    """
    if offset < 0 or len(data) - offset < MARK_BYTES:
        return None
    length, checksum, stored_salt, durable_offset = _MARK.unpack_from(data, offset)
    if length != MARK_BYTES or stored_salt != salt or durable_offset > file_offset + offset:
        return None
    if zlib.crc32(memoryview(data)[offset + 8 : offset + MARK_BYTES], MARK_BYTES) != checksum:
        return None
    found: int = durable_offset
    return found


def mark_at_end(path: Path, head: Head, size_bytes: int) -> int | None:
    """Return the durable offset in the file's final mark, or None if it does not end with one."""
    begin = max(size_bytes - MARK_BYTES, 0)
    with path.open("rb") as file:
        file.seek(begin)
        data = file.read(MARK_BYTES)
    return mark_at(data, 0, head.salt, file_offset=begin)


def durable_by_marks(data: bytes, offset: int, salt: int) -> int:
    """Return the highest durable offset in any valid mark from `offset` on, or 0.

    Marks are found by their salt, since record boundaries are unknown after damage.
    """
    wanted = salt.to_bytes(8, "little")
    furthest = 0
    while (salt_offset := data.find(wanted, offset)) >= 0:
        # In a mark, the salt follows 8 bytes of length and checksum.
        furthest = max(furthest, mark_at(data, salt_offset - 8, salt) or 0)
        offset = salt_offset + 1
    return furthest


def corrupt(path: Path, offset: int, what: str) -> Corrupt:
    return Corrupt(
        f"{path}, offset {offset}: {what}",
        hint="Nothing was changed. Keep a copy of the directory, and clone this node again.",
    )


def write_at(fd: int, data: bytes, offset: int) -> None:
    """Write all of `data`, continuing after short writes."""
    view = memoryview(data)
    while view:
        count = os.pwrite(fd, view, offset)
        offset += count
        view = view[count:]
