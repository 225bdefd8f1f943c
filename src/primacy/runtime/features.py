"""Feature levels: which stored and wire formats a node may use.

The cluster's feature level is the highest level that every node supports. It only rises. Code
that writes or sends a format which an earlier release cannot read must first check the level.

Each agent copies the level from the store into a file in its state directory, so that processes
without a store client, such as the SQLite server, can check it with `FeatureGate`.
`primacy.cluster.features` has the store side.
"""

import os
from enum import IntEnum
from pathlib import Path

from primacy.errors import Rejected
from primacy.runtime.files import new_file, replace_file

FIRST_LEVEL = 1
"""The level of a store or a node that has recorded none, as in data of release 0.1.0."""

NEWEST_LEVEL = 10
"""The highest level that this release supports."""

LEVEL_FILE = "feature-level"
LEVEL_KEY = "cluster/features/level"

STOP_AND_START = (
    "Stop all nodes, install this release on each, and start them all; `primacy deploy` does that."
    " If a node is lost for good, then run `primacy node remove` for it."
)
"""The remedy for a cluster that has not reached the level of release 0.8.0."""


class Level(IntEnum):
    """Formats that are introduced together share a level.

    No node serves below `V9`, the level of release 0.8.0, so code may assume that one.
    """

    V9 = 9
    V10 = 10


def level_too_low(what: str, needed: int, level: int) -> Rejected:
    """The error for an operation that has to wait until an upgrade is complete."""
    return Rejected(
        f"{what} needs feature level {needed}, but the cluster is at level {level}",
        hint=(
            STOP_AND_START
            if level < Level.V9
            else "Upgrade every node, then run `primacy restart --rolling --agents --databases`."
        ),
    )


def check_version(what: object, version: int, newest: int) -> None:
    """Raise `Rejected` for a stored or reported format version that this release cannot read."""
    if not 1 <= version <= newest:
        raise Rejected(
            f"{what} has format version {version}, but this release reads only up to {newest}",
            hint="Nothing was changed. Install the release that wrote it.",
        )


class FeatureGate:
    """The cluster's feature level as last recorded in one node's state directory."""

    def __init__(self, state_dir: Path) -> None:
        self._path = state_dir / LEVEL_FILE
        self._level = FIRST_LEVEL

    @property
    def level(self) -> int:
        """The recorded level. The file is read each time, until it shows the newest level."""
        if self._level < NEWEST_LEVEL:
            try:
                self._level = max(self._level, int(self._path.read_bytes()))
            except OSError, ValueError:
                return self._level
        return self._level

    @property
    def is_recorded(self) -> bool:
        return self._path.exists()

    def allows(self, needed: Level) -> bool:
        return self.level >= needed

    def record(self, level: int) -> None:
        """Durably note that the cluster has reached `level`. Blocks; raises `OSError`."""
        if level > self.level:
            replace_file(self._path, [b"%d\n" % level], mode=0o644)
            self._level = level

    def check_supported(self) -> None:
        """Raise `Rejected` if the cluster uses formats that this release does not know."""
        if self.level > NEWEST_LEVEL:
            raise Rejected(
                f"the cluster is at feature level {self._level} ({self._path}), but this release"
                f" supports only levels up to {NEWEST_LEVEL}",
                hint="Install the release that the other nodes run.",
            )


def declare_process(pid_file: Path, pid: int) -> None:
    """Note beside its pid file that a process which can outlive the agent runs this release."""
    with os.fdopen(new_file(pid_file.with_suffix(".level"), mode=0o644), "w") as file:
        file.write(f"{pid} {NEWEST_LEVEL}\n")


def declared_level(pid_file: Path, pid: int) -> int:
    """The level that `declare_process` noted for this process."""
    try:
        declared_pid, level = map(int, pid_file.with_suffix(".level").read_bytes().split())
    except OSError, ValueError:
        return FIRST_LEVEL
    return level if declared_pid == pid else FIRST_LEVEL
