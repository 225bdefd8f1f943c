"""Writes, verifies and receives snapshot files. See docs/contributors/formats/snapshot.md.

A file gets its final name only when it is complete and durable. Pieces are opaque here. They are
produced on the event loop and should take under 20 ms each; saving does its disk access in threads.
"""

import asyncio
import os
import struct
import zlib
from collections.abc import Iterator
from pathlib import Path

from primacy.clock import Clock
from primacy.consensus.machine import SnapshotMeta
from primacy.errors import Corrupt, Rejected
from primacy.model import LogIndex, Term
from primacy.runtime.features import check_version
from primacy.runtime.files import PRIVATE, sync_directory, write_all
from primacy.runtime.threads import to_its_end

KEEP_COUNT = 2
"""The previous snapshot is kept too, because a transfer may still be reading it."""

PIECE_BYTES_MAX = 64 << 20
SNAPSHOT_BYTES_MAX = 4 << 30
"""The size limit of a received snapshot. The store is meant for metadata."""

_SLICE_S = 0.004
"""How long to consume pieces before yielding to the event loop."""

_BUFFER_BYTES = 1 << 20
_MAGIC = b"PRMYSNP1"
_VERSION = 1
_HEADER = struct.Struct("<8sIQQ")
"""The magic, the version, and the snapshot's index and term. A CRC-32 of them follows."""
_HEADER_BYTES = _HEADER.size + 4
_PIECE = struct.Struct("<II")
"""What precedes each piece: its length, and a CRC-32 that continues from the previous one.

An empty piece ends the file.
"""


class SnapshotStore:
    """The snapshots in one directory."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        for leftover in directory.glob("snapshot-*.new"):
            leftover.unlink()

    def metas(self) -> list[SnapshotMeta]:
        """List the snapshots, newest first, from their file names alone."""
        metas = [_meta_of(path) for path in self._directory.glob("snapshot-*.snap")]
        return sorted(metas, key=lambda meta: (meta.index, meta.term), reverse=True)

    def path(self, meta: SnapshotMeta) -> Path:
        return self._directory / f"snapshot-{meta.index:020d}-{meta.term:020d}.snap"

    def load(self, meta: SnapshotMeta) -> Iterator[bytes]:
        """Read and verify the pieces, with blocking I/O. Raises `Corrupt` on damage."""
        return _read_pieces(self.path(meta), meta)

    def verify(self, meta: SnapshotMeta) -> None:
        """Read a whole snapshot. Raises `Corrupt` if it is damaged or incomplete."""
        for _ in self.load(meta):
            pass

    async def save(self, meta: SnapshotMeta, pieces: Iterator[bytes], clock: Clock) -> None:
        """Write a snapshot durably.

        An interrupted save leaves a `.new` file, which the next start removes. No thread keeps
        writing afterwards, since the closed descriptor could be reused for another file.
        """
        path = self.path(meta)
        temporary = path.with_name(path.name + ".new")
        header = _HEADER.pack(_MAGIC, _VERSION, meta.index, meta.term)
        checksum = zlib.crc32(header)
        buffer = bytearray(header + checksum.to_bytes(4, "little"))
        fd = await asyncio.to_thread(_create, temporary)
        with os.fdopen(fd, "wb", buffering=0) as file:
            slice_began_s = clock.now_s()
            for piece in pieces:
                checksum = _append_piece(buffer, piece, checksum)
                if len(buffer) >= _BUFFER_BYTES:
                    await to_its_end(write_all, fd, bytes(buffer))
                    buffer.clear()
                    slice_began_s = clock.now_s()
                elif clock.now_s() - slice_began_s >= _SLICE_S:
                    await clock.sleep(0)
                    slice_began_s = clock.now_s()
            _append_piece(buffer, b"", checksum)
            await to_its_end(write_all, fd, bytes(buffer))
            await to_its_end(os.fsync, fd)
            file.close()
        await to_its_end(self._publish, temporary, path)

    def begin_receiving(self, meta: SnapshotMeta, sender: str) -> SnapshotFile:
        """Open a temporary file for a peer's snapshot, with blocking I/O."""
        path = self.path(meta)
        return SnapshotFile(self, meta, path.with_name(f"{path.name}.{sender}.new"))

    def _publish(self, temporary: Path, path: Path) -> None:
        """Give a complete file its final name, and remove all but the newest `KEEP_COUNT`."""
        temporary.rename(path)
        sync_directory(self._directory)
        for meta in self.metas()[KEEP_COUNT:]:
            self.path(meta).unlink()

    def adopt(self, beside: Path, meta: SnapshotMeta) -> None:
        """Verify and sync the received temporary file `beside`, and give it its name. Blocks."""
        for _ in _read_pieces(beside, meta):
            pass
        fd = os.open(beside, os.O_RDONLY | os.O_CLOEXEC)
        try:
            os.fsync(fd)
        finally:
            os.close(fd)
        self._publish(beside, self.path(meta))


