"""Reads and writes the marks on suspected copies. `replication.suspicion` has the rules.

Every check and comparison of data reports its result here. The planner keeps a suspected node
from donating a copy, lets a wrong primary hand over, and replaces a wrong replica.

A mark says that a copy is *wrong* (damaged, older or outvoted), or merely *disputed*, if it differs
from others and nothing has decided between them. Each report reads all marks, works out the
changes, and commits them only if no other node has changed those records meanwhile.

A `Member` names one copy of the data. If a dispute is about a change that was not replicated, the
marks name in `seen_on` the node on which clients have seen it, and `is_origin` is true for the
copies that have it. `copies` describes each node's last clone, which has no vote until it has
earned one.

The copies in a dispute form *sides*, each with equal data. An *author* is a copy that has been
primary since all copies were last found equal, so it may be the only one with some change.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

import msgspec

from primacy.clock import Clock
from primacy.coordination.api import Compare, Delete, Op, Put, Store, Txn, unchanged
from primacy.coordination.pagination import read_all
from primacy.coordination.records import read, read_prefix
from primacy.errors import Conflict
from primacy.model import Member, NodeId, Revision
from primacy.replication.records import (
    BRANCHES_PREFIX,
    DIVERGED_PREFIX,
    NODES_PREFIX,
    PRIMARY_KEY,
    BranchRecord,
    DivergedRecord,
    NodeStatus,
    PrimaryRecord,
    decoded,
    encoded,
    node_key,
)
from primacy.replication.restore import FIRST_EPOCH_KEY
from primacy.replication.suspicion import (
    BY_OPERATOR,
    COPIES_PREFIX,
    DETAIL_MAX,
    SUSPECTS_PREFIX,
    Cause,
    CopyRecord,
    Judgement,
    SuspectRecord,
    authors_since,
    current_suspects,
    earns_vote,
    judge_mismatch,
    marks_after_clone,
    on_side_of,
    origins,
)
from primacy.verification.records import read_summary

DETAILS_KEPT = 4
"""How many unreplicated changes a mark describes."""
ATTEMPTS_MAX = 5
"""How often a report is repeated when another node changes the same records."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Marks:
    """The records that apply to the nodes' present data, and the revisions of all stored ones."""

    members: frozenset[Member]
    suspects: Mapping[NodeId, SuspectRecord]
    copies: Mapping[NodeId, CopyRecord]
    mods: Mapping[str, Revision]

    def compares(self, members: Collection[Member]) -> tuple[Compare, ...]:
        """Return comparisons that fail if the mark or the clone record of a member has changed."""
        prefixes = (SUSPECTS_PREFIX, COPIES_PREFIX)
        keys = sorted(node_key(prefix, each.node) for each in members for prefix in prefixes)
        return tuple(unchanged(key, self.mods.get(key, Revision(0))) for key in keys)

    def ends_of_disputes(self, losers: Collection[Member]) -> list[Delete]:
        """Remove the marks of the nodes that differed only from copies now known to be wrong."""
        wrong = {each.node for each in losers}
        return [
            Delete(node_key(SUSPECTS_PREFIX, node))
            for node, mark in self.suspects.items()
            if not mark.is_wrong and node not in wrong and wrong.issuperset(mark.others)
        ]


async def read_suspects(store: Store) -> Mapping[NodeId, SuspectRecord]:
    """Return the nodes whose present data is suspected."""
    return (await _read_marks(store)).suspects


async def mark_suspect(
    store: Store, member: Member, cause: Cause, detail: str, *, wall_s: float
) -> None:
    """Report a copy that has failed a check of its own, which needs no vote.

    An operator's decision against the data that clients have seen also marks the copies of it.
    """
    for _ in range(ATTEMPTS_MAX):
        marks = await _read_marks(store)
        old_mark = marks.suspects.get(member.node)
        if member not in marks.members or (old_mark is not None and old_mark.is_wrong):
            return
        # These are the nodes with the data that clients have seen. `seen_on` itself comes first.
        side = origins(old_mark.seen_on, marks.suspects) if old_mark else []
        losers = [member]
        if detail.startswith(BY_OPERATOR) and side[:1] == [member.node]:
            losers = [Member(node, marks.suspects[node].incarnation) for node in side]
        changes: list[Op] = [_put(_mark(each, cause, detail, (), wall_s)) for each in losers]
        changes += marks.ends_of_disputes(losers)
        if (await store.txn(Txn(marks.compares(marks.members), tuple(changes)))).is_success:
            return
    raise _contended()


