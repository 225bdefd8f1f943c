"""Replication lag in seconds, for replicas that apply at different rates."""

import pytest
from tests.unit.web.given import EPOCH, A, observation, shown, store_view

from primacy.cluster.lag import LagMeter
from primacy.model import Position
from primacy.replication.records import NodeStatus


@pytest.mark.parametrize(
    ("backlog", "rate", "expected"),
    [(0, 100, (0, False)), (0, 50, (19, True)), (9000, 150, (40, False)), (900, 150, (0, False))],
)
def test_lag_after_40_seconds_at_100_writes_a_second(backlog, rate, expected):
    meter = LagMeter()
    for second in range(41):
        primary = NodeStatus(node=A, received=Position(EPOCH, backlog + 100 * second))
        engine = observation(applied=Position(EPOCH, rate * second))
        view = shown(engine=engine, store=store_view(nodes={A: primary})).view
        measured = meter.measure(view, second)
    assert measured == expected


def test_delay_of_several_hours_is_measured_after_its_first_samples_are_applied():
    meter = LagMeter()
    delay_s = 4 * 3600
    for second in range(0, delay_s + 7500, 2):
        primary = NodeStatus(node=A, received=Position(EPOCH, 1 + second))
        engine = observation(applied=Position(EPOCH, max(0, second - delay_s)))
        view = shown(engine=engine, store=store_view(nodes={A: primary})).view
        lag_s, _ = meter.measure(view, second)
    assert 0.99 * delay_s < lag_s <= delay_s + 2
