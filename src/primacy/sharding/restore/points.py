"""A restore point, and the objects that hold them in the archive of the map's cluster.

Each shard has its own backups. Restoring all of them to the same time of day could keep only a part
of a transaction. A *restore point* instead has a log position for each shard, read while no
transaction was partly committed (`transactions/barrier.py`), and the shard map of that moment.
`recording.py` takes one, and `restoring.py` uses it.
"""

import re

import msgspec

from primacy.backup.archive import Archive
from primacy.backup.storage import Storage
from primacy.runtime.features import check_version
from primacy.sharding.map.model import ShardMap
lazy from primacy.sharding.sessions import ShardSession

FORMAT = 1
POINTS = "points/"
SERIAL_ROW = "point"
"""The id of a row in a shard's table of decisions that counts its restore points.

The count, or *serial*, is kept in the column `decided_s`.
"""


class Notes(msgspec.Struct, frozen=True):
    """What is needed only to connect the restored shards."""

    serials: dict[str, int]
    """By shard, the value of its `SERIAL_ROW` at the point. The original has a higher one."""
    declaring: list[str]
    """Tables that the map's job distributes. Until its cutover, other shards may have copies."""


class RestorePoint(msgspec.Struct, frozen=True, kw_only=True):
    """Positions in the shards' logs that were read under the commit barrier.

    No transaction that is prepared at its shard's position has a commit row at its decider's.
    """

    format: int = FORMAT
    time_s: float
    positions: dict[str, int]
    """By shard, a sequence in its log."""
    map: ShardMap
    """Without the shards' addresses and passwords."""
    keys: list[tuple[str, bytes]]
    """The database's other keys in the store, such as the id counters."""
    notes: Notes

    @property
    def name(self) -> str:
        return f"{POINTS}{round(self.time_s * 1e6):020d}"


def read_serial(session: ShardSession) -> int:
    sql = f"SELECT decided_s FROM {session.decisions_table} WHERE id = '{SERIAL_ROW}'"
    return next((int(serial) for (serial,) in session.query(sql)), 0)


def list_points(storage: Storage) -> dict[str, float]:
    """The names and times of the restore points, oldest first."""
    names = sorted(each for each in storage.list(POINTS) if re.fullmatch(rf"{POINTS}\d+", each))
    return {name: int(name.removeprefix(POINTS)) / 1e6 for name in names}


def save_point(archive: Archive, point: RestorePoint) -> None:
    archive.write(point.name, [msgspec.json.encode(point)])


def load_point(archive: Archive, name: str) -> RestorePoint:
    point = archive.load(name, RestorePoint)
    check_version(name, point.format, FORMAT)
    return point


def prune_points(archive: Archive, cutoff_s: float) -> None:
    """Delete the points before a time, but never the newest."""
    for name, time_s in list(list_points(archive.storage).items())[:-1]:
        if time_s < cutoff_s:
            archive.storage.delete(name)
