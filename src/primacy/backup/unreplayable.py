"""Decides whether a record that a replica could not apply is the fault of the log. No I/O.

It is, unless another node has applied it. The record's author does not count, and neither does a
node that has failed in the same stretch and has been cloned since.
"""

from collections.abc import Collection, Mapping

from primacy.backup.catalog import Catalog
from primacy.model import Epoch, NodeId
from primacy.replication.records import NodeStatus, Unapplied


def new_unreplayable(
    catalog: Catalog,
    statuses: Mapping[NodeId, NodeStatus],
    primaries: Mapping[Epoch, NodeId],
    working: Collection[NodeId],
) -> list[Unapplied]:
    """Return the stretches that a restore would run into, and that the archive does not list yet.

    The nodes in `working` are up and applying the log, so their result is awaited.
    """
    found = []
    for span in {each.unapplied for each in statuses.values() if each.unapplied is not None}:
        is_in_history = catalog.head.contains(span.after) and catalog.head.contains(span.until)
        is_needed = any(each.log_start < span.until.sequence for each in catalog.bases)
        if not (is_in_history and is_needed) or span in catalog.unreplayable:
            continue
        epochs = range(span.after.epoch, span.until.epoch + 1)
        authors = {node for epoch, node in primaries.items() if epoch in epochs}
        others = [
            each
            for each in statuses.values()
            if each.node not in authors and not _overlaps(each.unapplied, span)
        ]
        if not any(each.applied >= span.until or each.node in working for each in others):
            found.append(span)
    return found


def _overlaps(one: Unapplied | None, other: Unapplied) -> bool:
    return one is not None and max(one.after, other.after) < min(one.until, other.until)
