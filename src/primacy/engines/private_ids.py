"""User and group IDs for programs that root runs on a host that has no account for them.

`nobody` will not do, because every other process of that user could read their files and memory.
Debian and systemd allocate nothing between 65520 and 65533, and containers still map these IDs.
"""

import grp
import pwd
from contextlib import suppress

from primacy.errors import Unavailable

SQLITE_IDS = range(65520, 65525)
PROOF_IDS = range(65525, 65530)


def private_id(candidates: range) -> int:
    """Return the first of these IDs that belongs to neither a user nor a group."""
    for each in candidates:
        if not _is_allocated(each):
            return each
    raise Unavailable(
        f"the IDs {candidates[0]} to {candidates[-1]} all belong to other users or groups",
        hint="Run `useradd --system primacy` and `useradd --system primacy-proof`.",
    )


def _is_allocated(number: int) -> bool:
    for look_up in (pwd.getpwuid, grp.getgrgid):
        with suppress(KeyError):
            look_up(number)
            return True
    return False