async def inherit_mark(store: Store, clone: Member) -> Revision:
    """Put a finished clone on its donor's side, and return the revision that records this.

    Returns 0 if there is no record of the clone any more.
    """
    for _ in range(ATTEMPTS_MAX):
        marks = await _read_marks(store)
        if clone.node not in marks.copies:  # A restore in place has discarded the clone.
            return Revision(0)
        copy = msgspec.structs.replace(marks.copies[clone.node], awaits_mark=False)
        changed = marks_after_clone(clone, copy.donor, marks.suspects)
        changes = [Put(node_key(COPIES_PREFIX, clone.node), encoded(copy))]
        changes += [_put(each) for each in changed]
        result = await store.txn(Txn(marks.compares(marks.members), tuple(changes)))
        if result.is_success:
            return result.revision
    raise _contended()


async def record_mismatch(
    store: Store,
    groups: Sequence[Collection[Member]],
    detail: str,
    *,
    data_node_count: int,
    wall_s: float,
    protects_authors: bool = False,
) -> Judgement:
    """Report copies that are equal within each group and differ between the groups.

    The losers are marked as outvoted, or all as disputed if no group has a majority. Copies that
    have been replaced since they were compared are left out. With `protects_authors`, a majority
    against a copy that has been primary since the last equal comparison is a dispute too.
    """
    for _ in range(ATTEMPTS_MAX):
        marks = await _read_marks(store)
        present = [marks.members.intersection(group) for group in groups]
        judgement = judge_mismatch(
            present,
            data_node_count=data_node_count,
            copies=marks.copies,
            suspects=marks.suspects,
            authors=await _authors(store, marks) if protects_authors else (),
        )
        changes: list[Op] = [
            _put(_mark(each, "outvoted", detail, judgement.majority, wall_s))
            for each in judgement.outvoted
        ]
        changes += marks.ends_of_disputes(judgement.outvoted)
        for group in present:
            others = [each for each in judgement.disputed if each not in group]
            if judgement.author is None:
                changes += [
                    _put(_mark(each, "disputed", detail, others, wall_s))
                    for each in judgement.disputed
                    if each in group and each.node not in marks.suspects
                ]
            # The majority is against an author, so both sides are marked as disputed.
            elif judgement.author in group:
                side = [each for each in judgement.disputed if each in group]
                voted = _marks_of_vote(judgement.author, side, others, detail, wall_s)
                changes += [_put(each) for each in voted]
        if not changes:
            return judgement
        if (await store.txn(Txn(marks.compares(marks.members), tuple(changes)))).is_success:
            return judgement
    raise _contended()


async def _authors(store: Store, marks: _Marks) -> list[Member]:
    """Return the copies that have been primary since a comparison last found all equal."""
    summary = await read_summary(store)
    items = (await read_all(store, BRANCHES_PREFIX)).items
    branches = [decoded(BranchRecord, item.value) for item in items]
    primaries = {each.epoch: each.node for each in branches}
    equal_epoch = summary.equal_epoch if summary else 0
    return authors_since(equal_epoch, primaries, marks.members, marks.copies)


def _marks_of_vote(
    author: Member, side: Sequence[Member], opponents: Sequence[Member], detail: str, wall_s: float
) -> list[SuspectRecord]:
    """Return the marks for a dispute between a present or former primary and the majority.

    `side` is that `author` and the copies that are equal to it.
    """

    def mark(member: Member, others: Sequence[Member]) -> SuspectRecord:
        return _mark(member, "disputed", detail, others, wall_s, seen_on=author.node, is_vote=True)

    with_author = [on_side_of(mark(author, opponents), each) for each in side]
    return with_author + [mark(each, side) for each in opponents]


async def record_unreplicated(store: Store, clock: Clock, origin: NodeId, detail: str) -> None:
    """Report a change on `origin` that replication does not reproduce on the other nodes."""
    for _ in range(ATTEMPTS_MAX):
        marks = await _read_marks(store)
        earlier = marks.suspects.get(origin)
        details = earlier.detail.split("; ") if earlier and earlier.is_origin else []
        joined = _joined([*details, detail])
        changes = []
        for member in sorted(marks.members, key=str):
            old_mark = marks.suspects.get(member.node)
            # Keep a mark that is already final, or that is on the seen side of another dispute.
            is_elsewhere = old_mark is not None and origin not in (old_mark.node, old_mark.seen_on)
            if old_mark and (old_mark.is_wrong or (old_mark.is_origin and is_elsewhere)):
                continue
            others = [it for it in marks.members - {member} if origin in (it.node, member.node)]
            is_vote = old_mark is not None and old_mark.is_vote
            mark = _mark(
                member, "disputed", joined, others, clock.wall_s(), seen_on=origin, is_vote=is_vote
            )
            changes.append(_put(mark))
        if (await store.txn(Txn(marks.compares(marks.members), tuple(changes)))).is_success:
            return
    raise _contended()


