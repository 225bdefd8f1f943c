"""Disk faults, limited to what the guarantees cover.

A data disk is removed only while every acknowledged write is also on another, and is returned at
the end unless the node was cloned. Fewer than half of the voters lose their store disk, and they
stay excluded. A disk that lies about fsync is not simulated, but corruption within a log is.

Each node has a *data disk*, `node.engine.disk`, and a *store disk*, `node.member.disk`. A voter is
*spoiled* once its store disk has been wiped or corrupted. `ledger.may_be_lost` says whether the
cluster must survive the loss of a node's data. `context.later(low_s, high_s, action, ...)` runs an
action after a random delay between those bounds.
"""

from collections.abc import Callable, Mapping

from primacy.model import NodeId
from primacy.sim.core.disk import Disk
from primacy.sim.engines.engine_log import Files
from primacy.sim.faults.context import FaultContext

SLOW = 50.0
VERY_SLOW = 300.0
SLOW_APPLIER = 200.0
"""The factors by which these faults slow down a disk or an applier."""


class DiskFaults:
    """The disk faults, by name."""

    def __init__(self, context: FaultContext, *, are_disks_returned: bool = True) -> None:
        """With `are_disks_returned`, `heal` also returns disks whose writes exist elsewhere."""
        self._context = context
        self._are_disks_returned = are_disks_returned
        self._taken: dict[NodeId, Files] = {}
        """The contents of the data disks that were removed."""
        self.kinds: Mapping[str, Callable[[NodeId], None]] = {
            "slow-disk": self.slow_disk,
            "slow-store-disk": self._slow_store_disk,
            "slow-applier": self.slow_applier,
            "broken-applier": self._broken_applier,
            "fsync-fails": self._fsync_fails,
            "store-fsync-fails": self._store_fsync_fails,
            "disk-full": self._disk_full,
            "store-disk-full": self._store_disk_full,
            "wipe-data": self.wipe_data,
            # This fault waits until the primary accepts writes with a full sync set.
            "power": context.when_settled(self._power),
            "wipe-store": self.wipe_store,
            "rot-store": self._rot_store,
        }

    def heal(self) -> None:
        """Repair all disks, and return any that may hold the only copy of a write."""
        for name in self._context.names:
            node = self._context.nodes[name]
            node.engine.disk.repair()
            node.member.disk.repair()
            node.engine.slowness = 1.0
            node.engine.cannot_start = None
            is_away = name in self._taken and node.engine.files.is_absent
            if is_away and (self._are_disks_returned or not self._context.ledger.may_be_lost(name)):
                node.crash()
                node.engine.give_back(self._taken[name])
                self._context.world.trace.sometimes("data disk given back")
            if node.member.is_refused:
                self._replace_store_disk(name)

    # ---- slow, full, failing

    def _slow(self, disk: Disk, factor: float = SLOW, low_s: float = 0.5) -> None:
        """Slow a disk down by `factor`, for between `low_s` and four leases."""
        disk.slowness = factor
        self._context.later(low_s, 4 * self._context.ttl_s, setattr, disk, "slowness", 1.0)

    def slow_disk(self, name: NodeId) -> None:
        self._slow(self._context.nodes[name].engine.disk)
        self._slow(self._context.nodes[name].member.disk)

    def slow_data_disk(self, name: NodeId) -> None:
        """Make fsyncs on the data disk very slow, for longer than a failover takes."""
        self._slow(self._context.nodes[name].engine.disk, VERY_SLOW, 2.5 * self._context.ttl_s)

    def _slow_store_disk(self, name: NodeId) -> None:
        self._slow(self._context.nodes[name].member.disk)

    def slow_applier(self, name: NodeId) -> None:
        engine = self._context.nodes[name].engine
        engine.slowness = SLOW_APPLIER
        self._context.later(0.5, 4 * self._context.ttl_s, setattr, engine, "slowness", 1.0)

    def _broken_applier(self, name: NodeId) -> None:
        """Model a mismatched row on a replica, so that the next record cannot be applied."""
        if name == self._context.primary():
            name = self._context.a_replica() or name
        files = self._context.nodes[name].engine.files
        if name != self._context.primary() and not files.is_absent and files.log:
            files.broken_at = len(files.log) + 1

    def _fsync_fails(self, name: NodeId) -> None:
        self._context.nodes[name].engine.disk.fails_next = True

    def _store_fsync_fails(self, name: NodeId) -> None:
        """Fail the store's next fsync, and maybe crash the host to expose the lost write."""
        self._context.nodes[name].member.disk.fails_next = True
        if self._context.rng.random() < 0.5:
            self._context.later(0.2, self._context.ttl_s, self._context.crash_host, name)

    def _fill(self, disk: Disk) -> None:
        disk.is_full = True
        self._context.later(0.5, 4 * self._context.ttl_s, disk.make_space)

    def _disk_full(self, name: NodeId) -> None:
        self._fill(self._context.nodes[name].engine.disk)

    def _store_disk_full(self, name: NodeId) -> None:
        self._fill(self._context.nodes[name].member.disk)

    # ---- loss of data disks

    def wipe_data(self, name: NodeId) -> None:
        """Empty a node's data directory and state, if the guarantees cover that loss."""
        engine = self._context.nodes[name].engine
        if engine.files.is_absent or not self._context.ledger.may_be_lost(name):
            return
        self._context.world.trace.sometimes("data disk wiped")
        self._taken[name] = engine.files
        engine.wipe()

    def _power(self, name: NodeId) -> None:
        """Crash all hosts at once, and lose the primary's data disk."""
        primary = self._context.primary() or name
        for each in self._context.names:
            self._context.crash_host(each)
        if self._context.nodes[primary].has_data:
            self.wipe_data(primary)

    # ---- loss and corruption of store disks

    def may_spoil(self, name: NodeId) -> bool:
        """Return whether this voter may lose its store disk.

        Every voter must have been admitted, which its own disk records, and a majority must keep
        its disks.
        """
        spoiled = self._context.spoiled | {name}
        is_known = all(each in self._hard_incarnations(each) for each in self._context.names)
        return is_known and 2 * len(spoiled) < len(self._context.names)

    def _hard_incarnations(self, name: NodeId) -> Mapping[NodeId, str]:
        """Return the disk of each voter, as the store member of `name` has durably recorded it."""
        return self._context.nodes[name].member.files.hard.incarnations

    def wipe_store(self, name: NodeId) -> None:
        """Restart a voter with an empty store disk. The other members must refuse it."""
        if not self.may_spoil(name):
            return
        self._context.spoiled.add(name)
        self._context.nodes[name].crash_agent()
        self._context.world.trace.sometimes("store disk wiped")
        self._context.nodes[name].member.wipe()
        self._context.later(0.02, self._context.ttl_s, self._context.revive, name)

    def _rot_store(self, name: NodeId) -> None:
        """Corrupt a voter's disk and restart the voter. The disk is replaced later."""
        if not self.may_spoil(name) and name not in self._context.spoiled:
            return
        self._context.spoiled.add(name)
        node = self._context.nodes[name]
        node.crash_agent()
        where = node.member.files.rot(self._context.rng)
        self._context.world.note(name, "rot", where)
        self._context.later(0.02, self._context.ttl_s, self._context.revive, name)
        self._context.later(2.0, 6 * self._context.ttl_s, self._replace_store_disk, name)

    def _replace_store_disk(self, name: NodeId) -> None:
        """Do as the error's hint says: remove the corrupt directory and restart the member."""
        node = self._context.nodes[name]
        if node.member.is_refused:
            node.member.wipe()
            self._context.revive(name)
