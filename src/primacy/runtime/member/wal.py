"""The store's write-ahead log, with group commit. See docs/contributors/formats/wal.md.

Writes become durable in order. Recovery truncates a torn last record and refuses other damage.

A failed write or sync is reported once as `Unavailable` and never retried, because the kernel may
have dropped the pages. After `DiskFull` the log can be opened again.

The log is one file, the *segment*. It begins with a *head*, which holds the whole state at its
creation, and each group commit appends one *record*. Compaction and recovery write a new segment
and delete the old one. A record's header is checksummed with the segment's random *salt*, so that
bytes in an entry's data cannot pass for a record. `hard` is the consensus algorithm's durable
state, such as its term and vote.

A `Persist` is the consensus algorithm's request for one write. A record is *torn* if a crash
interrupted its writing, which can happen only to the last one.
"""

import os
import queue
import secrets
import struct
import threading
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import assert_never

import msgspec

from primacy import telemetry
from primacy.consensus.machine import Entry, HardState, Persist, SnapshotMeta
from primacy.consensus.raft.log import tail_start
from primacy.errors import Corrupt, InvariantBroken, Unavailable
from primacy.runtime.features import check_version
from primacy.runtime.files import DiskFull, is_full, replace_file, write_all
from primacy.runtime.memory import trim_heap
from primacy.runtime.priority import share_priority
from primacy.telemetry import Event, Sink

GROUP_BYTES_MAX = 8 << 20
"""The size at which a group commit takes no more writes, to bound its time and memory."""

TRAILING_BYTES_MAX = 8 << 20
"""The size of the entries kept after compaction.

Each compaction rewrites them, and blocks other writes meanwhile.
"""

_MAGIC = b"PRMYWAL1"
_VERSION = 1
_SEGMENT = struct.Struct("<8sIQQI")
"""The magic, the version, the segment's number, the end of its head and its salt.

A CRC-32 of them follows.
"""
_SEGMENT_BYTES = _SEGMENT.size + 4
_RECORD_MAGIC = b"PREC"
_RECORD = struct.Struct("<4sII")
"""The magic, and the length and CRC-32 of the payload. A salted CRC-32 of them follows."""
_RECORD_BYTES = _RECORD.size + 4


class Write(msgspec.Struct, frozen=True, array_like=True):
    """One write within a record. It is applied in the order `snapshot`, `hard`, `entries`."""

    hard: HardState | None
    snapshot: SnapshotMeta | None
    entries: tuple[Entry, ...]


_ENCODER = msgspec.msgpack.Encoder()
_DECODER = msgspec.msgpack.Decoder(list[Write])


@dataclass
class Image:
    """The state that the log on disk represents. Recovery and the writer both use `apply`."""

    hard: HardState = field(default_factory=HardState)
    snapshot: SnapshotMeta = field(default_factory=SnapshotMeta)
    entries: list[Entry] = field(default_factory=list)

    def apply(self, write: Write) -> None:
        """Apply a write. Raises `InvariantBroken` if its entries would leave a gap."""
        if write.snapshot is not None:
            self.snapshot = write.snapshot
            self.entries = []
        if write.hard is not None:
            self.hard = write.hard
        if write.entries:
            first = write.entries[0].index
            if self.entries:
                place = first - self.entries[0].index
                if not 0 <= place <= len(self.entries):
                    raise InvariantBroken("log-is-dense", f"entry {first} does not fit the log")
                del self.entries[place:]
            elif write.snapshot is None and first > self.snapshot.index + 1:
                raise InvariantBroken(
                    "log-is-dense", f"entry {first} behind snapshot {self.snapshot.index}"
                )
            self.entries.extend(write.entries)

    def compact(self, meta: SnapshotMeta, *, trailing: int) -> None:
        """Drop the entries covered by the durable snapshot `meta`, except up to `trailing`."""
        self.snapshot = meta
        if self.entries:
            # The number of entries that the snapshot covers.
            held = min(len(self.entries), max(0, meta.index - self.entries[0].index + 1))
            del self.entries[
                : tail_start(self.entries, held, entries_max=trailing, bytes_max=TRAILING_BYTES_MAX)
            ]


