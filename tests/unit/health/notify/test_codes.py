"""Plans and notifications follow from codes."""

import msgspec
import pytest
from msgspec.structs import replace as changed
from tests.unit.cluster.situations import (
    POLICY,
    A,
    B,
    C,
    primary,
    record,
    replica,
    status,
    store,
)
from tests.unit.health.notify.decisions import (
    DECISIONS,
    EXPIRING,
    decision_in,
    hangs,
)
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
from tests.unit.operations.evidences import MOVE, evidence, failover, reports

from primacy.cluster.fault_findings import fault_findings
from primacy.cluster.planner.plan import plan
from primacy.cluster.view import DiskView, HostView
from primacy.codes import ReasonCode
from primacy.health.doctor.checks import GIB, results
from primacy.health.doctor.restarts import Restarts
from primacy.health.notify import observation
from primacy.health.notify.rendering import json_body
from primacy.interventions import SECTIONS
from primacy.replication.records import (
    Decision,
    Pause,
    decoded,
    encoded,
)

NONSENSE = "c has colourless green ideas"
BROKEN_DISK = HostView(disk=DiskView(error="Input/output error"))


def summary(timeline):
    return [(each.kind, each.subject.node, each.subject.code) for each in timeline.sent]


@pytest.mark.parametrize(("view", "code", "expected"), DECISIONS)
def test_decisions_of_the_planner_are_sent_by_their_codes(view, code, expected):
    decision = decision_in(view)
    assert decision.code == code
    (row,) = (row for section in SECTIONS for row in section.rows if row.name is code)
    assert row.is_sent == bool(expected)
    for each in (decision, changed(decision, reason=NONSENSE)):
        timeline = Timeline()
        timeline.run(HEALTHY, 60, decisions=[decoded(Decision, encoded(each))])
        assert summary(timeline) == expected


def test_json_has_the_codes_and_an_unknown_reason_for_a_clone_is_sent():
    timeline = Timeline()
    decision = changed(decision_in(DECISIONS[2][0]), code="of-a-later-release")
    timeline.run(HEALTHY, 60, decisions=[decoded(Decision, encoded(decision))])
    body = msgspec.json.decode(json_body(timeline.sent[0], "shop", A))
    assert (body["code"], body["cause_code"]) == ("data-replaced", "of-a-later-release")


def garbled(findings):
    return [changed(each, message=NONSENSE, remedy=NONSENSE) for each in findings]


def story():
    """Return what is sent while one fault follows another."""
    timeline = Timeline()
    for given in (
        DEAD_REPLICA,
        STARTING,
        NO_MAJORITY,
        with_backup(failed_verification="it failed", error="no space", failing="log"),
        FAILING_ARCHIVE,
        evidence(pause=Pause()),
        evidence(vitals={"free_bytes": 5 * GIB}),
        EXPIRING,
        evidence(jobs=[changed(MOVE, id=number, state="failed") for number in "78"]),
        evidence(nodes=reports(findings=fault_findings(replica(host=BROKEN_DISK)))),
        evidence(vitals={"restarts": hangs("router", "backup process")}),
        with_history(changed(failover(2), kind="restart", node=B), cause_code="primary-hung"),
        HEALTHY,
    ):
        timeline.run(given, 90)
    return summary(timeline)


def test_the_same_is_sent_if_every_sentence_is_nonsense(monkeypatch):
    expected = story()
    assert [(kind, node, code) for kind, node, code in expected if kind != "resolved"] == [
        ("problem", B, "agent-unreachable"),
        ("changed", B, "database-down"),
        ("problem", None, "no-majority"),
        ("problem", None, "backup-unproven"),
        ("problem", None, "backups-failing"),
        ("problem", B, "disk-low"),
        ("problem", B, "certificate-expiring"),
        *[("problem", None, "job-failed")] * 2,
        ("problem", B, "disk-failed"),
        *[("repair", B, "process-restarted")] * 2,
        ("repair", B, "primary-restarted"),
    ]
    findings = Restarts.findings
    monkeypatch.setattr(observation, "results", lambda given: garbled(results(given)))
    monkeypatch.setattr(Restarts, "findings", lambda *given: garbled(findings(*given)))
    assert story() == expected


def test_plan_follows_the_codes_of_other_nodes():
    def code_with(findings):
        nodes = {B: status(B), C: status(C, findings=tuple(findings))}
        return plan(
            primary(store=store(primary=record(), nodes=nodes), host=BROKEN_DISK), POLICY
        ).code

    failed = fault_findings(replica(C, host=BROKEN_DISK))
    assert code_with([]) == ReasonCode.DISK_FAILED
    assert code_with(failed) is code_with(garbled(failed)) is None
