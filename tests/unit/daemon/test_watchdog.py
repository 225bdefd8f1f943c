"""The watchdog tells hung processes from busy ones, and its kills become findings."""

import os

import pytest

from primacy.health.doctor.restarts import Restarts
from primacy.runtime.hangs import HangLimits, Reply, Unanswered, Usage
from primacy.telemetry import Event


@pytest.mark.parametrize(
    ("reply", "usage_at", "expected"),
    [
        (Reply.PENDING, lambda _: Usage("SS"), "neither answered nor did any work for 5 s"),
        (Reply.PENDING, lambda _: Usage("DS"), "neither answered nor did any work for 5 s"),
        (Reply.PENDING, lambda n: Usage("R", n), "used 8 s of processor time without answering"),
        (Reply.NO_SOCKET, lambda _: Usage("TT"), "was stopped by a signal for 5 s"),
        (Reply.DROPPED, lambda _: Usage("S"), "had no free file descriptors for 8 s"),
        (Reply.PENDING, lambda n: Usage("SR", n / 100), None),
        (Reply.PENDING, lambda n: Usage("D", major_faults=n), None),
        (Reply.NO_SOCKET, lambda n: Usage("S", n), None),
    ],
    ids=["deadlock", "disk", "spinning", "stopped", "descriptors", "starved", "paging", "older"],
)
def test_verdict_on_a_process_that_does_not_answer(reply, usage_at, expected):
    unanswered = Unanswered(HangLimits(blocked_checks=5, cpu_s=8.0))
    reasons = (unanswered.add(reply, usage_at(number)) for number in range(300))
    assert next(filter(None, reasons), None) == expected


def hang(pid):
    return Event("process-hung", {"process": "router", "pid": pid, "reason": "was stopped"})


def test_hangs_become_a_problem_when_they_repeat_and_are_forgotten_after_an_hour():
    restarts = Restarts("a")
    for at_s, is_problem in ((0, False), (100, False), (200, True)):
        restarts.note(hang(1 << 30), at_s)
        (finding,) = restarts.findings(at_s + 10)
        assert finding.message.startswith("a: its router was stopped, and was restarted")
        assert finding.is_problem == is_problem
    assert restarts.findings(3900) == []


def test_a_process_that_survives_its_kill_remains_a_problem():
    restarts = Restarts("a")
    restarts.note(hang(os.getpid()), 0)
    (finding,) = restarts.findings(9000)
    assert finding.is_problem
    assert finding.message.endswith("cannot be killed")


def test_a_router_that_keeps_exiting_is_a_problem_until_it_lasts():
    restarts = Restarts("a")
    for at_s in range(5):
        assert restarts.findings(at_s) == []
        restarts.note(Event("router-exited", {}), at_s)
    assert [each.message for each in restarts.findings(5)] == ["a: its router fails to start"]
    assert restarts.findings(20) == []


def test_restart_of_a_hung_database_leaves_a_note():
    restarts = Restarts("a")
    restarts.note(Event("decided", {"action": "Kill", "code": "diverged"}), 0)
    assert restarts.findings(1) == []
    restarts.note(Event("decided", {"action": "Kill", "code": "replica-hung"}), 1)
    (finding,) = restarts.findings(10)
    assert finding.message.startswith("a: its database stopped answering")
    assert not finding.is_problem
