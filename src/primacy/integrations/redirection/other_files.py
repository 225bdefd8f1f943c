"""Warns once if a redirected program writes a database file that is not redirected.

The files are watched from outside, because a callback on their connections could replace one of
the program's own.
"""

import os
import sys
import time
from contextlib import suppress

FILES_MAX = 100
"""Only this many of the most recently opened files are watched."""
CHECK_EVERY_S = 1.0

_Stamp = list[tuple[int, int]]


class OtherFiles:
    def __init__(self) -> None:
        self.watched: dict[str, _Stamp] = {}
        """By path, the sizes and times of the files when the program opened them."""
        self._has_warned = False
        self._due_s = 0.0

    def watch(self, path: str) -> None:
        """Call this before the program opens a file for writing."""
        if self._has_warned:
            return
        if not os.path.exists(path):  # noqa: PTH110 - pathlib is slow to import.
            self._warn(path)
            return
        self.watched.setdefault(path, _stamp_of(path))
        if len(self.watched) > FILES_MAX:
            self.check()
            self.watched = dict(list(self.watched.items())[-FILES_MAX // 2 :])

    def check_if_due(self) -> None:
        now_s = time.monotonic()  # noqa: TID251 - it runs in the application's process.
        if now_s >= self._due_s:
            self._due_s = now_s + CHECK_EVERY_S
            self.check()

    def check(self) -> None:
        """Warn if a watched file has changed. One that is now empty or gone does not count."""
        for path, stamp in list(self.watched.items()):
            # The stamp of an empty or missing file is an empty list.
            if _stamp_of(path) not in (stamp, []) and not self._has_warned:
                self._warn(path)

    def _warn(self, path: str) -> None:
        self._has_warned = True
        self.watched = {}
        warn(
            f"this program writes the database {path!r}, which is not replicated. To replicate it,"
            " redirect it to a cluster of its own. Further files are not reported."
        )


def warn(text: str) -> None:
    """Write a warning to stderr. Filters of the `warnings` module could hide or raise it."""
    with suppress(OSError, ValueError, AttributeError):  # The program may have closed stderr.
        sys.stderr.write(f"primacy: warning: {text}\n")


def _stamp_of(path: str) -> _Stamp:
    """The sizes and modification times of a database and its WAL.

    An empty WAL does not count, because a reader creates one too.
    """
    stamp = []
    for name in (path, f"{path}-wal"):
        with suppress(OSError):
            status = os.stat(name)  # noqa: PTH116 - as above.
            if status.st_size:
                stamp.append((status.st_size, status.st_mtime_ns))
    return stamp
