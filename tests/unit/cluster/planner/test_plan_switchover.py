"""A switchover that was asked for is done once, whatever becomes of the primary that began it."""

from dataclasses import replace

from tests.unit.cluster.situations import (
    E2,
    POLICY,
    A,
    B,
    C,
    durability,
    primary,
    record,
    seen,
    status,
    store,
)

from primacy.cluster import actions as do
from primacy.cluster.planner.plan import plan
from primacy.cluster.planner.plan_primary import OFFERS_MAX
from primacy.cluster.transactions import begin_handover_txn
from primacy.cluster.view import LeaseView, PageView, View
from primacy.coordination.api import Put
from primacy.engines.api import Sending
from primacy.model import NodeId, Position
from primacy.replication.records import BranchRecord, SwitchoverRequest, decoded

ASKED = SwitchoverRequest(request_id="x")
ROW = Position(E2, 11)


def begun_by_a() -> SwitchoverRequest:
    """A request for the best replica, as A records it once it has begun the switchover."""
    view = primary(store=store(primary=record(), switchover=ASKED))
    action = plan(view, POLICY).action
    assert isinstance(action, do.BeginHandover)
    (written,) = begin_handover_txn(view.store, action).then
    assert isinstance(written, Put)
    return decoded(SwitchoverRequest, written.value)


def led_by(node: NodeId, request: SwitchoverRequest) -> View:
    """`node` accepts writes in a later epoch, and the request is still in the store."""
    others = [each for each in (A, B, C) if each != node]
    following = {"following_epoch": E2, "upstream": node, "received": ROW, "applied": ROW}
    known = store(
        epoch=E2,
        primary=record(node, E2),
        durability=durability(E2, node),
        branches={E2: BranchRecord(epoch=E2, node=node, first_sequence=11)},
        nodes={each: status(each, **following) for each in others},
        switchover=request,
    )
    engine = seen(node, is_read_only=False, received=ROW, applied=ROW, sending=Sending(acks=1))
    lease, page = LeaseView(lease=7, left_s=2.0, epoch=E2), PageView(epoch=E2, state="open")
    return primary(node=node, store=known, engine=engine, lease=lease, page=page)


def test_new_primary_does_not_repeat_switchover() -> None:
    """The new primary's agent restarted before it could complete the request."""
    request = begun_by_a()
    assert request.target == C
    step = plan(led_by(C, request), POLICY)
    assert isinstance(step.action, do.EndRequest), step.reason
    assert step.action.is_done


def test_other_winner_still_switches_over_to_target() -> None:
    action = plan(led_by(B, begun_by_a()), POLICY).action
    assert isinstance(action, do.BeginHandover)
    assert action.target == C


def test_failure_to_disable_writes_ends_request() -> None:
    """Otherwise it would be retried forever, because a begun request cannot be withdrawn."""
    view = primary(store=store(primary=record(), switchover=begun_by_a(), switchover_mod=9))
    failed = {"OfferHandover": OFFERS_MAX - 1}
    assert isinstance(plan(replace(view, failures=failed), POLICY).action, do.OfferHandover)
    failed = {"OfferHandover": OFFERS_MAX}
    view = replace(view, failures=failed, why_failed={"OfferHandover": "commits wait"})
    action = plan(view, POLICY).action
    assert isinstance(action, do.EndRequest)
    assert not action.is_done
    assert "commits wait" in action.reason
