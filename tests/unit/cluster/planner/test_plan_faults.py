"""Planning for a node with a full disk or a server that does not start."""

from dataclasses import replace

import pytest
from tests.unit.cluster.planner.stopped_nodes import stopped
from tests.unit.cluster.situations import (
    BOTH_SEALED,
    E1,
    E2,
    INC,
    POLICY,
    A,
    B,
    C,
    durability,
    primary,
    record,
    replica,
    seal,
    seen,
    status,
    store,
    vacant,
)

from primacy.cluster import actions as do
from primacy.cluster.planner.plan import plan
from primacy.cluster.planner.plan_rejoin import HOPELESS_STARTS
from primacy.cluster.planner.plan_step_down import STARTS_PER_CLAIM
from primacy.cluster.view import HOPELESS_SALVAGES, LeaseView, PageView, View
from primacy.engines.api import Observation, Sending, ServerState
from primacy.model import ORIGIN, Epoch, NodeId
from primacy.replication.records import DurabilityRecord, Pause


def full(view: View, **more: object) -> View:
    return replace(view, engine=replace(view.engine, is_disk_full=True, **more))  # type: ignore[arg-type]  # Test shorthand.


def opening(node: NodeId) -> View:
    return replica(
        node,
        store=store(primary=record(node, E2)),
        lease=LeaseView(lease=9, left_s=2.0, epoch=E2),
        page=PageView(epoch=E2, state="armed"),
    )


SITUATIONS: dict[str, tuple[View, type[do.Action] | None]] = {
    "a primary that others can replace gives up": (full(primary()), do.GiveUp),
    "nobody could go on: it keeps the lead": (
        full(primary(store=store(primary=record(), unfit_for_s={B: 5.0, C: 5.0}))),
        None,
    ),
    "a winner gives up before it opens": (full(opening(B)), do.GiveUp),
    "a replica waits": (full(replica()), None),
    "a replica that hangs is not killed for it": (
        replace(full(replica(), state=ServerState.HUNG), state_for_s=99.0),
        None,
    ),
    "a stopped server stays down": (full(replica(A), state=ServerState.STOPPED), None),
    "without a primary it still seals": (full(vacant(B)), do.Seal),
    "and claims nothing, however advanced": (full(vacant(B, **BOTH_SEALED)), None),
    "nor returns as the recorded primary": (
        full(vacant(A, seals={A: seal(A)}, silent_for_s={B: 60.0})),
        None,
    ),
    "an equally advanced one claims in its place": (
        replace(vacant(C, **BOTH_SEALED), store=store(vacant_for_s=2.0, **BOTH_SEALED)),
        do.Claim,
    ),
    "what must end here ends all the same": (
        replace(full(vacant(A)), lease=LeaseView(lease=7, left_s=0.0, epoch=E1)),
        do.GiveUp,
    ),
}


@pytest.mark.parametrize(("view", "expected"), SITUATIONS.values(), ids=SITUATIONS)
def test_next_step(view: View, expected: type[do.Action] | None) -> None:
    step = plan(view, POLICY)
    assert (type(step.action) if step.action else None) is expected, step.reason


def test_primary_does_not_step_down_while_elections_are_paused() -> None:
    paused = store(primary=record(), pause=Pause())
    assert not isinstance(plan(full(primary(store=paused)), POLICY).action, do.GiveUp)
    down = won_and_down(failed_starts=STARTS_PER_CLAIM)
    down = replace(down, store=replace(down.store, pause=Pause()))
    assert isinstance(plan(down, POLICY).action, do.Start)
    hung = replace(primary(engine=seen(A, state=ServerState.HUNG)), state_for_s=5.0)
    assert isinstance(plan(hung, POLICY).action, do.GiveUp)
    assert plan(replace(hung, store=paused), POLICY).action is None
    assert "`primacy resume`" in plan(replace(hung, store=paused), POLICY).reason
    stuck = primary(
        blocked_for_s=60.0,
        engine=seen(A, is_read_only=False, sending=Sending(acks=1, waiting_commits=2)),
    )
    assert isinstance(plan(stuck, POLICY).action, do.GiveUp)
    assert not isinstance(plan(replace(stuck, store=paused), POLICY).action, do.GiveUp)


