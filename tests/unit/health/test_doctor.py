"""Each weakness triggers exactly its checks, and objectives and drills are judged correctly."""

from dataclasses import replace

import pytest
from msgspec.structs import replace as changed
from tests.unit.cluster.situations import A, B, C, durability, store
from tests.unit.operations.evidences import (
    DRILL,
    MOVE,
    NOW_S,
    compared,
    evidence,
    failover,
    reports,
)

from primacy.cli.commands.status import finding_lines
from primacy.cluster.control.objectives import Objectives, measure
from primacy.cluster.control.status import answer_of
from primacy.cluster.diagnostics import Outdated
from primacy.cluster.divergence import is_loss_by_failover
from primacy.coordination.api import Quota
from primacy.engines.api import Diverged
from primacy.errors import Rejected
from primacy.health.doctor.checks import CHECKS, GIB, examine, findings, results
from primacy.health.doctor.results import DAY_S
from primacy.health.drill.run import check_policy, judge
from primacy.model import Finding
from primacy.node.store.access import configured_durability
from primacy.operations.backup import base_job
from primacy.operations.config_check.records import UNFIT
from primacy.operations.restore import job as restore_job
from primacy.replication.records import (
    PHYSICAL_SLOT,
    DivergedRecord,
    LocalObject,
    Pause,
)
from primacy.routing.reports import BlockingCode
from primacy.verification.records import NodeResult, Unchecked
from primacy.web.dashboard.verdicts import is_data_safe

ASYNCHRONOUS = changed(durability(), acks=0, members=())


def with_clocks(*errors_s):
    alive = dict.fromkeys((A, B, C), 0.0)
    return {
        node: changed(report, wall_s=NOW_S + error_s, suspicion=alive)
        for (node, report), error_s in zip(reports().items(), errors_s, strict=True)
    }


def with_quota(percent):
    members = evidence().status.stores
    return members | {B: changed(members[B], quotas={"keys": Quota(percent, 100)})}


def with_rule(rule):
    return {"cluster": {"engine": "postgresql"}, "postgresql": {"hba": [rule]}}


WITHOUT_GATE = {"cluster": {"engine": "postgresql"}, "router": {"interrupted_commits": "allow"}}
SUBSCRIPTION = Finding("writers", "critical", "s does not wait", "Alter s.", is_problem=True)
CASES = [
    ("", {"jobs": [MOVE, changed(MOVE, kind=base_job.KIND, state="failed")]}),
    ("jobs", {"jobs": [changed(MOVE, state="failed", error="no room")]}),
    ("jobs", {"jobs": [changed(MOVE, kind=restore_job.KIND)]}),
    ("sessions", {"blocking_code": [BlockingCode(database="app", name="audit", detail="why")]}),
    ("writers", {"nodes": reports(findings=(SUBSCRIPTION,))}),
    ("database", {"nodes": reports(findings=(Finding("database", "warning", "m", "r"),))}),
    ("table-keys", {"nodes": reports(findings=(Finding("table-keys", "warning", "m", "r"),))}),
    ("", {}),
    ("", {"link": "standby"}),
    ("links", {"link": "stopped"}),
    ("links", {"link": "paused"}),
    ("links", {"withheld_rows": 2}),
    ("availability", {"nodes": reports(error="duplicate key")}),
    ("availability lag", {"nodes": reports(lag_s=30)}),
    ("lag", {"nodes": reports(lag_s=6)}),
    ("durability objectives", {"durability": ASYNCHRONOUS}),
    ("objectives", {"history": (failover(2, took_s=11),)}),
    ("timeouts", {"vitals": {"round_trip_s": 0.3}}),
    ("timeouts", {"vitals": {"stall_s": 1.5}}),
    ("fault-domains", {"settings": {"nodes": {"b": {"site": "a"}}}}),
    ("fault-domains", {"settings": {"nodes": {"b": {"host": "a.example"}}}}),
    ("address-rules", {"settings": with_rule("host all all 10.0.0.0/24 scram-sha-256")}),
    ("", {"settings": with_rule("host app app 0.0.0.0/0 scram-sha-256")}),
    ("host-names", {"vitals": {"name_problems": ["the look-up of a.example is slow"]}}),
    ("clock-skew", {"vitals": {"clock_offset_s": -2}}),
    ("clock-skew", {"nodes": with_clocks(0, DAY_S, 0)}),
    ("", {"nodes": with_clocks(0, -10, 0)}),
    ("errant-transactions", {"diverged": (DivergedRecord(ident="x", node=B, epoch=1, count=1),)}),
    ("elections", {"history": tuple(map(failover, (2, 3, 4)))}),
    ("", {"history": tuple(map(failover, (2, 3, 4))), "drill": changed(DRILL, epoch=4)}),
    ("elections", {"vitals": {"store_elections": 11}}),
    ("tls", {"settings": {"tls": {"mode": "prefer"}}}),
    ("tls", {"vitals": {"shares_key": True}}),
    ("configuration", {"vitals": {"untrusted_code": ["own.py belongs to user 1000"]}}),
    ("tls", {"vitals": {"certificates": {"node": NOW_S + 29 * DAY_S}}}),
    ("tls", {"vitals": {"certificates": {"ca": NOW_S + 29 * DAY_S}}}),
    ("", {"vitals": {"certificates": {"node": NOW_S + 31 * DAY_S, "ca": NOW_S + 31 * DAY_S}}}),
    ("backup", {"settings": {"backup": {"url": ""}}}),
    ("backup", {"verified_s": None}),
    ("backup", {"archived_s": NOW_S - 600}),
    ("backup", {"verified_s": NOW_S - 9 * DAY_S}),
    ("copies", {"comparison": None, "settings": {"verify": {"every_s": 0}}}),
    ("copies", {"comparison": compared(at_s=NOW_S - 31 * DAY_S)}),
    ("copies", {"comparison": compared(result="incomplete", reason="it does not answer")}),
    ("copies", {"comparison": changed(compared(), unchecked=(Unchecked(table="t", reason="r"),))}),
    ("copies", {"comparison": changed(compared(), members={B: NodeResult(result="wrong")})}),
    ("configuration", {"file": {"running": "old"}}),
    ("configuration", {"file": {"running": "new", "problem": UNFIT + "no key"}}),
    ("", {"file": {"running": "old", "problem": "it was edited by hand"}}),
    ("drill", {"drill": changed(DRILL, at_s=NOW_S - 91 * DAY_S)}),
    ("drill", {"drill": changed(DRILL, problems=["too slow"])}),
    ("versions", {"nodes": reports(version="15.4", installed_version="15.5")}),
    ("versions", {"nodes": reports(version="8.4.2") | {A: changed(reports()[A], version="9.7.0")}}),
    ("processes", {"vitals": {"outdated": [Outdated(process="router", pid=7)]}}),
    ("processes", {"vitals": {"saturated_router": (2, 8)}}),
    ("processes", {"vitals": {"failed_tasks": ["repair (KeyError: 'slot')"]}}),
    ("notifications", {"settings": {"notify": {"webhook_file": ""}}}),
    ("retries", {"settings": WITHOUT_GATE}),
    ("store-space", {"stores": with_quota(80)}),
    ("", {"stores": with_quota(79)}),
    ("disk-space", {"vitals": {"free_bytes": 5 * GIB}}),
    ("availability disk-space", {"nodes": reports(is_disk_full=True)}),
]


