"""Encodes and decodes log records. See `docs/contributors/formats/log.md`. No I/O.

Each record includes a hash of all earlier ones, so two logs that share a `Point` are identical up
to it. Decoding damaged bytes raises `Corrupt`.

A record is a header and a payload. The header begins with the record's length, a CRC-32 of all that
follows it, and the *chain*, which is a hash of the previous record's chain and this record's
*body*: the rest of the header and the payload. The CRC starts from the length, and so covers that
too. The *source* names the primary that wrote the record.
"""

import struct
import zlib
from collections.abc import Iterator, Sequence
from enum import IntEnum
from hashlib import blake2b

import msgspec

from primacy.errors import Conflict, Corrupt, InvariantBroken, Rejected
from primacy.model import Epoch, NodeId, Position

VERSION = 1

RECORD_BYTES_MAX = 16 << 20
"""The size limit of a record, chosen so that it fits in a wire frame with its envelope."""

_BEFORE_BODY = struct.Struct("<II8s")  # Length, checksum, chain.
_BODY = struct.Struct("<BBHQ16sQqQ")  # Version, kind, flags, epoch, source, index, time, schema.
_HEADER = struct.Struct("<IIQBBHQ16sQqQ")  # Both of the above.
_PLAIN = struct.Struct("<II8sBBHQ16sQ")  # A header up to the index, the chain as bytes.
_LENGTH = struct.Struct("<I")
_CHECKED = struct.Struct("<II")  # The length and checksum, which precede the checked bytes.
_EMPTY_HASHER = blake2b(digest_size=8)
"""Copied for each record's chain hash, which is a third cheaper than creating a hasher."""
_CHAIN_AT = 8
_BODY_AT = _BEFORE_BODY.size
HEADER_BYTES = _HEADER.size


class Kind(IntEnum):
    """The type of a record. The numbers are stored on disk, so never change or reuse them."""

    ROWS = 1
    STATEMENT = 2
    DDL = 3
    EPOCH = 4
    """The first record of an epoch: a primary's first write. Its payload is an `EpochStart`."""
    MARKER = 5
    """Marks the position at which a change of the sync set takes effect. It has no data."""
    HEARTBEAT = 6
    CHECKPOINT = 7
    """The primary has run VACUUM, and replicas do the same. It changes no data."""
    GTID_LIST = 8
    """Appears only in a file's header. It has no index of its own and is not replicated."""
    PART = 9
    """A piece of a large transaction (`transactions.py`)."""


PART_PREFIX = struct.Struct("<II")
"""Begins the payload of a PART record: its number, from 0, and the number of parts."""

DATA = frozenset({Kind.ROWS, Kind.STATEMENT, Kind.DDL})
"""The records whose payload is a whole transaction."""


_KINDS = {int(kind): kind for kind in Kind}
_PLAIN_KINDS = frozenset(_KINDS) - {Kind.EPOCH, Kind.GTID_LIST}


class Point(msgspec.Struct, frozen=True, order=True):
    """A position in a specific history: a record's epoch, index and chain hash."""

    epoch: Epoch
    index: int
    chain: int

    @property
    def position(self) -> Position:
        """The epoch and index, by which the planner compares logs."""
        return Position(self.epoch, self.index)

    def __str__(self) -> str:
        return f"{self.epoch}/{self.index}#{self.chain:016x}"


ORIGIN_POINT = Point(Epoch(0), 0, 0)
"""The point before the first record."""


class Entry(msgspec.Struct, frozen=True):
    """A record to be appended on the primary. The log assigns its index and chain hash."""

    kind: Kind
    payload: bytes
    schema_hash: int
    commit_time_us: int
    """Microseconds since 1970, for display and lag reports. Safety does not depend on it."""


class EpochStart(msgspec.Struct, frozen=True):
    """The payload of an EPOCH record, as MessagePack. Fields are added with defaults only."""

    node: NodeId


class Header(msgspec.Struct, frozen=True, gc=False):
    """The fields that precede a record's payload."""

    length: int
    chain: int
    kind: Kind
    epoch: Epoch
    source: bytes
    index: int
    commit_time_us: int
    schema_hash: int

    @property
    def point(self) -> Point:
        return Point(self.epoch, self.index, self.chain)

    @property
    def payload_bytes(self) -> int:
        return self.length - HEADER_BYTES


def source_id(node: NodeId) -> bytes:
    """Encode a node name in 16 bytes: padded, or as a prefix and a hash if it is longer.

    The full name is in the EPOCH record and in each file's header.
    """
    name = node.encode()
    if len(name) <= 16:
        return name.ljust(16, b"\0")
    return name[:8] + blake2b(name, digest_size=8).digest()


