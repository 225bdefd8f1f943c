"""Writes the log and base backups to an archive. All calls block."""

import secrets
import struct
from collections.abc import Callable, Iterable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import IO, cast

from msgspec.structs import astuple, replace

from primacy.backup.archive import Archive, EmptyArchive
from primacy.backup.catalog import SPARE, Base, Head, log_name, part_name, successor
from primacy.backup.claims import Claims
from primacy.backup.storage import spool
from primacy.backup.streams import PartWriter, pieces_of
from primacy.clock import Clock
from primacy.engines.archiving import BackupSource, LogPoint
from primacy.errors import Conflict
from primacy.model import Position

PART_BYTES = 8 << 20
CHUNK_HEADER = struct.Struct(">5Q")
"""The epoch and sequence before a chunk and at its end, and its length."""


class LogArchiver:
    """Archives the acknowledged log of one epoch's primary. After an error, create a new one."""

    def __init__(
        self, archive: Archive, source: BackupSource, end: Position, claims: Claims
    ) -> None:
        """`end` is an acknowledged position of the epoch. A new archive starts there."""
        self._archive, self._source, self._epoch = archive, source, end.epoch
        self.head = Head(
            epoch=end.epoch,
            claim=claims.by_epoch[end.epoch],
            epoch_ends=source.epoch_ends(),
            limits={},
            end=end,
            end_s=0.0,
            restarts=(end.sequence,),
        )
        self.head = self._resumed(claims)
        self.newest_keys = self.head.newest_keys
        self._save_history()

    def _resumed(self, claims: Claims) -> Head:
        try:
            catalog = self._archive.catalog()
        except EmptyArchive:
            return self.head
        if catalog.head.epoch < self._epoch and claims.may_take_over(catalog, self.head):
            return successor(catalog, self.head)
        self.check_newest(catalog.head)
        return replace(catalog.head, end=catalog.end, end_s=catalog.end_s)

    def check_newest(self, newest: Head) -> None:
        if (newest.epoch, newest.claim) != (self._epoch, self.head.claim):
            raise Conflict(
                f"another primary, of epoch {newest.epoch}, has taken over the archive",
                hint="If this cluster runs on copied or rolled-back disks, give it a new"
                " backup.url.",
            )

    def step(self, until: Position) -> bool:
        """Archive one chunk, and return whether more may be waiting. Raises `LogPurged`."""
        after = self.head.end
        if after.sequence >= until.sequence:
            return False
        with spool() as file:
            point = self._source.read_log(after, until, file)
            if point.position.sequence == after.sequence:
                return False
            self._append(point, chunk_pieces(after, point.position, file))
        return point.position.sequence < until.sequence

    def adopt(self, name: str, point: LogPoint) -> None:
        """Move the next chunk, which a replica has uploaded as `name`, into the log."""
        self._append(point, self._archive.read(name))
        self._archive.storage.delete(name)

    def skip_to(self, position: Position) -> None:
        """Leave a gap, because no node has the log before `position`."""
        restarts = (*self.head.restarts, position.sequence)
        self.head = replace(self.head, end=position, restarts=restarts)
        self._save_history()

    def _append(self, point: LogPoint, pieces: Iterable[bytes]) -> None:
        last, time_s = point.position, point.time_s or self.head.end_s
        if not self.head.contains(last):
            raise Conflict(f"the server has left epoch {self._epoch}", hint="Archiving resumes.")
        self._archive.write(log_name(self._epoch, self.head.end, last, time_s), pieces)
        self.head = replace(self.head, end=last, end_s=time_s)

    def _save_history(self) -> None:
        self.save_head()
        self._archive.save(self.head, SPARE)

    def save_head(self) -> None:
        self._archive.save(replace(self.head, newest_keys=self.newest_keys))


def chunk_pieces(after: Position, last: Position, file: IO[bytes]) -> Iterator[bytes]:
    """Yield the archived form of the chunk that an engine has written to `file`."""
    yield CHUNK_HEADER.pack(*astuple(after), *astuple(last), file.seek(0, 2))
    file.seek(0)
    yield from pieces_of(file)


def upload_base(
    archive: Archive,
    source: BackupSource,
    node: str,
    *,
    scratch: Path,
    clock: Clock,
    progress: Callable[[int], None],
) -> Base:
    """Upload a base backup and return its manifest, to be saved once it is acknowledged.

    `progress` receives the number of bytes read so far, and may raise to stop the backup.
    """
    ident = f"{datetime.fromtimestamp(clock.wall_s(), UTC):%Y%m%dT%H%M%SZ}-{secrets.token_hex(2)}"

    def store(number: int, data: bytes) -> None:
        progress(out.size_bytes)
        archive.write(part_name(ident, number), [data])

    out = PartWriter(store, PART_BYTES)
    info = source.write_base(cast("IO[bytes]", out), scratch)
    out.end_part()
    now_s, size = round(clock.wall_s(), 3), out.size_bytes
    return Base(id=ident, node=node, info=info, time_s=now_s, parts=out.parts, size_bytes=size)
