"""Reads the last lines of a log file, and then the lines that follow them, across rotations."""

import os
import re
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from primacy.errors import Rejected

READ_BYTES_MAX = 1 << 20
"""The most that one call reads from a file. A longer line is returned in pieces."""

CURSOR = re.compile(r"([0-9]{1,20}):([0-9]{1,18})")
"""The form of a cursor, `INODE:OFFSET`."""


@dataclass(frozen=True, slots=True)
class Excerpt:
    lines: list[str]
    cursor: str
    """Where `read_after` continues: the file's inode number and an offset in it."""


@dataclass(frozen=True, slots=True)
class _File:
    fd: int
    inode: int
    size: int


def read_last(path: Path, count: int) -> Excerpt:
    """Return up to `count` complete lines, with those of `PATH.1` if the file has too few."""
    with _opened(path) as file, _opened(_rotated(path)) as older:
        lines, cursor = _last_lines(file) if file else ([], "")
        if older and len(lines) < count and (file is None or file.size <= READ_BYTES_MAX):
            earlier, older_cursor = _last_lines(older)
            lines, cursor = earlier + lines, cursor or older_cursor
    return Excerpt(lines[-count:], cursor or "0:0")


def read_after(path: Path, cursor: str) -> Excerpt:
    """Return the complete lines after `cursor`. A truncated or replaced file is read anew."""
    if not (place := CURSOR.fullmatch(cursor)):
        raise Rejected("the cursor is invalid", hint="Pass the cursor of the previous answer.")
    inode, offset = map(int, place.groups())
    with _opened(path) as file, _opened(_rotated(path)) as older:
        # If the cursor's file has been renamed to `PATH.1`, return the rest of it first.
        if older and older.inode == inode and (rest := _lines_from(older, offset)).lines:
            return rest
        if file is None:
            return Excerpt([], cursor)
        return _lines_from(file, offset if file.inode == inode and offset <= file.size else 0)


def _rotated(path: Path) -> Path:
    return path.with_name(f"{path.name}.1")


@contextmanager
def _opened(path: Path) -> Iterator[_File | None]:
    """Open a log for reading, or yield None if it does not exist.

    The database's user can replace some logs, so links and special files are refused.
    """
    try:
        fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    except FileNotFoundError:
        yield None
        return
    except OSError as error:
        reason = "it is a symbolic link" if os.path.islink(path) else error.strerror  # noqa: PTH114 - never raises.
        raise Rejected(f"cannot read {path}: {reason}", hint="Check the file.") from error
    try:
        details = os.fstat(fd)
        if not stat.S_ISREG(details.st_mode):
            raise Rejected(f"{path} is not a regular file", hint="Check the file.")
        yield _File(fd, details.st_ino, details.st_size)
    finally:
        os.close(fd)


def _last_lines(file: _File) -> tuple[list[str], str]:
    """Return the complete lines in the last `READ_BYTES_MAX`, and the cursor after them."""
    start = max(0, file.size - READ_BYTES_MAX)
    excerpt = _lines_from(file, start)
    # A read that does not begin at the start of the file may begin in the middle of a line.
    return excerpt.lines[1:] if start else excerpt.lines, excerpt.cursor


def _lines_from(file: _File, offset: int) -> Excerpt:
    data = os.pread(file.fd, READ_BYTES_MAX, offset)
    # Leave out an unfinished last line, unless it fills the whole read.
    if b"\n" in data or len(data) < READ_BYTES_MAX:
        data = data[: data.rfind(b"\n") + 1]
    lines = data.decode(errors="replace").removesuffix("\n").split("\n") if data else []
    return Excerpt(lines, f"{file.inode}:{offset + len(data)}")
