"""When an agent observes its database less often."""

from dataclasses import replace

import pytest

from primacy.cluster.idleness import IDLE_AFTER_S, Idleness
from primacy.engines.api import Observation, ServerState
from primacy.model import Position

BEFORE = Observation(state=ServerState.RUNNING, received=Position(1, 5), applied=Position(1, 5))


@pytest.mark.parametrize(
    ("change", "is_idle"),
    [
        ({"received": Position(1, 6)}, True),
        ({"received": Position(1, 9)}, False),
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