@pytest.mark.parametrize(
    ("is_guard_silent", "stalled_s", "code"),
    [(False, 0.0, "primary-hung"), (True, 0.0, "guard-silent"), (True, 2.0, "primary-hung")],
)
def test_hang_is_blamed_on_a_silent_guard_unless_the_disk_stalls(is_guard_silent, stalled_s, code):
    view = primary(engine=seen(A, state=ServerState.HUNG, is_guard_silent=is_guard_silent))
    host = replace(view.host, disk=replace(view.host.disk, stalled_s=stalled_s))
    assert plan(replace(view, host=host, state_for_s=5.0), POLICY).action.code == code


def test_overloaded_primary_gets_more_time_to_answer() -> None:
    busy = primary(engine=seen(A, state=ServerState.HUNG, is_overloaded=True))
    assert plan(replace(busy, state_for_s=20.0), POLICY).action is None
    assert isinstance(plan(replace(busy, state_for_s=31.0), POLICY).action, do.GiveUp)


def test_first_node_of_new_cluster_does_not_claim_with_full_disk() -> None:
    nodes = {node: status(node, state="stopped", received=ORIGIN) for node in (A, B, C)}
    stopped = Observation(state=ServerState.STOPPED, incarnation=INC[C])
    first = replace(vacant(C, durability=None, nodes=nodes), engine=stopped)
    assert isinstance(plan(first, POLICY).action, do.Claim)
    assert plan(full(first), POLICY).action is None


def test_full_disk_is_reported() -> None:
    for view in (full(primary()), full(replica()), full(vacant(B, **BOTH_SEALED))):
        assert "disk of this node is full" in plan(view, POLICY).reason


def test_member_with_full_disk_is_unfit() -> None:
    assert status(B).is_healthy_replica
    assert not status(B, is_disk_full=True).is_healthy_replica


@pytest.mark.parametrize(
    ("record_of", "failed_starts", "expected"),
    [
        (durability(E2, B, C), HOPELESS_STARTS - 1, do.Start),
        (durability(E2, B, C), HOPELESS_STARTS, do.Clone),
        (durability(E2, B, A), HOPELESS_STARTS, do.Start),
        (durability(E1, A, B, C), HOPELESS_STARTS, do.Start),
    ],
    ids=[
        "it is tried again",
        "it is given up",
        "the record counts on its data",
        "the record of this epoch does not stand yet",
    ],
)
def test_next_step_when_server_cannot_start(
    record_of: DurabilityRecord, failed_starts: int, expected: type[do.Action]
) -> None:
    step = plan(stopped(A, record_of, failed_starts=failed_starts), POLICY)
    assert type(step.action) is expected, step.reason


def won_and_down(*, failed_starts: int, epoch: Epoch = E2, silent_s: float = 0.1) -> View:
    """The recorded primary is re-elected after an outage, but its server exits at startup."""
    known = store(primary=record(A, epoch), epoch=epoch, silent_for_s={B: silent_s, C: silent_s})
    view = replace(opening(A), store=known, failures={"Start": failed_starts}, page=PageView())
    return replace(
        view,
        engine=replace(view.engine, state=ServerState.STOPPED),
        lease=LeaseView(lease=9, left_s=2.0, epoch=epoch),
    )


def first_and_down(*, failed_starts: int, won_count: int) -> View:
    """Like `won_and_down`, in a new cluster where this node wins every election."""
    view = won_and_down(failed_starts=failed_starts, epoch=Epoch(won_count))
    return replace(view, store=replace(view.store, durability=None, epoch_version=won_count))


