"""An import pauses the source's writers only once the cluster is close behind."""

from types import SimpleNamespace

from primacy.operations.importing import following


def test_the_backlog_that_grows_while_catching_up_is_applied_too(monkeypatch):
    durations, elapsed = [120.0, 40.0, 2.0, 0.1, 0.1], []
    clock = SimpleNamespace(now_s=lambda: sum(elapsed))
    monkeypatch.setattr(following, "SystemClock", lambda: clock)
    monkeypatch.setattr(following, "catch_up", lambda *_: elapsed.append(durations.pop(0)))
    following.catch_up_closely(None, None, print)
    assert elapsed == [120.0, 40.0, 2.0, 0.1]
