"""The saved state of a comparison, and the results that follow from it. No I/O.

A comparison goes through each table in ranges of keys. A `Difference` divides the nodes into
*groups* that agree on a range, and is *judged* by naming the nodes that are wrong, if that can be
told. A node's result is the first of these that applies:

- "wrong": a difference was judged against it.
- "disputed": it has a part in a difference that could not be decided.
- "incomplete": it missed some ranges, or a table could not be compared this time.
- "equal".

A table is *unchecked* if it was not compared, and that is *lasting* if it never can be. A result's
`reason` says why the node was not compared in full, and is empty if it was.
"""

from collections.abc import Iterable, Mapping

import msgspec

from primacy.model import Incarnation, NodeId
from primacy.verification.differences import Difference
from primacy.verification.model import Range
from primacy.verification.records import NodeResult, Result, StoreDigest, Summary, Unchecked

DIFFERENCES_MAX = 40
UNCHECKED_MAX = 20
"""Further ones are only counted, so that the state stays small."""


class Progress(msgspec.Struct, kw_only=True):
    """How far a comparison has come. It is in the job's record, so the next primary can go on."""

    started_at_s: float
    first_epoch: int = 0
    """The epoch in which the first range was compared, or 0 if that is unknown."""
    cursor: Range | None = None
    """What is left of the current table."""
    units: int = 0
    """The size of the next range, in rows or pages. 0 means that none has been measured."""
    is_scanned: bool = False
    """Whether all tables have been gone through."""
    table_count: int = 0
    compared_bytes: int = 0
    incarnations: dict[NodeId, Incarnation] = {}
    """The copies that have taken part."""
    missed: dict[NodeId, str] = {}
    """The nodes that were left out of some ranges, each with the first reason."""
    differences: list[Difference] = []
    difference_count: int = 0
    unchecked: list[Unchecked] = []
    unchecked_count: int = 0

    def add_difference(self, difference: Difference) -> None:
        """Count a difference, and keep it if there is room or it divides the nodes in a new way."""
        self.difference_count += 1
        is_new = all(sides(each) != sides(difference) for each in self.differences)
        if is_new or len(self.differences) < DIFFERENCES_MAX:
            self.differences.append(difference)

    def add_unchecked(self, entry: Unchecked) -> None:
        """Note a table that was not compared. Those that never can be are listed last."""
        if all(each.table != entry.table for each in self.unchecked):
            self.unchecked_count += 1
            self.unchecked = sorted([*self.unchecked, entry], key=lambda each: each.is_lasting)
            del self.unchecked[UNCHECKED_MAX:]


def sides(difference: Difference) -> tuple[object, ...]:
    """Return a value that is equal for differences which get the same verdict."""
    return difference.groups, sorted(difference.damaged)


def node_results(
    progress: Progress, nodes: Iterable[NodeId], earlier: Summary | None, now_s: float
) -> dict[NodeId, NodeResult]:
    """Return each node's result. Every difference must have been judged.

    A node that was not compared in full keeps the time of its last full comparison in `earlier`.
    """
    gaps = [each for each in progress.unchecked if not each.is_lasting]
    results = {}
    for node in nodes:
        reason = progress.missed.get(node, "")
        reason = reason or ("" if node in progress.incarnations else "it did not take part")
        reason = reason or (f"{gaps[0].table} could not be compared" if gaps else "")
        incarnation = progress.incarnations.get(node)
        before = earlier.nodes.get(node) if earlier else None
        if incarnation is None and before is not None:
            incarnation = before.incarnation
        compared_at_s = now_s if not reason else None
        if reason and before is not None and before.incarnation == incarnation:
            compared_at_s = before.compared_at_s
        results[node] = NodeResult(
            result=_verdict(node, progress.differences) or ("incomplete" if reason else "equal"),
            reason=reason,
            incarnation=incarnation,
            compared_at_s=compared_at_s,
        )
    return results


def _verdict(node: NodeId, differences: Iterable[Difference]) -> Result | None:
    """Return "wrong" or "disputed", or None if no difference counts against the node."""
    verdict: Result | None = None
    for each in differences:
        if node in (each.wrong or ()):
            return "wrong"
        if not each.wrong and any(node in group for group in each.groups):
            verdict = "disputed"
    return verdict


def equal_groups(progress: Progress, results: Mapping[NodeId, NodeResult]) -> list[list[NodeId]]:
    """Return the sets of nodes that were compared in full and never differed from each other."""
    groups: dict[tuple[int, ...], list[NodeId]] = {}
    for node, result in results.items():
        if not result.reason and result.result != "wrong":
            # The node's group in each difference. Nodes with equal places have always agreed.
            places = tuple(
                at for each in progress.differences for at, g in enumerate(each.groups) if node in g
            )
            groups.setdefault(places, []).append(node)
    return [group for group in groups.values() if len(group) > 1]


def member_results(
    digests: Mapping[NodeId, StoreDigest | None], earlier: Summary | None, now_s: float
) -> dict[NodeId, NodeResult]:
    """Judge the members of the store. Those that did not answer have no digest."""
    answers = [each for each in digests.values() if each is not None]
    majority = next((each for each in answers if 2 * answers.count(each) > len(digests)), None)
    results = {}
    for node, digest in digests.items():
        if digest is None or len(answers) == 1 < len(digests):
            before = earlier.members.get(node) if earlier else None
            results[node] = NodeResult(
                result="incomplete",
                reason="it did not answer" if digest is None else "no other member answered",
                compared_at_s=before.compared_at_s if before else None,
            )
            continue
        result: Result = "equal"
        if len(set(answers)) > 1 and digest != majority:
            result = "disputed" if majority is None else "wrong"
        results[node] = NodeResult(result=result, compared_at_s=now_s)
    return results
