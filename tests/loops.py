"""File systems within a file, for tests that need a disk of their own."""

import os
import shutil
from pathlib import Path

from primacy.local.programs import SEARCH_PATH, run, tried


def why_no_loop() -> str:
    """Return why loop devices cannot be used, or an empty string if they can."""
    if os.geteuid() != 0:
        return "that needs root"
    missing = [
        name for name in ("losetup", "mkfs.ext4") if not shutil.which(name, path=SEARCH_PATH)
    ]
    return f"{missing} not found" if missing else tried(["losetup", "--find"]).stderr.strip()


class FailingDisk:
    """A disk on which writes beyond 8 MB fail until `mark_repaired` is called."""

    def __init__(self, below: Path, place: Path) -> None:
        self.place = place
        self._below = below
        run(["mount", "-t", "tmpfs", "-o", "size=8m", "tmpfs", str(below)])
        with (below / "image").open("wb") as image:
            image.truncate(64 << 20)
        run(["mkfs.ext4", "-q", "-O", "^has_journal", str(below / "image")])
        run(["mount", "-o", "loop", str(below / "image"), str(place)])

    def mend(self) -> None:
        run(["mount", "-o", "remount,size=200m", "tmpfs", str(self._below)])

    def close(self) -> None:
        run(["umount", str(self.place)])
        run(["umount", str(self._below)])


def forget_cached(directory: Path) -> None:
    """Drop the directory's files from the page cache, as a power loss would."""
    for path in directory.iterdir():
        if path.is_file():
            fd = os.open(path, os.O_RDONLY)
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
            os.close(fd)
