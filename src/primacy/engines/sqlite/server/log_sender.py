"""A reign's side of the pull protocol: what is appended goes to the replicas, and what they report
releases commits.

    writer's thread     append -> appended() . . sync -> acknowledged() waits, if it must
    event loop                        |  to the door            ^ released
                                      v                         |
    replicas                    receive, sync, report ----------+

Promises  `acknowledged` returns only when the policy holds for the point; `Conflict` when the reign
          has ended first: then the outcome is for the next one to say.
          Both threads count under one lock: the writer finds by itself what came while it synced,
          and no commit takes a turn of the loop that it does not need.
"""

import asyncio
import threading
from collections.abc import Iterable
from concurrent.futures import Future

from primacy.errors import Conflict
from primacy.model import Epoch, Member, NodeId
from primacy.replication.log.record import Point
from primacy.replication.pull.acks import Acks, Requirement
from primacy.replication.pull.messages import Report
from primacy.replication.pull.server import PullServer

Waiter = Future[None]


class LogSender:
    """Its methods belong to the event loop, but for `appended`, `acknowledged` and `persisted`."""

    def __init__(self, epoch: Epoch, *, durable: int, door: PullServer) -> None:
        self._acks: Acks[Waiter] = Acks(epoch, held=durable)
        self._counting = threading.Lock()
        """Held for a moment: nothing is waited for under it."""
        self._loop = asyncio.get_running_loop()
        self._door = door

    # ---- in the writer's thread ------------------------------------------------------------

    def appended(self, data: bytes, after: int, end: Point) -> None:
        """Before the sync, which runs while the network does."""
        self._loop.call_soon_threadsafe(lambda: self._door.offer(data, after=after, end=end))

    def acknowledged(self, point: Point) -> None:
        """Durable here. Blocks until it is where the policy wants it. Where it wants nothing more,
        nothing is waited for: what was appended before more was asked for stands below the marker
        of that change."""
        waiter: Waiter = Future()
        with self._counting:
            self._acks.persisted(point.index)
            asked = self._acks.requirement
            if asked is not None and asked.acks == 0:
                waiter.set_result(None)
            else:
                self._acks.wait(point.index, waiter)
            released = self._acks.released()
        _finish(released)
        waiter.result()

    def persisted(self, point: Point) -> None:
        """Durable here, and nobody waits for it: the epoch's own record, a marker."""
        with self._counting:
            self._acks.persisted(point.index)
            released = self._acks.released()
        _finish(released)

    # ---- in the event loop -----------------------------------------------------------------

    def report(self, member: Member, epoch: Epoch, report: Report) -> None:
        """A member holds so much; or says that what it holds does not count."""
        with self._counting:
            if report.acknowledges:
                received, applied = report.received.index, report.applied.index
                self._acks.report(member, epoch, received=received, applied=applied)
            elif epoch == self._acks.epoch:
                self._acks.forget(member.node)
            released = self._acks.released()
        _finish(released)

    def exclude(self, node: NodeId) -> None:
        """When this returns it is not attached and nothing of it counts."""
        self._door.exclude(node)
        with self._counting:
            self._acks.forget(node)

    def admit(self, node: NodeId) -> None:
        self._door.admit(node)

    def require(self, to: Requirement, *, may_release: bool) -> None:
        with self._counting:
            self._acks.require(to, may_release=may_release)
            released = self._acks.released()
        self._door.awaits_applied = to.acks > 0 and to.ack_on == "applied"
        _finish(released)

    def open(self) -> None:
        """The own durability record stands."""
        with self._counting:
            self._acks.open()
            released = self._acks.released()
        _finish(released)

    def close(self, why: str) -> None:
        """For good."""
        with self._counting:
            left = self._acks.close()
        for waiter in left:
            waiter.set_exception(_ended(why))

    def held(self, requirement: Requirement) -> int:
        """Up to where the log is held as `requirement` asks, whether or not it is asked for."""
        with self._counting:
            return self._acks.held(requirement)

    @property
    def waiting_count(self) -> int:
        """Of commits that are not acknowledged yet."""
        return self._acks.waiting_count

    @property
    def waits_at(self) -> int:
        """The record that waits longest; 0: none does."""
        with self._counting:
            return self._acks.waits_at


def _finish(waiters: Iterable[Waiter]) -> None:
    for waiter in waiters:
        waiter.set_result(None)


def _ended(why: str) -> Conflict:
    return Conflict(f"the epoch ended first: {why}", hint="The next primary decides.")
