"""An append-only, hash-chained log in segment files. See `docs/contributors/formats/log.md`.

Records can be read as soon as they are appended, and are on disk up to `durable`. After a failed
write or sync, every change raises `Unavailable` until the log is reopened. Once a truncation
begins, reads no longer return the removed records.

One thread appends, truncates and purges; other threads may read and call `sync`. A file lock keeps
other processes out.

A `Point` is a record's epoch and index with the hash of the log up to it, and a `Span` says where
an epoch begins and which node wrote it. A `GtidSet` describes the same history as ranges of
records. The *tail* is the last file, to which records are appended. A *hold* keeps records from
being purged. `LogReader` supplies the reads, the lock `_state` for what they see, and `_newest`,
the cache of recent records.
"""

import os
import threading
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType

from primacy.errors import Conflict, Unavailable
from primacy.model import Epoch, NodeId
from primacy.replication.gtid import GtidSet
from primacy.replication.log.cache import Chunk
from primacy.replication.log.holds import Holds, archive_holds
from primacy.replication.log.loader import (
    Opened,
    needing_space,
    new_segment,
    open_directory,
    remove_file,
)
from primacy.replication.log.offsets import Segment, frames
from primacy.replication.log.reader import LogReader, Purged
from primacy.replication.log.record import (
    ORIGIN_POINT,
    Entry,
    Point,
    check_entries,
    encode,
    source_id,
)
from primacy.replication.log.segments import create_file, file_numbers
from primacy.replication.log.spans import Span, spans_of
from primacy.replication.log.tail import Tail
from primacy.replication.log.validation import validate_records
from primacy.runtime.files import DiskFull, is_full, lock_directory, sync_directory
from primacy.telemetry import Event, Sink, Value

Watcher = Callable[[Point], None]


@dataclass(frozen=True, slots=True, kw_only=True)
class LogLimits:
    """Size limits of a log. The defaults suit disks of a few gigabytes."""

    file_bytes: int = 64 << 20
    """The size at which a new file is started. A restart reads all of the last file."""

    cache_bytes: int = 16 << 20
    """The size of the cache of recent records, from which replicas are served."""


class _AtDisk:
    """Tracks one disk operation and, if it fails, *poisons* the log so that it refuses changes.

    This is a class because it runs twice per commit, and `contextmanager` is slower.
    """

    __slots__ = ("_but_for_space", "_others", "_poison")

    def __init__(
        self,
        others: set[object],
        poison: Callable[[OSError], Unavailable],
        *,
        but_for_space: bool,
    ) -> None:
        self._others = others
        self._poison = poison
        self._but_for_space = but_for_space

    def __enter__(self) -> None:
        self._others.add(self)

    def __exit__(
        self, _kind: object, error: BaseException | None, _trace: TracebackType | None
    ) -> None:
        self._others.discard(self)
        if isinstance(error, OSError) and not (self._but_for_space and is_full(error)):
            raise self._poison(error) from error


