"""How much memory this process and its neighbours may use."""

import os
from contextlib import suppress
from pathlib import Path

from primacy.runtime.cgroups import group_folders


def memory_bytes(root: Path = Path("/"), *, sibling: str = "") -> int:
    """Return the host's memory, or the lowest limit of a control group if that is less.

    `sibling` names a group beside that of this process, whose limits are read instead.
    """
    physical_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    limits = [physical_bytes]
    for folder in group_folders(root, "memory", sibling):
        for name in ("memory.max", "memory.high", "memory.limit_in_bytes"):
            with suppress(OSError, ValueError):  # A group without a limit has the value "max".
                limits.append(int((folder / name).read_text()))
    return min(limits)
