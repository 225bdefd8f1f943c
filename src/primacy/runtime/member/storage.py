"""The directory of one store member: its identity, write-ahead log and snapshots.

One process uses it at a time. Recovery returns at least everything that was reported as durable.
See docs/contributors/formats/wal.md.
"""

import asyncio
import contextlib
import os
import secrets
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType

import msgspec

from primacy import telemetry
from primacy.clock import Clock
from primacy.consensus.machine import Persist, SnapshotMeta
from primacy.consensus.raft.core import Restored
from primacy.errors import Corrupt, Rejected
from primacy.model import NodeId
from primacy.runtime import checked_json
from primacy.runtime.files import DiskFull, is_full, lock_directory, replace_file
from primacy.runtime.member.snapshots import SnapshotStore
from primacy.runtime.member.wal import Image, Wal, segment_numbers, segment_path
from primacy.telemetry import Event, Sink

TRAILING_ENTRIES = 5_000
"""The entries kept after compaction. This matches Raft's `Limits.trailing_entries`."""


_IDENTITY = "identity.json"
_VERSION = 1


class Identity(msgspec.Struct, frozen=True):
    """The cluster and node that own a directory, and its incarnation."""

    version: int
    cluster: str
    node: NodeId
    incarnation: str
    algorithm: str = "raft"


class MemberStorage:
    """A member's storage. Create it with `open`, let a host `start` it, and close it afterwards."""

    def __init__(
        self, opened: _Opened, restored: Restored, lock: int, *, trailing_entries: int
    ) -> None:
        self.identity = opened.identity
        self.snapshots = opened.snapshots
        self.restored = restored
        """What the state machine starts from: its durable state, its log and its snapshot."""
        self._wal = opened.wal
        self._lock = lock
        self._trailing_entries = trailing_entries

    @classmethod
    def open(
        cls,
        directory: Path,
        *,
        cluster: str,
        node: NodeId,
        algorithm: str = "raft",
        trailing_entries: int = TRAILING_ENTRIES,
        sink: Sink = telemetry.ignore,
    ) -> MemberStorage:
        """Create or recover the directory, with blocking I/O.

        Raises `Rejected` if it is unusable or belongs to another node, `Conflict` if another
        process has locked it, `Corrupt` if it is damaged, and `DiskFull`.
        """
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            with contextlib.ExitStack() as undo:
                lock = lock_directory(directory)
                undo.callback(os.close, lock)
                opened = _open(directory, cluster, node, algorithm, sink)
                undo.callback(opened.wal.close)
                restored = _restored(opened, sink)
                undo.pop_all()
        except OSError as error:
            if is_full(error):
                raise DiskFull(
                    f"no space in {directory}: {error}",
                    hint="Free some disk space. The member then rejoins by itself.",
                ) from error
            raise Rejected(
                f"{directory} cannot be used: {error}",
                hint="Give this process its own writable directory on a healthy disk with free"
                " space.",
            ) from error
        return cls(opened, restored, lock, trailing_entries=trailing_entries)

    def start(
        self, on_durable: Callable[[int], None], on_failure: Callable[[Exception], None]
    ) -> None:
        """Start the writer thread. Both callbacks run on the current event loop."""
        loop = asyncio.get_running_loop()

        def notify_durable(write_id: int) -> None:
            _call_if_open(loop, on_durable, write_id)

        def notify_failure(error: Exception) -> None:
            _call_if_open(loop, on_failure, error)

        self._wal.start(notify_durable, notify_failure)

    def write(self, persist: Persist) -> None:
        """Queue a write. `on_durable` is called when it has been synced."""
        self._wal.write(persist)

    async def save_snapshot(
        self, meta: SnapshotMeta, pieces: Iterator[bytes], clock: Clock
    ) -> None:
        """Write a snapshot durably, and then schedule the log's compaction."""
        await self.snapshots.save(meta, pieces, clock)
        self._wal.compact(meta, trailing=self._trailing_entries)

    @property
    def sync_count(self) -> int:
        """The number of group commits so far."""
        return self._wal.sync_count

    def close(self) -> None:
        """Stop the writer and unlock the directory. Blocks until queued writes are synced."""
        self._wal.close()
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1

    def __enter__(self) -> MemberStorage:
        return self

    def __exit__(
        self,
        _kind: type[BaseException] | None,
        _error: BaseException | None,
        _trace: TracebackType | None,
    ) -> None:
        self.close()


@dataclass(frozen=True, slots=True)
class _Opened:
    identity: Identity
    wal: Wal
    snapshots: SnapshotStore