def encode(
    entries: Sequence[Entry], *, after: Point, epoch: Epoch, source: bytes
) -> tuple[bytes, Point]:
    """Encode entries as the records that follow `after`, and return them with the new end.

    Raises `Rejected` if one is too large.
    """
    pieces: list[bytes] = []
    index = after.index
    chain = after.chain.to_bytes(8, "little")
    # This loop runs for every commit, so it avoids attribute lookups.
    pack = _BODY.pack
    pack_prefix = _CHECKED.pack
    crc32 = zlib.crc32
    new_hasher = _EMPTY_HASHER.copy
    for entry in entries:
        index += 1
        payload = entry.payload
        length = HEADER_BYTES + len(payload)
        if length > RECORD_BYTES_MAX:
            raise Rejected(
                f"a transaction of {length} bytes in the log exceeds the limit of "
                f"{RECORD_BYTES_MAX}",
                hint="Write less in one transaction.",
            )
        body = (
            pack(
                VERSION,
                entry.kind,
                0,  # Flags.
                epoch,
                source,
                index,
                entry.commit_time_us,
                entry.schema_hash,
            )
            + payload
        )
        hasher = new_hasher()
        hasher.update(chain)
        hasher.update(body)
        chain = hasher.digest()
        checked_bytes = chain + body
        pieces += (pack_prefix(length, crc32(checked_bytes, length)), checked_bytes)
    return b"".join(pieces), Point(epoch, index, int.from_bytes(chain, "little"))


def encode_local(kind: Kind, payload: bytes, *, at: Point) -> bytes:
    """Encode a record that belongs to one file. It carries the point `at` without advancing it."""
    # Such a record has no flags, source, commit time or schema hash.
    body = _BODY.pack(VERSION, kind, 0, at.epoch, bytes(16), at.index, 0, 0) + payload
    chain = at.chain.to_bytes(8, "little")
    length = HEADER_BYTES + len(payload)
    return _BEFORE_BODY.pack(length, zlib.crc32(chain + body, length), chain) + body


def length_at(data: bytes | memoryview, offset: int) -> int:
    """The unverified length of the record at `offset`, or 0 if fewer than four bytes remain."""
    if len(data) - offset < 4:
        return 0
    length: int = _LENGTH.unpack_from(data, offset)[0]
    return length


def header_at(data: bytes | memoryview, offset: int = 0) -> Header:
    """Parse a header, leaving the checksum to the caller. Raises `Rejected` for a newer format."""
    fields = _HEADER.unpack_from(data, offset)
    length, _, chain, version, kind, flags, epoch, source, index, commit_time_us, schema = fields
    record_kind = _KINDS.get(kind)
    if version != VERSION or flags or record_kind is None:
        raise _newer_format(index, version, kind, flags)
    return Header(length, chain, record_kind, epoch, source, index, commit_time_us, schema)


def is_sound(data: bytes | memoryview, offset: int, length: int) -> bool:
    """Whether the record at `offset` is complete and has a valid checksum."""
    if length < HEADER_BYTES or length > RECORD_BYTES_MAX or len(data) - offset < length:
        return False
    checksum: int = _LENGTH.unpack_from(data, offset + 4)[0]
    return zlib.crc32(memoryview(data)[offset + _CHAIN_AT : offset + length], length) == checksum


def decode(data: bytes) -> Iterator[tuple[Header, bytes]]:
    """Yield each record's header and payload. Raises `Corrupt` for an incomplete record.

    Checksums are skipped, because the log verified them when it received or read the records.
    """
    unpack = _HEADER.unpack_from
    kinds = _KINDS
    size = len(data)
    offset = 0
    while offset < size:
        if size - offset < HEADER_BYTES:
            raise _no_record(offset, size)
        length, _, chain, version, kind, flags, epoch, source, index, time_us, schema = unpack(
            data, offset
        )
        end = offset + length
        if not HEADER_BYTES <= length <= RECORD_BYTES_MAX or end > size:
            raise _no_record(offset, size)
        record_kind = kinds.get(kind)
        if version != VERSION or flags or record_kind is None:
            raise _newer_format(index, version, kind, flags)
        header = Header(length, chain, record_kind, epoch, source, index, time_us, schema)
        yield header, data[offset + HEADER_BYTES : end]
        offset = end


def _no_record(offset: int, size: int) -> Corrupt:
    return Corrupt(
        f"no complete record begins at byte {offset} of {size}",
        hint="Read it again; `primacy log verify` finds damage in a file.",
    )


def _newer_format(index: int, version: int, kind: int, flags: int) -> Rejected:
    return Rejected(
        f"record {index} has version {version}, kind {kind}, flags {flags:#x}: this primacy "
        f"reads version {VERSION}, kinds 1 to {max(_KINDS)}, no flags",
        hint="A newer primacy wrote it. Upgrade this node to the release of the newest one.",
    )