@pytest.mark.parametrize("engine", ["postgresql", "mariadb", "mysql"])
def test_held_replies_are_reported_on_each_engine_with_a_gate(engine):
    held = replace(evidence({"cluster": {"engine": engine}}), held_replies="it cannot read the log")
    (found,) = [each for each in examine(held) if each.name == "retries"]
    assert found.status == "critical"


@pytest.mark.parametrize(("names", "weakness"), CASES)
def test_a_weakness_triggers_exactly_its_checks(names, weakness):
    found = [each for each in examine(evidence(**weakness)) if each.status != "ok"]
    assert [each.name for each in found] == names.split()
    assert all(each.remedy for each in found)


@pytest.mark.parametrize(
    ("errors_s", "node"), [((-DAY_S, 0, 0), A), ((0, 0, 90), C), ((DAY_S, 0, DAY_S), B)]
)
def test_status_names_the_node_whose_clock_differs_from_the_others(errors_s, node):
    found = findings(results(evidence(nodes=with_clocks(*errors_s))))
    assert [each.message[:12] for each in found if each.is_problem] == [f"{node}: its clock"]


@pytest.mark.parametrize(("names", "weakness"), CASES)
def test_status_and_doctor_have_the_same_findings(names, weakness):
    given = evidence(**weakness)
    answer = answer_of(given.status, findings(results(given)))
    assert {each.name for each in answer.findings} == set(names.split())
    text = "\n".join(map(str, finding_lines(answer)))
    assert all(each.remedy in text or each.name in text for each in answer.findings)


@pytest.mark.parametrize(
    "weakness", [{"archived_s": NOW_S - 600}, {"nodes": reports(findings=(SUBSCRIPTION,))}]
)
def test_a_risk_to_the_data_fails_the_status_and_the_overview(weakness):
    given = evidence(**weakness)
    answer = answer_of(given.status, findings(results(given)))
    verdict = is_data_safe(answer)
    assert len(answer.problems) == 1
    assert (verdict.tone, verdict.advice) == ("bad", answer.findings[0].remedy)


def test_each_finding_of_a_check_has_its_own_remedy():
    given = evidence(pause=Pause(reason="", wall_s=NOW_S), nodes=reports(error="duplicate key"))
    paused, broken = findings(results(given))
    assert "primacy resume" in paused.remedy
    assert "primacy reinit b" in broken.remedy


@pytest.mark.parametrize(("raised_s", "names"), [(NOW_S - 1, ["elections"]), (NOW_S + 1, [])])
def test_only_failovers_since_the_lease_was_raised_count(raised_s, names):
    given = replace(evidence(history=tuple(map(failover, (2, 3, 4)))), lease_raised_s=raised_s)
    assert [each.name for each in findings(results(given))] == names