class SnapshotFile:
    """One snapshot that is arriving from a peer, in order. All methods block."""

    def __init__(self, store: SnapshotStore, meta: SnapshotMeta, beside: Path) -> None:
        self.meta = meta
        self.offset = 0
        self._store = store
        self._temporary = beside
        self._fd = _create(beside)

    def write(self, offset: int, data: bytes) -> None:
        """Append data. Raises `Rejected` for a wrong offset or beyond `SNAPSHOT_BYTES_MAX`."""
        if offset != self.offset:
            raise Rejected(
                f"a snapshot's piece for offset {offset} came at {self.offset}",
                hint="The sender will restart the transfer.",
            )
        if offset + len(data) > SNAPSHOT_BYTES_MAX:
            raise Rejected(
                f"a snapshot exceeds {SNAPSHOT_BYTES_MAX} bytes",
                hint="Remove keys from the store, which is meant for small amounts of data.",
            )
        write_all(self._fd, data)
        self.offset += len(data)

    def finish(self) -> None:
        """Verify the file and make it durable. Raises `Corrupt` if it is damaged."""
        self._close()
        self._store.adopt(self._temporary, self.meta)

    def abandon(self) -> None:
        """Remove the partial file. Does nothing after a successful `finish`."""
        self._close()
        self._temporary.unlink(missing_ok=True)

    def _close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


def _create(path: Path) -> int:
    return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, PRIVATE)


def _meta_of(path: Path) -> SnapshotMeta:
    try:
        _, index, term = path.stem.split("-")
        return SnapshotMeta(index=LogIndex(int(index)), term=Term(int(term)))
    except ValueError as error:
        raise _corrupt(path, 0, "the name is not that of a snapshot") from error


def _append_piece(buffer: bytearray, piece: bytes, checksum: int) -> int:
    """Add a piece to `buffer`, and return the checksum from which the next one continues."""
    length = len(piece).to_bytes(4, "little")
    checksum = zlib.crc32(piece, zlib.crc32(length, checksum))
    buffer += length
    buffer += checksum.to_bytes(4, "little")
    buffer += piece
    return checksum


def _read_pieces(path: Path, meta: SnapshotMeta) -> Iterator[bytes]:
    with path.open("rb") as file:
        header = file.read(_HEADER_BYTES)
        checksum = zlib.crc32(header[: _HEADER.size])
        if len(header) < _HEADER_BYTES or header[_HEADER.size :] != checksum.to_bytes(4, "little"):
            raise _corrupt(path, 0, "the header is damaged")
        check_version(path, _HEADER.unpack_from(header)[1], _VERSION)
        if _HEADER.unpack_from(header) != (_MAGIC, _VERSION, meta.index, meta.term):
            raise _corrupt(path, 0, "the header is of another format or another snapshot")
        offset = _HEADER_BYTES
        while True:
            head = file.read(_PIECE.size)
            if len(head) < _PIECE.size:
                raise _corrupt(path, offset, "the file ends too early")
            length, stored_checksum = _PIECE.unpack(head)
            if length > PIECE_BYTES_MAX:
                raise _corrupt(path, offset, "a piece is too large")
            piece = file.read(length)
            checksum = zlib.crc32(piece, zlib.crc32(head[:4], checksum))
            if len(piece) < length or stored_checksum != checksum:
                raise _corrupt(path, offset, "a piece is damaged")
            if length == 0:
                break
            yield piece
            offset += _PIECE.size + length
        if file.read(1):
            raise _corrupt(path, offset, "there is data after the end marker")


def _corrupt(path: Path, offset: int, what: str) -> Corrupt:
    return Corrupt(
        f"{path}, offset {offset}: {what}",
        hint="Remove the file if an older snapshot and the log are there. Otherwise remove the "
        "directory and run `primacy node replace`.",
    )
