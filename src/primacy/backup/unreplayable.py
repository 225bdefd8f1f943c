"""Decides whether a record that a replica could not apply is the fault of the log. No I/O.

A replica reports such a failure as a *stretch* of the log that contains the record (`Unapplied`).
The log is at fault, and a restore would fail there too, unless another node has applied that
stretch. The primary that wrote it does not count, and neither does a node that has failed in the
same stretch and has been cloned since.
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

    `primaries` names the primary of each epoch. The nodes in `working` are up and applying the log,
    so a stretch is not returned while one of them may still get through it.
    """
    spans = []
    for span in {each.unapplied for each in statuses.values() if each.unapplied is not None}:
        is_in_history = catalog.head.contains(span.after) and catalog.head.contains(span.until)
        is_needed = any(each.log_start < span.until.sequence for each in catalog.bases)
        if not (is_in_history and is_needed) or span in catalog.unreplayable:
            continue
        epochs = range(span.after.epoch, span.until.epoch + 1)
        authors = {node for epoch, node in primaries.items() if epoch in epochs}
        other_statuses = [
            each
            for each in statuses.values()
            if each.node not in authors and not _overlaps(each.unapplied, span)
        ]
        if not any(each.applied >= span.until or each.node in working for each in other_statuses):
            spans.append(span)
    return spans


def _overlaps(one: Unapplied | None, other: Unapplied) -> bool:
    return one is not None and max(one.after, other.after) < min(one.until, other.until)
