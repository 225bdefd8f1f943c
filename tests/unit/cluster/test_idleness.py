"""When an agent observes its database less often."""

from dataclasses import replace

import pytest

from primacy.cluster.idleness import IDLE_AFTER_S, PRIMARY_EVERY_S, REPLICA_EVERY_S, Idleness
from primacy.engines.api import Observation, Sending, ServerState
from primacy.model import Position

BEFORE = Observation(state=ServerState.RUNNING, received=Position(1, 5), applied=Position(1, 5))


@pytest.mark.parametrize(
    ("change", "is_idle"),
    [
        ({"received": Position(1, 6)}, True),
        ({"received": Position(1, 9)}, False),
        ({"sending": Sending(unknown_replicas=frozenset({"debezium"}))}, False),
        ({"sending": Sending(receivers=frozenset({"b"}))}, False),
        ({"state": ServerState.HUNG}, False),
    ],
)
def test_only_heartbeats_leave_a_node_idle(change, is_idle):
    idleness = Idleness(0.0)
    idleness.observe(BEFORE, replace(BEFORE, **change), IDLE_AFTER_S)
    assert idleness.is_idle == is_idle
    idleness.interrupt(IDLE_AFTER_S)
    idleness.observe(BEFORE, BEFORE, IDLE_AFTER_S + 1)
    assert not idleness.is_idle


@pytest.mark.parametrize(("growth_bytes", "is_idle"), [(240, True), (600, False)])
def test_heartbeats_in_a_log_of_bytes_leave_a_node_idle(growth_bytes, is_idle):
    idleness, end = Idleness(0.0), Position(1, 5 + growth_bytes)
    idleness.observe(BEFORE, replace(BEFORE, received=end, applied=end), IDLE_AFTER_S, "bytes")
    assert idleness.is_idle == is_idle


def test_one_waiting_commit_ends_idleness_but_does_not_prevent_it():
    idleness, waiting = Idleness(0.0), replace(BEFORE, sending=Sending(waiting_commits=1))
    idleness.observe(BEFORE, waiting, 1.0)
    idleness.observe(waiting, BEFORE, IDLE_AFTER_S)
    assert idleness.is_idle
    idleness.observe(BEFORE, waiting, IDLE_AFTER_S + 1)
    assert not idleness.is_idle


def test_replica_is_observed_as_soon_as_a_heartbeat_or_a_status_is_overdue():
    idleness = Idleness(0.0)
    assert idleness.interval_s(BEFORE, 0.0) == REPLICA_EVERY_S
    assert idleness.interval_s(BEFORE, REPLICA_EVERY_S) == 0
    assert idleness.interval_s(replace(BEFORE, heartbeat_age_s=REPLICA_EVERY_S), 0.0) == 0
    assert idleness.interval_s(replace(BEFORE, is_read_only=False), 9.0) == PRIMARY_EVERY_S


@pytest.mark.parametrize(("heartbeat", "is_idle"), [(1, True), (0, False)])
def test_first_write_ends_the_idleness_of_a_primary(heartbeat, is_idle):
    idleness, before, end = Idleness(0.0), replace(BEFORE, is_read_only=False), Position(1, 6)
    after = replace(before, received=end, applied=end, heartbeat=heartbeat)
    idleness.observe(before, after, IDLE_AFTER_S)
    assert idleness.is_idle == is_idle
