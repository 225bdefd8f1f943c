"""The interface through which modelled servers report to the invariant checks.

`checks/ledger.py` implements `LogObservers`. In its methods, `engine` is the server that takes the
step, and `source` the one from which it replicates.
"""

from collections import deque
from collections.abc import Iterable
from typing import Protocol

from primacy.model import Epoch, Incarnation, NodeId
from primacy.sim.core.world import Process
from primacy.sim.engines.engine_log import Commit, Files, Record


class ObservedSender(Protocol):
    def acknowledgers(self) -> Iterable[tuple[NodeId, Incarnation]]: ...


class ObservedServer(Protocol):
    """The state of a modelled server that the invariants read."""

    node: NodeId
    process: Process
    files: Files
    epoch: Epoch
    """The epoch of which this server is the primary, or 0."""
    following_epoch: Epoch
    is_read_only: bool
    starts: int
    commits: deque[Commit]
    """The writes that wait for their fsync or their acknowledgements."""

    @property
    def sender(self) -> ObservedSender: ...


class LogObservers(Protocol):
    """Receives every step that could violate an invariant of the database log."""

    def on_append(self, engine: ObservedServer, record: Record) -> None: ...
    # A replica is about to append `records`, the first of which has the sequence `first`.
    def on_received(
        self,
        engine: ObservedServer,
        source: ObservedServer,
        first: int,
        records: tuple[Record, ...],
    ) -> None: ...
    # A replica sends an acknowledgement, believing that it follows the epoch `followed`.
    def on_acknowledge(
        self, engine: ObservedServer, source: ObservedServer, followed: Epoch
    ) -> None: ...
    # A primary counts the acknowledgements of `node`.
    def on_counted(
        self, engine: ObservedServer, node: NodeId, incarnation: Incarnation
    ) -> None: ...
    # A primary commits a write that `holders` have acknowledged.
    def on_commit(self, engine: ObservedServer, record: Record, holders: list[NodeId]) -> None: ...
    # A new primary has written its epoch row.
    def on_epoch(self, engine: ObservedServer, epoch: Epoch) -> None: ...
    # A primary has enabled writes.
    def on_open(self, engine: ObservedServer) -> None: ...
    def on_marker(self, engine: ObservedServer) -> None: ...
    # A replica has been excluded, or admitted again.
    def on_locked(self, node: NodeId, *, is_out: bool) -> None: ...
    # A replica has begun to acknowledge.
    def on_attached(self, node: NodeId) -> None: ...
    # A source has found that a replica's log is a prefix of its own.
    def on_welcomed(self, source: ObservedServer, engine: ObservedServer) -> None: ...
    # A source has received the positions of `node`, in a session of `epoch`.
    def on_reported(self, source: ObservedServer, node: NodeId, epoch: Epoch) -> None: ...
    def on_applied(self, engine: ObservedServer) -> None: ...
    # A log is about to be truncated.
    def on_cut(self, engine: ObservedServer) -> None: ...
    # A clone is about to replace the data with `copy`.
    def on_replacing(self, engine: ObservedServer, donor: ObservedServer, copy: Files) -> None: ...
    def on_cloned(self, engine: ObservedServer) -> None: ...
    def disk_replaced(self, engine: ObservedServer) -> None: ...
    # A client has been told that its write succeeded.
    def on_acknowledged(self, uid: int) -> None: ...
