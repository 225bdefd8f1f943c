"""Events that repeat do not flood a node's log."""

from types import SimpleNamespace

from primacy.node import event_log
from primacy.security.redaction import Redactor
from primacy.telemetry import Event


def logged(monkeypatch, events, every_s):
    lines, clock = [], SimpleNamespace(wall_s=lambda: 0.0)
    monkeypatch.setattr(event_log, "print_error", lines.append)
    sink = event_log.event_sink(clock, "a", is_json=False)
    for index, event in enumerate(events):
        clock.now_s = lambda index=index: index * every_s
        sink(event)
    return lines


def decided(action, reason):
    return Event("decided", {"action": action, "reason": reason})


def test_countdown_is_logged_once_and_every_other_decision_is_kept(monkeypatch):
    countdown = [decided("Wait", f"b waits {left / 5:.1f} s longer") for left in range(99, 0, -1)]
    epochs = [decided("Claim", f"epoch {epoch} is vacant") for epoch in (2, 3)]
    lines = logged(monkeypatch, [*countdown, *epochs, *countdown], 0.2)
    assert ["19.8 s" in line for line in lines] == [True, False, False, True]


def test_each_reason_for_holding_or_refusing_is_logged_once_in_ten_seconds(monkeypatch):
    held = [Event("router-held", {"intent": each, "reason": "no primary"}) for each in ("rw", "ro")]
    refused = Event("router-refused", {"reason": "no primary within 10.0 s"})
    assert len(logged(monkeypatch, [*held, refused] * 500, 0.01)) == 2 * 3


def test_a_value_cannot_pose_as_another_field():
    assert str(Event("e", {"why": 'x" user="root'})) == r'e why="x\" user=\"root"'
    assert str(Event("e", {"why": '"x', "path": "a\\b"})) == r'e why="\"x" path=a\b'
    assert str(Event("e", {"why": "ends in \\", "next": "\n"})) == r'e why="ends in \\" next="\n"'


def test_escaped_quotes_do_not_hide_a_secret_from_redaction():
    for text in ('{"password": "hunter two"}', 'IDENTIFIED BY "hunter two"', 'is hunter"two\\'):
        line = Redactor(['hunter"two\\']).text(str(Event("e", {"why": text, "node": "a"})))
        assert "hunter" not in line
        assert "two" not in line
        assert line.endswith('" node=a')
