"""Evaluate the alert rules with promtool, on the metrics that nodes actually export."""

import json
import subprocess
from collections import defaultdict
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest
from tests.integration.web.alert_inputs import FAILOVER, IN_SYNC, LOSS, node
from tests.unit.web import given
from tests.unit.web.given import A, B, C

from primacy.backup.state import BackupState
from primacy.cluster.control.objectives import Objectives
from primacy.cluster.control.roster import Placement
from primacy.cluster.diagnostics import Usage, Vitals
from primacy.cluster.view import StoreView
from primacy.coordination.api import Quota
from primacy.engines.activity import Activity
from primacy.engines.api import Replication, ServerState
from primacy.engines.occupancy import Occupancy
from primacy.model import Finding
from primacy.multiprimary.records import LinkStatus
from primacy.multiprimary.status import SiteStatus
from primacy.replication.records import Forgotten, HistoryTotals, Pause
from primacy.web.facts import ProcessFacts
from primacy.web.metrics import families

pytestmark = pytest.mark.servers

RULES = Path(__file__).parents[3] / "docs/alarms.yml"
DEGRADED = msgspec.structs.replace(IN_SYNC, acks=0, members=(), is_degraded=True)
HEALTHY_MINUTES = 3


def with_replica(**engine):
    return [node(A), node(B, view={"engine": given.observation(**engine)})]


def with_link(**link):
    return [node(A, site=SiteStatus(links=[LinkStatus(name="west", **link)]))]


def with_process(**counts):
    return [node(A, process=ProcessFacts(**counts))]


def with_id_ages(**ages):
    usage = Usage(at_s=0, version="", activity=Activity(version="", connections=0, id_ages=ages))
    return [
        node(A, vitals=Vitals(node=A, free_bytes=1, total_bytes=1, round_trip_s=0, usage=usage))
    ]


