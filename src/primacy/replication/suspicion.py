"""Which copies of the data are suspected, and which side of a mismatch is wrong. No I/O.

    key under cluster/     value            written by
    suspects/NODE          SuspectRecord    the node that made the check or the comparison
    copies/NODE            CopyRecord       that node before a clone, and a complete comparison
    reached/NODE           Reached          that node, together with its status

A *copy* is one incarnation of a node's data, and a *mark* is a `SuspectRecord` about it. A copy
that is marked as *wrong* serves no clients, and may be replaced by a clone. In a *dispute*, copies
differ, but it is not known which side is wrong. See docs/contributors/protocols/damage.md.

A copy that fails its own check is wrong. When copies differ, a majority of the data nodes decides,
also against the primary. A clone may have inherited its donor's damage, so it has no vote until it
has compared equal to another node. Nor has a replica that has applied a wrong primary's records
despite a mismatch, which may have hidden a fault of its own.

A change that replication does not reproduce is no damage, and a majority says nothing about it. It
puts all copies in a dispute whose marks have `seen_on`, and no copy is outvoted while that lasts.
Where replicas can share a mistake, so does a majority against an *author*: a copy that has been
primary since all copies were last equal.

A clone of a disputed copy takes its donor's side, so a dispute lasts until one side is gone.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

import msgspec

from primacy.model import Epoch, Incarnation, Member, NodeId, Position

SUSPECTS_PREFIX = "cluster/suspects/"
COPIES_PREFIX = "cluster/copies/"
REACHED_PREFIX = "cluster/reached/"

DETAIL_MAX = 500
"""The characters of a description that are stored."""

BY_OPERATOR = "an operator has decided so after a dispute"
CRASHED = "its server crashed"
"""The beginning of each finding that a crash may have made the data differ from its log."""
SUSPECTED_DONOR = "whose data is suspected"

Cause = Literal["damaged", "older", "differing", "outvoted", "disputed"]


class SuspectRecord(msgspec.Struct, frozen=True, kw_only=True):
    """Marks one incarnation of a node's data. A new copy of the data is not affected by it."""

    node: NodeId
    incarnation: Incarnation
    cause: Cause
    """`damaged`: it failed its own check. `older`: it lacks what the node once had.
    `differing`: a statement has had another result on it than on the primary (from level 10).
    `outvoted`: a majority differs from it. `disputed`: it differs, and no side has a majority."""
    detail: str
    """What was found, such as the table and the range, for display."""
    others: tuple[NodeId, ...] = ()
    """The nodes from which it differs."""
    wall_s: float = 0.0
    seen_on: NodeId | None = None
    """If the dispute is about an unreplicated change, the node on which clients have seen it."""
    is_vote: bool = False
    """Whether `seen_on` is an author against which a majority has voted. Either side may then be
    wrong, so each copy runs its own check, and is kept if it is replaced."""
    has_seen_data: bool | None = None
    """Whether it has the data of `seen_on`, if that does not follow from the node's name."""

    @property
    def is_origin(self) -> bool:
        """Whether this copy has the data that clients have seen on `seen_on`."""
        return self.seen_on == self.node if self.has_seen_data is None else self.has_seen_data

    @property
    def is_wrong(self) -> bool:
        """Whether the copy is known to be wrong, so that it may be replaced."""
        return self.cause != "disputed"

    @property
    def is_by_operator(self) -> bool:
        """Whether the copy is wrong because an operator has decided a dispute against it."""
        return self.detail.startswith(BY_OPERATOR)

    @property
    def is_by_crash(self) -> bool:
        """Whether a crash may have made the copy differ from its log, on a sound disk."""
        return self.detail.startswith(CRASHED)

    def bars_clients(self, *, is_primary: bool, has_intact_copy: bool) -> bool:
        """Whether this copy must serve no client.

        A primary that has only failed its own check goes on until it can hand over, because its
        clients then fare as they would on a single server. After a crash, however, it may have a
        change that its log lacks, which is undone when a copy without a mark takes over. It then
        serves only if there is no such copy, not even on a node that is down.
        """
        if is_primary and self.cause == "damaged":
            return self.is_by_operator or (self.is_by_crash and has_intact_copy)
        return self.is_wrong

    @property
    def is_inherited(self) -> bool:
        """Whether a clone gets this mark too. Other faults are found by the clone's own checks."""
        return self.cause in ("disputed", "outvoted") or self.is_by_operator or self.is_by_crash


