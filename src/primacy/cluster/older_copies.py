"""Recognises data that has gone back in time, by what the store remembers of it. No I/O.

An older copy keeps its incarnation, so the durability record still names it. Each node therefore
publishes the furthest position that it has applied, and a log that later ends before that position
has lost records. The store lags by a fraction of a second; `plan_former` closes that gap.

A *seal* is the end of its log as a node publishes it for an election. `is_restarted` says that a
server has not replicated since it started, which is the only time at which its files can be an
older copy. `is_cut` says that the node has truncated or rewound its log on purpose.

`store.reached` has those published positions. A node's *shortfall* describes the records that it
has lost, and is empty if it has lost none.
"""

from primacy.cluster.view import StoreView, View
from primacy.engines.api import ServerState
from primacy.model import ORIGIN, Member, Position
from primacy.replication.records import SealNote
from primacy.replication.suspicion import Reached


def newly_reached(view: View) -> Reached | None:
    """Return the record to publish with this node's status, if its position has advanced."""
    engine, known = view.engine, view.store.reached.get(view.node)
    if view.damage.is_restarted or engine.incarnation is None:
        return None
    is_same = known is not None and known.incarnation == engine.incarnation
    position = min(engine.applied, engine.received)
    if view.is_primary:
        # A primary publishes no more than some replica has applied. That much is durable here, and
        # ends with a whole record.
        others = (each.applied for each in view.store.nodes.values() if each.node != view.node)
        position = min(position, max(others, default=ORIGIN))
    if position <= (known.position if known and is_same else ORIGIN):
        return None
    return Reached(engine.incarnation, position)


def shortfall(store: StoreView, member: Member, end: Position, *, is_cut: bool) -> str:
    """Describe what a log that ends at `end` has lost, or return an empty string.

    A node that has truncated its log may have removed records of any epoch but the newest.
    """
    known = store.reached.get(member.node)
    if known is None or known.incarnation != member.incarnation:
        return ""
    reached = known.position
    if end >= reached or end.sequence >= reached.sequence:
        return ""
    if is_cut and any(epoch > reached.epoch for epoch in store.branches):
        return ""
    return f"its log ends at {end}, but it had reached {reached}"


def seal_shortfall(store: StoreView, seal: SealNote) -> str:
    """Describe what a restarted node's sealed log has lost, or return an empty string.

    An election does not count such a seal, since the node may have acknowledged more.
    """
    if not seal.is_restarted or seal.is_errant:
        return ""
    return shortfall(store, Member(seal.node, seal.incarnation), seal.received, is_cut=seal.is_cut)


def own_shortfall(view: View) -> str:
    """Describe what this node's log has lost. A stopped server's end is known from its seal."""
    engine, store = view.engine, view.store
    # The position says nothing after an unfinished rewind (torn) or a direct write (errant).
    if engine.incarnation is None or engine.is_torn or engine.is_errant:
        return ""
    # With `needs_salvage`, some of what was received is still only in a relay log.
    if engine.state is ServerState.RUNNING and not engine.needs_salvage:
        member = Member(view.node, engine.incarnation)
        is_new = view.damage.is_restarted
        return shortfall(store, member, engine.received, is_cut=engine.is_cut) if is_new else ""
    seal = store.seals.get(view.node)
    # Only a seal for an epoch that has not been claimed yet shows the present end of the log.
    if seal is None or seal.incarnation != engine.incarnation or seal.epoch <= store.epoch:
        return ""
    return seal_shortfall(store, seal)
