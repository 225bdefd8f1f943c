"""Sends the primary's records to replicas, and releases commits as they are acknowledged."""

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

    def __init__(self, epoch: Epoch, *, durable: int, door: PullServer) -> None:
        self._acks: Acks[Waiter] = Acks(epoch, held=durable)
        self._loop = asyncio.get_running_loop()
        self._door = door

    def appended(self, data: bytes, after: int, end: Point) -> None:
        """Before the sync, which runs while the network does."""
        self._door.offer(data, after=after, end=end)

    def acknowledged(self, point: Point) -> Waiter:
        """Completes when the policy holds for a point that is durable here, or fails with
        `Conflict` if the epoch ends first. With `acks = 0` it is complete at once: a later change
        of policy writes its marker after this point."""
        waiter: Waiter = self._loop.create_future()
        self._acks.persisted(point.index)
        asked = self._acks.requirement
        if asked is not None and asked.acks == 0:
            waiter.set_result(None)
        else:
            self._acks.wait(point.index, waiter)
        _finish(self._acks.released())
        return waiter

    def persisted(self, point: Point) -> None:
        """Durable here, and nobody waits for it: the epoch's own record, a marker."""
        self._acks.persisted(point.index)
        _finish(self._acks.released())

    def report(self, member: Member, epoch: Epoch, report: Report) -> None:
        """A member holds so much; or says that what it holds does not count."""
        if report.acknowledges:
            received, applied = report.received.index, report.applied.index
            self._acks.report(member, epoch, received=received, applied=applied)
        elif epoch == self._acks.epoch:
            self._acks.forget(member.node)
        _finish(self._acks.released())

    def exclude(self, node: NodeId) -> None:
        """When this returns it is not attached and nothing of it counts."""
        self._door.exclude(node)
        self._acks.forget(node)

    def admit(self, node: NodeId) -> None:
        self._door.admit(node)

    def require(self, to: Requirement, *, may_release: bool) -> None:
        self._acks.require(to, may_release=may_release)
        self._door.awaits_applied = to.acks > 0 and to.ack_on == "applied"
        _finish(self._acks.released())

    def open(self) -> None:
        """The own durability record stands."""
        self._acks.open()
        _finish(self._acks.released())

    def close(self, why: str) -> None:
        """For good."""
        left = self._acks.close()
        for waiter in left:
            if not waiter.done():
                waiter.set_exception(_ended(why))

    def held(self, requirement: Requirement) -> int:
        """Up to where the log is held as `requirement` asks, whether or not it is asked for."""
        return self._acks.held(requirement)

    @property
    def waiting_count(self) -> int:
        """Of commits that are not acknowledged yet."""
        return self._acks.waiting_count

    @property
    def waits_at(self) -> int:
        """The record that waits longest; 0: none does."""
        return self._acks.waits_at


def _finish(waiters: Iterable[Waiter]) -> None:
    for waiter in waiters:
        if not waiter.done():
            waiter.set_result(None)


def _ended(why: str) -> Conflict:
    return Conflict(f"the epoch ended first: {why}", hint="The next primary decides.")