def follow(header: Header, data: bytes | memoryview, offset: int, *, after: Point) -> Point:
    """Return a verified record's point, or raise `Conflict` if it does not continue `after`."""
    if header.index != after.index + 1 or header.epoch < after.epoch:
        raise Conflict(
            f"record {header.epoch}/{header.index} does not follow {after.position}",
            hint="Request the records that follow this log's last record.",
        )
    is_start = header.kind is Kind.EPOCH
    if is_start != (header.epoch > after.epoch):
        raise Conflict(
            f"record {header.epoch}/{header.index} is {header.kind.name} and follows "
            f"{after.position}: an epoch begins with its EPOCH record, and has one",
            hint="The sender's log is invalid. Clone this node.",
        )
    body = memoryview(data)[offset + _BODY_AT : offset + header.length]
    hasher = blake2b(after.chain.to_bytes(8, "little"), digest_size=8)
    hasher.update(body)
    if int.from_bytes(hasher.digest(), "little") != header.chain:
        raise Conflict(
            f"record {header.epoch}/{header.index} belongs to another history: its chain does not "
            f"follow from {after}",
            hint="The logs have diverged. Rewind or clone the replica.",
        )
    return header.point


def plain_run(data: bytes, offset: int, *, after: Point, source: bytes) -> tuple[int, Point]:
    """Quickly verify the ordinary records from `source` that continue `after` in its epoch.

    Returns the offset and point reached before the first record that does not qualify.
    """
    unpack = _PLAIN.unpack_from
    crc32 = zlib.crc32
    size = len(data)
    epoch = after.epoch
    index = after.index
    chain = after.chain.to_bytes(8, "little")
    while offset + HEADER_BYTES <= size:
        length, checksum, its_chain, version, kind, flags, its_epoch, its_source, its_index = (
            unpack(data, offset)
        )
        end = offset + length
        if (
            not HEADER_BYTES <= length <= RECORD_BYTES_MAX
            or end > size
            or its_index != index + 1
            or its_epoch != epoch
        ):
            break
        if version != VERSION or flags or kind not in _PLAIN_KINDS or its_source != source:
            break
        body = data[offset + _BODY_AT : end]
        if crc32(its_chain + body, length) != checksum:
            break
        if blake2b(chain + body, digest_size=8).digest() != its_chain:
            break
        chain = its_chain
        index = its_index
        offset = end
    return offset, Point(epoch, index, int.from_bytes(chain, "little"))


def run_of(header: Header, payload: bytes) -> range:
    """The indexes that a record's transaction occupies if it is complete."""
    if header.kind is not Kind.PART:
        return range(header.index, header.index + 1)
    number, count = PART_PREFIX.unpack_from(payload) if len(payload) > PART_PREFIX.size else (0, 0)
    # A part's number is below the count, and the run cannot begin before index 1.
    if number >= min(count, header.index):
        raise Corrupt(
            f"record {header.point.position} has an invalid part number", hint="Clone this node."
        )
    return range(header.index - number, header.index - number + count)


def epoch_start(payload: bytes) -> EpochStart:
    """Decode the payload of an EPOCH record, or raise `Corrupt`."""
    try:
        return _EPOCH_START_DECODER.decode(payload)
    except msgspec.DecodeError as error:  # Includes `ValidationError`.
        raise Corrupt(
            f"an EPOCH record of {len(payload)} bytes does not name its node: {error}",
            hint="The log was written by another program. Clone this node.",
        ) from error


_EPOCH_START_DECODER = msgspec.msgpack.Decoder(EpochStart)


def epoch_entry(node: NodeId, *, schema_hash: int, commit_time_us: int) -> Entry:
    """Create the entry that begins an epoch."""
    payload = msgspec.msgpack.encode(EpochStart(node))
    return Entry(Kind.EPOCH, payload, schema_hash, commit_time_us)


def check_entries(entries: Sequence[Entry], *, after: Point, epoch: Epoch) -> None:
    """Check the rules for appending. A violation is a bug in the caller."""
    if epoch < 1:
        raise InvariantBroken("epoch-starts-its-log", "epoch 0 has no primary")
    kinds = [entry.kind for entry in entries]
    # The first entry of a new epoch must be an EPOCH record, and no other entry may be one.
    prefix = [Kind.EPOCH] if kinds and epoch > after.epoch else []
    if kinds[: len(prefix)] != prefix or kinds.count(Kind.EPOCH) != len(prefix):
        raise InvariantBroken(
            "epoch-starts-its-log",
            f"epoch {epoch} behind {after.position} goes on with {[kind.name for kind in kinds]}",
        )
    if Kind.GTID_LIST in kinds:
        raise InvariantBroken("a-list-heads-a-file", f"{len(kinds)} entries hold a GTID_LIST")
