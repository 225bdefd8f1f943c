"""The part of an election that guards against older copies (rules 5(a) and 5(d)).

A server that has restarted may have come back with older files, and the store cannot show the loss
of its last fraction of a second. So the former primary compares its log with the others' before it
returns, and restarted members compare theirs with the former primary's. They wait only for nodes
that are up, and only for a limited time, so an election needs no more nodes than it otherwise does.

A *seal* is a node's promise to receive no more of the old epoch, with the position at which its log
ends. `plan_vacant.py` passes this node's seal as `own` to one of three functions. Each returns None
if it has nothing to add:

- `plan_yield` makes the former primary wait for a node that has more.
- `judge_successor` allows that node to be promoted.
- `plan_deference` makes a replica wait for a former primary that has more.

A seal `is_broken` if its node cannot apply all that it has received, and `is_cut` if the node has
truncated its log. The `heirs` of the durability record are the nodes that have been elected under
it and have not completed their promotion.

The rules are numbered as in docs/contributors/protocols/failover.md. Rule 5(a) lets the *former
primary*, the one named in the durability record, return if it has not truncated its log and no node
that is up has more. Rule 5(d) promotes a node that has the former primary's whole sealed log.

A seal `is_restarted` if the server has not replicated since it started. `vacant_for_s` is the
time without a primary.
"""

from primacy.cluster.actions import Plan, wait
from primacy.cluster.older_copies import seal_shortfall
from primacy.cluster.policy import Policy, back_off_s
from primacy.cluster.view import View, is_silent
from primacy.model import Member, NodeId
from primacy.replication.durability import Verdict, may_return
from primacy.replication.records import DurabilityRecord, SealNote

SEALS_WITHIN_S = 20.0
"""How long a node that is up has to publish its seal, which may need a start of its server."""


def current_seal(view: View, node: NodeId) -> SealNote | None:
    """The node's seal for the coming epoch, if it is about the node's present data."""
    seal, status = view.store.seals.get(node), view.store.nodes.get(node)
    if seal is None or seal.epoch != view.store.epoch + 1:
        return None
    incarnation = view.incarnation if node == view.node else status and status.incarnation
    return seal if incarnation == seal.incarnation else None


def is_doubtful(view: View, record: DurabilityRecord) -> bool:
    """Whether a restarted member has sealed, so that the former primary may have more than all.

    A former primary that has already been elected again and has failed is not asked twice.
    """
    seals = (current_seal(view, each.node) for each in record.members)
    is_restarted = any(seal is not None and seal.is_restarted for seal in seals)
    return is_restarted and record.acks > 0 and record.primary not in record.heirs


def has_more(one: SealNote, other: SealNote) -> bool:
    """Whether the log of `one` goes beyond that of `other`, and not merely into a later epoch.

    A log that ends with the epoch row 2/11 sorts after one that ends at 1/12, but lacks its last
    two records.
    """
    return one.received > other.received and one.received.sequence > other.received.sequence


def wait_for_seals(view: View, policy: Policy, nodes: list[NodeId]) -> Plan | None:
    """Wait for those of `nodes` that are up and have not sealed."""
    awaited = [
        node for node in nodes if _is_up(view, policy, node) and not current_seal(view, node)
    ]
    left_s = SEALS_WITHIN_S - view.store.vacant_for_s
    if not awaited or left_s <= 0:
        return None
    return wait(
        f"a server has restarted, so its log is first compared with that of {', '.join(awaited)}",
        look_again_s=min(left_s, policy.tie_wait_s),
    )


def _is_up(view: View, policy: Policy, node: NodeId) -> bool:
    status = view.store.nodes.get(node)
    if node == view.node or status is None or is_silent(view, policy, node):
        return False
    return status.incarnation is not None and not status.is_disk_full


def rivals(view: View, policy: Policy) -> list[NodeId]:
    """The other nodes that could be promoted in place of the former primary."""
    barred = policy.never_promote | policy.passive | {view.node}
    return [node for node in policy.data_nodes if node not in barred]


