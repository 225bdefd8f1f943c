"""The promotion rule: which acknowledgements count and which node may be promoted. No I/O.

The *durability record* in the store names the *sync set*, the replicas whose acknowledgements
count, and how many each commit needs. A member is a node with an *incarnation*, which changes
whenever its data is replaced. A *seal* is a node's durable promise to refuse older epochs,
published with the end of its log.

If every write needs k acknowledgements from n members, it can be missing on at most n - k. Any n -
k + 1 sealed members therefore include one that has it. All their logs come from the same primary,
so the most advanced of them has every acknowledged write. The members that are not sealed are too
few to acknowledge another. With one acknowledgement from {b, c}, for example, both must be sealed.

This requires that acknowledgements and seals are durable, and that the *claim*, the store
transaction that makes a node the primary, compares every revision used here. The rules' numbers are
those of docs/contributors/protocols/failover.md.

A seal's `received` is the end of the node's log, and `applied` the part that is in its tables.
`own` is always the seal of the node that asks whether it may be promoted.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from primacy.model import Epoch, Incarnation, Member, NodeId, Position
from primacy.replication.records import DurabilityRecord, SealNote


@dataclass(frozen=True, slots=True, kw_only=True)
class Verdict:
    """Whether a node may be promoted now, and why."""

    is_allowed: bool
    reason: str
    counted: tuple[NodeId, ...] = ()
    """The nodes whose seals the claim must compare."""
    is_tie: bool = False
    """An equally advanced sealed node ranks higher, and gets some time to claim first."""
    goes_first: NodeId | None = None
    """The node to wait for in a tie."""
    is_lossy: bool = False
    """The promotion is allowed only because the record, the policy or an operator permits loss."""
    may_lose: str = ""
    """Why a loss is permitted, for display."""


def seals_needed(member_count: int, acks: int) -> int:
    """How many members must be sealed so that one of them holds every acknowledged write.

    A write is on `acks` of them; it can miss at most `member_count - acks`, so one more is enough.
    """
    return member_count - acks + 1


def counting_seals(
    record: DurabilityRecord, seals: Collection[SealNote], epoch: Epoch
) -> list[SealNote]:
    """The seals for exactly `epoch` from the incarnations that the record names."""
    return [
        each for each in seals if each.epoch == epoch and record.names(each.node, each.incarnation)
    ]


def rank(
    seal: SealNote, priority: Mapping[NodeId, int]
) -> tuple[Position, Position, bool, int, str]:
    """A sort key that is highest for the most advanced node. Priority and name break ties.

    Errant transactions do not advance a position, and they rank a node below its equals.
    """
    # Invert each character, so that the name that comes first in the alphabet ranks highest.
    inverted_name = "".join(chr(0x10FFFF - ord(letter)) for letter in seal.node)
    is_clean = not seal.is_errant
    return seal.received, seal.applied, is_clean, priority.get(seal.node, 0), inverted_name


def judge_sealed(
    record: DurabilityRecord,
    own: SealNote,
    seals: Collection[SealNote],
    *,
    priority: Mapping[NodeId, int],
    accepted_loss: Collection[NodeId] = (),
) -> Verdict:
    """Apply rule 5(b) to the node that wrote `own`, under a record with acks >= 1.

    `accepted_loss` names members that an operator has excluded (rule 7). They need not be sealed.

    1. If all members are excluded and none is sealed, `judge_lossy` decides.
    2. A node outside the sync set is refused.
    3. With too few seals, it is refused.
    4. The member that ranks highest is allowed.
    5. A member that has received as much is allowed as a tie, and any other is refused.
    """
    counted = counting_seals(record, seals, own.epoch)
    names = tuple(sorted(each.node for each in counted))
    excluded = [each.node for each in record.members if each.node in accepted_loss]
    needed = seals_needed(len(record.members), record.acks)
    # Each excluded member that is not sealed lowers the number of seals needed.
    needed = max(1, needed - len([node for node in excluded if node not in names]))
    everyone_is_excluded = bool(excluded) and set(excluded) == {
        each.node for each in record.members
    }
    if everyone_is_excluded and not counted:
        return judge_lossy(
            own,
            seals,
            priority=priority,
            why="the loss of every member of the sync set was accepted",
        )
    if own not in counted:
        return Verdict(
            is_allowed=False,
            counted=names,
            reason=f"{own.node} is not in the sync set of epoch {record.epoch}: {shown(record)}",
        )
    if len(counted) < needed:
        missing = sorted(each.node for each in record.members if each.node not in names)
        return Verdict(
            is_allowed=False,
            counted=names,
            reason=f"{len(counted)} of {needed} needed seals for epoch {own.epoch}: an acknowledged"
            f" write may be only on {', '.join(missing)}",
        )
    best = max(counted, key=lambda each: rank(each, priority))
    if best is own or best.node == own.node:
        return Verdict(
            is_allowed=True,
            counted=names,
            is_lossy=bool(excluded),
            reason=f"most advanced of {len(counted)} sealed ({needed} needed) at {own.received}",
        )
    return Verdict(
        is_allowed=best.received == own.received,
        counted=names,
        is_lossy=bool(excluded),
        is_tie=best.received == own.received,
        goes_first=best.node,
        reason=f"{best.node} goes first: it is at {best.received}, {own.node} at {own.received}",
    )


def judge_lossy(
    own: SealNote,
    seals: Collection[SealNote],
    *,
    priority: Mapping[NodeId, int],
    why: str = "acks = 0",
) -> Verdict:
    """Apply rule 6: promote the most advanced sealed node, although writes may be lost.

    The caller has already given the other nodes time to seal. `why` says what permits the loss.
    """
    sealed = [each for each in seals if each.epoch == own.epoch]
    best = max(sealed, key=lambda each: rank(each, priority))
    names = tuple(sorted(each.node for each in sealed))
    if best.node != own.node:
        return Verdict(
            is_allowed=best.received == own.received,
            is_tie=best.received == own.received,
            goes_first=best.node,
            counted=names,
            is_lossy=True,
            may_lose=why,
            reason=f"{why}: {best.node} goes first at {best.received}; {own.node} is at"
            f" {own.received}",
        )
    return Verdict(
        is_allowed=True,
        counted=names,
        is_lossy=True,
        may_lose=why,
        reason=f"{why}: most advanced of {len(sealed)} reachable at {own.received};"
        " a loss is counted when the old primary returns",
    )


def judge_unknown_record(
    own: SealNote,
    seals: Collection[SealNote],
    data_nodes: Collection[NodeId],
    *,
    priority: Mapping[NodeId, int],
) -> Verdict:
    """Decide without a durability record, which requires a seal from every data node."""
    sealed = {each.node: each for each in seals if each.epoch == own.epoch}
    missing = sorted(set(data_nodes) - set(sealed))
    names = tuple(sorted(sealed))
    if missing:
        return Verdict(
            is_allowed=False,
            counted=names,
            reason="the durability record is unknown, so every data node must be sealed;"
            f" missing: {', '.join(missing)}",
        )
    best = max(sealed.values(), key=lambda each: rank(each, priority))
    return Verdict(
        is_allowed=best.received == own.received,
        counted=names,
        is_tie=best.node != own.node and best.received == own.received,
        goes_first=best.node,
        reason=f"the durability record is unknown; all sealed; {best.node} is most advanced",
    )


def may_return(
    record: DurabilityRecord, node: NodeId, incarnation: Incarnation | None, *, is_cut: bool
) -> Verdict:
    """Apply rule 5(a): the recorded primary may return unless truncated or rewound since."""
    if record.primary != Member(node, incarnation or Incarnation("")):
        return Verdict(is_allowed=False, reason=f"the record names {record.primary} as primary")
    if is_cut:
        return Verdict(
            is_allowed=False,
            reason=f"{node}'s log was truncated: it may lack acknowledged writes",
        )
    return Verdict(
        is_allowed=True, reason=f"{node} was the recorded primary and holds all that it wrote"
    )


def is_heir(record: DurabilityRecord, own: SealNote) -> bool:
    """Apply rule 5(c): whether the node was elected under `record` and its log is intact.

    It had every acknowledged write when it was elected. The seals counted then have prevented any
    further write from being acknowledged under this record.
    """
    return Member(own.node, own.incarnation) in record.heirs and not own.is_cut


def shown(record: DurabilityRecord) -> str:
    """Format a record for display, such as `1 of {b, c}`."""
    names = ", ".join(each.node for each in record.members)
    note = " (lossy)" if record.is_lossy else " (degraded)" if record.is_degraded else ""
    return f"{record.acks} of {{{names}}}{note}" if record.acks else f"no replica{note}"
