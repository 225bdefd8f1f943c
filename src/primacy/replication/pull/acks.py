"""Count the replicas' acknowledgements for one epoch: rules 1 and 3 of the promotion rule. No I/O.

A commit is released once, in log order, when the primary and enough replicas hold it durably, and
only between `open` and `close`. Reports are trusted. The planner must therefore ensure that only
the sync set acknowledges. It must raise the requirement here before it raises it in the store's
durability record, and lower it here only afterwards.

Each replica *reports* how far it has the log, and a report covers all earlier records. With k
required acknowledgements, everything up to the k-th highest report is therefore on k replicas. If
they report 7, 9 and 12, k is 2, and the primary has synced 10, then commits up to 9 are *released*,
which means that their clients may be answered.

Only a replica's latest report counts, since it may have lost its disk, and nothing carries over to
another epoch. The requirement can rise at any time.

A report without the flag `acknowledges` withdraws the earlier ones, except if the primary is still
syncing the acknowledged records and the replica still has them. This is as safe as a report that
the network delays. It matters when no replica can apply a record: a new copy includes that record
only once the primary has committed it. If such a record is never acknowledged, as with `ack_on =
"applied"`, writes wait until its cause is removed or an operator sets `acks` to 0.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from operator import attrgetter
from typing import Literal

import msgspec

from primacy.errors import Conflict, InvariantBroken
from primacy.model import Epoch, Incarnation, Member, NodeId

AckOn = Literal["received", "applied"]
"""Whether a replica acknowledges a record once it is durable in its log, or once it is applied."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Requirement:
    """The acknowledgements that a commit needs in addition to the primary's own sync."""

    acks: int
    ack_on: AckOn = "received"

    def is_less_than(self, other: Requirement) -> bool:
        """Whether this requirement could release a commit that `other` keeps waiting."""
        is_sooner = self.ack_on == "received" and other.ack_on == "applied"
        return self.acks < other.acks or (is_sooner and self.acks > 0)


class _Report(msgspec.Struct, frozen=True):
    incarnation: Incarnation
    received: int
    applied: int


_PROGRESS: dict[str, Callable[[_Report], int]] = {
    "received": attrgetter("received"),
    "applied": attrgetter("applied"),
}


