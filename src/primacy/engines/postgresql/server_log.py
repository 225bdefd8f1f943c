"""Reads a server's log, wherever its settings send it.

PostgreSQL gives some reasons only there: why a start has failed, why a WAL receiver has ended, and
why recovery cannot read on. This module finds those messages in the end of the log, in the plain,
CSV and JSON formats. They are in English, because primacy sets `lc_messages`.
"""

import os
import re
from contextlib import suppress
from pathlib import Path

from primacy.engines.postgresql.settings import PostgresLayout

TAIL_BYTES = 64 << 10

_ERRORS = re.compile(
    r"(?:FATAL|PANIC|DETAIL):  (.*)"  # stderr
    r'|,(?:FATAL|PANIC),\w{5},"((?:[^"]|"")*)"'  # csvlog
    r'|"error_severity":"(?:FATAL|PANIC)".*?"message":"((?:[^"\\]|\\.)*)"'  # jsonlog
)
# An error at startup is about the data if it matches this pattern and not the next.
_IN_DATA = re.compile(
    r"control file|pg_control|data directory|PG_VERSION|\b(base|global|pg_(?!hba|ident)[a-z]+)/"
    r"|WAL|checkpoint|recovery|timeline|invalid page|block \d|primacy_settings\.json"
    r'|directory "pg_[a-z]+"'
)
_NOT_IN_DATA = re.compile(
    r"No space left|out of memory|Too many open files|insufficient parameter|incompatible with"
    r'|directory "/.*" does not exist|wal_level|configuration file'
)
_RECEIVER_ERROR = re.compile(
    "could not (connect to the primary|start WAL streaming|receive data from WAL stream"
    '|load library|access file "(\\$libdir/)?libpqwalreceiver)|.*libpqwalreceiver'
    "|streaming replication receiver .* could not connect|terminating walreceiver"
)
_RECOVERY_BEGINS = "entering standby mode"
# Takes a message such as `invalid record length at 0/3000148` from any of the three formats.
_UNREADABLE_WAL = re.compile(
    r'(?:LOG:  |,LOG,\w{5},"|"message":")((?:invalid (?:record|magic|contrecord|resource|info)'
    r"|unexpected pageaddr|incorrect resource manager|record with incorrect|there is no contrecord"
    r'|out-of-sequence timeline)[^"\n]*)'
)


def is_removed_wal(error: str) -> bool:
    return "has already been removed" in error


def is_about_data(error: str) -> bool:
    """Whether a new copy of the data could cure the error with which a server failed to start."""
    return bool(_IN_DATA.search(error)) and not _NOT_IN_DATA.search(error)


class ServerLog:
    """The server's standard error, and the files of its logging collector."""

    def __init__(self, layout: PostgresLayout) -> None:
        self._layout = layout
        self._start_offset = 0
        self._first_line = b""

    def begin(self) -> None:
        """Leave out what earlier servers have written to standard error."""
        log = self._layout.log
        self._start_offset = log.stat().st_size if log.exists() else 0
        self._first_line = _first_line(log)
        (self._layout.pgdata / "current_logfiles").unlink(missing_ok=True)

    def errors(self) -> list[str]:
        """Return the recent fatal errors with their details, oldest first."""
        messages = ["".join(groups) for text in self._texts() for groups in _ERRORS.findall(text)]
        # Leave out the refusals of clients, such as "the database system is starting up".
        return [each for each in messages if not each.startswith("the database system is")]

    def last_error(self) -> str:
        """Return the last few errors on one line, or the log's last lines if it has no error."""
        lines = self.errors() or self._standard_error().splitlines()
        return " ".join(dict.fromkeys(lines[-3:]))

    def receiver_error(self) -> str:
        """Return the error with which a WAL receiver last ended, if any."""
        return next(filter(_RECEIVER_ERROR.match, reversed(self.errors())), "")

    def end_of_wal(self) -> str:
        """Return the message with which recovery last met WAL that it cannot read, if any."""
        recent = "".join(self._texts()).rpartition(_RECOVERY_BEGINS)[2]
        return "".join(_UNREADABLE_WAL.findall(recent)[-1:])

    def _texts(self) -> list[str]:
        return [self._standard_error(), *map(_tail, self._collected())]

    def _standard_error(self) -> str:
        # A rotated log has another first line, and `_start_offset` is not an offset in it.
        was_rotated = _first_line(self._layout.log) != self._first_line
        return _tail(self._layout.log, 0 if was_rotated else self._start_offset)

    def _collected(self) -> list[Path]:
        """Return the logging collector's current file as a list of one, or an empty list."""
        with suppress(OSError):
            lines = (self._layout.pgdata / "current_logfiles").read_text(errors="replace")
            paths = [self._layout.pgdata / line.partition(" ")[2] for line in lines.splitlines()]
            return [path for path in paths if path.is_file()][:1]
        return []


def _first_line(path: Path) -> bytes:
    with suppress(OSError), path.open("rb") as file:
        return file.readline(TAIL_BYTES)
    return b""


def _tail(path: Path, start: int = 0) -> str:
    with suppress(OSError), path.open("rb") as file:
        file.seek(max(start, file.seek(0, os.SEEK_END) - TAIL_BYTES))
        return file.read().decode(errors="replace")
    return ""
