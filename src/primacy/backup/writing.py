"""Writes the log and base backups to an archive. All calls block."""

import secrets
import struct
from collections.abc import Callable
from datetime import UTC, datetime
from itertools import chain
from pathlib import Path
from typing import IO, cast

from msgspec.structs import astuple, replace

from primacy.backup.archive import Archive, EmptyArchive
from primacy.backup.catalog import Base, Head, log_name, part_name, successor
from primacy.backup.storage import spool
from primacy.backup.streams import PartWriter, pieces_of
from primacy.clock import Clock
from primacy.engines.archiving import BackupSource, LogPurged
from primacy.errors import Conflict
from primacy.model import Position

PART_BYTES = 8 << 20
CHUNK_HEADER = struct.Struct(">5Q")
"""The epoch and sequence before a chunk and at its end, and its length."""


class LogArchiver:
    """Archives the acknowledged log of one epoch's primary. After an error, create a new one."""

    def __init__(self, archive: Archive, source: BackupSource, end: Position, claim: str) -> None:
        """`end` is an acknowledged position of the epoch. A new archive starts there."""
        self._archive, self._source, self._epoch = archive, source, end.epoch
        self.head = Head(
            epoch=end.epoch,
            claim=claim,
            epoch_ends=source.epoch_ends(),
            limits={},
            end=end,
            end_s=0.0,
            restarts=(end.sequence,),
        )
        self.head = self._resumed()
        self.save_head()

    def _resumed(self) -> Head:
        try:
            catalog = self._archive.catalog()
        except EmptyArchive:
            return self.head
        if catalog.head.epoch < self._epoch:
            return successor(catalog, self.head)
        self.check_newest(catalog.head)
        return replace(catalog.head, end=catalog.end, end_s=catalog.end_s)

    def check_newest(self, newest: Head) -> None:
        if (newest.epoch, newest.claim) != (self._epoch, self.head.claim):
            raise Conflict(
                f"another primary, of epoch {newest.epoch}, has taken over the archive",
                hint="If this cluster is a copy of another one, give it its own backup.url.",
            )

    def step(self, until: Position) -> bool:
        """Archive one chunk, and return whether more may be waiting before `until`."""
        after = self.head.end
        if after.sequence >= until.sequence:
            return False
        with spool() as file:
            try:
                point = self._source.read_log(after, until, file)
            except LogPurged:
                restarts = (*self.head.restarts, until.sequence)
                self.head = replace(self.head, end=until, restarts=restarts)
                self.save_head()
                return False
            last = point.position
            if last.sequence == after.sequence:
                return False
            if not self.head.contains(last):
                raise Conflict(
                    f"the server has left epoch {self._epoch}", hint="Archiving resumes."
                )
            time_s = point.time_s or self.head.end_s
            header = CHUNK_HEADER.pack(*astuple(after), *astuple(last), file.seek(0, 2))
            file.seek(0)
            name = log_name(self._epoch, after, last, time_s)
            self._archive.write(name, chain([header], pieces_of(file)))
        self.head = replace(self.head, end=last, end_s=time_s)
        return last.sequence < until.sequence

    def save_head(self) -> None:
        self._archive.save(self.head)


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