def _goes_before(view: View, seal: SealNote, former: SealNote) -> bool:
    """Whether a sealed node is promoted in place of the former primary, whose log it contains.

    It is if it has more, or if it has as much and the former primary is broken or has wrong data.
    An unchecked node needs the former primary, and holds it back only for writes that it has lost.
    """
    if seal.is_broken:
        return False
    if view.store.is_unchecked(seal.node):
        record = view.store.durability
        return record is not None and seal.received.epoch <= record.epoch and has_more(seal, former)
    is_unfit = former.is_broken or view.store.is_wrong(former.node)
    is_better = is_unfit and not view.store.is_wrong(seal.node)
    return has_more(seal, former) or (is_better and seal.received == former.received)


def plan_yield(view: View, policy: Policy, own: SealNote) -> Plan | None:
    """Plan for the sealed former primary while another node may have more of its epoch."""
    others = rivals(view, policy)
    if (waiting := wait_for_seals(view, policy, others)) is not None:
        return waiting
    for node in others:
        seal = current_seal(view, node)
        if seal is not None and _is_up(view, policy, node) and _goes_before(view, seal, own):
            return wait(
                f"{node} goes first: it is at {seal.received}, {view.node} at {own.received}",
                look_again_s=policy.tie_wait_s,
            )
    return None


def judge_successor(view: View, policy: Policy, own: SealNote) -> Verdict | None:
    """Apply rule 5(d): a node that has the whole log of the sealed former primary may succeed it.

    Of several such nodes, the most advanced one is promoted.
    """
    record = view.store.durability
    if record is None or view.node in policy.passive:
        return None
    former = _sound_former(view, record)
    if former is None or former.node == view.node or not _goes_before(view, own, former):
        return None
    others = rivals(view, policy)
    if wait_for_seals(view, policy, others) is not None:
        return None
    for node in others:
        seal = current_seal(view, node)
        is_rival = seal and _is_up(view, policy, node) and _goes_before(view, seal, former)
        if seal and is_rival and has_more(seal, own):
            return None
    return Verdict(
        is_allowed=True,
        counted=(former.node, own.node),
        reason=f"{own.node} is at {own.received}, and has all that the former primary "
        f"{former.node} has at {former.received}",
    )


def _sound_former(view: View, record: DurabilityRecord) -> SealNote | None:
    """The seal of the former primary, if rule 5(a) says that it has every acknowledged write.

    The result is also None if a restart has left that node with less than it is known to have had.
    """
    seal = view.store.seals.get(record.primary.node)
    if seal is None or seal.epoch != view.store.epoch + 1:
        return None
    is_whole = may_return(record, seal.node, seal.incarnation, is_cut=seal.is_cut).is_allowed
    return seal if is_whole and not seal_shortfall(view.store, seal) else None


def plan_deference(view: View, policy: Policy, own: SealNote) -> Plan | None:
    """Plan for a node that may be promoted, while the former primary may have more than it."""
    record = view.store.durability
    if record is None or not is_doubtful(view, record):
        return None
    node = record.primary.node
    status = view.store.nodes.get(node)
    if status is None or status.incarnation is None or status.is_cut or view.store.is_wrong(node):
        return None
    if Member(node, status.incarnation) != record.primary or not _is_up(view, policy, node):
        return None
    if (waiting := wait_for_seals(view, policy, [node])) is not None:
        return waiting
    former = _sound_former(view, record)
    backed_off_s = back_off_s(
        view.store.recent_failover_count, free_count=policy.failovers_before_back_off
    )
    # The former primary needs time to seal, to sit out any delay of failovers, and to claim.
    left_s = SEALS_WITHIN_S + backed_off_s + policy.lease_ttl_s - view.store.vacant_for_s
    if former is None or former.is_broken or former.received <= own.received or left_s <= 0:
        return None
    return wait(
        f"{node} goes first: it is at {former.received}, {view.node} at {own.received}",
        look_again_s=min(left_s, policy.tie_wait_s),
    )
