"""What an engine implements to support links. The records, topologies and commands are shared.

A *site* is a cluster with a primary of its own, and a *link* brings the changes of another site,
its *peer*, to this one. Each change carries the number of its *origin*, one site's unbroken history
of writes. A site's *positions* say how far it has applied each origin's changes.
"""

import threading
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple, Protocol

from primacy.engines.api import ProgressSink
from primacy.errors import Conflict, Unavailable
from primacy.model import NodeId
from primacy.multiprimary.records import RecentConflict, SiteRecord, State


class LinkStopped(Conflict):
    """A change cannot be applied. Nothing is skipped, so later changes wait."""

    def __init__(self, reason: str, what: str, *, hint: str) -> None:
        super().__init__(what, hint=hint)
        self.reason = reason
        """One word for the cause, such as `conflict` or `expired`."""


class PausedByPeer(Unavailable):
    """The other site has paused or removed the link."""


@dataclass(slots=True, kw_only=True)
class LinkRun:
    """The state that a running link shares with its supervisor, which is in another thread."""

    peer: str
    url: str = field(repr=False)
    stop: threading.Event = field(default_factory=threading.Event)
    is_standby: bool = False
    """Set by the supervisor while the link must apply nothing, but may be needed soon."""
    state: State = "connecting"
    error: Exception | None = None
    applied: int = 0
    """How many changes the link has applied."""
    complete_until_s: float | None = None
    """Everything that the peer had at this wall-clock time has been applied."""
    is_caught_up: bool = False


class Summary(NamedTuple):
    """A site's origin and conflicts, for its status. None means that a value is not known."""

    origin: int | None = None
    conflicts: int | None = None
    recent_conflicts: tuple[RecentConflict, ...] = ()
    withheld: int | None = None
    """The number of rows that a constraint keeps out of their tables after a merge."""


class Fingerprint(NamedTuple):
    """What `primacy link verify` compares between sites, from one snapshot."""

    positions: Mapping[int, int]
    """Sites with equal positions have applied the same changes."""
    tables: Mapping[str, tuple[int, str]]
    """The row count and checksum of each table."""
    definitions: Mapping[str, str] = {}
    """What else must be equal, under names such as "index by_date"."""
    columns: Mapping[str, list[str]] = {}
    """The order of each table's columns, if the checksums ignore it."""


class SiteEngine(Protocol):
    """The database of one site. Methods block, may run in any thread, and raise `PrimacyError`."""

    url: str
    """How this site's own processes, and by default other sites, connect."""

    def join(self, name: str, lineage: str, number: int | None, peer_url: str) -> bool:
        """Prepare the database for links. Return False if it was prepared before.

        `number` is unique among the sites if it is given. `peer_url` names a site that is about
        to be linked, or is empty. Raises `Rejected` with a remedy.

        The *lineage* is a text that changes whenever the site may have lost writes.
        """
        ...

    def leave(self) -> None:
        """Undo `join`."""

    def check_peer(self, name: str, url: str) -> None:
        """Raise `LinkStopped` unless the site at `url` can be linked under this name."""

    def configure(self, node: NodeId, site: SiteRecord | None) -> None:
        """Make a node send nothing to the blocked sites. None means that the site has left."""

    def begin_epoch(self, name: str, lineage: str) -> None:
        """Prepare a new primary, before its links run."""

    def run_link(self, run: LinkRun, node: NodeId) -> None:
        """Receive changes and keep `run` current until `run.stop` is set.

        It is called again after an error, which is typically `LinkStopped` or `Unavailable`.
        """

    def resolve(self, urls: Mapping[str, str], keep: str) -> str:
        """Settle the conflicts with these sites in favour of `keep`, and say what was done."""
        ...

    def summary(self) -> Summary: ...

    def positions(self, url: str) -> Mapping[int, int]: ...

    def fingerprint(self, url: str) -> Fingerprint: ...

    async def copy(self, donor: NodeId, target: Path, progress: ProgressSink) -> None:
        """Write a copy from which `primacy init --from` can start a new site."""
