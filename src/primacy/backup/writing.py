"""Writes the log to an archive. All calls block.

The archive must hold one history, although primaries change and a deposed one may still be
uploading. A *chunk* is a stretch of the engine's log, and a primary's *head* is the object that
says which log counts (`catalog.py`).

1. A new primary reads the newest head, and writes its own, which limits the earlier primaries'
   objects to its history. It raises `Conflict` if another primary has taken the archive over.
2. It uploads chunks from that limit on, under names that have its epoch. Only acknowledged log is
   archived.
3. From time to time it records the log's end in its head, so that a loss of the last objects shows.

No primary overwrites another's objects, so late uploads do no harm. Every data node retains the log
that is not archived yet, so a new primary normally continues without a gap. If it lacks some,
because it was recently cloned or rewound, a replica supplies it (`adopt`). If none offers it within
a minute, the archive has a gap (`skip_to`).

A head's *claim* is a random token that identifies its primary's election. Its `restarts` are the
sequences at which archiving began without the log before them.
"""

import dataclasses
import struct
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import IO, Any

from msgspec.structs import astuple, replace

from primacy.backup.archive import Archive, EmptyArchive
from primacy.backup.catalog import SPARE, ClockStep, Head, log_name, successor
from primacy.backup.claims import Claims
from primacy.backup.clock_steps import DISORDER_MAX_S, ClockWatch
from primacy.backup.settings import with_settings
from primacy.backup.storage import spool
from primacy.backup.streams import pieces_of
from primacy.engines.archiving import BackupSource, Chunk, LogPoint, LogPurged
from primacy.errors import Conflict
from primacy.model import Position

CHUNK_HEADER = struct.Struct(">5Q")
"""The epoch and sequence before a chunk and at its end, and its length."""
TAKEN_OVER = "has taken over the archive"
LACKS_COMMITS = "the archive has commits that this cluster lacks"
_IF_COPIED = "If this cluster runs on copied or rolled-back disks, see `primacy status`."
STEPS_MAX = 1000
IDLE_CHUNK_BYTES_MAX = 64 << 10
"""A larger chunk is not searched for writes."""