class Log(LogReader):
    """A writable log. Create it with `open`, or with `begin` on a cloned node."""

    def __init__(
        self, directory: Path, opened: Opened, lock_fd: int, limits: LogLimits, events: Sink
    ) -> None:
        super().__init__(
            directory, opened.segments, opened.spans, opened.end, cache_bytes=limits.cache_bytes
        )
        self._tail = opened.tail
        self._lock_fd = lock_fd
        self._limits = limits
        self._events = events
        self._holds = Holds(directory)
        self._failure: Unavailable | None = None
        self._at_disk: set[object] = set()
        """The `_AtDisk` operations that are in progress."""
        self._writing = threading.RLock()
        self._syncing = threading.Lock()
        self._on_growth: tuple[Watcher, ...] = ()
        self._on_durable: tuple[Watcher, ...] = ()
        # No hold may lie beyond the end of the recovered log.
        with suppress(DiskFull), needing_space(directory):  # A later call retries the write.
            self._holds.lower(self.end.index)

    @classmethod
    def open(cls, directory: Path, *, limits: LogLimits, events: Sink) -> Log:
        """Recover the log, or create an empty one. Blocks on disk I/O.

        Raises `Corrupt` with the file and offset, leaving the log unchanged; `Rejected` for a newer
        format version; and `Conflict` if another process has the log open.
        """
        return cls._open(directory, limits, events, ORIGIN_POINT, GtidSet(), is_new=False)

    @classmethod
    def begin(
        cls, directory: Path, *, at: Point, gtids: GtidSet, limits: LogLimits, events: Sink
    ) -> Log:
        """Create the log for a database copy that was taken at `at` and contains `gtids`.

        Raises `Conflict` if a log already exists.
        """
        # Called only for its check that `gtids` covers exactly the records up to `at`.
        spans_of(gtids, last=at.index)
        return cls._open(directory, limits, events, at, gtids, is_new=True)

    @classmethod
    def _open(
        cls,
        directory: Path,
        limits: LogLimits,
        events: Sink,
        base: Point,
        gtids: GtidSet,
        *,
        is_new: bool,
    ) -> Log:
        with needing_space(directory), ExitStack() as undo:
            if not directory.exists():
                directory.mkdir(mode=0o700, parents=True)
                sync_directory(directory.parent)
            lock_fd = lock_directory(directory)
            undo.callback(os.close, lock_fd)
            if is_new and file_numbers(directory):
                raise Conflict(
                    f"{directory} holds a log already",
                    hint="Remove it first, if the node is to begin from a copy.",
                )
            opened = open_directory(directory, base=base, gtids=gtids, events=events)
            undo.callback(opened.tail.close)
            log = cls(directory, opened, lock_fd, limits, events)
            undo.pop_all()
        return log

    # Appending

    def append(self, entries: Sequence[Entry], *, epoch: Epoch, source: NodeId) -> bytes:
        """Append the primary's entries, without syncing, and return the encoded records.

        A new epoch must begin with its `epoch_entry`. After `DiskFull`, nothing was appended.
        """
        with self._writing:
            self._check_usable()
            after = self.end
            starts = list[Span]()
            if epoch < after.epoch:
                raise Conflict(
                    f"epoch {epoch} is over: the log has records of epoch {after.epoch}",
                    hint="This node is no longer the primary.",
                )
            check_entries(entries, after=after, epoch=epoch)
            if epoch > after.epoch:
                starts.append(Span(epoch, source, after.index + 1))
            elif self._spans[-1].node != source:
                raise Conflict(
                    f"epoch {epoch} belongs to {self._spans[-1].node}, not to {source}",
                    hint="Two nodes would write in the same epoch. Stop this one and investigate.",
                )
            if not entries:
                return b""
            data, end = encode(entries, after=after, epoch=epoch, source=source_id(source))
            self._write(data, end, starts)
        for watcher in self._on_growth:
            watcher(end)
        return data

    def append_received(self, data: bytes) -> Point:
        """Append all of a peer's records or none, without syncing.

        Raises `Corrupt` if they are damaged, and `Conflict` if they do not continue this log.
        """
        with self._writing:
            self._check_usable()
            end, starts = validate_records(data, after=self.end, spans=self._spans)
            if not data:
                return end
            self._write(data, end, starts)
        for watcher in self._on_growth:
            watcher(end)
        return end

    def _write(self, data: bytes, end: Point, starts: Sequence[Span]) -> None:
        """Append encoded records that reach `end`. `starts` has the epochs that begin in them."""
        is_large = self._tail.end_offset + len(data) > self._limits.file_bytes
        # `head.before` is the point before the file's first record, so this never rotates an empty
        # file.
        if is_large and self._tail.head.before != self.end:
            self._rotate()
        with self._poisoning():
            offset = self._tail.write(data)
        first = self.end.index + 1
        segment = self._segments[-1]
        with self._state:
            segment.end_offset = self._tail.end_offset
            if segment.index is not None:
                segment.index.add(first, offset)
            if starts:
                self._spans = [*self._spans, *starts]
            self._newest.add(Chunk(first, end.index, segment.path.name, offset, data))
            self.end = end

    def sync(self) -> Point:
        """Make earlier appends durable with one `fdatasync`, and return `durable`.

        A failure poisons the log.
        """
        with self._syncing:
            self._check_usable()
            end = self.end
            if self.durable == end:
                return end
            with self._poisoning():
                self._tail.sync()
            self.durable = end
        for watcher in self._on_durable:
            watcher(end)
        return end

    def on_growth(self, watcher: Watcher) -> Callable[[], None]:
        """Call `watcher` with the new end as soon as an append can be read.

        It runs in the appending thread and must not block. Returns a function that unsubscribes it.
        """
        self._on_growth = (*self._on_growth, watcher)
        return lambda: self._forget(watcher)

    def on_durable(self, watcher: Watcher) -> Callable[[], None]:
        """Like `on_growth`, but called in the syncing thread with the new durable point."""
        self._on_durable = (*self._on_durable, watcher)
        return lambda: self._forget(watcher)

    def _forget(self, watcher: Watcher) -> None:
        self._on_growth = tuple(each for each in self._on_growth if each is not watcher)
        self._on_durable = tuple(each for each in self._on_durable if each is not watcher)

    @property
    def failure(self) -> str:
        """Why the log can no longer be written, or ""."""
        return self._failure.what if self._failure is not None else ""

    @property
    def steps_at_disk(self) -> frozenset[object]:
        """The disk operations in progress. One that persists indicates a hung disk."""
        return frozenset(self._at_disk.copy())

    # Rotation and truncation

    def rotate(self) -> None:
        """Sync the current file and start a new one, unless it has no records."""
        with self._writing:
            self._check_usable()
            if self._tail.head.before != self.end:
                self._rotate()

    def _rotate(self) -> None:
        end = self.end
        number = self._tail.head.number + 1
        with self._syncing:
            with self._poisoning():
                self._tail.finish()
            self._segments[-1].end_offset = self._tail.end_offset
            self.durable = end
            with needing_space(self.directory), self._poisoning(but_for_space=True):
                head = create_file(self.directory, number, before=end, gtids=self.gtids)
                tail = Tail.of_new(self.directory, head)
            self._tail.close()
            self._tail = tail
            self._segments = [*self._segments, new_segment(self.directory, head)]
        name = self._segments[-1].path.name
        self._events(Event("log-rotated", {"file": name, "before": str(end.position)}))
        for watcher in self._on_durable:
            watcher(end)

    def cut(self, after: int) -> None:
        """Durably remove the records after index `after`. The caller must save any it needs.

        A crash may leave some of them, and repeating the call removes those. After `DiskFull`,
        nothing was removed.
        """
        with self._writing, self._syncing:
            self._check_usable()
            end = self.end
            if after >= end.index:
                return
            point = self.point(after)
            if point is None:
                raise Purged(after=after, first=self.first)
            kept = [each for each in self._segments if each.head.before.index <= after]
            last = kept[-1]
            offset = next((each.file_offset for each in frames(last, after + 1)), last.end_offset)
            index = last.index.until(offset) if last.index is not None else None
            gone = self._segments[len(kept) :]
            with needing_space(self.directory):
                self._holds.lower(after)  # Holders will need the records that replace the tail.
            with self._state:  # First, so that no new read starts on the removed records.
                self._segments = [*kept[:-1], Segment(last.path, last.head, offset, index)]
                self._spans = [span for span in self._spans if span.first <= after]
                self._newest.clear()
                self.end = self.durable = point
                self.cut_count += 1
            with self._poisoning():
                for segment in reversed(gone):
                    remove_file(segment.path)
                self._tail.close()
                self._tail = Tail.of_old(last.path, last.head, cut_offset=offset)
        cut_records = end.index - after
        self._events(Event("log-cut", {"end": str(point.position), "cut_records": cut_records}))

    # Purging

    @property
    def holds(self) -> dict[str, int]:
        """For each holder, the index after which records are retained."""
        return self._holds.indexes

    def hold(self, name: str, index: int) -> None:
        """Retain the records after `index` until `name` moves or releases its hold.

        Holds survive restarts. Raises `Purged` if some of those records are already gone.
        """
        with self._writing:
            self._check_usable()
            if index < self.first.index:
                raise Purged(after=index, first=self.first)
            with needing_space(self.directory):
                self._holds.hold(name, index)

    def release(self, name: str) -> None:
        with self._writing:
            self._check_usable()
            with needing_space(self.directory):
                self._holds.release(name)

    def purge(self, *, keep_bytes: int, before_index: int) -> int:
        """Remove the oldest files and return the number of bytes freed.

        A file is removed only if all its records precede `before_index`, no hold needs them, and at
        least `keep_bytes` remain.
        """
        with self._writing:
            self._check_usable()
            hold_indexes = [*self._holds.indexes.values(), *archive_holds(self.directory)]
            needed = min([before_index - 1, *hold_indexes])
            left_bytes = self.size_bytes
            gone: list[Segment] = []
            for segment, successor in zip(self._segments, self._segments[1:], strict=False):
                left_bytes -= segment.end_offset
                if successor.head.before.index > needed or left_bytes < keep_bytes:
                    break
                gone.append(segment)
            if not gone:
                return 0
            self._write_holds()
            with self._state:
                self._segments = self._segments[len(gone) :]
            with self._poisoning():
                for segment in gone:
                    remove_file(segment.path)
            self._write_holds()  # Retry, in case the disk was full before.
        freed_bytes = sum(segment.end_offset for segment in gone)
        fields: dict[str, Value] = {
            "first": str(self.first.position),
            "files": len(gone),
            "freed_bytes": freed_bytes,
        }
        self._events(Event("log-purged", fields))
        return freed_bytes

    def _write_holds(self) -> None:
        """Persist the holds unless the disk is full. Outdated holds only retain more."""
        with suppress(DiskFull), needing_space(self.directory):
            self._holds.write()

    # Closing

    def close(self) -> None:
        """Sync the log, unless it is poisoned, and unlock the directory."""
        with self._writing, self._syncing:
            if self._lock_fd < 0:
                return
            try:
                if self._failure is None:
                    with suppress(DiskFull), self._poisoning():
                        self._tail.finish()
                    self.durable = self.end
            finally:
                self._failure = self._failure or Unavailable(
                    f"the log in {self.directory} was closed", hint="Open it again."
                )
                self._tail.close()
                os.close(self._lock_fd)
                self._lock_fd = -1

    def __enter__(self) -> Log:
        return self

    def __exit__(
        self,
        _kind: type[BaseException] | None,
        _error: BaseException | None,
        _trace: TracebackType | None,
    ) -> None:
        self.close()

    def _check_usable(self) -> None:
        if self._failure is not None:
            raise Unavailable(self._failure.what, hint=self._failure.hint) from self._failure

    def _poisoning(self, *, but_for_space: bool = False) -> _AtDisk:
        """Guard an operation whose failure would leave the disk's contents uncertain.

        An `OSError` *poisons* the log, which then refuses all changes. With `but_for_space`, a full
        disk does not.
        """
        return _AtDisk(self._at_disk, self._poison, but_for_space=but_for_space)

    def _poison(self, error: OSError) -> Unavailable:
        self._failure = Unavailable(
            f"the log in {self.directory} cannot be written: {error}",
            hint="This node is stopping. Check the disk for errors and free space, then restart"
            " it.",
        )
        return self._failure
