"""Reads a data directory's WAL from its files, whether or not the server is running.

An election needs the exact end of a node's WAL. A stopped server cannot report it, and a standby's
figure can lie within a record that has arrived only in part. `end` therefore reads the records.

Each epoch has a timeline of its own, and a `History` (`timelines.py`) turns an LSN into a position.
A *fork* is the LSN at which a timeline begins. This module also writes the history files that make
a promotion choose the timeline of its epoch.

A segment's name has 24 hexadecimal digits, of which the first eight are its timeline.

`History.starts` lists each timeline with its fork, oldest first.
"""

import os
import re
import struct
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from primacy.engines.postgresql.config_file import write_owned
from primacy.engines.postgresql.programs import Programs
from primacy.engines.postgresql.settings import FIRST_TIMELINE, PostgresSettings
from primacy.engines.postgresql.timelines import (
    SEGMENT_NAME,
    History,
    epoch_comment,
    format_lsn,
    history_name,
    parse_lsn,
    segment_name,
)
from primacy.engines.postgresql.wal_tail import WalTail
from primacy.errors import Corrupt, Unavailable
from primacy.model import Epoch, Position
from primacy.runtime.files import replace_file, sync_file
from primacy.runtime.threads import to_its_end

# The place of the cluster's state in the control file, and three of its values (`DBState`).
_STATE_FIELD = slice(16, 20)
_SHUT_DOWN = 1
_SHUT_DOWN_IN_RECOVERY = 2
_IN_PRODUCTION = 6
_CHECKPOINT_FIELDS = struct.Struct("=32xQQI")
"""In the control file: where the last checkpoint record is, its redo point, and its timeline."""
_SEGMENT_HEADER = struct.Struct("=36xI")
"""The header of a segment's first page, which ends with the size of a page."""
_RECORD_ALIGNMENT = 8
_END_OF_WAL = ("error in WAL record at", "could not find a valid record after")


