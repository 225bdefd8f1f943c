"""Unpacks the output of `mariadb-backup`, in a way that can be resumed.

MariaDB's own `mbstream` cannot continue a partial file. Here, the `BaseReader` has a *journal* that
records how far the files are on disk, so that an interrupted restore can go on from there. Deleting
or renaming a file makes it forget that place.

The stream is a series of chunks, each with a file's name and one operation on that file. The
archive has already checked the data, so the chunks' checksums are ignored.
"""

import os
import struct
from pathlib import Path

from primacy.engines.unpacking import BaseReader, make_directory, malformed, path_inside

_MAGIC = b"XBSTCK01"
_HEADER = struct.Struct("<8sxcI")
"""The magic, the type of the chunk and the length of the file's name."""
_PAYLOAD = struct.Struct("<QQ4x")
"""The length of a chunk's data, its offset in the file, and a checksum."""
_NAME_BYTES_MAX = 4096


def unpack_mbstream(base: BaseReader, output: Path) -> None:
    make_directory(base, output)
    while base.tell() < base.size_bytes:
        base.start_entry()
        magic, kind, length = _HEADER.unpack(_read(base, _HEADER.size))
        if magic != _MAGIC:
            raise malformed("it is not the output of mariadb-backup")
        path = path_inside(output, os.fsdecode(_read(base, length)))
        make_directory(base, path.parent)
        _apply(base, kind, path, output)


def _apply(base: BaseReader, kind: bytes, path: Path, output: Path) -> None:
    """Carry out one chunk: P writes data, E ends a file, S seeks, D deletes and R renames."""
    match kind:
        case b"P":
            count, offset = _PAYLOAD.unpack(_read(base, _PAYLOAD.size))
            base.copy(path, offset, count)
        case b"E":  # The end of a file, which may be empty.
            base.copy(path, 0, 0)
        case b"S":  # A seek, which the offset of the next payload repeats.
            _read(base, 8)
        case b"D":
            base.journal.forget()
            path.unlink()
            base.journal.changed(path.parent)
        case b"R":
            name = _read(base, int.from_bytes(_read(base, 4), "little"))
            target = path_inside(output, os.fsdecode(name))
            base.journal.forget()
            make_directory(base, target.parent)
            base.journal.changed(path.rename(target))
            base.journal.changed(path.parent)
        case _:
            raise malformed(f"it has a chunk of the unknown type {kind!r}")


def _read(base: BaseReader, count: int) -> bytes:
    if count > _NAME_BYTES_MAX or len(data := base.read(count)) != count:
        raise malformed("a chunk is cut off")
    return data
