"""The state of a cluster's backups, as the archiver publishes it in the store.

This module is cheap to import, so that the agent, `doctor` and the dashboard can use it.
"""

import msgspec

from primacy.coordination.api import Store
from primacy.model import Position
from primacy.replication.records import decoded

PREFIX = "backup-state/"
STATE_KEY = PREFIX + "archive"


class BackupState(msgspec.Struct, frozen=True, kw_only=True):
    """Times are Unix times, and None if the event has not happened yet."""

    archived: Position | None = None
    """The end of the archived log. Every node retains the log that follows it."""
    current_at_s: float
    """When the archive last had everything acknowledged, or else when archiving was turned on."""
    recoverable_from_s: float | None = None
    recoverable_to_s: float | None = None
    """The newest range without a gap."""
    backups: int = 0
    stored_bytes: int = 0
    last_backup_s: float | None = None
    last_verified_s: float | None = None
    error: str = ""
    """Why archiving, the last base backup or the last verification failed."""

    def lag_s(self, wall_s: float) -> float:
        """An upper bound on the archive's lag. It keeps growing if no archiver is running."""
        return max(0.0, wall_s - self.current_at_s)


async def read_state(store: Store) -> BackupState | None:
    """Return None if no archiver has run yet."""
    found = await store.range(STATE_KEY)
    return decoded(BackupState, found.items[0].value) if found.items else None
