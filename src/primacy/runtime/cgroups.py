"""The control groups that limit this process, and the cores that they leave it."""

import math
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path


def group_folders(root: Path, controller: str, sibling: str = "") -> Iterator[Path]:
    """Yield the folders of this process's group and its ancestors, in both versions of cgroups.

    A container may see its own group at the top, whatever path /proc gives for it. `sibling` names
    a group beside that of this process, which takes its place.
    """
    try:
        lines = (root / "proc/self/cgroup").read_text(errors="replace").splitlines()
    except OSError:
        return
    mount = root / "sys/fs/cgroup"
    for line in lines:
        # A line is `0::/path` in version 2, and for example `4:cpu,cpuacct:/path` in version 1.
        _, controllers, name = line.split(":", 2)
        own_group = Path(name.lstrip("/"))
        for group in (own_group.parent / sibling if sibling else own_group, *own_group.parents):
            if not controllers:
                yield mount / group
            elif controller in controllers.split(","):
                yield mount / controller / group


def usable_cores(root: Path = Path("/")) -> int:
    """Return the cores on which this process may run, or the lowest quota if that is less."""
    limits = [len(os.sched_getaffinity(0))]
    for folder in group_folders(root, "cpu"):
        # Version 2 has the quota and its period in one file, and version 1 in two.
        for names in (["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):
            with suppress(OSError, ValueError):  # Without a limit, the quota is "max" or -1.
                words = " ".join((folder / name).read_text() for name in names).split()
                quota, period = map(int, words)
                limits += [math.ceil(quota / period)] if quota > 0 else []
    return min(limits)
