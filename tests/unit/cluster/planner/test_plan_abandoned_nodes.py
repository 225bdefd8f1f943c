"""Avoiding endless waits for a primary without data, or for a sealed node that never claims."""

from dataclasses import replace
from typing import Any  # A table row overrides any field of a view.

import msgspec
import pytest
from tests.unit.cluster.situations import (
    AHEAD,
    E1,
    E2,
    INC,
    POLICY,
    A,
    B,
    C,
    primary,
    seal,
    seen,
    status,
    store,
)

from primacy.cluster import actions as do
from primacy.cluster.planner.plan import plan
from primacy.cluster.policy import Policy
from primacy.cluster.view import LeaseView, View
from primacy.engines.api import Observation, ServerState
from primacy.model import Incarnation, Member, NodeId, Revision
from primacy.replication.records import DurabilityRecord, FailoverRequest, SealNote

D = NodeId("d")
GONE = {
    "its directory": Observation(state=ServerState.ABSENT),
    "its directory, and another lies there": Observation(state=ServerState.FOREIGN),
    "what it had: these are other data": seen(A, incarnation=Incarnation("another-life")),
}


@pytest.mark.parametrize("engine", GONE.values(), ids=GONE)
def test_primary_steps_down_after_losing_its_data(engine: Observation) -> None:
    action = plan(primary(engine=engine), POLICY).action
    assert isinstance(action, do.GiveUp)
    assert action.epoch == E1


def test_previous_agent_instance_may_hold_lease_until_expiry() -> None:
    for lease in (None, LeaseView(lease=8, left_s=2.0, epoch=E2)):
        view = primary(engine=GONE["its directory"], lease=lease)
        assert plan(view, POLICY).action is None


def of_three(acks: int, *members: NodeId) -> DurabilityRecord:
    return DurabilityRecord(
        epoch=E1,
        primary=Member(A, INC[A]),
        acks=acks,
        members=tuple(Member(node, INC[node]) for node in members),
        is_lossy=acks == 0,
    )


def left_to_c(durability: DurabilityRecord, *accepted: NodeId, **more: Any) -> View:
    """B has sealed ahead of C but will not claim. `more` overrides fields of the store view."""
    fields: dict[str, Any] = {
        "durability": durability,
        "seals": {B: seal(B, received=AHEAD), C: seal(C)},
        "seal_mods": {B: Revision(8), C: Revision(9)},
        "silent_for_s": {B: 3600.0},
        "failover": FailoverRequest(request_id="r", accept_loss=accepted) if accepted else None,
        "vacant_for_s": 60.0,
    } | more
    return View(node=C, store=store(**fields), engine=seen(C))


BROKEN = msgspec.structs.replace(seal(B, received=AHEAD), is_broken=True)
IS_HEARD: dict[str, Any] = {"silent_for_s": {}}
GIVEN_UP: dict[str, dict[str, Any]] = {
    "has died": {},
    "was wiped": IS_HEARD | {"nodes": {B: status(B, state="absent", incarnation=None)}},
    "is another life": IS_HEARD | {"nodes": {B: status(B, incarnation="copied")}},
    "cannot apply what it has": IS_HEARD | {"seals": {B: BROKEN, C: seal(C)}},
}


@pytest.mark.parametrize("more", GIVEN_UP.values(), ids=GIVEN_UP)
def test_abandoned_node_does_not_block_election_despite_its_seal(more: Any) -> None:
    kept = plan(left_to_c(of_three(1, B, C), **more), POLICY)
    assert kept.action is None
    assert "b goes first" in kept.reason
    assert ("accept the loss" in kept.reason) is ("silent_for_s" not in more)
    action = plan(left_to_c(of_three(1, B, C), B, **more), POLICY).action
    assert isinstance(action, do.Claim)
    assert (action.compared_seals, action.accepted_loss) == (((C, Revision(9)),), (B,))


def test_reachable_node_with_longer_log_wins_even_if_abandoned() -> None:
    step = plan(left_to_c(of_three(1, B, C), B, **IS_HEARD), POLICY)
    assert step.action is None
    assert "b goes first" in step.reason


def test_only_reachable_nodes_compete_without_acks() -> None:
    policy = replace(POLICY, acks=0)
    assert isinstance(plan(left_to_c(of_three(0)), policy).action, do.Claim)
    assert plan(left_to_c(of_three(0), **IS_HEARD), policy).action is None


def test_unpromotable_node_does_not_compete_when_all_members_are_abandoned() -> None:
    of_d = SealNote(
        node=D, incarnation=Incarnation("life-d"), epoch=E2, received=AHEAD, applied=AHEAD
    )
    more = {"seals": {D: of_d, C: seal(C)}, "nodes": {D: status(D, incarnation="life-d")}}
    never = Policy(data_nodes=(A, B, C, D), never_promote=frozenset({D}))
    action = plan(left_to_c(of_three(1, B), A, B, **more), never).action
    assert isinstance(action, do.Claim)
    assert action.compared_seals == ((C, Revision(9)),)
