"""Tells whether a replica was following the primary when that failed. No I/O.

With `acks = 0`, only such a replica is known to lack no more than the primary's last writes.
"""

import math

from primacy.cluster.policy import Policy
from primacy.cluster.view import StoreView, View
from primacy.engines.api import Observation
from primacy.model import ORIGIN, Epoch, Position
from primacy.replication.records import SealNote


def last_reported(store: StoreView) -> Position | None:
    """The end of the recorded primary's log, if its last status says where that is."""
    record = store.durability
    status = None if record is None else store.nodes.get(record.primary.node)
    if record is None or status is None or status.incarnation != record.primary.incarnation:
        return None
    return status.received if status.received.epoch == record.epoch else None


def has_followed(view: View, policy: Policy) -> bool:
    """Whether this agent saw its server keep up until the primary's last reports.

    `view.missed_s` is the measurement of `FollowingWatch`.
    """
    return view.missed_s <= policy.unreached_after_s


def is_recent(view: View, policy: Policy, own: SealNote) -> bool:
    """Whether this node lacks at most the primary's last writes.

    It must have followed the primary, or have as much as a node that has, or have all that the
    primary has reported. `own` is this node's seal, which says where its log ends.
    """
    sufficient_ends = [
        each.received
        for each in view.store.seals.values()
        if each.epoch == own.epoch and each.has_followed
    ]
    if (primary_end := last_reported(view.store)) is not None:
        sufficient_ends.append(primary_end)
    return has_followed(view, policy) or any(own.received >= end for end in sufficient_ends)


class FollowingWatch:
    """Measures the longest time for which the primary went on while this node received nothing.

    That time counts from when the node last had all that the primary had reported. It is infinite
    until this agent has seen that, and so after a reboot.
    """

    def __init__(self) -> None:
        self._epoch = Epoch(0)
        self._own_end = self._primary_end = ORIGIN
        """At the last observation, the end of this node's log and that which the primary reported.
        """
        self._received_at_s = 0.0
        self._missed_s = math.inf

    def missed_s(self, store: StoreView, seen: Observation, now_s: float) -> float:
        """Take the latest observation, `seen`, and return the measurement.

        - If this node has all that the primary has reported, the measurement is reset to 0.
        - If it is behind but has received more, only the time of that receipt is noted.
        - If the primary has reported a new position that this node lacks, the measurement becomes
          at least the time since the last receipt.

        An idle or dead primary reports no new position, and so does not count against the replica.
        """
        epoch = Epoch(0) if store.durability is None else store.durability.epoch
        if epoch != self._epoch:
            self._epoch, self._missed_s = epoch, math.inf
        primary_end = last_reported(store) or self._primary_end
        is_receiving = seen.replication.is_receiving and seen.following_epoch == epoch
        if is_receiving and primary_end.epoch == epoch and seen.received >= primary_end:
            self._received_at_s, self._missed_s = now_s, 0.0
        elif is_receiving and seen.received > self._own_end:
            self._received_at_s = now_s
        elif primary_end > max(self._primary_end, seen.received):
            self._missed_s = max(self._missed_s, now_s - self._received_at_s)
        self._own_end, self._primary_end = seen.received, primary_end
        return self._missed_s