@dataclass(frozen=True, slots=True)
class _Compact:
    meta: SnapshotMeta
    trailing: int


class Wal:
    """A log created with `Wal.open`. Read the recovered `image` before calling `start`."""

    def __init__(self, directory: Path, number: int, fd: int, salt: int, image: Image) -> None:
        self.image = image
        self._directory = directory
        self._number = number
        self._fd = fd
        self._salt = salt
        self._queue: queue.SimpleQueue[Persist | _Compact | None] = queue.SimpleQueue()
        """The work of the writer thread. None tells it to end."""
        self._thread: threading.Thread | None = None
        self.sync_count = 0
        self.written_bytes = 0

    @classmethod
    def open(cls, directory: Path, *, sink: Sink = telemetry.ignore) -> Wal:
        """Recover the newest segment into a new one. Blocks, and raises `Corrupt` on damage.

        The recovered data may exist only in the page cache, if the writer died before syncing or
        its sync failed. After a failed sync the kernel marks the pages clean, and another sync
        falsely succeeds. Everything is therefore rewritten to a new file.
        """
        for leftover in directory.glob("wal-*.log.new"):
            leftover.unlink()
        numbers = segment_numbers(directory)
        number = 0
        image = Image()
        if numbers:
            number = numbers[-1]
            image = _recovered(segment_path(directory, number), number, sink)
        fd, salt = _create_segment(directory, number + 1, image)
        _remove_segments(directory, numbers)
        return cls(directory, number + 1, fd, salt, image)

    def start(
        self, on_durable: Callable[[int], None], on_failure: Callable[[Exception], None]
    ) -> None:
        """Start the writer thread, which calls both callbacks.

        `on_durable` receives the last write id of each group. `on_failure` is called at most once,
        and nothing is written after it.
        """
        self._thread = threading.Thread(
            target=self._run, args=(on_durable, on_failure), name="wal-writer", daemon=True
        )
        self._thread.start()

    def write(self, persist: Persist) -> None:
        """Queue a write. The queue is unbounded, because the state machine limits its writes."""
        self._queue.put(persist)

    def compact(self, meta: SnapshotMeta, *, trailing: int) -> None:
        """Queue a switch to a new segment that omits what the durable snapshot `meta` covers."""
        self._queue.put(_Compact(meta, trailing))

    def close(self) -> None:
        """Stop the writer, blocking until the queued writes are synced."""
        if self._thread is not None:
            self._queue.put(None)
            self._thread.join()
            self._thread = None
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    # ---- the writer's thread ------------------------------------------------------------

    def _run(
        self, on_durable: Callable[[int], None], on_failure: Callable[[Exception], None]
    ) -> None:
        share_priority()
        try:
            # A compaction that `_gather` took from the queue, and that is next.
            carried: Persist | _Compact | None = None
            while True:
                item = self._queue.get() if carried is None else carried
                carried = None
                match item:
                    case None:
                        return
                    case _Compact(meta, trailing):
                        self._rotate(meta, trailing)
                    case Persist():
                        group, carried, is_over = self._gather(item)
                        self._commit(group)
                        on_durable(group[-1].write_id)
                        if is_over:
                            return
                    case _:
                        assert_never(item)
        except DiskFull as full:
            on_failure(full)
        except OSError as error:
            failure = Unavailable(
                f"the write-ahead log in {self._directory} cannot be written: {error}",
                hint="Check the disk for errors and free space, then restart the node.",
            )
            failure.__cause__ = error
            on_failure(failure)
        except InvariantBroken as error:
            on_failure(error)

    def _gather(self, first: Persist) -> tuple[list[Persist], _Compact | None, bool]:
        """Collect queued writes up to the size limit.

        Also return the compaction that ended the group, if any, and whether the log is closing.
        """
        group = [first]
        size_bytes = sum(len(entry.data) for entry in first.entries)
        while size_bytes < GROUP_BYTES_MAX:
            try:
                item = self._queue.get_nowait()
            except queue.Empty:
                break
            match item:
                case None:
                    return group, None, True
                case _Compact():
                    return group, item, False
                case Persist():
                    group.append(item)
                    size_bytes += sum(len(entry.data) for entry in item.entries)
                case _:
                    assert_never(item)
        return group, None, False

    def _commit(self, group: Sequence[Persist]) -> None:
        writes = [Write(each.hard, each.snapshot, each.entries) for each in group]
        for write in writes:
            self.image.apply(write)
        record = _record(self._salt, writes)
        with self._needing_space():
            write_all(self._fd, record)
        os.fdatasync(self._fd)
        self.sync_count += 1
        self.written_bytes += len(record)

    def _rotate(self, meta: SnapshotMeta, trailing: int) -> None:
        """Replace the segment with a new one whose head is the compacted state."""
        if meta.index < self.image.snapshot.index:
            return  # A newer snapshot has already superseded this one.
        self.image.compact(meta, trailing=trailing)
        with self._needing_space():  # The old segment remains until the new one is complete.
            fd, salt = _create_segment(self._directory, self._number + 1, self.image)
        os.close(self._fd)
        self._fd = fd
        self._salt = salt
        self._number += 1
        numbers = segment_numbers(self._directory)
        _remove_segments(self._directory, numbers[:-1])
        trim_heap()  # The new segment's buffer would raise the process's size for good.

    @contextmanager
    def _needing_space(self) -> Iterator[None]:
        """Turn a lack of space into `DiskFull`.

        Recovery removes the resulting torn tail or temporary file. Do not wrap a sync of the
        current segment, whose failure can lose more.
        """
        try:
            yield
        except OSError as error:
            if not is_full(error):
                raise
            raise DiskFull(
                f"no space for the write-ahead log in {self._directory}",
                hint="Free some disk space. The member then rejoins by itself.",
            ) from error