def _joined(details: Sequence[str]) -> str:
    """Combine the first few distinct details into one text."""
    distinct = list(dict.fromkeys(details))
    more = "; and more" if len(distinct) > DETAILS_KEPT else ""
    return "; ".join(distinct[:DETAILS_KEPT]) + more


async def record_agreement(
    store: Store, equal: Collection[Member], *, started_at_s: float = math.inf
) -> None:
    """Report copies that a comparison of all their data found equal.

    Clones among them get their vote, and disputes between them end, except those about an
    unreplicated change that was made after the comparison had started.
    """
    for _ in range(ATTEMPTS_MAX):
        marks = await _read_marks(store)
        present = marks.members.intersection(equal)
        nodes = {each.node for each in present}
        changes: list[Op] = []
        for each in sorted(present, key=str):
            copy, suspect = marks.copies.get(each.node), marks.suspects.get(each.node)
            if copy and copy.voter != each.incarnation and earns_vote(each, present, copy):
                voting = msgspec.structs.replace(copy, voter=each.incarnation)
                changes.append(Put(node_key(COPIES_PREFIX, each.node), encoded(voting)))
            if suspect and suspect.seen_on and suspect.wall_s > started_at_s:
                continue
            if suspect and not suspect.is_wrong and nodes.issuperset(suspect.others):
                changes.append(Delete(node_key(SUSPECTS_PREFIX, each.node)))
                changes += await _report_overwritten(store, suspect, marks)
        if not changes:
            return
        if (await store.txn(Txn(marks.compares(present), tuple(changes)))).is_success:
            return
    raise _contended()


async def _report_overwritten(store: Store, ended: SuspectRecord, marks: _Marks) -> list[Put]:
    """Return an entry for `primacy diverged` if a dispute has ended under the other side's primary.

    The copies may then be equal only because its writes have replaced what clients had seen.
    """
    side = origins(ended.seen_on, marks.suspects)
    if ended.is_vote or side[:1] != [ended.node]:
        return []
    primary, _ = await read(store, PRIMARY_KEY, PrimaryRecord)
    if primary is None or primary.node in side:
        return []
    record = DivergedRecord(
        ident=f"{ended.node}-dispute-{primary.epoch}",
        node=ended.node,
        epoch=primary.epoch,
        count=0,
        why_replaced=f"its data was disputed when {primary.node} became primary ({ended.detail});"
        " the copies are equal now, but clients may have seen other values",
        wall_s=ended.wall_s,
    )
    return [Put(DIVERGED_PREFIX + record.ident, encoded(record))]


def _mark(  # noqa: PLR0913 - the fields of the record.
    member: Member,
    cause: Cause,
    detail: str,
    others: Collection[Member],
    wall_s: float,
    *,
    seen_on: NodeId | None = None,
    is_vote: bool = False,
) -> SuspectRecord:
    return SuspectRecord(
        node=member.node,
        incarnation=member.incarnation,
        cause=cause,
        detail=detail[:DETAIL_MAX],
        others=tuple(sorted(each.node for each in others)),
        wall_s=wall_s,
        seen_on=seen_on,
        is_vote=is_vote,
    )


def _put(mark: SuspectRecord) -> Put:
    return Put(node_key(SUSPECTS_PREFIX, mark.node), encoded(mark))


async def _read_marks(store: Store) -> _Marks:
    suspects = (await store.range(SUSPECTS_PREFIX, is_prefix=True)).items
    copies = (await store.range(COPIES_PREFIX, is_prefix=True)).items
    statuses = (await read_prefix(store, NODES_PREFIX, NodeStatus)).values()
    # A restore in place or an upgrade begins at `first_epoch`. Earlier clones no longer count.
    first_epoch, _ = await read(store, FIRST_EPOCH_KEY, int)
    marked = [decoded(SuspectRecord, item.value) for item in suspects]
    cloned = [decoded(CopyRecord, item.value) for item in copies]
    return _Marks(
        members=frozenset(
            Member(each.node, each.incarnation) for each in statuses if each.incarnation
        ),
        suspects=current_suspects(
            {each.node: each for each in marked},
            {each.node: each.incarnation for each in statuses},
        ),
        copies={each.node: each for each in cloned if each.epoch >= (first_epoch or 0)},
        mods={item.key: item.mod for item in (*suspects, *copies)},
    )


def _contended() -> Conflict:
    return Conflict("the marks on suspected nodes keep changing", hint="Try again.")
