"""Telling the work of a process from its retries."""

import pytest

from primacy.engines.process import START_WORK_WITHIN_S
from primacy.runtime import activity


@pytest.mark.parametrize(("mb_per_minute", "idle_s"), [(5, 600), (60, 0)])
def test_a_trickle_of_failed_connections_is_no_progress(monkeypatch, mb_per_minute, idle_s):
    totals = (activity.Activity((mb_per_minute << 20) * second // 60) for second in range(1, 601))
    monkeypatch.setattr(activity, "activity", lambda _: next(totals))
    watch = activity.ProgressWatch(1, 0.0, within_s=START_WORK_WITHIN_S)
    assert max(watch.idle_s(second) for second in range(1, 601)) == idle_s