# ---- segments -------------------------------------------------------------------------------


def segment_path(directory: Path, number: int) -> Path:
    return directory / f"wal-{number:016d}.log"


def segment_numbers(directory: Path) -> list[int]:
    return sorted(int(path.stem.removeprefix("wal-")) for path in directory.glob("wal-*.log"))


def _remove_segments(directory: Path, numbers: Iterable[int]) -> None:
    for number in numbers:
        segment_path(directory, number).unlink()


def _create_segment(directory: Path, number: int, image: Image) -> tuple[int, int]:
    """Atomically create a durable segment that contains `image`. Return (fd, salt)."""
    salt = secrets.randbits(32)
    head = b"".join(_record(salt, [write]) for write in _head_writes(image))
    header = _SEGMENT.pack(_MAGIC, _VERSION, number, _SEGMENT_BYTES + len(head), salt)
    header += zlib.crc32(header).to_bytes(4, "little")
    path = segment_path(directory, number)
    try:
        replace_file(path, [header, head])
    except OSError:
        path.with_name(path.name + ".new").unlink(missing_ok=True)  # Free the space it uses.
        raise
    return os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CLOEXEC), salt


def _head_writes(image: Image) -> list[Write]:
    """Split the image into writes of up to about `GROUP_BYTES_MAX`."""
    writes: list[Write] = []
    part: list[Entry] = []
    size_bytes = 0
    for entry in image.entries:
        part.append(entry)
        size_bytes += len(entry.data)
        if size_bytes >= GROUP_BYTES_MAX:
            writes.append(Write(None, None, tuple(part)))
            part = []
            size_bytes = 0
    if part:
        writes.append(Write(None, None, tuple(part)))
    first = writes[0].entries if writes else ()
    return [Write(image.hard, image.snapshot, first), *writes[1:]]


def _record(salt: int, writes: list[Write]) -> bytes:
    payload = _ENCODER.encode(writes)
    header = _RECORD.pack(_RECORD_MAGIC, len(payload), zlib.crc32(payload))
    return header + zlib.crc32(header, salt).to_bytes(4, "little") + payload


