"""The record of the test restores by which replicas prove backups.

A replica restores a base backup into a scratch directory, runs the engine's checks on it, and
compares it with its own data. An attempt succeeds, finds a *failure* of the backup, or meets an
*obstacle* that has nothing to do with the backup.
"""

import msgspec

from primacy.model import NodeId

PROOF_KEY = "cluster/backup/proof"


class Proof(msgspec.Struct, frozen=True, kw_only=True):
    """One attempt of a replica to restore a base backup and compare the result with its data."""

    backup: str
    node: NodeId
    finished_s: float = 0.0
    duration_s: float = 0.0
    position: str = ""
    checks: str = ""
    """The summary of the engine's own checks."""
    covered_bytes: int = 0
    total_bytes: int = 0
    """The estimated size of all tables, of which the comparison covered `covered_bytes`."""
    failure: str = ""
    """What is wrong with the backup."""
    obstacle: str = ""
    """Why the attempt says nothing about the backup."""

    @property
    def is_success(self) -> bool:
        return not self.failure and not self.obstacle

    @property
    def coverage(self) -> float:
        return self.covered_bytes / self.total_bytes if self.total_bytes else 1.0

    @property
    def outcome(self) -> str:
        """How long a successful attempt took, and what it covered."""
        # Round down to one decimal, so that a partial comparison never shows as 100%.
        percent = f"{int(self.coverage * 1000) / 10:g}%"
        return f"took {self.duration_s:.0f} s on {self.node}, {percent} of the data compared"


class Proofs(msgspec.Struct, frozen=True, kw_only=True):
    """The value at `PROOF_KEY`: the last successful attempt, and the last attempt of any kind."""

    url: str = ""
    success: Proof | None = None
    attempt: Proof | None = None
    """The last attempt, which may be the same as `success`."""
    failures: int = 0
    """Since the last success."""