class Wal:
    """The `pg_wal` directory of one node."""

    def __init__(
        self, settings: PostgresSettings, programs: Programs, pgdata: Path | None = None
    ) -> None:
        self._settings = settings
        self._programs = programs
        self._pgdata = pgdata or settings.layout.pgdata
        self.directory = self._pgdata / "pg_wal"

    @property
    def system_identifier(self) -> str:
        """The first field of the control file, which all copies of a database share."""
        control = (self._pgdata / "global" / "pg_control").read_bytes()
        return str(int.from_bytes(control[:8], sys.byteorder, signed=True))

    @property
    def is_shut_down(self) -> bool:
        """Whether the last record is the shutdown checkpoint of a primary."""
        return self._state() == _SHUT_DOWN

    @property
    def is_shut_down_in_recovery(self) -> bool:
        return self._state() == _SHUT_DOWN_IN_RECOVERY

    @property
    def is_in_production(self) -> bool:
        return self._state() == _IN_PRODUCTION

    def _state(self) -> int:
        control = (self._pgdata / "global" / "pg_control").read_bytes()
        return int.from_bytes(control[_STATE_FIELD], sys.byteorder)

    @property
    def segment_bytes(self) -> int:
        """The size of a segment, or 0 if there is no WAL yet."""
        with suppress(OSError), os.scandir(self.directory) as entries:
            for entry in entries:
                with suppress(FileNotFoundError):
                    if SEGMENT_NAME.fullmatch(entry.name) and (size := entry.stat().st_size):
                        return size
        return 0

    def history(self) -> History:
        """Return the history of the newest timeline that has a segment here."""
        try:
            names = os.listdir(self.directory)  # noqa: PTH208 - there can be very many.
            newest = max(filter(SEGMENT_NAME.fullmatch, names))
            if history_name(int(newest[:8], 16)) not in names and int(newest[:8], 16) > 1:
                newest = self._before_unfinished_promotion(newest, names)
            timeline = int(newest[:8], 16)
            path = self.directory / history_name(timeline)
            text = "" if timeline == 1 else path.read_text(errors="replace")
            return History.parse(timeline, text)
        except (OSError, ValueError) as error:
            raise _damaged(error) from error

    def _before_unfinished_promotion(self, newest: str, names: list[str]) -> str:
        """Return the last segment by name, leaving out `newest` if it has no WAL of its own.

        A promotion copies the last segment to the new timeline before it writes the history file.
        If it is interrupted in between, `newest` is blank, or only repeats the beginning of the
        segment with the same number on an earlier timeline.
        """
        others = sorted(name for name in names if SEGMENT_NAME.fullmatch(name) and name != newest)
        content = _without_filler((self.directory / newest).read_bytes())
        originals = (self.directory / name for name in others if name[8:] == newest[8:])
        is_copy = not content or any(path.read_bytes().startswith(content) for path in originals)
        # Names sort by timeline first, so `others[-1]` ends the newest timeline that remains.
        return others[-1] if others and is_copy else newest

    def position(self, end: int) -> Position:
        return self.history().position(end)

    def hole(self, history: History, replayed: int) -> int | None:
        """Return the first fork that recovery has yet to pass and whose segment was skipped.

        A receiver writes consecutive WAL from the beginning of a segment, so this is the only place
        at which it can leave a hole.
        """
        for _, fork in history.starts[1:]:
            if fork >= replayed:
                size = self.segment_bytes
                # The fork is in a file of the timeline that begins there. If a later timeline
                # begins within the same segment, its file has a copy of that part, and serves too.
                own = segment_name(history.timeline_at(fork + 1), fork, size)
                names = (own, history.segment(fork, size))
                if not any((self.directory / name).exists() for name in names):
                    return fork
        return None

    def tail(self, timeline: int, elected: History) -> WalTail | None:
        """Return what must be erased from `timeline` before the server can follow `elected`.

        `elected` is the new primary's history. The result is None if nothing is in the way.
        """
        if (fork := elected.end_of(timeline)) is None:
            return None
        tail = WalTail(self.directory, self.segment_bytes, timeline, fork)
        return tail if tail.is_in_the_way() else None

    def add_history(self, history: History, text: str) -> None:
        """Store the file of a later timeline, which recovery finds once no lower ID is missing.

        The files of the IDs in between are written too, from the highest down. Recovery thus finds
        none of them until all exist, and cannot take one in between for the newest timeline.
        """
        for timeline in range(history.timeline, self.history().timeline, -1):
            content = text if timeline == history.timeline else history.file_text(timeline)
            if not (path := self.directory / history_name(timeline)).exists():
                replace_file(path, [content.encode()], owner=self._settings.owner)

    def prepare_timeline(self, epoch: Epoch) -> None:
        """Make the next promotion begin the timeline of `epoch`."""
        history = self.history()
        timeline = history.next_timeline(epoch)
        # This is the first epoch on this data. After a restore, a file names the lowest ID that the
        # original cluster has not used.
        if not history.epochs:
            with suppress(FileNotFoundError):
                timeline = max(timeline, int(self._pgdata.with_name(FIRST_TIMELINE).read_text()))
        self.fill_histories(timeline)
        # The new timeline's file must not exist yet, or the promotion would skip its ID. The epoch
        # therefore goes into the parent's file, which PostgreSQL copies into the new one.
        text = history.file_text(history.timeline) + epoch_comment(timeline, epoch)
        parent = self.directory / history_name(history.timeline)
        replace_file(parent, [text.encode()], owner=self._settings.owner)

    async def end(self, *, known: int = 0) -> int:
        """Return the end of the last complete record, and make the WAL durable up to there.

        Nothing may be writing WAL. `known` is the end of some record, where reading can begin.
        """
        with suppress(OSError, struct.error):  # The programs explain what is wrong with the files.
            if end := self.end_after_shutdown():
                return end
        control = await self._programs.control_data(self._pgdata)
        size = int(control["Bytes per WAL segment"])
        first = known or self._backup_start() or parse_lsn(control["Latest checkpoint location"])
        # The newest timeline may have no record yet, so go back until one has.
        for timeline, start in reversed(self.history().starts):
            report = await self.dump(timeline, max(first, start), size, "--stats")
            if found := re.search(r"WAL statistics between \S+ and (\S+):", report):
                end = parse_lsn(found[1])
                await to_its_end(sync_file, self.directory / segment_name(timeline, end - 1, size))
                return end
            if start <= first:
                break
        if not known:
            raise Unavailable(
                f"the checkpoint at {format_lsn(first)} is not in {self.directory}",
                hint="Rebuild the node with `primacy reinit`.",
            )
        return known

    def end_after_shutdown(self) -> int:
        """Return the end of a primary's shutdown checkpoint if nothing follows it, or else 0.

        This saves a switchover the time of running pg_controldata and pg_waldump. The result is
        also 0 if the record reaches the end of its page, and `end` then uses those programs.
        """
        if not self.is_shut_down or not (size := self.segment_bytes):
            return 0
        control = (self._pgdata / "global" / "pg_control").read_bytes()
        start, redo, timeline = _CHECKPOINT_FIELDS.unpack_from(control)
        path = self.directory / segment_name(timeline, start, size)
        if start != redo or timeline != self.history().timeline or not path.exists():
            return 0
        with path.open("rb") as file:
            (page_bytes,) = _SEGMENT_HEADER.unpack(file.read(_SEGMENT_HEADER.size))
            file.seek(start % size)
            # `-start % page_bytes` is the distance to the end of the page.
            rest = file.read(-start % page_bytes) if page_bytes else b""
        length = int.from_bytes(rest[:4], sys.byteorder)  # A record begins with its length.
        length += -length % _RECORD_ALIGNMENT  # Round up to include the padding: 114 becomes 120.
        ends_within_page = 0 < length < len(rest)
        is_last_record = not any(rest[length:])  # Only zeros follow it.
        return int(start + length) if ends_within_page and is_last_record else 0

    def segments(self, timeline: int, start: int, size: int) -> list[Path]:
        """Return the consecutive segment files from the one that holds `start`."""
        found = []
        while (path := self.directory / segment_name(timeline, start, size)).exists():
            found.append(path)
            start += size
        return found

    async def dump(
        self,
        timeline: int,
        start: int,
        size: int,
        *options: str,
        on_line: Callable[[str], None] | None = None,
    ) -> str:
        """Run pg_waldump from `start` to the end of one timeline. `size` is that of a segment."""
        files = self.segments(timeline, start, size)
        if not files or _is_blank(files[0]):
            return ""
        arguments = (*options, "--start", format_lsn(start), str(files[0]), str(files[-1]))
        return await self._programs.run(
            "pg_waldump", *arguments, on_line=on_line, tolerated=_END_OF_WAL
        )

    def later_files(self, end: int) -> list[Path]:
        """Return the files of timelines that this node has seen but holds no record of."""
        own = f"{self.history().timeline_at(end):08X}"
        paths = self.directory.glob("[0-9A-F]" * 8 + "*")
        return sorted((path for path in paths if path.name[:8] > own), reverse=True)

    def fill_histories(self, below: int) -> None:
        """Create the missing history files of all timelines before `below`.

        A promotion takes the first ID that has no file, and a standby asks its upstream for the
        file of every ID in between. Timelines that are not ancestors get empty files.
        """
        history = self.history()
        for timeline in range(2, below):
            path = self.directory / history_name(timeline)
            if not path.exists():
                write_owned(path, history.file_text(timeline), self._settings.owner)

    def _backup_start(self) -> int:
        """Return the LSN of the checkpoint in `backup_label`, or 0 if there is no such file."""
        label = self._pgdata / "backup_label"
        text = label.read_text(errors="replace") if label.exists() else ""
        found = re.search(r"CHECKPOINT LOCATION: (\S+)", text)
        return parse_lsn(found[1]) if found else 0