def _open(directory: Path, cluster: str, node: NodeId, algorithm: str, sink: Sink) -> _Opened:
    had_identity = _check_identity(directory, cluster, node)
    if had_identity and (stored := _read_identity(directory).algorithm) != algorithm:
        raise Rejected(
            f"{directory} holds a {stored} log, but this node is configured for {algorithm}",
            hint=f'Set consensus = "{stored}" in [cluster]. A cluster cannot change its algorithm.',
        )
    wal = Wal.open(directory, sink=sink)
    try:
        if not had_identity:
            _write_identity(directory, cluster, node, algorithm, wal.image)
        return _Opened(_read_identity(directory), wal, SnapshotStore(directory))
    except BaseException:
        wal.close()
        raise


def _restored(opened: _Opened, sink: Sink) -> Restored:
    image = opened.wal.image
    snapshot = _newest_usable(opened.snapshots, image, sink)
    return Restored(image.hard, tuple(image.entries), snapshot, opened.identity.incarnation)


def _call_if_open[V](
    loop: asyncio.AbstractEventLoop, callback: Callable[[V], None], value: V
) -> None:
    """Schedule a callback from the writer thread, unless the loop has been closed."""
    if not loop.is_closed():
        loop.call_soon_threadsafe(callback, value)


def _check_identity(directory: Path, cluster: str, node: NodeId) -> bool:
    """Return whether the directory has an identity, which must match and come with a log."""
    path = directory / _IDENTITY
    if not path.exists():
        return False
    identity = _read_identity(directory)
    if (identity.cluster, identity.node) != (cluster, node):
        raise Rejected(
            f"{directory} belongs to node {identity.node} of cluster {identity.cluster}, not to "
            f"node {node} of cluster {cluster}",
            hint="Configure another directory, or start the node that owns this one.",
        )
    if not segment_numbers(directory):
        raise Corrupt(
            f"{directory} has an identity and no log: {segment_path(directory, 1)} is missing",
            hint="Nothing was changed. Restore the log, or remove the directory "
            "and run `primacy node replace`.",
        )
    return True


def _read_identity(directory: Path) -> Identity:
    path = directory / _IDENTITY
    try:
        identity = checked_json.decode(path.read_bytes(), Identity)
    except msgspec.DecodeError as error:
        raise Corrupt(
            f"{path}, offset 0: {error}",
            hint="Nothing was changed. Remove the directory and run `primacy node replace`.",
        ) from error
    if identity.version != _VERSION:
        raise Rejected(
            f"{path} has version {identity.version}, this primacy reads {_VERSION}",
            hint="Run the release that wrote it.",
        )
    return identity


def _write_identity(
    directory: Path, cluster: str, node: NodeId, algorithm: str, image: Image
) -> None:
    """Write the identity file. It comes last, so it marks a new directory as complete."""
    # A directory without an identity must be new, with an empty log and no snapshot.
    if image != Image() or any(directory.glob("snapshot-*.snap")):
        raise Corrupt(
            f"{directory} holds a log and no {_IDENTITY}",
            hint="Nothing was changed. Restore the file, or remove the directory "
            "and run `primacy node replace`.",
        )
    identity = Identity(_VERSION, cluster, node, secrets.token_hex(16), algorithm)
    replace_file(directory / _IDENTITY, [checked_json.encode(identity)])


def _newest_usable(snapshots: SnapshotStore, image: Image, sink: Sink) -> SnapshotMeta:
    """Return the newest intact snapshot that leaves no gap before the log.

    It can be ahead of the log after a crash between receiving it and resetting the log. An older
    snapshot is usable if the log reaches back to it.
    """
    damage: Corrupt | None = None
    for meta in snapshots.metas():
        if not _continues_from(meta, image):
            continue
        try:
            snapshots.verify(meta)
        except Corrupt as error:
            sink(Event("snapshot-damaged", {"what": error.what}))
            damage = damage or error
        else:
            return meta
    if damage is not None and image.snapshot.index > 0:
        raise damage
    if not _continues_from(SnapshotMeta(), image):
        raise Corrupt(
            f"the log begins after index {image.snapshot.index}, and no snapshot covers the gap",
            hint="Nothing was changed. Restore the snapshot file, or remove the directory "
            "and run `primacy node replace`.",
        )
    return SnapshotMeta()


def _continues_from(meta: SnapshotMeta, image: Image) -> bool:
    """Whether the recovered log, `image`, leaves no gap after the snapshot `meta`."""
    if image.entries:
        return meta.index + 1 >= image.entries[0].index
    return meta.index >= image.snapshot.index
