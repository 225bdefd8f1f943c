"""The store record of an upgrade of the database servers.

key under cluster/     value              written by
server-upgrade         UpgradeRecord      the job and the nodes; the last one is never removed
upgrade-orders/ID      Order              the job or a command, and the node that answers

docs/contributors/protocols/upgrade.md has the rules.

An upgrade that restarts one server after another has the phase `rolling`. One that converts the
data pauses writes (`requested`, `draining`), stops the primary (`stopped`) and builds the new data
beside the old (`converted`). The *switch* then makes the new data the cluster's (`switched`), and
going back to the old data is a second switch (`reverted`).
"""

import re
from typing import Literal

import msgspec

from primacy.model import Epoch, NodeId, Position

UPGRADE_KEY = "cluster/server-upgrade"
ORDERS_PREFIX = "cluster/upgrade-orders/"
ARCHIVE = ":archive"
"""Stands for the archiver among those that the switch waits for. It is not a valid node name."""

Series = tuple[int, ...]
Phase = Literal[
    "rolling",
    "preparing",
    "requested",
    "draining",
    "stopped",
    "converted",
    "switched",
    "reverted",
    "ended",
]
BEFORE_SWITCH: tuple[Phase, ...] = ("requested", "draining", "stopped", "converted")


def numbers_of(version: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", version)))


def series_name(version: str) -> str:
    return ".".join(map(str, series_of(version)))


def series_of(version: str) -> Series:
    """Return the major version: (15,) for 15.4 and (10, 11) for 10.11.9. Empty if unknown."""
    return numbers_of(version)[:-1]


class UpgradeRecord(msgspec.Struct, frozen=True, kw_only=True):
    """One attempt to upgrade. A rolling upgrade uses only the fields up to `earlier_bin_dirs`."""

    id: str
    phase: Phase
    bin_dir: str
    version: str
    earlier_bin_dirs: tuple[str, ...] = ()
    """The program directories of earlier upgrades.

    A new node looks in them for the cluster's version.
    """
    node: NodeId = NodeId("")
    epoch: Epoch = Epoch(0)
    """The primary that converts its data, and its epoch. The attempt is void once that ends.

    A rollback replaces `node` by the primary whose writes it has stopped.
    """
    replicas: tuple[NodeId, ...] = ()
    """The nodes that stop at the end of the primary's log, including `held`."""
    held: NodeId | None = None
    """The replica that keeps the old version."""
    awaited: tuple[str, ...] = ()
    """The replicas that have not stopped yet, and `ARCHIVE` until the archive is complete."""
    stopped_at: Position | None = None
    """The end of the primary's log after its shutdown."""
    last_write: Position | None = None
    """A position before that which covers all writes, and which every replica has."""
    first_epoch: Epoch = Epoch(0)
    """The epoch from which the upgraded data continues, or the old data after going back."""
    is_rolled_back: bool = False
    """A rollback has made its switch. If it was then given up, the phase is `switched` again."""
    failure: str = ""

    @property
    def bin_dirs(self) -> tuple[str, ...]:
        """The program directories of all upgrades so far, ending with this one's."""
        return (*(each for each in self.earlier_bin_dirs if each != self.bin_dir), self.bin_dir)

    @property
    def holds(self) -> bool:
        """Whether `held` has the old version while the others have the new one."""
        return self.phase == "switched" and self.held is not None

    def is_pausing(self, recorded_epoch: Epoch) -> bool:
        """Whether clients must wait, given the epoch of the durability record.

        The pause begins with the phase `draining`. It ends when a primary of a later epoch has
        stored its durability record, or if the attempt fails before the primary has stopped.
        """
        is_begun = self.phase not in ("rolling", "preparing", "requested", "ended")
        if not is_begun or recorded_epoch > self.epoch:
            return False
        return not (self.failure and self.stopped_at is None)

    def bridged_epochs(self, first_epoch: Epoch) -> range:
        """Return the epochs after the old version's last one, up to the new version's first.

        No write is lost across them, although a new history begins. `first_epoch` is where the
        cluster's current history begins. The range is empty if something else has begun that
        history, or if the upgrade was rolled back.
        """
        is_current = 0 < self.first_epoch == first_epoch and not self.is_rolled_back
        return range(self.epoch + 1, first_epoch + 1) if is_current else range(0)