def primary_redo(pgdata: Path) -> int:
    """Return the redo point of the last checkpoint if the data last ran as a primary, or else 0."""
    control = (pgdata / "global" / "pg_control").read_bytes()
    if int.from_bytes(control[_STATE_FIELD], sys.byteorder) not in (_SHUT_DOWN, _IN_PRODUCTION):
        return 0
    return int(_CHECKPOINT_FIELDS.unpack_from(control)[1])


def _without_filler(segment: bytes) -> bytes:
    """Return a promotion's copy of a segment without what the server has filled it up with.

    That is either zeros or repetitions of the last page. Pages of real WAL are never equal, because
    each states its own address.
    """
    end = len(segment)
    if end >= _SEGMENT_HEADER.size and (page := _SEGMENT_HEADER.unpack_from(segment)[0]):
        while end > page and segment.endswith(segment[end - page : end], 0, end - page):
            end -= page
    return segment[:end].rstrip(b"\0")


def _is_blank(segment: Path) -> bool:
    """Whether a segment lacks the magic number with which every page of WAL begins."""
    with segment.open("rb") as file:
        return not any(file.read(2))


def _damaged(error: Exception) -> Corrupt:
    return Corrupt(
        f"the WAL directory cannot be read: {error}", hint="Rebuild the node with `primacy reinit`."
    )