# ---- recovery -------------------------------------------------------------------------------


def _recovered(path: Path, number: int, sink: Sink) -> Image:
    data = path.read_bytes()
    head_end, salt = _read_header(path, data, number)
    image = Image()
    offset = _SEGMENT_BYTES
    is_torn = False
    while offset < len(data) and not is_torn:
        end = _intact_record_end(path, data, offset, head_end=head_end, salt=salt)
        if end is None:
            is_torn = True
        else:
            _apply_record(path, offset, data[offset + _RECORD_BYTES : end], image)
            offset = end
    if offset < head_end:
        raise _corrupt(path, offset, "the segment's head is incomplete")
    if is_torn:
        fields: dict[str, telemetry.Value] = {
            "file": str(path),
            "offset": offset,
            "cut_bytes": len(data) - offset,
        }
        sink(Event("wal-tail-cut", fields))
    return image


def _read_header(path: Path, data: bytes, number: int) -> tuple[int, int]:
    """Verify a segment's header. Return the offset at which its head ends, and its salt."""
    if len(data) < _SEGMENT_BYTES:
        raise _corrupt(path, 0, "the file is shorter than its header")
    magic, version, stored_number, head_end, salt = _SEGMENT.unpack_from(data)
    checksum = int.from_bytes(data[_SEGMENT.size : _SEGMENT_BYTES], "little")
    if magic != _MAGIC or checksum != zlib.crc32(data[: _SEGMENT.size]):
        raise _corrupt(path, 0, "the header is damaged")
    check_version(path, version, _VERSION)
    if stored_number != number:
        # The segment's number is at offset 12.
        raise _corrupt(path, 12, f"the header says segment {stored_number}")
    return head_end, salt


def _intact_record_end(
    path: Path, data: bytes, offset: int, *, head_end: int, salt: int
) -> int | None:
    """Return the record's end offset, or None for a torn tail. Other damage raises `Corrupt`."""
    header = _read_record_header(data, offset, salt)
    if header is None:
        if offset < head_end or _intact_header_follows(data, offset + 1, salt):
            raise _corrupt(path, offset, "a record's header is damaged and valid records follow")
        return None
    length, checksum = header
    end = offset + _RECORD_BYTES + length
    if end <= len(data) and zlib.crc32(data[offset + _RECORD_BYTES : end]) == checksum:
        return end
    # The head is durable before the segment is used, and a record before the next is written.
    if offset < head_end or end < len(data):
        raise _corrupt(path, offset, "a record that was durable is damaged")
    return None


def _read_record_header(data: bytes, offset: int, salt: int) -> tuple[int, int] | None:
    """Return the length and checksum of a record's payload, or None if the header is damaged."""
    if len(data) - offset < _RECORD_BYTES:
        return None
    magic, length, checksum = _RECORD.unpack_from(data, offset)
    stored = int.from_bytes(data[offset + _RECORD.size : offset + _RECORD_BYTES], "little")
    if magic != _RECORD_MAGIC:
        return None
    if stored != zlib.crc32(data[offset : offset + _RECORD.size], salt):
        return None
    return length, checksum


def _intact_header_follows(data: bytes, offset: int, salt: int) -> bool:
    while (offset := data.find(_RECORD_MAGIC, offset)) >= 0:
        if _read_record_header(data, offset, salt) is not None:
            return True
        offset += 1
    return False


def _apply_record(path: Path, offset: int, payload: bytes, image: Image) -> None:
    try:
        for write in _DECODER.decode(payload):
            image.apply(write)
    except (msgspec.DecodeError, InvariantBroken) as error:
        raise _corrupt(
            path, offset, f"a record has a valid checksum but is invalid: {error}"
        ) from error


def _corrupt(path: Path, offset: int, what: str) -> Corrupt:
    return Corrupt(
        f"{path}, offset {offset}: {what}",
        hint="Nothing was changed. Keep a copy of the directory; then remove it and "
        "run `primacy node replace`.",
    )