def assert_firing(tmp_path, scrapes, expected):
    """`scrapes` lists the nodes' facts for each minute. Alerts are compared at the last one."""
    series = defaultdict(lambda: ["stale"] * len(scrapes))
    for minute, nodes in enumerate(scrapes):
        series['up{job="primacy"}'][minute] = "1" if nodes else "0"
        for sample in (
            one for facts in nodes for family in families(facts) for one in family.samples
        ):
            labels = ",".join(f'{key}="{value}"' for key, value in sample.labels.items())
            series[f"{sample.name}{{{labels}}}"][minute] = str(float(sample.value))
    check = {
        "expr": 'group by (alertname) (ALERTS{alertstate="firing"})',
        "eval_time": f"{len(scrapes) - 1}m",
        "exp_samples": [
            {"labels": f'{{alertname="Primacy{name}"}}', "value": 1} for name in expected
        ],
    }
    inputs = [{"series": name, "values": " ".join(values)} for name, values in series.items()]
    test = {"interval": "1m", "input_series": inputs, "promql_expr_test": [check]}
    file = tmp_path / "test.yml"
    file.write_text(json.dumps({"rule_files": [str(RULES)], "tests": [test]}))
    done = subprocess.run(["promtool", "test", "rules", file], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


FAULTS = {  # The expected alerts, and the nodes' facts in minute n of the fault.
    "": lambda n: [node(A), node(B), node(C)],
    "ArchiveBehind": lambda n: [node(A, backup=BackupState(current_at_s=0))],
    "ArchiveGap": lambda n: [node(A, backup=BackupState(current_at_s=1e9, last_gap_s=60 * n))],
    "BackupFails": lambda n: [node(A, backup=BackupState(current_at_s=1e9, error="no space"))],
    "AgentDown": lambda n: [],
    "NoPrimary": lambda n: [node(B), node(C)],
    "TwoPrimaries": lambda n: [node(A), node(B, page=given.OPEN)],
    "WritesBlocked": lambda n: [node(A, view={"blocked_for_s": 20})],
    "Degraded": lambda n: [node(A, records={"durability": DEGRADED})],
    "NoSpareReplica": lambda n: [node(x, records={"durability": given.DURABILITY}) for x in (A, B)],
    "ReplicaBroken": lambda n: with_replica(replication=Replication(error="duplicate key")),
    "ReplicaLags": lambda n: with_replica(heartbeat_age_s=60),
    "DatabaseDown": lambda n: with_replica(state=ServerState.STOPPED),
    "DivergedTransactions": lambda n: [node(A, records={"nodes": given.store_view().nodes})],
    "Failover": lambda n: [node(A, history=(FAILOVER,))],
    "Failover TransactionsLost": lambda n: [node(A, history=(LOSS,))],
    "Failover FailoversOften": lambda n: [node(A, history=(FAILOVER,) * n)],
    "RpoMissed": lambda n: [node(A, objectives=Objectives(rpo_s=5, dr_nodes=(C,)))],
    "Failover RtoMissed": lambda n: [node(A, history=(FAILOVER,), objectives=Objectives(rto_s=0))],
    "DoctorCritical": lambda n: [node(A, findings=[Finding("tls", "critical", "")])],
    "StoreNoMajority": lambda n: [node(A, view={"is_store_current": False})],
    "StoreMemberExcluded": lambda n: [node(A, store=given.member(A, excluded_reason="wiped"))],
    "StoreFilling": lambda n: [node(A, store=given.member(A, quotas={"keys": Quota(8, 10)}))],
    "IdsRunningOut": lambda n: with_id_ages(transaction=5, multixact=1_100_000_000),
    "ConnectionsRunningOut": lambda n: with_replica(
        occupancy=Occupancy(used=80, limit=100, holder="app", held=70)
    ),
    "StoreElections": lambda n: with_process(events={"store-leader": 5 * n}),
    "ActionsFail": lambda n: with_process(events={"action-failed": 5 * n}),
    "LoopStalls": lambda n: with_process(loop_stalls=10 * n),
    "CertificateExpires": lambda n: with_process(certificates={"node": 29 * 86400}),
    "StoreDiskSlow": lambda n: with_process(log_writes=n, log_write_total_s=n),
    "LinkStopped": lambda n: with_link(state="stopped", lag_s=99),
    "LinkDown": lambda n: with_link(state=("unreachable", "connecting")[n % 2]),
    "LinkLags": lambda n: with_link(state="running", lag_s=99),
    "RouterDown": lambda n: [node(A, router=None)],
    "RouterRefuses": lambda n: [node(A, router=given.router(refused=5 * n))],
}


@pytest.mark.parametrize("alerts", FAULTS)
def test_a_fault_fires_exactly_its_alerts(tmp_path, alerts):
    scrapes = [FAULTS[""](0)] * HEALTHY_MINUTES + [FAULTS[alerts](n) for n in range(1, 9)]
    assert_firing(tmp_path, scrapes, alerts.split())


def test_a_lasting_warning_of_the_doctor_fires(tmp_path):
    warned = node(A, findings=[Finding("drill", "warning", "")])
    assert_firing(tmp_path, [[warned]] * 62, ["DoctorWarning"])


def test_a_replica_within_its_delay_does_not_lag(tmp_path):
    primary, replica = with_replica(heartbeat_age_s=60)
    assert_firing(tmp_path, [[primary, replace(replica, placement=Placement(delay_s=99))]] * 8, [])


def test_a_long_pause_fires(tmp_path):
    assert_firing(tmp_path, [[node(A, records={"pause": Pause()})]] * 32, ["Paused"])


def test_an_agent_restart_does_not_repeat_old_alerts(tmp_path):
    running = [[node(A, history=(LOSS,))]] * HEALTHY_MINUTES
    starting = [node(A, view={"store": StoreView(), "is_store_current": False})]
    assert_firing(tmp_path, [*running, starting, *running], [])


def test_removing_old_history_does_not_repeat_its_alerts(tmp_path):
    forgotten = Forgotten(totals=HistoryTotals().including([LOSS]))
    before = [[node(A, history=(LOSS, LOSS))]] * HEALTHY_MINUTES
    after = [[node(A, history=(LOSS,), records={"forgotten": forgotten})]] * HEALTHY_MINUTES
    assert_firing(tmp_path, before + after, [])
