"""Copies a range of transactions from a server's binary log files.

The archiver asks for the transactions after a sequence, whichever files they are in. Each file
begins with the GTIDs that precede it, which shows where to start and whether a file is missing. The
reader remembers where it stopped, so the next call need not search.

The output is one *frame* (`binlog/frames.py`) for each transaction, and one with sequence 0 for
each file's format description. A *foreign* transaction is outside the cluster's own GTID domain.

MySQL shares this code through the subclass `MySqlLogReader`, which overrides how sequences and
commit times are found. Its GTIDs do not state a sequence, so it counts the transactions.
"""

import io
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import IO, NamedTuple

from primacy.engines.archiving import LogPurged
from primacy.engines.mariadb.backup.commit_times import commit_times
from primacy.engines.mariadb.binlog.events import (
    MAGIC,
    MARIADB_GTID,
    MARIADB_GTID_BODY,
    listed_sequence,
)
from primacy.engines.mariadb.binlog.files import binary_logs, log_number
from primacy.engines.mariadb.binlog.frames import Frame
from primacy.engines.mariadb.binlog.spans import BinlogFile, Span
from primacy.engines.mariadb.directory import Directory
from primacy.engines.mariadb.gtid import DOMAIN
from primacy.engines.mariadb.settings import MariaDbSettings


class _Cursor(NamedTuple):
    """The place in the files at which the transaction `sequence` has ended."""

    sequence: int
    path: Path
    offset: int


class _Entry(NamedTuple):
    """One transaction: its file, that file's format description event, and its byte range."""

    path: Path
    description: bytes
    span: Span


