"""Starting an epoch: which replicas are excluded before the new durability record is written."""

from dataclasses import replace

from primacy.cluster import actions as do
from primacy.cluster.planner.plan import plan
from primacy.cluster.policy import Policy
from primacy.cluster.view import HOPELESS_SALVAGES, LeaseView, PageView, StoreView, View
from primacy.engines.api import Diverged, Observation, Replication, Sending, ServerState
from primacy.model import Epoch, Incarnation, Member, NodeId, Position, Revision
from primacy.replication.records import (
    BranchRecord,
    DurabilityRecord,
    NodeStatus,
    PrimaryRecord,
)

A, B, C = NodeId("a"), NodeId("b"), NodeId("c")
E1, E2 = Epoch(1), Epoch(2)
ROW = Position(E2, 11)
POLICY = Policy(data_nodes=(A, B, C))


def life(node: NodeId) -> Incarnation:
    return Incarnation(f"{node}1")


def follower(node: NodeId, epoch: Epoch, *, acknowledges: bool = False) -> NodeStatus:
    return NodeStatus(
        node=node,
        incarnation=life(node),
        state="running",
        received=ROW if epoch == E2 else Position(E1, 10),
        applied=Position(E1, 10),
        following_epoch=epoch,
        upstream=A,
        is_receiving=True,
        is_applying=True,
        acknowledges=acknowledges,
    )


def opening(*, told: NodeStatus, untold: NodeStatus, excluded: frozenset[NodeId]) -> View:
    """A is re-elected in epoch 2 and has written its epoch row, which B has received."""
    old = DurabilityRecord(
        epoch=E1, primary=Member(A, life(A)), acks=1, members=(Member(C, life(C)),)
    )
    return View(
        node=A,
        store=StoreView(
            epoch=E2,
            primary=PrimaryRecord(node=A, incarnation=life(A), epoch=E2),
            primary_lease=7,
            durability=old,
            durability_mod=Revision(5),
            branches={E2: BranchRecord(epoch=E2, node=A, first_sequence=11)},
            nodes={B: told, C: untold},
        ),
        engine=Observation(
            state=ServerState.RUNNING,
            incarnation=life(A),
            received=ROW,
            applied=ROW,
            sending=Sending(acks=1, excluded=excluded),
        ),
        lease=LeaseView(lease=7, left_s=2.0, epoch=E2),
        page=PageView(epoch=E2, state="armed"),
    )


def test_replica_unaware_of_epoch_is_excluded_before_record_is_written() -> None:
    # C's agent is down, but its server has reconnected by itself.
    view = opening(
        told=follower(B, E2),
        untold=follower(C, E1, acknowledges=True),
        excluded=frozenset(),
    )
    step = plan(view, POLICY)
    assert isinstance(step.action, do.Exclude)
    assert step.action.node == C
    after = opening(
        told=follower(B, E2),
        untold=follower(C, E1, acknowledges=True),
        excluded=frozenset({C}),
    )
    swap = plan(after, POLICY).action
    assert isinstance(swap, do.Swap)
    assert [member.node for member in swap.record.members] == [B]


def test_non_acknowledging_follower_of_epoch_need_not_be_excluded() -> None:
    behind = follower(C, E2)
    view = opening(
        told=follower(B, E2),
        untold=NodeStatus(
            node=C,
            incarnation=life(C),
            state="running",
            following_epoch=behind.following_epoch,
            upstream=A,
            is_receiving=True,
            is_applying=True,
        ),
        excluded=frozenset(),
    )
    assert isinstance(plan(view, POLICY).action, do.Swap)


def test_earlier_exclusion_ends_before_writes_are_enabled() -> None:
    view = opening(told=follower(B, E2), untold=follower(C, E1), excluded=frozenset({B, C}))
    step = plan(view, POLICY)
    assert isinstance(step.action, do.Admit)
    assert step.action.node == B


def stopped_with_a_tail(node: NodeId, stopped_for_s: float) -> View:
    """A has won epoch 2 but has no durability record yet. `node` is stopped and diverged."""
    base = opening(told=follower(B, E1), untold=follower(C, E1), excluded=frozenset())
    return replace(
        base,
        node=node,
        engine=Observation(
            state=ServerState.STOPPED, incarnation=life(node), received=Position(E1, 12)
        ),
        lease=None,
        page=PageView(),
        diverged={E2: Diverged(count=2, path="saved.sql")},
        state_for_s=stopped_for_s,
    )


def test_node_outside_old_record_is_truncated_at_once() -> None:
    # Otherwise the replicas would wait for the record while the record waits for them.
    step = plan(stopped_with_a_tail(B, 0.1), POLICY)
    assert isinstance(step.action, do.Start)
    assert not step.action.as_primary


def test_member_of_old_record_delays_truncation_for_limited_time() -> None:
    assert plan(stopped_with_a_tail(C, 0.1), POLICY).action is None
    assert isinstance(plan(stopped_with_a_tail(C, 60.0), POLICY).action, do.Start)


def test_winner_that_cannot_apply_its_log_steps_down() -> None:
    base = opening(told=follower(B, E1), untold=follower(C, E1), excluded=frozenset())
    broken = replace(
        base.engine,
        applied=Position(E1, 8),
        replication=Replication(error="1030: the applier stopped"),
    )
    assert isinstance(plan(replace(base, engine=broken), POLICY).action, do.Drain)
    step = plan(replace(base, engine=broken, error_for_s=2.0), POLICY)
    assert isinstance(step.action, do.GiveUp), step.reason


def test_winner_with_broken_relay_log_yields_to_previous_winner() -> None:
    """The recorded primary's applier broke while it followed a later winner."""
    base = opening(told=follower(B, E1), untold=follower(C, E1), excluded=frozenset())
    stuck = replace(base, engine=replace(base.engine, needs_salvage=True))
    for failures, action in ((HOPELESS_SALVAGES - 1, do.Salvage), (HOPELESS_SALVAGES, do.GiveUp)):
        step = plan(replace(stuck, failures={"Salvage": failures}), POLICY)
        assert isinstance(step.action, action), step.reason
