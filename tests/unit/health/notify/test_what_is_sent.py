"""Which messages follow from the doctor's findings as time passes."""

from dataclasses import replace

import pytest
from msgspec.structs import replace as changed
from tests.unit.cluster.situations import B, C
from tests.unit.health.notify.timelines import (
    DEAD_REPLICA,
    FAILING_ARCHIVE,
    HEALTHY,
    NO_MAJORITY,
    STARTING,
    Timeline,
    with_backup,
    with_history,
)
from tests.unit.operations.evidences import DRILL, MOVE, NOW_S, evidence, failover, reports

from primacy.health.doctor.checks import GIB
from primacy.health.doctor.restarts import Restarts
from primacy.health.doctor.results import DAY_S, HOUR_S
from primacy.health.notify.decisions import QUEUED_MAX
from primacy.health.notify.observation import Activity, observe
from primacy.model import Finding
from primacy.operations.upgrade.update_plan import UPDATE_GROUP
from primacy.replication.records import Decision, Pause
from primacy.telemetry import Event

FAILED_PROOF = "the last verification of backup 7 failed"


@pytest.mark.parametrize(
    ("given", "check", "node"),
    [
        (DEAD_REPLICA, "availability", B),
        (NO_MAJORITY, "availability", None),
        (FAILING_ARCHIVE, "backup", None),
        (evidence(vitals={"free_bytes": 5 * GIB}), "disk-space", B),
        (evidence(vitals={"certificates": {"ca": NOW_S + 29 * DAY_S}}), "tls", None),
        (evidence(jobs=[changed(MOVE, state="failed", error="no room")]), "jobs", None),
    ],
)
def test_fault_is_sent_after_a_minute_then_daily_and_at_its_end(given, check, node):
    timeline = Timeline()
    assert timeline.run(given, 60) == []
    assert timeline.run(given, 5) == ["problem"]
    assert timeline.run(given, 2.5 * DAY_S, step_s=HOUR_S) == ["reminder"] * 2
    assert timeline.run(HEALTHY, 30) == ["resolved"]
    first = timeline.sent[0].subject
    assert (first.check, first.node, bool(first.remedy)) == (check, node, True)
    assert len({each.incident for each in timeline.sent}) == 1
    assert len({each.id for each in timeline.sent}) == 4


def test_standing_advice_is_not_sent_and_the_heartbeat_follows_status():
    timeline = Timeline()
    advised = evidence(settings={"tls": {"mode": "prefer"}, "backup": {"url": ""}})
    assert timeline.run(advised, 600) == []
    assert timeline.heartbeats == 11
    timeline.run(DEAD_REPLICA, 600)
    assert timeline.heartbeats == 11


def test_recovery_and_changing_figures_belong_to_one_incident():
    timeline = Timeline()
    for lag_s in (20, 300, 4000):
        timeline.run(evidence(nodes=reports(lag_s=lag_s)), 100)
    timeline.run(STARTING, 40)
    timeline.run(HEALTHY, 30)
    assert [each.kind for each in timeline.sent] == ["problem", "resolved"]


def test_fault_that_keeps_changing_its_words_is_sent():
    timeline = Timeline()
    for given in (DEAD_REPLICA, STARTING) * 20:
        timeline.run(given, 10)
    assert [each.kind for each in timeline.sent] == ["problem"]


