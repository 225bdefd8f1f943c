"""Sends the primary's records to replicas, and releases commits as they are acknowledged.

The *pull server* has the replicas' connections. `Acks` does the counting, without I/O: it keeps
a future for each waiting commit, and its `released` returns those that enough replicas have
acknowledged since it was last called.
"""

import asyncio
from collections.abc import Iterable

from primacy.errors import Conflict
from primacy.model import Epoch, Member, NodeId
from primacy.replication.log.record import Point
from primacy.replication.pull.acks import Acks, Requirement
from primacy.replication.pull.messages import Report
from primacy.replication.pull.server import PullServer

Waiter = asyncio.Future[None]


class LogSender:
    """Counts the acknowledgements of one epoch. Call it from the event loop."""

    def __init__(self, epoch: Epoch, *, durable: int, pull_server: PullServer) -> None:
        self._acks: Acks[Waiter] = Acks(epoch, held=durable)
        self._loop = asyncio.get_running_loop()
        self._pull_server = pull_server
        self._received_index = 0
        """The highest index that enough replicas have received."""

    def appended(self, data: bytes, after: int, end: Point) -> None:
        """Send records before they are synced, so that the network and the disk overlap."""
        self._pull_server.offer(data, after=after, end=end)

    def acknowledged(self, point: Point) -> Waiter:
        """Return a future that completes when enough replicas have `point`, which is durable here.

        It fails with `Conflict` if the epoch ends first. With `acks = 0` it is complete at once.
        That is safe because a later change of the policy writes its marker after this point.
        """
        waiter: Waiter = self._loop.create_future()
        self._acks.persisted(point.index)
        requirement = self._acks.requirement
        if requirement is not None and requirement.acks == 0:
            waiter.set_result(None)
        else:
            self._acks.wait(point.index, waiter)
        _finish(self._acks.released())
        return waiter

    @property
    def acknowledged_index(self) -> int:
        return self._acks.acknowledged

    def persisted(self, point: Point) -> None:
        """Record the sync of an epoch record or marker, which needs no acknowledgement."""
        self._acks.persisted(point.index)
        _finish(self._acks.released())

    def report(self, member: Member, epoch: Epoch, report: Report) -> None:
        """Count a replica's report, or discard its earlier one if it no longer acknowledges."""
        if report.acknowledges:
            received, applied = report.received.index, report.applied.index
            self._acks.report(member, epoch, received=received, applied=applied)
        elif epoch == self._acks.epoch:
            self._acks.withdraw(member, received=report.received.index)
        _finish(self._acks.released())
        self._choose_prompt_replicas()

    def _choose_prompt_replicas(self) -> None:
        """Choose the replicas that get each record at once. The others get batches.

        They are those that acknowledged the last commit first. If one of them is late, another
        acknowledges its next batch, and so takes its place.
        """
        if (first := self._acks.first_to_receive()) is None:
            self._pull_server.needed = None  # All of them.
        # `first` is the highest index that enough replicas have received, and those replicas.
        elif first[0] > self._received_index:
            self._received_index, self._pull_server.needed = first

    def exclude(self, node: NodeId) -> None:
        """Disconnect a node and discard its acknowledgements."""
        self._pull_server.exclude(node)
        self._acks.forget(node)

    def admit(self, node: NodeId) -> None:
        self._pull_server.admit(node)

    def require(self, to: Requirement, *, may_release: bool) -> None:
        """Set how many acknowledgements a commit needs. See `Acks.require` for `may_release`."""
        self._acks.require(to, may_release=may_release)
        self._pull_server.needed = None
        self._pull_server.awaits_applied = to.acks > 0 and to.ack_on == "applied"
        _finish(self._acks.released())

    def open(self) -> None:
        """Start releasing commits, once this epoch's durability record is stored."""
        self._acks.open()
        _finish(self._acks.released())

    def close(self, reason: str) -> None:
        """Stop permanently, and fail all waiting commits."""
        waiters = self._acks.close()
        for waiter in waiters:
            if not waiter.done():
                waiter.set_exception(_epoch_ended(reason))

    def held(self, requirement: Requirement) -> int:
        """The highest index that satisfies `requirement`, which need not be the current one."""
        return self._acks.held(requirement)

    @property
    def waiting_count(self) -> int:
        """The number of commits that are waiting for acknowledgements."""
        return self._acks.waiting_count

    @property
    def waits_at(self) -> int:
        """The index of the oldest waiting commit, or 0."""
        return self._acks.waits_at


def _finish(waiters: Iterable[Waiter]) -> None:
    """Complete the futures of the commits that have been released."""
    for waiter in waiters:
        if not waiter.done():
            waiter.set_result(None)


def _epoch_ended(reason: str) -> Conflict:
    return Conflict(
        f"the epoch ended first: {reason}", hint="The outcome depends on the next primary's log."
    )
