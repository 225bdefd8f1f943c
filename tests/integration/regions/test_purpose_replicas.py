"""Delayed and analytics replicas, and a drill, on real servers."""

import time
from contextlib import suppress
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest
from tests.integration.regions.support import as_json, command, query, start
from tests.polling import until

pytestmark = pytest.mark.integration

SERVERS = [
    pytest.param(engine, marks=[pytest.mark.servers, pytest.mark.soak])
    for engine in ("postgresql", "mariadb", "mysql")
]
ROWS = "SELECT id FROM t"


def rows_if_any(url):
    with suppress(Exception):  # The user and the table arrive only after the delay.
        return query(url, ROWS)


def get(cluster, node, path):
    try:
        with urlopen(f"http://{cluster.config.api_address(node)}{path}") as response:
            return response.status, response.read().decode()
    except HTTPError as error:
        with error:
            return error.code, ""


@pytest.fixture(scope="module")
def cluster():
    settings = {
        "nodes": {"d": {"delay_s": 3}},
        "durability": {"rpo_s": 0, "rto_s": 600},
    }
    with start(nodes=4, settings=settings) as running:
        yield running


@pytest.mark.soak
def test_a_delayed_replica_applies_late_and_is_reached_by_its_tag(cluster):
    began_s = time.monotonic()
    query(cluster.url, "CREATE TABLE t AS SELECT 1 AS id")
    assert "d" not in as_json(cluster, "status")["durability"]["members"]
    assert until(lambda: rows_if_any(cluster.tag_urls["delayed"])) == [1]
    assert time.monotonic() - began_s >= 3
    until(lambda: get(cluster, "d", "/replica?tag=delayed")[0] == 200)
    assert get(cluster, "d", "/replica")[0] == 503
    assert get(cluster, "b", "/replica?tag=delayed")[0] == 503


@pytest.mark.soak
def test_a_drill_is_recorded_and_satisfies_the_doctor(cluster):
    old = cluster.wait_until_ready()
    assert command(cluster, "drill").returncode == 2
    drill = as_json(cluster, "drill", "--yes", "--fault", "crash")
    assert (drill["ok"], drill["old_primary"], drill["lost"]) == (True, old, 0)
    assert drill["new_primary"] == cluster.primary not in (old, "d")
    assert drill["acknowledged"] >= 50
    assert not query(cluster.url, "SELECT name FROM sqlite_schema WHERE name LIKE 'drill%'")
    checks = {each["name"]: each["status"] for each in as_json(cluster, "doctor")["checks"]}
    assert (checks["drill"], checks["objectives"], checks["backup"]) == ("ok", "ok", "warning")
    assert 'objective="rpo"} 1.0' in get(cluster, "b", "/metrics")[1]


@pytest.mark.soak
@pytest.mark.parametrize("engine", ["sqlite", *SERVERS])
def test_the_delay_survives_a_restart_and_a_failover(engine):
    delay_s = 40
    with start(engine, nodes=4, settings={"nodes": {"d": {"delay_s": delay_s}}}) as cluster:
        delayed = cluster.tag_urls["delayed"]
        query(cluster.url, "CREATE TABLE t (id INTEGER PRIMARY KEY)")
        query(cluster.url, "INSERT INTO t VALUES (1)")
        assert until(lambda: rows_if_any(delayed)) == [1]

        mistake_s = time.monotonic()
        query(cluster.url, "UPDATE t SET id = 2")
        drill = as_json(cluster, "drill", "--yes", "--fault", "crash")
        assert (drill["ok"], drill["lost"]) == (True, 0)
        query(cluster.url, "INSERT INTO t VALUES (3)")
        cluster.start(cluster.kill("d"))

        until(lambda: 2 in query(delayed, ROWS))
        assert time.monotonic() - mistake_s >= delay_s - 1  # Binary logs have whole seconds.
        until(lambda: query(delayed, ROWS) == [2, 3])
        assert as_json(cluster, "status")["nodes"][3]["health"] == "ok"
