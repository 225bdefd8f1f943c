"""The doctor's background task never stops its agent."""

import asyncio
import math
from unittest.mock import AsyncMock, Mock

import pytest

from primacy.health.doctor.monitor import Monitor


def test_unexpected_error_is_reported_and_the_rounds_continue(monkeypatch):
    monkeypatch.setattr("primacy.health.doctor.monitor.PROCESSES_EVERY_S", math.inf)
    events = []
    clock = Mock(sleep=AsyncMock(side_effect=[None, None, asyncio.CancelledError]))
    store = Mock(range=AsyncMock(side_effect=KeyError("gone")))
    monitor = Monitor(Mock(clock=clock, events=events.append), Mock())
    with pytest.raises(asyncio.CancelledError):
        asyncio.run(monitor.run(store))
    assert [each.name for each in events] == ["doctor-failed"] * 2
