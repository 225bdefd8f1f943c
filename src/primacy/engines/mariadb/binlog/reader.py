"""Saves and reverses binary log files with `mariadb-binlog`.

Never pass it a relay log: the program silently drops rows of a statement that spans two files. The
agent must be able to read the server's files, as root or as the server's user.
"""

from collections.abc import AsyncIterator
from pathlib import Path

from primacy.engines.lending import owner_of
from primacy.engines.mariadb.binlog.text import BinlogText
from primacy.engines.programs import Owner, Program, running

CHUNK_BYTES = 64 * 1024
"""The read size, which is about a millisecond of work for the event loop."""
NO_BINARY_LOG = b"SET SESSION sql_log_bin = 0;\n"


async def save_logs(
    program: str, files: list[Path], *, start: str, replayable: Path, readable: Path
) -> tuple[bool, str]:
    """Save the logs from the GTID position `start` (exclusive) as SQL and as readable text.

    Return whether the program has reached their end, and its error output.
    """
    text, argv = BinlogText(), _binlog(program, files, start, ["--verbose"])
    with replayable.open("wb") as raw, readable.open("wb") as plain:
        async with running(argv, has_output=True, owner=_owner(files)) as source:
            async for line in lines_of(source):
                raw.write(line + b"\n")
                plain.writelines(text.feed(line))
            return await source.exit_code() == 0, source.error_output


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
