"""Reads and reverses binary log files with `mariadb-binlog`.

Never pass it a relay log: the program silently drops rows of a statement that spans two files.
Incomplete transactions are not reported. The agent must be able to read the server's files, as root
or as the server's user.

An *epoch row* is the row of `primacy.epochs` with which a primary begins its epoch.
"""

import re
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import BinaryIO

from primacy.engines.lending import owner_of
from primacy.engines.mariadb.binlog.files import binary_logs
from primacy.engines.mariadb.binlog.parser import Change, Scan
from primacy.engines.mariadb.binlog.text import BinlogText
from primacy.engines.mariadb.gtid import DOMAIN, Gtid, parse
from primacy.engines.mariadb.observe import EpochRow
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.programs import Owner, Program, running

CHUNK_BYTES = 64 * 1024
"""The read size, which is about a millisecond of work for the event loop."""
WITH_ROWS = ["--verbose"]
WITHOUT_ROWS = ["--base64-output=decode-rows", "--skip-annotate-row-events"]
_GTID = re.compile(rb"\d+-\d+-\d+")
NO_BINARY_LOG = b"SET SESSION sql_log_bin = 0;\n"


@dataclass(frozen=True, slots=True)
class Reading:
    """The parsed contents of a part of a log."""

    changes: tuple[Change, ...] = ()
    """The complete transactions of domain 0, in log order."""
    epochs: tuple[EpochRow, ...] = ()
    is_whole: bool = True
    """False if `mariadb-binlog` stopped before the end of the files."""
    error_output: str = ""
    """The error output of `mariadb-binlog`."""
    columns: Mapping[str, int] = field(default_factory=dict)
    """The number of columns in each table's row images, or 0 if they are partial or differ."""
    text_bytes: int = 0
    """The size of the program's output."""

    @property
    def transactions(self) -> tuple[Gtid, ...]:
        return tuple(each.gtid for each in self.changes)

    @property
    def last_sequence(self) -> int:
        """The highest sequence read, or 0 if there is no transaction."""
        return max((each.gtid.sequence for each in self.changes), default=0)


async def read_logs(
    program: str, files: list[Path], *, start: str = "", has_rows: bool = True
) -> Reading:
    """Read files from the GTID position `start` (exclusive) to their end.

    Reading without rows is much faster, but the changes then list no tables.
    """
    if not files:
        return Reading()
    options = WITH_ROWS if has_rows else WITHOUT_ROWS
    return await _read(_binlog(program, files, start, options), _owner(files), None, None)


async def feed_statements(
    settings: MariaDbSettings, since_s: int, feed: Callable[[bytes], None]
) -> None:
    """Pass each line of the binary log's text, from a Unix time on, to `feed`."""
    files = binary_logs(settings.layout.data)
    recent = [each for each in files[:-1] if each.stat().st_mtime >= since_s] + files[-1:]
    since = datetime.fromtimestamp(since_s, UTC)
    options = ["--base64-output=decode-rows", f"--start-datetime={since:%Y-%m-%d %H:%M:%S}"]
    argv = _binlog(settings.installed.binlog, recent, "", options)
    async with running(
        argv, has_output=True, environment={"TZ": "UTC"}, owner=settings.owner
    ) as source:
        async for line in lines_of(source):
            feed(line)
        await source.succeeded()


async def ends_before(program: str, path: Path) -> int:
    """Return the last sequence before this file, reading only the GTID list at its start.

    Returns 0 if the log begins with this file or the list is missing.
    """
    gtid_list = b""
    argv = _binlog(program, [path], "", WITHOUT_ROWS)
    async with running(argv, has_output=True, owner=owner_of(path)) as source:
        async for line in lines_of(source):
            if gtid_list or b"\tGtid list [" in line:
                gtid_list += line
            if gtid_list.endswith(b"]"):
                break
    gtids = [parse(each.decode()) for each in _GTID.findall(gtid_list)]
    return max((each.sequence for each in gtids if each.domain == DOMAIN), default=0)


async def files_from(program: str, files: list[Path], first_sequence: int) -> list[Path]:
    """Return the shortest suffix of the ordered `files` that covers `first_sequence` onwards."""
    for index in range(len(files) - 1, 0, -1):
        if await ends_before(program, files[index]) < first_sequence:
            return files[index:]
    return files


async def save_logs(
    program: str, files: list[Path], *, start: str, replayable: Path, readable: Path
) -> Reading:
    """Like `read_logs`, but also save the transactions as replayable SQL and as readable text."""
    with replayable.open("wb") as raw, readable.open("wb") as plain:
        return await _read(_binlog(program, files, start, WITH_ROWS), _owner(files), raw, plain)


async def _read(
    argv: list[str], owner: Owner, raw: BinaryIO | None, plain: BinaryIO | None
) -> Reading:
    """Run the program and parse its output. `raw` gets a copy, and `plain` a readable form."""
    scan = Scan()
    text = BinlogText()
    size = 0
    async with running(argv, has_output=True, owner=owner) as source:
        async for line in lines_of(source):
            scan.feed(line)
            size += len(line)
            if raw is not None:
                raw.write(line + b"\n")
            if plain is not None:
                plain.writelines(text.feed(line))
        code = await source.exit_code()
        error_output = source.error_output
    return Reading(
        tuple(scan.changes), tuple(scan.epochs), code == 0, error_output, scan.columns, size
    )


async def undo(program: str, files: list[Path], *, start: str, into: list[str]) -> None:
    """Pipe the inverse of the logs from `start` (exclusive) into a client program, latest first.

    Nothing is written to the binary log. Raises `Unavailable` if either program fails.
    """
    flashback_argv = _binlog(program, files, start, ["--flashback"])
    async with (
        running(flashback_argv, has_output=True, owner=_owner(files)) as source,
        running(into, has_input=True, owner=_owner(files)) as sink,
    ):
        await sink.write(NO_BINARY_LOG)
        while chunk := await source.read(CHUNK_BYTES):
            await sink.write(chunk)
        await source.succeeded()
        await sink.succeeded()


async def lines_of(source: Program) -> AsyncIterator[bytes]:
    pieces: list[bytes] = []
    """The pieces of the incomplete line. A column value is one line and can be megabytes long."""
    while chunk := await source.read(CHUNK_BYTES):
        *complete_lines, rest = chunk.split(b"\n")
        if complete_lines:
            pieces.append(complete_lines[0])
            yield b"".join(pieces)
            pieces.clear()
            for line in complete_lines[1:]:
                yield line
        pieces.append(rest)
    if any(pieces):
        yield b"".join(pieces)


def _owner(files: list[Path]) -> Owner:
    """The server's user, who owns the logs."""
    return owner_of(files[0]) if files else None


def _binlog(program: str, files: list[Path], start: str, options: list[str]) -> list[str]:
    position = [f"--start-position={start}"] if start else []
    return [program, "--no-defaults", *options, *position, *[str(each) for each in files]]