class LogReader:
    """Reads MariaDB's log. Use a new reader in each epoch, since a rejoin can rewrite the files."""

    def __init__(self, settings: MariaDbSettings) -> None:
        self._settings = settings
        # Where `copy` and `sequence_at` have stopped.
        self._copy_cursor: _Cursor | None = None
        self._committed = _Cursor(0, Path(), 0)
        self._times = commit_times(settings.layout.data)

    def measure_times(self) -> None:
        """Measure commit times for the next few minutes."""
        self._times.watch()

    def copy(
        self, after: int, until: int, out: IO[bytes], bytes_max: float, *, is_own: bool = False
    ) -> tuple[int, float | None]:
        """Write frames for the transactions after `after`, up to `until` or about `bytes_max`.

        Returns the sequence and time of the last, or `after` and None if there is none. Raises
        `LogPurged`. `is_own` says that this server was the primary when the transactions committed.
        """
        files = binary_logs(self._settings.layout.data)
        cursor = self._copy_cursor
        if cursor is None or cursor.sequence != after or cursor.path not in files:
            cursor = self.locate(after)
        last_sequence = after
        time_s = None
        copied_bytes = 0
        file = None
        open_path = None
        with ExitStack() as stack:
            for sequence, entries in self._transactions(cursor, files, after):
                if sequence <= after:
                    continue
                if sequence > until or copied_bytes >= bytes_max:
                    break
                last_sequence = sequence
                for entry in entries:
                    path, description, span = entry
                    # On MariaDB, each transaction keeps its own time. A restore of MySQL can only
                    # end with a transaction that has a sequence, which is the last of `entries`. So
                    # there, the foreign ones before it take its time.
                    timed_entry = entry if span.kind == MARIADB_GTID else entries[-1]
                    time_s, is_exact = self._time(timed_entry.path, timed_entry.span, is_own=is_own)
                    is_estimate = not is_exact or timed_entry is not entry
                    if file is None or path != open_path:
                        stack.close()
                        file = stack.enter_context(path.open("rb"))
                        open_path = path
                        number = log_number(path)
                        # In such a frame, the file's number takes the place of the time.
                        Frame(0, number, len(description), io.BytesIO(description)).write(out)
                    file.seek(span.start)
                    Frame(sequence, time_s, span.end - span.start, file, is_estimate).write(out)
                    copied_bytes += span.end - span.start
                    cursor = _Cursor(sequence, path, span.end)
        self._copy_cursor = cursor
        return last_sequence, time_s

    def sequence_at(self, path: Path, offset: int) -> int:
        """Return the last transaction that ends by `offset`.

        If the file has none, the previous answer or 0 is returned: the server starts a new file
        before the last commit in the old one has been acknowledged.
        """
        self.measure_times()
        cursor = self._committed
        with path.open("rb") as file, suppress(EOFError):
            for span in BinlogFile(file).spans(
                cursor.offset if path == cursor.path else len(MAGIC)
            ):
                if span.end > offset:
                    break
                sequence = self._sequence(span, cursor.sequence) or cursor.sequence
                cursor = _Cursor(sequence, path, span.end)
        self._committed = cursor
        return cursor.sequence

    def locate(self, after: int) -> _Cursor:
        """Return the start of the newest file that is needed to read what follows `after`.

        That is the file that contains `after`, since it can end with foreign transactions.
        """
        cursor = None
        for path in reversed(binary_logs(self._settings.layout.data)):
            with path.open("rb") as file, suppress(EOFError):
                if (start := self._start(BinlogFile(file).previous)) <= after:
                    cursor = _Cursor(start, path, len(MAGIC))
                # A file that starts exactly at `after` will do if no older one is left. But the
                # search goes on, for the foreign transactions at the end of the file before it.
                if start < after:
                    break
        if cursor is None:
            raise _purged(after)
        return cursor

    def _transactions(
        self, cursor: _Cursor, files: list[Path], after: int
    ) -> Iterator[tuple[int, list[_Entry]]]:
        """Yield each sequence with its transactions. Raises `LogPurged` if a file is missing.

        Foreign transactions have no sequence, and go with the next one that has.
        """
        sequence = cursor.sequence
        entries = list[_Entry]()
        for path in (each for each in files if each >= cursor.path):
            with path.open("rb") as file, suppress(EOFError):
                log = BinlogFile(file)
                # The file does not continue the previous one. That is harmless only if all that is
                # missing comes before the wanted range.
                if path != cursor.path and (start := self._start(log.previous)) != sequence:
                    if max(start, sequence) > after:
                        raise _purged(sequence)
                    sequence = start
                    entries = []
                for span in log.spans(cursor.offset if path == cursor.path else len(MAGIC)):
                    entries.append(_Entry(path, log.description, span))
                    if (next_sequence := self._sequence(span, sequence)) is not None:
                        yield next_sequence, entries
                        sequence = next_sequence
                        entries = []

    def _start(self, previous: bytes) -> int:
        """Return the sequence that precedes a file, given the GTID list with which it begins.

        If the list has none, the log begins where the data was cloned or rewound.
        """
        listed = listed_sequence(previous, DOMAIN)
        return Directory(self._settings).base.sequence if listed is None else listed

    def _sequence(self, span: Span, previous: int) -> int | None:
        """Return a transaction's sequence, or None if it is foreign.

        MariaDB's GTID states it. Only MySQL's reader needs `previous`, the sequence to count from.
        """
        del previous
        sequence, domain = MARIADB_GTID_BODY.unpack_from(span.gtid)
        return sequence if domain == DOMAIN else None

    def _time(self, path: Path, span: Span, *, is_own: bool) -> tuple[float, bool]:
        """Return the time of a commit, and whether it is exact.

        A replica measures when it applied the transaction. If that was late or was not measured,
        the end of the second that the log states is the better estimate.
        """
        time_s, is_timely = self._times.reached(path, span.end)
        if is_own and is_timely:
            return time_s, True
        # The log states whole seconds, and no commit is later than its file's last change.
        return min(time_s, span.time_s + 0.999, path.stat().st_mtime), False


def _purged(after: int) -> LogPurged:
    return LogPurged(
        f"the server's binary log does not have the transaction after sequence {after}",
        hint="Do not purge binary logs manually while backups are on.",
    )