class CopyRecord(msgspec.Struct, frozen=True, kw_only=True):
    """Says whether a node has a vote after a clone or a mismatch. Without this record it has."""

    node: NodeId
    donor: NodeId
    """The donor of the node's latest clone."""
    epoch: Epoch
    """The epoch of that clone. A restore in place makes earlier records void."""
    voter: Incarnation = Incarnation("")
    """The only incarnation of the node that has a vote, or an empty string."""
    replaces: Incarnation = Incarnation("")
    why_kept: str = ""
    """If not empty, the data that the clone `replaces` is kept until an operator dismisses it."""
    awaits_mark: bool = False
    """Whether the clone has yet to inherit the mark on its donor's data."""

    @property
    def kept_ident(self) -> str:
        """The entry of `primacy diverged` that describes the replaced data."""
        return f"{self.node}-data-{self.replaces[:8]}"


class Reached(msgspec.Struct, frozen=True, array_like=True):
    """The furthest position that a node has applied. A log that ends before it is an older copy."""

    incarnation: Incarnation
    position: Position


@dataclass(frozen=True, slots=True, kw_only=True)
class Judgement:
    """The result of a mismatch. Either `outvoted` or `disputed` is empty."""

    majority: tuple[Member, ...] = ()
    outvoted: tuple[Member, ...] = ()
    disputed: tuple[Member, ...] = ()
    author: Member | None = None
    """The author that the majority would have outvoted, if that is the reason for the dispute."""


def current_suspects(
    records: Mapping[NodeId, SuspectRecord], incarnations: Mapping[NodeId, Incarnation | None]
) -> dict[NodeId, SuspectRecord]:
    """Leave out the records about data that has since been replaced.

    A node whose incarnation is None may merely be unable to read it, so its record still applies.
    A dispute applies only while both sides have a copy that is not known to be wrong.
    """
    current = {
        node: record
        for node, record in records.items()
        if node in incarnations and incarnations[node] in (None, record.incarnation)
    }
    return {
        node: each for node, each in current.items() if each.is_wrong or opponents(each, current)
    }


def opponents(mark: SuspectRecord, suspects: Mapping[NodeId, SuspectRecord]) -> list[NodeId]:
    """Return the nodes on the other sides of the dispute that `mark` is about.

    A mark about an unreplicated change has only other such marks as its opponents.
    """
    return sorted(
        node
        for node, other in suspects.items()
        if not other.is_wrong
        and (other.seen_on or not mark.seen_on)
        and (node in mark.others or mark.node in other.others)
    )


def origins(seen_on: NodeId | None, suspects: Mapping[NodeId, SuspectRecord]) -> list[NodeId]:
    """Return the nodes that have the data of `seen_on`. A `reinit` of the first discards it."""
    nodes = [node for node, each in suspects.items() if each.seen_on == seen_on and each.is_origin]
    return sorted(nodes, key=lambda node: (node != seen_on, node))


def on_side_of(mark: SuspectRecord, member: Member) -> SuspectRecord:
    """Return the mark for another copy that has the same data as the marked one."""
    # `has_seen_data` is left out if it follows from the name.
    follows_from_name = mark.is_origin == (mark.seen_on == member.node)
    return msgspec.structs.replace(
        mark,
        node=member.node,
        incarnation=member.incarnation,
        others=tuple(node for node in mark.others if node != member.node),
        has_seen_data=None if follows_from_name else mark.is_origin,
    )


def marks_after_clone(
    clone: Member, donor: NodeId, suspects: Mapping[NodeId, SuspectRecord]
) -> list[SuspectRecord]:
    """Return the marks that change when a clone takes its donor's side.

    The clone inherits the donor's mark. The donor's opponents add the clone to their `others`, and
    the other disputed marks drop it. Nothing changes if the donor has no mark to inherit, or if the
    clone has since been marked as wrong or for an unreplicated change.
    """
    of_donor, of_clone = suspects.get(donor), suspects.get(clone.node)
    is_marked_since = of_clone is not None and (of_clone.is_wrong or of_clone.seen_on is not None)
    if of_donor is None or not of_donor.is_inherited or is_marked_since:
        return []
    changed = [on_side_of(of_donor, clone)]
    opposed = [] if of_donor.is_wrong else opponents(of_donor, suspects)
    for node, mark in suspects.items():
        others = {*mark.others, clone.node} if node in opposed else {*mark.others} - {clone.node}
        if node != clone.node and not mark.is_wrong and others != set(mark.others):
            changed.append(msgspec.structs.replace(mark, others=tuple(sorted(others))))
    return changed


