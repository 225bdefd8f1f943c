"""A small tmpfs over a node's directory, for testing a full disk.

Mounting needs root or a user namespace. Unmounting is lazy, because the kernel may hold a killed
server's pending io_uring requests for a moment after the process has exited.
"""

import os
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

from primacy.clock import Clock
from primacy.errors import Unavailable
from primacy.local.programs import SEARCH_PATH, run, tried

SIZE_MB = 1024
"""Enough for a database, a clone and the data it sets aside. Memory is used only as needed."""
UNSHARE = ("unshare", "--user", "--map-root-user", "--mount")
"""Creates namespaces in which an ordinary user appears as root and can mount.

The mounts are invisible outside and disappear with the last process inside.
"""
TRIES = 50
TRY_AGAIN_S = 0.02


class SmallDisk:
    """A tmpfs mounted over `place`, which must exist and be empty."""

    def __init__(self, place: Path, clock: Clock) -> None:
        """Mount the disk. Raises `Unavailable` on failure."""
        self.place = place
        self._clock = clock
        run(["mount", "-t", "tmpfs", "-o", f"size={SIZE_MB}m,mode=0755", "tmpfs", str(place)])

    async def fill(self) -> int:
        """Shrink the disk to its current usage, and return that in bytes."""
        for _ in range(TRIES):
            stat = os.statvfs(self.place)
            used_bytes = (stat.f_blocks - stat.f_bfree) * stat.f_frsize
            try:
                self._resize(used_bytes)
            except Unavailable:
                await self._clock.sleep(TRY_AGAIN_S)  # The usage has grown meanwhile.
            else:
                return used_bytes
        raise Unavailable(f"{self.place} grows faster than it can be filled", hint="Run it again.")

    def free(self) -> None:
        """Restore the original size."""
        self._resize(SIZE_MB << 20)

    def close(self, *, is_kept: bool) -> None:
        """Unmount the disk. With `is_kept`, its contents move to the underlying file system."""
        saved_copy = self.place.with_name(self.place.name + ".kept")
        if is_kept:
            shutil.copytree(self.place, saved_copy, ignore=shutil.ignore_patterns("*.sock", ".s.*"))
        run(["umount", "--lazy", str(self.place)])
        if is_kept:
            self.place.rmdir()
            saved_copy.rename(self.place)

    def _resize(self, size_bytes: int) -> None:
        # Naming the source stops mount from repeating the current options. They include owner ids
        # from outside the user namespace, which are invalid inside it.
        run(["mount", "-o", f"remount,size={size_bytes}", "tmpfs", str(self.place)])


def why_no_disk(*, supports_user_namespace: bool) -> str:
    """Return why a small disk cannot be mounted, or an empty string if it can.

    `supports_user_namespace` says whether the server can run as the apparent root of one.
    """
    is_root = os.geteuid() == 0
    if not is_root and not supports_user_namespace:
        return "that needs root"
    if shutil.which("mount", path=SEARCH_PATH) is None:
        return "mount not found"
    unshare = ("unshare", "--mount") if is_root else UNSHARE
    trial = tried([*unshare, "mount", "-t", "tmpfs", "tmpfs", "/mnt"])
    return "" if trial.returncode == 0 else f"nothing can be mounted: {trial.stderr.strip()}"


def needs_namespace() -> bool:
    """Whether this process must enter a user namespace in order to mount."""
    return os.geteuid() != 0


def enter_namespace(command: Sequence[str]) -> None:
    """Replace this process with `command` in new user and mount namespaces.

    It can mount there, but cannot set up the cluster's network namespaces.
    """
    sys.stdout.flush()
    os.execvp(UNSHARE[0], [*UNSHARE, *command])
