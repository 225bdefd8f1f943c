"""Reports the replication slots that recent changes of primary have left behind. No I/O.

A name does not identify a slot, because many consumers create a missing one again and then skip
changes. A slot has therefore returned only if the node that kept it has become the primary again.
"""

from collections import defaultdict
from collections.abc import Iterator
from typing import NamedTuple

from primacy.cluster.control.status_snapshot import ClusterStatus
from primacy.cluster.left_behind import named, slot_name, slots_of
from primacy.model import Epoch, Finding, NodeId
from primacy.replication.records import PHYSICAL_SLOT

LOSS_SHOWN_FOR_S = 86_400.0
"""Afterwards, only the history names what a change of primary has left behind."""

_LEFT = "a recent change of primary left behind"
_CREATED_AGAIN = (
    "consumers may have missed changes, because their slots were created again after a change of"
    " primary had left them behind"
)
_COPY_AGAIN = "Give each consumer a new copy of the data. This warning ends after a day."


class _LeftSlot(NamedTuple):
    what: str
    epoch: Epoch
    former: NodeId | None
    """The primary that had it, unless the history no longer says."""


def left_slot_findings(snapshot: ClusterStatus) -> Iterator[Finding]:
    """Warn about each slot that was left behind and is missing or was created again."""
    if snapshot.primary is None or snapshot.primary.node not in snapshot.nodes:
        return
    present = slots_of(snapshot.nodes[snapshot.primary.node])
    groups: dict[tuple[str, str], list[str]] = defaultdict(list)
    for name, slot in _left_slots(snapshot).items():
        if slot.what.startswith(PHYSICAL_SLOT):
            if name not in present:
                groups[_LEFT, "Create the physical slot again on the primary."].append(slot.what)
        elif name not in present:
            groups[_LEFT, _remedy(snapshot, name, slot.former)].append(slot.what)
        elif not (present[name].is_copy and slot.epoch == snapshot.epoch):
            # Otherwise the copy became ready between the node's last report and its promotion.
            groups[_CREATED_AGAIN, _COPY_AGAIN].append(slot.what)
    for (message, remedy), descriptions in groups.items():
        yield Finding("database", "warning", f"{message}: {named(descriptions)}", remedy)


def _left_slots(snapshot: ClusterStatus) -> dict[str, _LeftSlot]:
    """Go through the history, and return the slots that are still left behind, by name."""
    left: dict[str, _LeftSlot] = {}
    former = None
    for change in snapshot.history:
        # `own_slots` are the slots that the new primary had kept, other than synchronised copies.
        returned = {
            name
            for name in change.own_slots
            if name in left and left[name].former in (change.node, None)
        }
        left = {name: slot for name, slot in left.items() if name not in returned}
        if snapshot.read_at_s - change.wall_s < LOSS_SHOWN_FOR_S:
            for what in change.left_behind:
                if (name := slot_name(what)) and name not in returned:
                    left.setdefault(name, _LeftSlot(what, change.epoch, former))
        former = change.node
    return left


def _remedy(snapshot: ClusterStatus, name: str, former: NodeId | None) -> str:
    """Advise a switchover back if the former primary still has a usable slot.

    A synchronised slot does not count. A replica drops one that the primary lacks, even if it is
    the original.
    """
    status = snapshot.nodes.get(former) if former else None
    kept = slots_of(status).get(name) if status else None
    if kept is None or kept.is_copy:
        return "The slot is gone, so its consumer needs a new slot and a new copy of the data."
    return (
        f"Node {former} has kept the slot. Its consumer can resume without a gap after"
        f" `primacy switchover --to {former}`."
    )
