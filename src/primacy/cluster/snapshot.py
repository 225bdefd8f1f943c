"""An immutable snapshot of the agent's state, for readers in other threads."""

from collections.abc import Sequence
from dataclasses import dataclass

from primacy.cluster.diagnostics import Finding
from primacy.cluster.view import View
from primacy.replication.records import HistoryRecord


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentSnapshot:
    view: View
    history: tuple[HistoryRecord, ...]
    """Each epoch's account, as far as the watch has brought it."""
    doing: str
    """What the agent is busy with, in words."""
    at_s: float
    """On the monotonic clock of this host."""


class SnapshotSlot:
    """The newest `AgentSnapshot`. The agent's loop replaces it whole; any thread may look."""

    def __init__(self) -> None:
        self.newest: AgentSnapshot | None = None
        self.findings: Sequence[Finding] = ()
        """The doctor's latest findings, on the primary."""

    def show(self, shown: AgentSnapshot) -> None:
        self.newest = shown
