"""Hands the queue of `archive_command` from one primary to the next.

With `archive_mode = on` only a primary archives, and it takes all the WAL that it received as a
standby for archived. So each primary records how far it has come, standbys copy that record and
retain the WAL after it, and a new primary queues that WAL again. It also queues the history files
of skipped timelines, without which a recovery stops looking for later ones.

The record is a few seconds old, so an inherited file may already be in the archive, and many
commands refuse to overwrite. Such a file must not block the queue: it is put aside when it fails,
and given up if it fails again after the command has succeeded for another file. An archive that
fails now and then looks the same, so `archive_gaps.py` keeps a copy and reports it.

Other files of earlier timelines can enter the queue later. A checkpoint queues any old segment that
has no status file, as on a former primary or a new copy. All that the archive may lack has been
inherited by then, so such a file is marked as archived.

Standbys retain unarchived WAL only up to `max_slot_wal_keep_size`. If a segment is missing,
`status` asks for a new base backup. While the command fails, a switchover to a standby that lacks
the start of the queue is refused. After a switchover, the former primary's command gets 10 s to
finish its file, or 1 s if commits wait for that node. The command should therefore write each file
atomically.

With archiving on, a promotion renames the previous timeline's last segment to `.partial`. A standby
that has missed two promotions within that segment still asks for it, so the agent keeps a copy
under the plain name, which is marked as archived.

The queue is PostgreSQL's own: `archive_status/NAME.ready` asks for a file to be archived, and
`NAME.done` says that it was. This concerns the user's archiving tool, and not primacy's backups.
"""

import asyncio
import signal
from contextlib import suppress

import msgspec

from primacy.engines.postgresql import slots
from primacy.engines.postgresql.archive_gaps import ArchiveGaps, reading_wal_file
from primacy.engines.postgresql.config_file import write_owned
from primacy.engines.postgresql.connection import Pool
from primacy.engines.postgresql.server import Server
from primacy.engines.postgresql.settings import ARCHIVE_RECORD
from primacy.engines.postgresql.timelines import History, format_lsn, history_name, segment_lsn
from primacy.model import Finding
from primacy.replication.records import ARCHIVE_QUEUE, LocalObject
from primacy.runtime.files import replace_file
from primacy.runtime.threads import to_its_end

SLOT = "primacy_archive_command"
"""The replication slot by which a node retains the WAL that may not be archived yet."""
FAILING_AFTER_S = 10.0
"""After this long without progress, a failing command is reported."""
HANGING_AFTER_S = 120.0
"""The same for a command that neither fails nor finishes."""

_STUCK_QUEUE = LocalObject(ARCHIVE_QUEUE, "archive_command")
_COPY_OF_QUEUE = LocalObject(ARCHIVE_QUEUE, "archive_command", is_copy=True)
_ARCHIVER = """
SELECT json_strip_nulls(json_build_object(
  'mode', current_setting('archive_mode'), 'archived', archived_count, 'failed', failed_count,
  'latest', last_archived_wal,
  'failing', CASE WHEN last_failed_time > coalesce(last_archived_time, '-infinity')
             THEN last_failed_wal END,
  'pid', (SELECT pid FROM pg_stat_get_activity(NULL) WHERE backend_type = 'archiver')))::text
FROM pg_stat_get_archiver()
"""


class Archiver(msgspec.Struct, frozen=True):
    """The server's `archive_mode`, and its archiver's counts of successes and failures."""

    mode: str
    archived: int
    failed: int
    failing: str = ""
    """The file of the last attempt, if that failed."""
    pid: int = 0
    latest: str = ""
    """The file of the last attempt that succeeded."""


class Record(msgspec.Struct, frozen=True, kw_only=True):
    """How far a primary has archived. It is a file in the data directory."""

    lsn: int
    """All WAL before this LSN is archived."""
    timeline: int
    """The history files of all timelines up to this one are archived."""
    writer: int
    """The timeline of the primary that wrote the record."""
    inherited: frozenset[str] = frozenset()
    """The files that this primary has queued again and not yet archived."""