def has_vote(
    member: Member, copies: Mapping[NodeId, CopyRecord], suspects: Mapping[NodeId, SuspectRecord]
) -> bool:
    """Whether this copy counts towards a majority."""
    suspect = suspects.get(member.node)
    if suspect is not None and suspect.incarnation == member.incarnation and suspect.is_wrong:
        return False
    copy = copies.get(member.node)
    return copy is None or copy.voter == member.incarnation


def judge_mismatch(
    groups: Sequence[Collection[Member]],
    *,
    data_node_count: int,
    copies: Mapping[NodeId, CopyRecord],
    suspects: Mapping[NodeId, SuspectRecord],
    authors: Sequence[Member] = (),
) -> Judgement:
    """Decide between groups of copies that are equal within each group and differ between groups.

    Copies that are already known to be wrong are left out. `authors` has the latest first.

    1. If at most one group remains, the judgement is empty.
    2. If a mark with `seen_on` exists, all copies are disputed.
    3. If one group has the votes of a majority of the data nodes, the others are outvoted. If that
       would outvote an author, all are disputed instead.
    4. Without a majority, all are disputed.

    With three data nodes, {a, c} outvotes {b}. But if c is a clone of a without a vote, it may only
    repeat a's damage, so all three are disputed.
    """
    wrong = {Member(each.node, each.incarnation) for each in suspects.values() if each.is_wrong}
    sides = [side for group in groups if (side := sorted(set(group) - wrong, key=str))]
    if len(sides) <= 1:
        return Judgement()
    everyone = tuple(each for side in sides for each in side)
    if any(each.seen_on for each in suspects.values()):
        return Judgement(disputed=everyone)
    for side in sides:
        if 2 * sum(has_vote(each, copies, suspects) for each in side) > data_node_count:
            losers = tuple(each for each in everyone if each not in side)
            if author := next((each for each in authors if each in losers), None):
                return Judgement(disputed=everyone, author=author)
            return Judgement(majority=tuple(side), outvoted=losers)
    return Judgement(disputed=everyone)


def authors_since(
    equal_epoch: int,
    primaries: Mapping[Epoch, NodeId],
    members: Collection[Member],
    copies: Mapping[NodeId, CopyRecord],
) -> list[Member]:
    """Return the copies that have been primary in `equal_epoch` or later, the latest first."""
    last_epochs = {node: epoch for epoch, node in sorted(primaries.items()) if epoch >= equal_epoch}

    def is_author(member: Member) -> bool:
        copy = copies.get(member.node)
        # A clone that was made after the node's last epoch as primary has written nothing.
        made_in = copy.epoch if copy and copy.replaces != member.incarnation else 0
        return member.node in last_epochs and last_epochs[member.node] >= made_in

    return sorted(filter(is_author, members), key=lambda each: -last_epochs[each.node])


def earns_vote(member: Member, equal: Collection[Member], copy: CopyRecord) -> bool:
    """Whether a clone has compared equal to a node other than its donor."""
    return any(each.node not in (member.node, copy.donor) for each in equal)


def refusal_by(node: NodeId) -> str:
    """Tell a client why it is not served. It has not logged in, so this names no table or row."""
    return f"{node} serves no clients, because its data is known to be wrong: see `primacy status`"


def describe(record: SuspectRecord) -> str:
    """Return a sentence about the node's data, without the node's name."""
    others = ", ".join(record.others)
    match record.cause:
        case "damaged" if record.is_by_operator:
            return f"its data is discarded, since {record.detail}"
        case "damaged":
            return f"its data is damaged: {record.detail}"
        case "older":
            return f"its data is an older copy: {record.detail}"
        case "differing":
            return f"its data differs from the primary's: {record.detail}"
        case "outvoted":
            return f"its data differs from that of the majority ({others}): {record.detail}"
        case "disputed" if record.is_vote:
            return f"its data differs from that of {others}: {record.detail}"
        case "disputed" if record.seen_on:
            return (
                f"its data may differ from that of {others}: on {record.seen_on}, {record.detail}"
            )
        case "disputed":
            return f"its data differs from that of {others}, with no majority: {record.detail}"