class LogArchiver:
    """Archives the acknowledged log of one epoch's primary. After an error, create a new one."""

    def __init__(
        self,
        archive: Archive,
        source: BackupSource,
        end: Position,
        claims: Claims,
        first_epoch: int = 0,
    ) -> None:
        """Take the archive over, and write this primary's head.

        `end` is an acknowledged position of the epoch, at which a new archive starts. `first_epoch`
        is the epoch with which the history began after a restore in place, or 0.
        """
        if end.epoch < first_epoch:  # The store may now have the claim of another history's head.
            raise Conflict(f"the history of epoch {end.epoch} has ended", hint="Archiving resumes.")
        self._archive = archive
        self._source = source
        self._epoch = end.epoch
        self.head = Head(
            epoch=end.epoch,
            claim=claims.by_epoch[end.epoch],
            epoch_ends=source.epoch_ends(),
            limits={},
            end=end,
            end_s=0.0,
            restarts=(end.sequence,),
            first_epoch=first_epoch,
        )
        self.head = self._resumed(claims)
        self.newest_keys = self.head.newest_keys
        self.revision = self.head.revision
        """The caller sets these two after copying the store's keys, and `save_head` stores them."""
        self.newest_log = ""
        self.is_head_lost = False
        """Set by the caller if the stored head is unreadable, and must be written again."""
        self.watch: ClockWatch | None = None
        """Detects steps of the clock. The caller sets it once the head may record them."""
        self.busy_count = 0
        """The number of uploads that may have had a write."""
        self._held = b""
        """The chunks with only heartbeats that are held back. They end at `_held_until`."""
        self._held_until: LogPoint | None = None
        self._looked_at: int | None = None
        """The sequence at which `note_settings` last read the server's settings."""
        self._saved: Head | None = None
        """The head as it was last written."""
        self.save_both_heads()

    def _resumed(self, claims: Claims) -> Head:
        """Return the head with which to continue the archive, or raise `Conflict`.

        An earlier primary's head is succeeded by a new one. If this epoch has already written to
        the archive, its own head is continued, or completed if it was lost and has been inferred.
        """
        try:
            catalog = self._archive.tail()
        except EmptyArchive:
            return self.head
        if catalog.head.epoch < self._epoch and not self.head.contains(catalog.head.end):
            catalog = self._archive.catalog()  # Archived log was discarded.
        if catalog.is_head_rebuilt and catalog.head.epoch == self._epoch:
            known: dict[str, Any] = {"claim": self.head.claim, "epoch_ends": self.head.epoch_ends}
            known["first_epoch"] = max(self.head.first_epoch, catalog.head.first_epoch)
            return replace(catalog.head, end=catalog.end, end_s=catalog.end_s, **known)
        if catalog.head.epoch < self._epoch and claims.may_take_over(catalog, self.head):
            if claims.lacks_commits(catalog, self.head):
                raise Conflict(LACKS_COMMITS, hint=_IF_COPIED)
            return successor(catalog, self.head)
        self.check_newest(catalog.head)
        return replace(catalog.head, end=catalog.end, end_s=catalog.end_s)

    def check_newest(self, newest: Head) -> None:
        """Raise `Conflict` unless the archive's newest head is this primary's.

        A head that was lost and has been inferred from other objects has an empty claim.
        """
        if newest.epoch != self._epoch or newest.claim not in (self.head.claim, ""):
            raise Conflict(
                f"another primary, of epoch {newest.epoch}, {TAKEN_OVER}",
                hint=_IF_COPIED,
            )

    def note_settings(self, until: Position) -> None:
        """Record a change of the server's settings. Call this before archiving up to `until`.

        A change applies from the last look on, since a statement usually follows the SET that it
        needs. The settings with which a primary is first seen apply to its whole epoch.
        """
        # The settings were last unchanged at `after`, and are seen as they are now at `seen_at`.
        after, seen_at = self._looked_at, until.sequence
        if after is None:
            after = max([self.head.end.sequence, *self.head.epoch_ends.values()])
            seen_at = after if after in self.head.epoch_ends.values() else seen_at
        elif after >= until.sequence:
            return
        seen = dataclasses.replace(self._source.settings(), after=after, seen_at=seen_at)
        if (changes := with_settings(self.head.settings, seen)) != self.head.settings:
            self.head = replace(self.head, settings=changes)
            self.save_both_heads()
        self._looked_at = until.sequence

    def note_idling(self, write_within_s: float) -> None:
        """Record in the head that `step` may hold back log that has only heartbeats.

        `write_within_s` is the time in which a write is still uploaded. With 0, nothing is held
        back.
        """
        if self.head.write_within_s != write_within_s:
            self.head = replace(self.head, write_within_s=write_within_s)
            self.save_head()

    def step(self, until: Position) -> bool:
        """Archive one chunk, and return whether more may be waiting. Raises `LogPurged`.

        After `note_idling`, a chunk of heartbeats waits for the next other chunk or for `flush`.
        """
        after = self._read.position
        if after.sequence >= until.sequence:
            return False
        with spool() as file:
            try:
                point = self._source.read_log(after, until, file)
            except LogPurged:
                self.flush()
                raise
            if point.position.sequence == after.sequence:
                return False
            is_idle = self._is_idle(Chunk(after, point.position, file))
            self._append(point, chunk_pieces(after, point.position, file), is_idle=is_idle)
        return point.position.sequence < until.sequence

    def flush(self) -> None:
        """Upload the chunks that `step` has held back."""
        if self.is_holding:
            self._upload(self._read, ())

    @property
    def is_holding(self) -> bool:
        return bool(self._held)

    @property
    def _read(self) -> LogPoint:
        """The end of the log that is archived or held back."""
        return self._held_until or LogPoint(self.head.end, self.head.end_s)

    def _is_idle(self, chunk: Chunk) -> bool:
        """Whether a chunk may be held back, because it has only heartbeats."""
        if not self.head.write_within_s or chunk.after.epoch != self._epoch:
            return False
        if chunk.data.seek(0, 2) > IDLE_CHUNK_BYTES_MAX:
            return False
        chunk.data.seek(0)
        return self._source.has_only_heartbeats(chunk)

    def adopt(self, name: str, point: LogPoint) -> None:
        """Move the next chunk, which a replica has uploaded as `name`, into the log."""
        self._append(point, self._archive.read(name))
        self._archive.storage.delete(name)

    def skip_to(self, position: Position) -> None:
        """Leave a gap, because no node has the log before `position`."""
        restarts = (*self.head.restarts, position.sequence)
        self.head = replace(self.head, end=position, restarts=restarts)
        self.save_both_heads()

    def _append(self, point: LogPoint, pieces: Iterable[bytes], *, is_idle: bool = False) -> None:
        """Upload a chunk that ends at `point`, or hold it back if `is_idle`."""
        previous_s = self._read.time_s or 0.0
        time_s = point.time_s or previous_s
        if not self.head.contains(point.position):
            raise Conflict(f"the server has left epoch {self._epoch}", hint="Archiving resumes.")
        step_s = self.watch.forward_step_s(previous_s, time_s) if self.watch else 0.0
        # If the clock was set, a new object begins, so that the times in the names show the step.
        if step_s or time_s < previous_s - DISORDER_MAX_S:
            self.flush()
            is_idle = False
        if step_s:
            step = ClockStep(self.head.end, time_s - step_s, time_s)
            self.head = replace(self.head, steps=(*self.head.steps, step)[-STEPS_MAX:])
            self.save_both_heads()
        if is_idle:
            self._held += b"".join(pieces)
            self._held_until = LogPoint(point.position, time_s)
        else:
            self._upload(LogPoint(point.position, time_s), pieces)
            self.busy_count += 1

    def _upload(self, point: LogPoint, pieces: Iterable[bytes]) -> None:
        """Write the held chunks and `pieces` as one object, which ends at `point`."""
        last, time_s = point.position, point.time_s or 0.0
        name = log_name(self._epoch, self.head.end, last, time_s)
        self._archive.write(name, chain([self._held], pieces))
        self.head, self.newest_log = replace(self.head, end=last, end_s=time_s), name
        self._held, self._held_until = b"", None

    def save_both_heads(self) -> None:
        """Write the head and its spare copy, even if nothing has changed."""
        self._saved = None
        self.is_head_lost = False
        self.save_head()
        self._archive.save(self.head, SPARE)

    def save_head(self) -> None:
        """Record the end of the log, unless nothing has changed."""
        head = replace(self.head, newest_keys=self.newest_keys, revision=self.revision)
        if head != self._saved:
            self._archive.save(head)
            self._saved = head


def chunk_pieces(after: Position, last: Position, file: IO[bytes]) -> Iterator[bytes]:
    """Yield the archived form of the chunk that an engine has written to `file`."""
    yield CHUNK_HEADER.pack(*astuple(after), *astuple(last), file.seek(0, 2))
    file.seek(0)
    yield from pieces_of(file)
