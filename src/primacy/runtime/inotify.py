"""Reports the entries of directories that were created, written or renamed, through inotify."""

import asyncio
import ctypes
import os
import struct
from pathlib import Path

READ_BYTES_MAX = 1 << 16

_CLOSE_WRITE, _MOVED_TO, _CREATE = 0x8, 0x80, 0x100
_OVERFLOW, _WATCH_REMOVED = 0x4000, 0x8000
_ONLY_DIRECTORY, _IS_DIRECTORY = 0x1000000, 0x40000000
_EVENT = struct.Struct("iIII")
"""The watch, the kind of change, a cookie, and the size of the name that follows."""
_LIBC = ctypes.CDLL(None, use_errno=True)


class DirectoryWatch:
    """An inotify instance that watches some directories.

    Creating it and `add` raise `OSError` if one of the kernel's limits `fs.inotify.*` is reached.
    """

    def __init__(self) -> None:
        self._descriptor = _checked(_LIBC.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC))
        self._folders: dict[int, Path] = {}

    def add(self, folder: Path) -> None:
        """Watch a directory, but not its subdirectories."""
        mask = _CLOSE_WRITE | _MOVED_TO | _CREATE | _ONLY_DIRECTORY
        watch = _checked(_LIBC.inotify_add_watch(self._descriptor, bytes(folder), mask))
        self._folders[watch] = folder

    async def changes(self) -> set[Path] | None:
        """Wait for changes. Return None if the kernel has dropped some.

        A new directory is reported at once, and a new file when it is closed.
        """
        loop, is_readable = asyncio.get_running_loop(), asyncio.Event()
        loop.add_reader(self._descriptor, is_readable.set)
        try:
            await is_readable.wait()
        finally:
            loop.remove_reader(self._descriptor)
        content, offset = os.read(self._descriptor, READ_BYTES_MAX), 0
        changed = set()
        while offset < len(content):
            watch, mask, _, size = _EVENT.unpack_from(content, offset)
            offset += _EVENT.size + size
            if mask & _OVERFLOW:
                return None
            if mask & _WATCH_REMOVED:
                self._folders.pop(watch, None)
            elif mask & (_CLOSE_WRITE | _MOVED_TO | _IS_DIRECTORY):
                name = content[offset - size : offset].rstrip(b"\0")
                changed.add(self._folders[watch] / os.fsdecode(name))
        return changed

    def close(self) -> None:
        os.close(self._descriptor)


def _checked(result: int) -> int:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, f"inotify: {os.strerror(number)}")
    return result
