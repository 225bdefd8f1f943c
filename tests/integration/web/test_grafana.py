"""Evaluate the Grafana dashboard's queries with promtool, on the metrics that nodes export."""

import json
import subprocess
from pathlib import Path

import pytest
from tests.integration.web.alert_inputs import FAILOVER, node
from tests.unit.web.given import A, B, store_view

from primacy.backup.state import BackupState
from primacy.cluster.diagnostics import Usage, Vitals
from primacy.engines.activity import Activity, OpenTransaction
from primacy.model import Finding
from primacy.web.facts import ProcessFacts
from primacy.web.metrics import families

pytestmark = pytest.mark.servers

DASHBOARD = Path(__file__).parents[3] / "docs/grafana.json"
ACTIVITY = Activity(version="SQLite", connections=7, long_transactions=(OpenTransaction(42.0),))
USAGE = Usage(at_s=0, version="1", data_bytes=4096, activity=ACTIVITY)
VITALS = Vitals(node=A, free_bytes=25, total_bytes=100, round_trip_s=0, usage=USAGE)
MAXIMA = {
    "Primary": 1,
    "Replicas in the sync set": 2,
    "Doctor's findings": 1,
    "Age of the last base backup": 240,
    "Replica lag in transactions": 20,
    "Commits waiting for a replica": 0,
    "Changes of primary": 0,
    "Database connections": 7,
    "Oldest open transaction": 42,
    "Router traffic": 0,
    "Data directory": 4096,
    "Free disk space": 0.25,
    "Mean write time of the store's log": 0.5,
}


def scrape(minute):
    primary = node(
        A,
        history=(FAILOVER,),
        vitals=VITALS,
        findings=[Finding("tls", "warning", "off"), Finding("lag", "ok", "none")],
        backup=BackupState(current_at_s=0, last_backup_s=60),
        process=ProcessFacts(log_writes=2 * minute, log_write_total_s=minute),
    )
    replica = node(B, records={"nodes": store_view().nodes}, store=None)
    return [each for facts in (primary, replica) for f in families(facts) for each in f.samples]


def test_every_panel_shows_the_expected_value(tmp_path):
    series = {}
    for sample in (each for minute in range(6) for each in scrape(minute)):
        labels = ",".join(f'{key}="{value}"' for key, value in sample.labels.items())
        series.setdefault(f"{sample.name}{{{labels}}}", []).append(str(float(sample.value)))
    checks = []
    for panel in json.loads(DASHBOARD.read_text())["panels"]:
        (target,) = panel["targets"]
        query = target["expr"].replace("$cluster", "shop").replace("$__rate_interval", "4m")
        expected = [{"labels": "{}", "value": MAXIMA[panel["title"]]}]
        checks.append({"expr": f"max({query})", "eval_time": "5m", "exp_samples": expected})
    inputs = [{"series": name, "values": " ".join(values)} for name, values in series.items()]
    test = {"interval": "1m", "input_series": inputs, "promql_expr_test": checks}
    (file := tmp_path / "test.yml").write_text(json.dumps({"tests": [test]}))
    done = subprocess.run(["promtool", "test", "rules", file], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert len(checks) == len(MAXIMA)