class ArchiveQueue:
    """The part of one node in the handover. Every step can be repeated."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self.gaps = ArchiveGaps(server)
        self._path = server.layout.pgdata / ARCHIVE_RECORD
        self._status = server.wal.directory / "archive_status"
        self._failed = 0
        self._deferred: dict[str, int] = {}
        """The files that failed, each with the number of successes at that time."""
        self._archived = 0
        self._advanced_s = 0.0
        """When the number of archived files last rose, or nothing was waiting."""
        self._timeline = 0
        """The timeline for which the partial segments have been copied."""
        self._queue_object: tuple[LocalObject, ...] = ()
        """A primary's queue while it is stuck, or a standby's complete copy of any queue."""

    @property
    def local_objects(self) -> tuple[LocalObject, ...]:
        return self._queue_object + self.gaps.local_objects

    async def mirror(self, upstream: Pool) -> None:
        """On a standby, copy the upstream's record and retain the WAL that it has not archived."""
        # Read up to 16 MB. The last argument makes a missing file give NULL.
        text = await upstream.value("SELECT pg_read_file(%s, 0, 16777216, true)", ARCHIVE_RECORD)
        record = _decode(text.encode()) if text else None
        if record is None:
            await slots.drop_slots(self._server.sql, "slot_name = %s", SLOT)
        else:
            await slots.hold(self._server.sql, SLOT, record.lsn)
        if not self._server.role.is_primary:
            await asyncio.to_thread(self._write, record)
            has_all = record is not None and await asyncio.to_thread(self._has_wal_at, record.lsn)
            self._queue_object = (_COPY_OF_QUEUE,) if has_all else ()

    def _has_wal_at(self, lsn: int) -> bool:
        wal = self._server.wal
        starts = (segment_lsn(each.name, wal.segment_bytes) for each in wal.directory.iterdir())
        return any(start is not None and start <= lsn for start in starts)

    async def maintain(self, flushed: int) -> list[Finding]:
        """On a primary, bring the queue and the record up to date, and report a failing command.

        `flushed` is an LSN up to which the WAL was flushed before this call.
        """
        server = self._server
        archiver = msgspec.json.decode(await server.sql.value(_ARCHIVER), type=Archiver)
        if archiver.mode == "off":
            if self._path.exists():
                await slots.drop_slots(server.sql, "slot_name = %s", SLOT)
                self._path.unlink()
            self._queue_object = ()
            return []
        before = await asyncio.to_thread(self._read)
        record, is_changed = await asyncio.to_thread(self._advance, before, archiver, flushed)
        if record.writer != self._timeline:
            await to_its_end(self._copy_partial_segments)
            self._timeline = record.writer
            self._advanced_s = server.clock.now_s()
        if is_changed:
            server.signal(signal.SIGHUP, child=archiver.pid)  # This wakes it.
        if record != before and not record.inherited:
            await slots.drop_slots(server.sql, "slot_name = %s", SLOT)
        findings = self._findings(archiver)
        self._queue_object = (_STUCK_QUEUE,) if findings else ()
        return findings

    def _copy_partial_segments(self) -> None:
        """Give the segments that promotions have renamed their plain names too.

        A WAL sender reads the end of a timeline from the next timeline's file of that segment. A
        hard link would not do, because the server recycles both names as future segments.
        """
        owner = self._server.settings.owner
        for partial in self._server.wal.directory.glob("[0-9A-F]" * 24 + ".partial"):
            if (plain := partial.with_suffix("")).exists():
                continue
            with (
                suppress(FileNotFoundError),  # A checkpoint has removed it.
                reading_wal_file(partial) as pieces,
            ):
                replace_file(self._status / f"{plain.name}.done", [], owner=owner)
                replace_file(plain, pieces, owner=owner)

    def _findings(self, archiver: Archiver) -> list[Finding]:
        now_s = self._server.clock.now_s()
        if archiver.archived != self._archived or not any(self._status.glob("*.ready")):
            self._archived = archiver.archived
            self._advanced_s = now_s
        if now_s - self._advanced_s < (FAILING_AFTER_S if archiver.failing else HANGING_AFTER_S):
            return []
        how = "keeps failing" if archiver.failing else "does not finish"
        remedy = "Repair the command or its archive. The server's log shows its errors."
        return [Finding("database", "critical", f"archive_command {how}, so WAL piles up", remedy)]

    def _advance(
        self, record: Record | None, archiver: Archiver, flushed: int
    ) -> tuple[Record, bool]:
        """Return the new record, and whether the queue has changed."""
        wal = self._server.wal
        history = wal.history()
        size = wal.segment_bytes
        is_new = record is None or record.writer != history.timeline
        if record is None or is_new:
            record = self._inherit(record, history, is_always=archiver.mode == "always")
            self._deferred.clear()
            self._failed = archiver.failed
            self._write(record)
        if archiver.latest in self._deferred and self._is_waiting(archiver.latest):
            # The archiver's own retry has succeeded after the file was put aside, so it found no
            # status file to rename.
            write_owned(self._status / f"{archiver.latest}.done", "", self._server.settings.owner)
        inherited = {name for name in record.inherited if self._is_waiting(name)}
        has_dismissed = self._dismiss_others(inherited, history.timeline)
        is_changed = self._requeue(inherited, archiver) or has_dismissed or is_new
        waiting = inherited | self._ready()
        lsns = [lsn for name in waiting if (lsn := segment_lsn(name, size)) is not None]
        has_history = any(name.endswith(".history") for name in waiting)
        record = Record(
            lsn=min([flushed - flushed % size, *lsns]),
            timeline=record.timeline if has_history else history.timeline,
            writer=history.timeline,
            inherited=frozenset(inherited),
        )
        self._write(record)
        return record, is_changed

    def _inherit(self, old: Record | None, history: History, *, is_always: bool) -> Record:
        """Queue what earlier primaries may not have archived, and note what this node lacks of it.

        Returns this primary's first record. With `archive_mode = always` (`is_always`), the standby
        has queued its segments itself.
        """
        wal = self._server.wal
        size, (timeline, fork) = wal.segment_bytes, history.starts[-1]
        # `starts` has each timeline of the history with its first LSN, so `fork` is where this
        # primary's timeline leaves its parent.
        parent = history.starts[:-1][-1][0] if len(history.starts) > 1 else timeline
        # The history files up to this timeline are taken to be archived.
        floor = parent if old is None else min(old.timeline, parent)
        names = {history_name(each) for each in range(floor + 1, timeline)}
        # Without a record, imported data knows its own queue, but a former standby knows nothing.
        default_start = 0 if parent in history.epochs else fork
        start = old.lsn if old else default_start
        if not is_always:
            present = {
                lsn
                for path in wal.directory.iterdir()
                if (lsn := segment_lsn(path.name, size)) is not None
                and start <= lsn <= fork - size
                and path.name == history.segment(lsn, size)
            }
            names |= {history.segment(lsn, size) for lsn in present}
            # The oldest segment here begins after the end of what is known to be archived.
            if old and start < (first := min(present, default=fork - fork % size)):
                self.gaps.note_missing(format_lsn(start), format_lsn(first))
        names |= self._ready_outside(timeline)
        for name in names:
            (self._status / f"{name}.done").unlink(missing_ok=True)
            self._queue(name)
        return Record(lsn=start, timeline=floor, writer=timeline, inherited=frozenset(names))

    def _dismiss_others(self, inherited: set[str], timeline: int) -> bool:
        """Mark the queued files of earlier timelines as archived, unless they are in `inherited`.

        This includes a file that is both queued and done, because the archiver finished it just as
        it was inherited. Returns whether there were any.
        """
        names = self._ready_outside(timeline) - inherited
        for name in names:
            with suppress(FileNotFoundError):  # The archiver was faster.
                (self._status / f"{name}.ready").rename(self._status / f"{name}.done")
        return bool(names)

    def _requeue(self, inherited: set[str], archiver: Archiver) -> bool:
        """Put an inherited file aside or give it up if it has failed, and queue others again.

        A file that was put aside is queued again once any other has been archived. Returns whether
        the queue has changed.
        """
        name, is_changed = archiver.failing, False
        has_failed = archiver.failed != self._failed
        self._failed = archiver.failed
        if has_failed and name in inherited and (self._status / f"{name}.ready").exists():
            is_changed = True
            # It has failed before, and another file has been archived since, so give it up.
            if self._deferred.get(name, archiver.archived) != archiver.archived:
                with suppress(OSError):  # Without room for a copy, it is put aside once more.
                    self.gaps.keep(self._server.wal.directory / name)
                    write_owned(self._status / f"{name}.done", "", self._server.settings.owner)
                    inherited.remove(name)
            self._deferred[name] = archiver.archived
            (self._status / f"{name}.ready").unlink(missing_ok=True)
        for name in inherited:
            is_due = self._deferred.get(name) != archiver.archived
            if is_due and not (self._status / f"{name}.ready").exists() and self._is_waiting(name):
                self._queue(name)
                is_changed = True
        return is_changed

    def _is_waiting(self, name: str) -> bool:
        is_done = (self._status / f"{name}.done").exists()
        return not is_done and (self._server.wal.directory / name).exists()

    def _ready(self) -> set[str]:
        return {path.name.removesuffix(".ready") for path in self._status.glob("*.ready")}

    def _ready_outside(self, timeline: int) -> set[str]:
        return {name for name in self._ready() if not name.startswith(f"{timeline:08X}")}

    def _queue(self, name: str) -> None:
        if (self._server.wal.directory / name).exists():
            write_owned(self._status / f"{name}.ready", "", self._server.settings.owner)

    def _read(self) -> Record | None:
        with suppress(FileNotFoundError):
            return _decode(self._path.read_bytes())
        return None

    def _write(self, record: Record | None) -> None:
        if record is None:
            self._path.unlink(missing_ok=True)
        elif record != self._read():
            owner = self._server.settings.owner
            replace_file(self._path, [msgspec.json.encode(record)], owner=owner)


def _decode(data: bytes) -> Record | None:
    try:
        return msgspec.json.decode(data, type=Record)
    except msgspec.DecodeError:
        return None
