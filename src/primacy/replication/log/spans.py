"""Maps ranges of log indexes to the epoch and the primary that wrote them. No I/O."""

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass

from primacy.errors import Rejected
from primacy.model import Epoch, NodeId
from primacy.replication.gtid import Gtid, GtidSet, node_and_epoch, source_of


@dataclass(frozen=True, slots=True)
class Span:
    """The records of one epoch, from `first` until the next span begins."""

    epoch: Epoch
    node: NodeId
    first: int

    @property
    def source(self) -> str:
        return source_of(self.node, self.epoch)


def spans_of(gtids: GtidSet, *, last: int) -> list[Span]:
    """Convert a GTID set to spans. Raises `Rejected` unless it covers exactly 1 to `last`.

    For example, `a@1:1-100,b@3:101-250` has a span of epoch 1 from index 1, and one of epoch 3 from
    index 101.
    """
    spans: list[Span] = []
    next_index = 1
    for source, intervals in gtids.parts:
        node, epoch = node_and_epoch(source)
        # Each source must have a single interval (first, last), which continues the previous one.
        if len(intervals) != 1 or intervals[0][0] != next_index:
            break
        spans.append(Span(epoch, node, next_index))
        next_index = intervals[0][1] + 1
    if gtids.count != last or next_index != last + 1:
        raise Rejected(
            f"{str(gtids) or 'the empty set'} is not one history without gaps up to {last}",
            hint="Take the set and the point from one snapshot of one node.",
        )
    return spans


def gtids_of(spans: Sequence[Span], *, last: int) -> GtidSet:
    """The GTIDs of the records up to index `last`."""
    intervals: dict[str, list[tuple[int, int]]] = {}
    end = last
    for span in reversed(spans):
        if span.first <= end:
            intervals[span.source] = [(span.first, end)]
            end = span.first - 1
    return GtidSet.of(intervals)


def span_at(spans: Sequence[Span], index: int) -> Span:
    """The span that contains `index`."""
    return spans[bisect_right(spans, index, key=_first) - 1]


def gtid_at(spans: Sequence[Span], index: int) -> Gtid:
    return Gtid(span_at(spans, index).source, index)


def _first(span: Span) -> int:
    return span.first
