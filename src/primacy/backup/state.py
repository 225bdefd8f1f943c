"""The state of a cluster's backups, as the archiver publishes it in the store.

This module is cheap to import, so that the agent, `doctor` and the dashboard can use it.
"""

from collections.abc import Iterable

import msgspec

from primacy.coordination.api import Put, Store, Txn
from primacy.model import Finding, NodeId, Position
from primacy.replication.backup_proofs import PROOF_KEY, Proofs
from primacy.replication.records import decoded

PREFIX = "cluster/backup/"
STATE_KEY = PREFIX + "state"
OWNER_KEY = PREFIX + "owner"
"""The random id by which an archive's label names this cluster as its owner."""
CREATED_KEY = PREFIX + "created"
"""The URL at which this cluster has created its archive."""
CHANGED_KEY = PREFIX + "changed"
"""Written to make the primary list the archive again."""
WANTED_KEY = PREFIX + "wanted"
"""Written to make the primary upload its log even if that has only heartbeats."""
AWAITED_KEY = PREFIX + "awaited"
"""Written when a base backup or a command is waiting for the end of the log."""
PROVING_KEY = PREFIX + "proving"
"""The name of the replica that is proving a backup, under a lease."""
ACCESS_PREFIX = PREFIX + "access/"
"""Each data node's `NodeAccess`, under the node's name."""
MACHINES_PREFIX = PREFIX + "machines/"
"""The machine on which each node runs, under the node's name."""

MOVED = "the nodes run on other machines than before"
"""Begins the archiver's error if the cluster may have been started from copies of its disks."""

LAG_MAX_S = 120

HOLD_MARKER = "backup-enabled"
"""A file in a node's state directory, for as long as the node retains log for an archive."""


class BackupState(msgspec.Struct, frozen=True, kw_only=True):
    """What the primary's archiver reports about the archive.

    Times are Unix times, and None if the event has not happened yet.
    """

    url: str = ""
    archived: Position | None = None
    """The end of the archived log. Every node retains the log that follows it."""
    archived_s: float = 0.0
    current_at_s: float
    """When the archive last had everything acknowledged, or else when archiving was turned on."""
    recoverable_from_s: float | None = None
    recoverable_to_s: float | None = None
    """The newest range without a gap."""
    backups: int = 0
    stored_bytes: int = 0
    last_backup_s: float | None = None
    last_verified_s: float | None = None
    last_gap_s: float | None = None
    """When log was last found to have been purged before it was archived."""
    every_s: float | None = None
    """The configured time between base backups."""
    error: str = ""
    """Why archiving, the last base backup or pruning failed."""
    failing: str = ""
    """The task to which `error` belongs, such as "log" for archiving."""
    failing_since_s: float | None = None
    enabled_s: float | None = None
    """When archiving to this URL began."""
    newest_log: str = ""
    """The name of a recent log object, by which a node tells the archive from a copy of it."""
    newest_backup: str = ""
    newest_backup_node: str = ""
    """The newest base backup, unless it is damaged or in doubt, and the node that it came from."""
    failed_verification: str = ""
    """Describes the last verification that failed, until a later backup has passed one."""
    proofs: Proofs = Proofs()
    """The results of *proofs*, in which a replica restores a backup and compares the data."""
    faults: tuple[Finding, ...] = ()
    """What the last verification found wrong with the live database as well as with its backup."""

    def has_archived(self, position: Position) -> bool:
        return self.archived is not None and self.archived >= position

    def is_stalled(self, wall_s: float) -> bool:
        """Whether the log fails to be archived, or nobody has tried for minutes."""
        return self.failing == "log" or self.lag_s(wall_s) > LAG_MAX_S

    def lag_s(self, wall_s: float) -> float:
        """An upper bound on the archive's lag. It keeps growing if no archiver is running."""
        return max(0.0, wall_s - self.current_at_s)


class ArchiveEnd(msgspec.Struct, frozen=True):
    position: Position
    time_s: float


class NodeAccess(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a data node's last attempt to read and write the archive with its own key."""

    node: NodeId
    url: str
    error: str = ""
    newer: ArchiveEnd | None = None
    """Set if the archive is newer than all nodes."""


def newer_archive(
    reports: Iterable[NodeAccess], state: BackupState | None, wall_s: float
) -> ArchiveEnd | None:
    """Return the archive's end if a node has reported it to be newer than all nodes' data.

    A report counts only until archiving works again, since its node may be down by then.
    """
    if state is None or not state.is_stalled(wall_s):
        return None
    ends = [each.newer for each in reports if each.newer and each.url == state.url]
    later = [each for each in ends if each.time_s > state.archived_s]
    return max(later, key=lambda each: each.time_s, default=None)


async def read_access(store: Store) -> list[NodeAccess]:
    items = (await store.range(ACCESS_PREFIX, is_prefix=True)).items
    return [decoded(NodeAccess, item.value) for item in items]


async def read_state(store: Store, *, is_serializable: bool = False) -> BackupState | None:
    """Return the published state, or None if no archiver has run yet."""
    found = await store.range(STATE_KEY, is_serializable=is_serializable)
    return decoded(BackupState, found.items[0].value) if found.items else None


async def read_proofs(store: Store, url: str, *, is_serializable: bool = False) -> Proofs:
    """Return the results of proofs for the archive at `url`, ignoring those for another."""
    items = (await store.range(PROOF_KEY, is_serializable=is_serializable)).items
    proofs = decoded(Proofs, items[0].value) if items else Proofs()
    return proofs if proofs.url == url else Proofs(url=url)


async def request_log(store: Store) -> None:
    """Make the primary upload its log now, and for the next seconds even mere heartbeats."""
    await store.txn(Txn(then=(Put(WANTED_KEY, b""), Put(AWAITED_KEY, b""))))


async def hasten_log(store: Store) -> None:
    """Make the primary begin its next round of archiving now."""
    await store.txn(Txn(then=(Put(AWAITED_KEY, b""),)))


async def announce_change(store: Store) -> None:
    """Make the primary list the archive again."""
    await store.txn(Txn(then=(Put(CHANGED_KEY, b""),)))