@pytest.mark.parametrize(
    ("view", "expected"),
    [
        (won_and_down(failed_starts=STARTS_PER_CLAIM - 1), do.Start),
        (won_and_down(failed_starts=STARTS_PER_CLAIM), do.GiveUp),
        (won_and_down(failed_starts=STARTS_PER_CLAIM, silent_s=60.0), do.Start),
        (won_and_down(failed_starts=STARTS_PER_CLAIM, epoch=Epoch(3)), do.Start),
        (won_and_down(failed_starts=2 * STARTS_PER_CLAIM, epoch=Epoch(3)), do.GiveUp),
        (first_and_down(failed_starts=STARTS_PER_CLAIM, won_count=1), do.GiveUp),
        (first_and_down(failed_starts=STARTS_PER_CLAIM, won_count=2), do.Start),
    ],
    ids=[
        "it is tried again",
        "others may lead",
        "nobody else is there",
        "it has won twice: more patience",
        "which ends, too",
        "the first of a new cluster",
        "which goes first once more",
    ],
)
def test_next_step_when_winner_cannot_start(view: View, expected: type[do.Action]) -> None:
    step = plan(view, POLICY)
    assert type(step.action) is expected, step.reason


def starting(*, for_s: float, epoch: Epoch = E2, b_is: str = "running") -> View:
    """Like `won_and_down`, but the server hangs at startup and is still reported as stopped."""
    view = won_and_down(failed_starts=0, epoch=epoch)
    nodes = {B: status(B, state=b_is), C: status(C)}
    return replace(view, blocked_for_s=for_s, store=replace(view.store, nodes=nodes))


@pytest.mark.parametrize(
    ("view", "expected"),
    [
        (starting(for_s=9.0), do.Start),
        (starting(for_s=10.0), do.GiveUp),
        (starting(for_s=600.0, b_is="stopped"), do.Start),
        (starting(for_s=19.0, epoch=Epoch(3)), do.Start),
        (starting(for_s=20.0, epoch=Epoch(3)), do.GiveUp),
    ],
    ids=[
        "it is waited for",
        "others can go on",
        "too few others can",
        "it has won twice: more patience",
        "which ends, too",
    ],
)
def test_next_step_when_winner_hangs_at_startup(view: View, expected: type[do.Action]) -> None:
    step = plan(view, POLICY)
    assert type(step.action) is expected, step.reason


def test_without_acknowledgements_others_go_first_where_the_recorded_primary_cannot_start() -> None:
    lossy = DurabilityRecord(
        epoch=E1, primary=durability().primary, acks=0, members=(), is_lossy=True
    )
    asynchronous = replace(POLICY, acks=0)
    # Epoch 2 was won but never accepted writes. That alone does not justify losing data.
    view = vacant(
        A,
        epoch=E2,
        seals={each: seal(each, epoch=3) for each in (A, B, C)},
        durability=lossy,
        silent_for_s={B: 0.1, C: 0.1},
    )
    assert isinstance(plan(view, asynchronous).action, do.Claim)
    failing = replace(view, failures={"Start": STARTS_PER_CLAIM})
    assert plan(failing, asynchronous).action is None
    later = replace(failing, store=replace(view.store, vacant_for_s=60.0))
    assert isinstance(plan(later, asynchronous).action, do.Claim)


@pytest.mark.parametrize(
    ("record_of", "failed", "expected"),
    [
        (durability(E1, A, C), HOPELESS_SALVAGES - 1, do.Salvage),
        (durability(E1, A, C), HOPELESS_SALVAGES, do.Clone),
        (durability(E1, A, B, C), HOPELESS_SALVAGES, do.Salvage),
    ],
    ids=["it is tried again", "it is given up", "the record counts on it"],
)
def test_next_step_when_relay_log_cannot_be_applied(
    record_of: DurabilityRecord, failed: int, expected: type[do.Action]
) -> None:
    nodes = {A: status(A, is_read_only=False), B: status(B), C: status(C)}
    view = replica(
        store=store(primary=record(), durability=record_of, nodes=nodes),
        failures={"Salvage": failed},
    )
    view = replace(view, engine=replace(view.engine, needs_salvage=True))
    assert type(plan(view, POLICY).action) is expected
