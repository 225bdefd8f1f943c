"""A planned stop waits for routers to move their sessions, but only until a deadline."""

from dataclasses import replace

import pytest
from tests.unit.cluster.planner.task_views import asked, loud
from tests.unit.cluster.situations import POLICY, A, B, C, primary, record, replica, store

from primacy.cluster import actions as do
from primacy.cluster.planner.plan import plan
from primacy.replication.records import SwitchoverRequest

DRAINING = replace(POLICY, drain_s=5.0)


@pytest.mark.parametrize(
    ("drained", "waited_s", "look_again_s"),
    [
        ({}, 1.0, 4.0),
        ({A: 9, C: 9}, 0.0, 5.0),
        ({A: 8, B: 9}, 0.0, 5.0),
        ({A: 9, B: 9}, 0.0, None),
        ({}, 5.0, None),
    ],
)
@pytest.mark.parametrize("is_begun", [False, True])
def test_a_switchover_waits_for_the_primary_and_the_target(
    drained, waited_s, look_again_s, is_begun
):
    request = SwitchoverRequest(request_id="x", target=B, is_begun=is_begun)
    records = store(
        primary=record(),
        switchover=request,
        switchover_mod=9,
        switchover_for_s=waited_s,
        drained=drained,
    )
    step = plan(primary(store=records), DRAINING)
    if look_again_s is None:
        assert isinstance(step.action, do.OfferHandover if is_begun else do.BeginHandover)
    else:
        assert (step.action, step.look_again_s) == (None, look_again_s)


@pytest.mark.parametrize(
    ("limit", "waited_s", "begins"),
    [
        ({}, 19.0, False),
        ({}, 20.0, True),
        ({"departures_s": 40.0}, 39.0, False),
        ({"departures_s": 40.0}, 40.0, True),
        ({"departures_s": 1.0}, 1.0, True),
    ],
)
def test_a_switchover_waits_longer_while_idle_sessions_are_leaving(limit, waited_s, begins):
    records = store(
        primary=record(),
        switchover=SwitchoverRequest(request_id="x", target=B, **limit),
        switchover_mod=9,
        switchover_for_s=waited_s,
        drained={A: -9, B: 9},
    )
    assert isinstance(plan(primary(store=records), DRAINING).action, do.BeginHandover) is begins


@pytest.mark.parametrize(
    ("more", "stops"), [({}, False), ({"drained": {B: 9}}, True), ({"task_for_s": 5.0}, True)]
)
def test_a_replica_restarts_once_its_readers_have_left(more, stops):
    view = replica(engine=loud(starts=7), store=asked("restart-database", **more))
    assert isinstance(plan(view, DRAINING).action, do.StopDatabase) is stops
