"""Power cuts, which drop whatever a program has written but not synced.

A `Disk` is a file system in an image file. `cut_power` shuts it down without writing back the page
cache and mounts it again. This needs root and loop devices; see `tests.loops.why_no_loop`.
"""

import fcntl
import os
import signal
import struct
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Self

from tests.polling import until

from primacy.local.programs import run, tried
from primacy.runtime.process_tree import kill_together, signal_each
from primacy.runtime.processes import ProcessName

# The request and flags that ext4 and XFS share.
FS_IOC_SHUTDOWN = 0x8004587D
FLUSH_JOURNAL = 1
FLUSH_NOTHING = 2

COMMAND_S = 120.0


class Disk:
    """A new file system in the sparse file `image`, mounted at `place` until `close`."""

    def __init__(
        self, image: Path, place: Path, *, kind: str = "ext4", size_bytes: int = 8 << 30
    ) -> None:
        self.image = image.resolve()
        self.place = place.resolve()
        self._options = {"ext4": "noatime,noinit_itable", "xfs": "noatime,nouuid"}[kind]
        with self.image.open("xb") as file:
            file.truncate(size_bytes)
        run([f"mkfs.{kind}", "-q", str(self.image)], within_s=COMMAND_S)
        self.place.mkdir(parents=True, exist_ok=True)
        self.mount()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def close(self) -> None:
        """Unmount the disk and delete its image."""
        self.unmount()
        self.image.unlink()

    def mount(self) -> None:
        # `mount -o loop` would reuse a device that another mount namespace keeps alive.
        device = run(["losetup", "--find", "--show", str(self.image)]).strip()
        try:
            run(["mount", "-o", self._options, device, str(self.place)], within_s=COMMAND_S)
        finally:
            run(["losetup", "--detach", device])  # The kernel waits for the unmount.

    def unmount(self) -> None:
        def is_unmounted() -> bool:
            tried(["umount", str(self.place)], within_s=COMMAND_S)
            return f" {self.place} " not in Path("/proc/self/mounts").read_text()

        until(is_unmounted, f"the unmount of {self.place}")

    def sync(self) -> None:
        """Write everything back, as the kernel would within half a minute."""
        run(["sync", "--file-system", str(self.place)], within_s=COMMAND_S)

    def control(self, request: int, flags: int = 0) -> None:
        """Send an ioctl to the file system, after making sure that it is this disk's."""
        fd = os.open(self.place, os.O_RDONLY | os.O_DIRECTORY)
        try:
            number = os.fstat(fd).st_dev
            source = Path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}/loop/backing_file")
            if not source.exists() or source.read_text().strip() != str(self.image):
                raise RuntimeError(f"{self.image} is not mounted at {self.place}")
            fcntl.ioctl(fd, request, struct.pack("I", flags))
        finally:
            os.close(fd)


def cut_power(
    disks: Sequence[Disk],
    processes: Callable[[], Iterable[ProcessName]] = list,
    *,
    keeps_journal: bool = False,
    while_stopped: Callable[[], object] = lambda: None,
) -> None:
    """Kill `processes` and drop the disks' unsynced data at one instant, then mount them again.

    With `keeps_journal`, unsynced creations, renames and deletions survive, but contents do not.
    `while_stopped` runs just before the data is dropped, and can save logs.
    """
    stopped: list[ProcessName] = []
    try:
        while running := [each for each in processes() if each not in stopped]:
            stopped += running
            signal_each(running, signal.SIGSTOP)
        while_stopped()
        for disk in disks:
            disk.control(FS_IOC_SHUTDOWN, FLUSH_JOURNAL if keeps_journal else FLUSH_NOTHING)
    finally:
        kill_together(stopped.copy)
    for disk in disks:
        disk.unmount()
        disk.mount()