def test_every_check_has_a_case():
    warning = {check.name for check in CHECKS} - {"left-behind"}
    assert {name for names, _ in CASES for name in names.split()} == warning


def test_what_a_change_of_primary_leaves_behind_is_listed_without_a_warning():
    nodes = reports()
    nodes[A] = changed(nodes[A], local_objects=(LocalObject(PHYSICAL_SLOT, "barman"),))
    by_name = {each.name: each for each in examine(evidence(nodes=nodes))}
    assert by_name["left-behind"].message.endswith("would leave behind physical slot barman")
    assert findings(by_name.values()) == []


def test_without_a_majority_only_the_configuration_can_pass():
    found = examine(evidence(has_majority=False, stores={}))
    assert [each.name for each in found if each.status == "ok"] == [
        "fault-domains",
        "tls",
        "address-rules",
    ]


@pytest.mark.parametrize(
    ("dr_nodes", "records", "expected_s"),
    [
        ((), {}, 0),
        ((C,), {}, 7),
        ((), {"durability": ASYNCHRONOUS}, 2),
        ((), {"durability": ASYNCHRONOUS, "silent_for_s": {B: 4}}, 6),
    ],
)
def test_the_recovery_point_is_the_lag_of_the_copy_that_would_survive(
    dr_nodes, records, expected_s
):
    objectives = Objectives(rpo_s=5, replicas=(A, B, C), dr_nodes=dr_nodes)
    (rpo,) = measure(objectives, store(nodes=reports(lag_s=2), **records), ())
    assert (rpo.measured_s, rpo.is_met) == (expected_s, expected_s <= 5)


def test_a_current_outage_counts_against_the_recovery_time():
    vacant = store(nodes=reports(heartbeat=1, heartbeat_age_s=12))
    (rto,) = measure(Objectives(rto_s=10, replicas=(B,)), vacant, [failover(1)])
    assert (rto.measured_s, rto.is_met) == (12, False)


@pytest.mark.parametrize(
    ("result", "rpo_s", "passes"),
    [
        ({}, 0, True),
        ({"outage_s": 11}, 0, False),
        ({"new_primary": B}, 0, False),
        ({"lost": 1, "lost_s": 0}, 0, False),
        ({"lost": 9, "lost_s": 2}, 5, True),
    ],
)
def test_a_drill_is_judged_by_the_objectives(result, rpo_s, passes):
    assert any(judge(changed(DRILL, **result), Objectives(rpo_s=rpo_s, rto_s=10))) != passes


@pytest.mark.parametrize(("fault", "acks"), [("crash", 0), ("host", 2)])
def test_a_drill_that_needs_the_old_primary_back_is_refused(fault, acks):
    config = evidence().config
    usual = configured_durability(config)
    check_policy(config, usual, A, fault)
    with pytest.raises(Rejected, match=f"acks = {acks}"):
        check_policy(config, changed(usual, acks=acks), A, fault)


@pytest.mark.parametrize("holder", ["ca", "node", "admin"])
@pytest.mark.parametrize(("days", "is_problem"), [(13, True), (15, False)])
def test_certificate_is_a_problem_for_its_last_two_weeks(holder, days, is_problem):
    end_s = NOW_S + days * DAY_S
    given = evidence(vitals={"certificates": {holder: end_s}})
    given = replace(given, admin_expires_s=end_s if holder == "admin" else 0)
    (result,) = [each for each in examine(given) if each.status != "ok"]
    assert (result.name, result.is_problem) == ("tls", is_problem)


def test_node_that_was_down_during_a_comparison_is_named():
    summary = compared(result="incomplete", reason="it did not take part", incarnation=None)
    given = evidence(settings={"verify": {"every_s": DAY_S}}, comparison=summary)
    (result,) = (each for each in examine(given) if each.name == "copies")
    assert result.status == "unknown"
    assert (
        "b: not compared in full, because it did not take part; `primacy verify`" in result.message
    )


def test_replicas_that_lack_only_their_primary_need_no_repair():
    nodes = {node: changed(report, is_receiving=False) for node, report in reports().items()}
    stores = {node: each for node, each in evidence().status.stores.items() if node != A}
    given = evidence(nodes=nodes, stores=stores)
    answer = answer_of(given.status, findings(results(given)))
    assert is_data_safe(answer).advice == "Start or repair a before another node fails."
    remedies = [each.remedy for each in answer.findings if each.node in (B, C)]
    assert [each.startswith("It waits for a ") for each in remedies] == [True, True]


@pytest.mark.parametrize(
    ("tables", "is_certain", "is_loss"),
    [
        (("drill_0123abcd",), True, False),
        (("`app`.`drill_0123abcd`",), True, False),
        (("app.public.drill_0123abcd",), True, False),
        (("drill_0123abcd",), False, True),
        (("drill_0123abcd", "orders"), True, True),
        (("drill_bits",), True, True),
        ((), True, True),
    ],
)
def test_writes_of_a_drill_do_not_count_as_lost(tables, is_certain, is_loss):
    assert is_loss_by_failover(Diverged(count=1, tables=tables, is_certain=is_certain)) == is_loss