def test_worse_or_different_fault_is_sent_once():
    timeline = Timeline()
    low, lower = (evidence(vitals={"free_bytes": free}) for free in (5 * GIB, GIB // 2))
    kinds = [timeline.run(each, 70) for each in (low, lower, low, lower, HEALTHY)]
    assert kinds == [["problem"], ["worsened"], [], [], ["resolved"]]
    kinds = [timeline.run(each, 70) for each in (DEAD_REPLICA, STARTING, DEAD_REPLICA)]
    assert kinds == [["problem"], ["changed"], []]


def test_two_faults_of_one_check_end_separately():
    timeline = Timeline()
    assert timeline.run(with_backup(failed_verification=FAILED_PROOF), 5) == ["problem"]
    both = with_backup(failed_verification=FAILED_PROOF, error="no space", failing="log")
    assert timeline.run(both, 70) == ["problem"]
    assert timeline.run(FAILING_ARCHIVE, 70) == ["resolved"]
    assert timeline.sent[-1].subject.message == FAILED_PROOF


def test_fault_that_cannot_be_checked_has_not_ended():
    timeline = Timeline()
    timeline.run(evidence(vitals={"free_bytes": 5 * GIB}), 70)
    assert timeline.run(replace(HEALTHY, vitals=()), 300) == []
    assert timeline.run(DEAD_REPLICA, 300) == ["problem"]


def test_flapping_fault_is_held_open():
    timeline = Timeline()
    for given in (DEAD_REPLICA, HEALTHY) * 30:
        timeline.run(given, 90, step_s=10)
    assert [each.kind for each in timeline.sent] == [*["problem", "resolved"] * 2, "problem"]
    assert "keeps returning" in timeline.sent[-1].note
    assert timeline.run(HEALTHY, HOUR_S, step_s=60) == ["resolved"]


ADDING = changed(MOVE, kind="node", group="node", params={"nodes": {B: {}}})
UPGRADING = changed(MOVE, kind="upgrade", group="node")


@pytest.mark.parametrize(
    ("given", "activity"),
    [
        (STARTING, {"nodes_with_tasks": {B}}),
        (replace(DEAD_REPLICA, jobs=[ADDING]), {}),
        (replace(STARTING, jobs=[UPGRADING]), {}),
        (replace(STARTING, jobs=[changed(UPGRADING, group=UPDATE_GROUP, params={"node": B})]), {}),
        (evidence(pause=Pause()), {}),
    ],
)
def test_planned_work_is_silent_until_it_seems_stuck(given, activity):
    timeline = Timeline()
    assert timeline.run(given, 840, step_s=30, **activity) == []
    assert timeline.run(given, HOUR_S, step_s=30, **activity) == ["problem"]


@pytest.mark.parametrize("job", [UPGRADING, changed(ADDING, params={"nodes": {C: {}}})])
def test_planned_work_does_not_hide_a_dead_node(job):
    assert Timeline().run(replace(DEAD_REPLICA, jobs=[job]), 65) == ["problem"]


def test_failover_is_sent_once_with_its_cause():
    timeline, given = Timeline(), with_history(failover(2), cause="b lost its lease")
    assert timeline.run(given, HOUR_S, step_s=30) == ["failover"]
    assert "b lost its lease" in timeline.sent[0].subject.message
    assert Timeline(first=given).run(given, 60) == []


def test_failover_names_what_it_left_behind():
    timeline, change = Timeline(), changed(failover(2), left_behind=("logical slot feed",))
    assert timeline.run(with_history(change), 60) == ["failover"]
    assert "Left behind: logical slot feed" in timeline.sent[0].subject.message


def test_switchover_drill_and_reboot_are_no_failovers():
    assert Timeline().run(with_history(changed(failover(2), kind="switchover")), 60) == []
    assert Timeline().run(with_history(failover(2)), 60, drilled_epoch=1) == []
    assert Timeline().run(with_history(failover(2), drill=changed(DRILL, epoch=2)), 60) == []
    restart = changed(failover(2), kind="restart", node=B)
    assert Timeline().run(with_history(restart), 60) == []
    assert Timeline().run(with_history(restart, cause_code="primary-vanished"), 60) == []
    assert Timeline().run(with_history(restart, cause_code="primary-hung"), 60) == ["repair"]
    assert Timeline().run(with_history(changed(failover(2), kind="start")), 60) == []


def clone(number, reason="its server could not start 3 times"):
    return Decision(node=B, number=number, action="Clone", reason=reason, epoch=1, wall_s=NOW_S)


def test_repairs_are_sent_and_frequent_ones_are_counted():
    timeline = Timeline()
    assert timeline.run(HEALTHY, 60, decisions=[changed(clone(99), code="copy-requested")]) == []
    clones = [clone(number) for number in range(10)]
    for count in range(11):
        timeline.run(HEALTHY, 60, decisions=clones[:count])
    assert [each.kind for each in timeline.sent] == ["repair"] * 3
    assert timeline.run(HEALTHY, HOUR_S, step_s=60, decisions=clones) == ["repair"]
    assert "7 times" in timeline.sent[-1].note


def test_each_hang_is_sent_until_they_become_a_problem():
    timeline, restarts, kinds = Timeline(), Restarts(B), []
    hang = Event("process-hung", {"process": "router", "reason": "was stopped", "pid": 0})
    for step in range(9):
        if step < 3:
            restarts.note(hang, 900 * step)
        given = evidence(vitals={"restarts": restarts.findings(900 * step)})
        kinds += timeline.run(given, 900, step_s=30)
    assert kinds == ["repair", "repair", "problem", "resolved"]


def test_replaced_programs_are_sent_only_if_the_cluster_does_not_restart_by_itself():
    for code, expected in (("update-under-way", []), ("programs-replaced", ["problem"])):
        replaced = Finding("versions", "warning", "replaced programs", is_problem=True, code=code)
        assert Timeline().run(evidence(nodes=reports(findings=(replaced,))), 600) == expected


def test_failing_deliveries_back_off_and_show_in_status():
    timeline = Timeline()
    timeline.error = "connection refused"
    timeline.run(DEAD_REPLICA, 70)
    timeline.run(HEALTHY, 1000)
    since_first_s = [each - timeline.attempts_s[0] for each in timeline.attempts_s]
    assert since_first_s == [0, 5, 15, 35, 75, 155, 315, 615, 915]
    (fault,) = observe(replace(HEALTHY, notifications=timeline.ledger), Activity()).faults
    assert "on a, connection refused; 2 message(s) are waiting" in fault.subject.message
    timeline.run(replace(HEALTHY, notifications=timeline.ledger), 70)
    timeline.error = ""
    assert timeline.run(HEALTHY, 400) == ["problem", "resolved"]


def test_full_queue_drops_the_oldest_messages_and_says_so():
    timeline = Timeline()
    timeline.error = "connection refused"
    timeline.run(DEAD_REPLICA, (QUEUED_MAX + 8) * DAY_S, step_s=DAY_S)
    timeline.error = ""
    assert timeline.run(DEAD_REPLICA, 900, step_s=10) == ["reminder"] * QUEUED_MAX
    assert timeline.sent[0].note == "7 earlier message(s) could not be delivered."


def test_each_table_and_statement_of_a_comparison_is_sent():
    error = 'the rows of a.t differ after "ALTER TABLE t ADD c int"; the rows of a.u differ after'
    error += ' "ALTER TABLE u ADD d int"'
    (fault,) = observe(evidence(nodes=reports(error=error)), Activity()).faults
    assert fault.subject.message == f"b: {error}"


def test_secrets_and_row_values_stay_in_the_cluster():
    error = "password=hunter22 failed: Duplicate entry 'alice' for key 1"
    (fault,) = observe(evidence(nodes=reports(error=error)), Activity()).faults
    assert fault.subject.message == 'b: password="[removed]" failed: Duplicate entry [removed]'
