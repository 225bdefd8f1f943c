"""A node whose applier has stopped seals, reports the error and is not promoted."""

from dataclasses import replace

from tests.unit.cluster.situations import (
    AT,
    BOTH_SEALED,
    E1,
    E2,
    POLICY,
    A,
    B,
    C,
    seal,
    seen,
    vacant,
)

from primacy.cluster import actions as do
from primacy.cluster.planner.plan import plan
from primacy.cluster.transactions import seal_note
from primacy.engines.api import Replication
from primacy.model import Member, Position, Revision
from primacy.replication.records import DurabilityRecord, FailoverRequest, SealNote

AHEAD = Position(E1, 12)
BROKEN = seen(B, received=AHEAD, applied=AT, replication=Replication(error="1030: stopped"))
LOSSY = DurabilityRecord(
    epoch=E1, primary=Member(A, seal(A).incarnation), acks=0, members=(), is_lossy=True
)


def broken_seal() -> SealNote:
    return seal_note(B, E2, BROKEN)


def test_node_with_stopped_applier_seals_as_broken_and_does_not_claim() -> None:
    assert broken_seal().is_broken
    seals = {**BOTH_SEALED, "seals": {B: broken_seal(), C: seal(C)}}
    step = plan(replace(vacant(B, **seals), engine=BROKEN), POLICY)
    assert step.action is None
    assert "cannot become primary" in step.reason


def test_a_relay_log_that_could_not_be_applied_is_tried_again() -> None:
    """The node has published its position, so the others can proceed meanwhile."""
    seals = {**BOTH_SEALED, "seals": {B: broken_seal(), C: seal(C)}}
    stuck = replace(BROKEN, needs_salvage=True)
    action = plan(replace(vacant(B, **seals), engine=stuck), POLICY).action
    assert isinstance(action, do.Salvage)


def test_node_with_resumed_applier_reseals_and_may_claim() -> None:
    seals = {**BOTH_SEALED, "seals": {B: broken_seal(), C: seal(C)}}
    mark_repaired = seen(B, received=AHEAD, applied=AHEAD)
    assert isinstance(
        plan(replace(vacant(B, **seals), engine=mark_repaired), POLICY).action, do.Seal
    )
    sound = {**BOTH_SEALED, "seals": {B: seal(B, received=AHEAD), C: seal(C)}}
    assert isinstance(
        plan(replace(vacant(B, **sound), engine=mark_repaired), POLICY).action, do.Claim
    )


def test_node_that_has_lost_a_table_claims_only_once_the_loss_is_accepted() -> None:
    def step(node, lost_table, **fields):
        view = vacant(node, **BOTH_SEALED, **fields)
        view = replace(view, store=replace(view.store, vacant_for_s=60.0))
        return plan(replace(view, engine=replace(view.engine, lost_table=lost_table)), POLICY)

    waiting = step(B, "shop.totals")
    assert waiting.action is None
    assert "shop.totals" in waiting.reason
    assert "primacy failover --accept-loss a" in waiting.reason
    assert isinstance(step(C, "").action, do.Claim)
    request = FailoverRequest(request_id="r", accept_loss=(A,), wall_s=0.0)
    assert step(B, "shop.totals", failover=request).action.accepted_loss == (A,)


def test_broken_node_is_skipped_when_loss_is_allowed() -> None:
    fields = {
        "durability": LOSSY,
        "seals": {B: broken_seal(), C: seal(C)},
        "seal_mods": {B: Revision(8), C: Revision(9)},
    }
    view = vacant(C, **fields)
    waited = replace(view, store=replace(view.store, vacant_for_s=60.0))
    action = plan(waited, replace(POLICY, acks=0)).action
    assert isinstance(action, do.Claim)
    assert action.compared_seals == ((C, Revision(9)),)


def test_broken_node_is_not_skipped_if_it_alone_may_have_a_write() -> None:
    seals = {**BOTH_SEALED, "seals": {B: broken_seal(), C: seal(C)}}
    view = vacant(C, **seals)
    waited = replace(view, store=replace(view.store, vacant_for_s=60.0))
    assert plan(waited, POLICY).action is None