class Acks[T]:
    """The acknowledgement state of one epoch. `T` is the type of a commit's waiter."""

    def __init__(self, epoch: Epoch, *, held: int = 0) -> None:
        """`held` is the index up to which the primary's log is already durable."""
        self.epoch = epoch
        self.requirement: Requirement | None = None
        """No commit is acknowledged until this is set."""
        self._durable = held
        self._is_open = False
        self._is_closed = False
        self._acknowledged = 0
        self._reports: dict[NodeId, _Report] = {}
        self._waiting: deque[tuple[int, T]] = deque()

    # State changes

    def persisted(self, index: int) -> None:
        """The primary's own log is durable up to `index`."""
        self._durable = max(self._durable, index)
        self._count()

    def report(self, member: Member, epoch: Epoch, *, received: int, applied: int) -> None:
        """Record a replica's progress, unless it was reported in another epoch.

        It replaces the node's previous report even if it is lower, since the node may have lost
        data or have a new incarnation.
        """
        if epoch != self.epoch:
            return
        self._reports[member.node] = _Report(member.incarnation, received, min(applied, received))
        self._count()

    def withdraw(self, member: Member, *, received: int) -> bool:
        """Discard the report of a replica that has stopped acknowledging. Returns whether it did.

        A report that is still true stays while it is ahead of the primary's own sync, as if the
        withdrawal were delayed. Otherwise a record that no replica can apply would never commit,
        and every new copy of the database would fail at the same record.
        """
        report = self._reports.get(member.node)
        if (
            report is not None
            and report.incarnation == member.incarnation
            and self._durable < report.received <= received
        ):
            return False
        self.forget(member.node)
        return True

    def forget(self, node: NodeId) -> None:
        """Discard a node's report unconditionally, as an exclusion requires."""
        if self._reports.pop(node, None) is not None:
            self._count()

    def require(self, to: Requirement, *, may_release: bool = False) -> None:
        """Set the requirement.

        Lowering it while commits wait raises `Conflict`, unless `may_release` confirms that the
        durability record allows it.
        """
        current = self.requirement
        if current is not None and self._waiting and to.is_less_than(current) and not may_release:
            raise Conflict(
                f"{len(self._waiting)} commits wait for {current.acks} acknowledgement(s)"
                f" ({current.ack_on}): fewer would answer them with success",
                hint="Update the durability record first.",
            )
        self.requirement = to
        self._count()

    def open(self) -> None:
        """Start releasing commits.

        The epoch row must satisfy the requirement, and the epoch's durability record must be stored
        (rule 3).
        """
        if self._is_closed:
            raise Conflict(
                f"epoch {self.epoch} is closed: it cannot open again",
                hint="Start a new epoch.",
            )
        if self.requirement is None:
            raise Conflict(
                f"epoch {self.epoch}: the number of required acknowledgements is not set",
                hint="Set that first.",
            )
        self._is_open = True
        self._count()

    def close(self) -> list[T]:
        """Close permanently. Returns the remaining waiters in order; their outcome is unknown."""
        self._is_closed = True
        self._is_open = False
        left = [waiter for _, waiter in self._waiting]
        self._waiting.clear()
        return left

    # Waiting commits

    def wait(self, index: int, waiter: T) -> None:
        """Release `waiter` once `index` is acknowledged. Calls must be in log order."""
        if self._is_closed:
            raise Conflict(
                f"epoch {self.epoch} is closed: nothing is acknowledged any more",
                hint="Look for the new primary.",
            )
        if self._waiting and self._waiting[-1][0] > index:
            raise InvariantBroken(
                "waiters-in-order", f"{index} waits behind {self._waiting[-1][0]}"
            )
        self._waiting.append((index, waiter))

    def released(self) -> list[T]:
        """Remove and return the waiters whose commits are acknowledged, in order."""
        done: list[T] = []
        if not self._is_open:
            return done
        waiting = self._waiting
        while waiting and waiting[0][0] <= self._acknowledged:
            done.append(waiting.popleft()[1])
        return done

    # Queries

    @property
    def acknowledged(self) -> int:
        """The index up to which commits may be acknowledged to clients. It is 0 before `open`."""
        return self._acknowledged

    @property
    def is_open(self) -> bool:
        return self._is_open

    @property
    def waiting_count(self) -> int:
        return len(self._waiting)

    @property
    def waits_at(self) -> int:
        """The index of the oldest waiting commit, or 0."""
        return self._waiting[0][0] if self._waiting else 0

    def held(self, requirement: Requirement) -> int:
        """The highest index that the primary and enough replicas have under `requirement`."""
        if requirement.acks == 0:
            return self._durable
        if requirement.acks > len(self._reports):
            return 0
        counts = sorted(map(_PROGRESS[requirement.ack_on], self._reports.values()))
        return min(self._durable, counts[-requirement.acks])  # The k-th highest.

    def first_to_receive(self) -> tuple[int, list[NodeId]] | None:
        """The highest index that enough replicas have received, and as many replicas that have it.

        It is None unless commits wait for some of the replicas to receive them.
        """
        asked, reports = self.requirement, self._reports
        if asked is None or asked.ack_on != "received" or not 0 < asked.acks <= len(reports):
            return None
        nodes = sorted(reports, key=lambda node: reports[node].received)[-asked.acks :]
        return reports[nodes[0]].received, nodes

    def _count(self) -> None:
        """Recompute `acknowledged` after a change of the reports or the requirement."""
        if self._is_open and self.requirement is not None:
            self._acknowledged = self.held(self.requirement)
