"""Writes diverged log records to a SQL file and to a separate log.

Both are durable when `end` returns. Raises `DiskFull` if they do not fit.
"""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TextIO

from primacy.engines.sqlite.storage.sql_text import sql_of_record
from primacy.engines.sqlite.tail_summary import TailSummary
from primacy.errors import Corrupt
from primacy.replication.log.inspection import commit_time
from primacy.replication.log.loader import needing_space
from primacy.replication.log.log import Log, LogLimits
from primacy.replication.log.reader import LogReader
from primacy.replication.log.record import Header, Point, decode
from primacy.runtime.files import sync_directory
from primacy.telemetry import ignore

SQL_NAME = "readable.sql"
RECORDS_NAME = "records"

HEAD = """\
-- Diverged transactions that the primary does not have, after {point}.
-- Rows are named by rowid or key, as they were then; their old values are in comments.
-- docs/manual/damage.md says how to bring them back.
"""


@contextmanager
def beginning(folder: Path, log: LogReader, *, after: int) -> Iterator[TailExport]:
    """Start exporting the records after `after` to `folder`. A failure leaves no partial files."""
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    folder.chmod(0o700)  # Only the agent's user may read the application's rows.
    records = folder / f"{RECORDS_NAME}.new"
    sql_path = folder / f"{SQL_NAME}.new"
    shutil.rmtree(records, ignore_errors=True)
    point = log.point(after) or log.first
    gtids = log.gtids_until(point.index)
    try:
        with (
            needing_space(folder),
            Log.begin(records, at=point, gtids=gtids, limits=LogLimits(), events=ignore) as kept,
            sql_path.open("w", encoding="utf-8") as sql,
        ):
            sql.write(HEAD.format(point=_gtid_text(log, point)))
            yield TailExport(folder, log, after=after, kept=kept, sql=sql)
    finally:
        sql_path.unlink(missing_ok=True)
        shutil.rmtree(records, ignore_errors=True)


class TailExport:
    """An export in progress, from the log `source` to the new log `kept` and the file `sql`."""

    def __init__(
        self, folder: Path, source: LogReader, *, after: int, kept: Log, sql: TextIO
    ) -> None:
        self.path = folder / SQL_NAME
        self.after = after
        """The index of the last exported record."""
        self.tally = TailSummary()
        self._folder = folder
        self._source = source
        self._kept = kept
        self._sql = sql

    def take(self, data: bytes) -> None:
        """Export the next records, up to any damaged one, which raises `Corrupt` or `Conflict`."""
        size_bytes = 0
        try:
            for header, payload in decode(data):
                self._write(header, payload)
                size_bytes += header.length
                self.after = header.index
        finally:
            self._kept.append_received(data[:size_bytes])

    def end(self, message: str) -> None:
        """Sync and install the files. `message` says why the export ended early, or is empty."""
        if message:
            self._sql.write(f"\n-- It could not be read any further: {_one_line(message)}\n")
        self._sql.flush()
        os.fsync(self._sql.fileno())
        self._kept.close()
        records = self._folder / RECORDS_NAME
        shutil.rmtree(records, ignore_errors=True)
        self._kept.directory.rename(records)
        Path(self._sql.name).rename(self.path)
        sync_directory(self._folder)
        sync_directory(self._folder.parent)

    def _write(self, header: Header, payload: bytes) -> None:
        is_internal = self.tally.add(header, payload)
        gtid = self._source.gtid_of(header.index)
        lines = [f"\n-- transaction {gtid}, {commit_time(header)}"]
        if is_internal:
            lines.append(f"-- {header.kind.name}: primacy's own")
        try:
            lines += sql_of_record(header, payload)
        except Corrupt as error:  # The checksum is valid, so a newer release wrote it.
            lines.append(f"-- {_one_line(error.what)}")
        self._sql.writelines(f"{line}\n" for line in lines)


def _gtid_text(log: LogReader, point: Point) -> str:
    """Name a point by its GTID, for the heading of the SQL file."""
    return str(log.gtid_of(point.index)) if point.index else "its beginning"


def _one_line(text: str) -> str:
    return " ".join(text.split())
