"""Planned work keeps the contents of unlogged relations, unless it is forced."""

import asyncio
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest
from tests.integration.postgresql.conftest import command, eventually, query, start_cluster

from primacy.coordination.records import read
from primacy.local.stop_record import record_stop
from primacy.node.store.access import store_of
from primacy.replication.records import SWITCHOVER_KEY, SwitchoverRequest

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak, pytest.mark.release]


@pytest.fixture(scope="module")
def cluster():
    router = {"lag_max_s": 600.0, "hold_s": 60.0, "drain_s": 20.0}
    with start_cluster({"router": router}) as running:
        yield running


async def is_switchover_begun(cluster):
    async with store_of(cluster.config) as store:
        request, _ = await read(store, SWITCHOVER_KEY, SwitchoverRequest)
    return request is not None and request.is_begun


def test_a_used_unlogged_sequence_and_a_row_of_the_last_moment_prevent_a_switchover(cluster):
    primary = cluster.wait_until_ready()
    query(cluster.url, "CREATE UNLOGGED TABLE queue (id serial); CREATE UNLOGGED SEQUENCE unused")
    with psycopg.connect(cluster.url) as late, ThreadPoolExecutor() as pool:
        late.execute("SELECT 1")
        switching = pool.submit(command, cluster, "switchover")
        eventually(lambda: asyncio.run(is_switchover_begun(cluster)))
        late.execute("INSERT INTO queue VALUES (7)")
        late.commit()
        assert switching.result().returncode == 1
    assert cluster.wait_until_ready() == primary
    assert query(cluster.url, "DELETE FROM queue RETURNING id") == 7
    query(cluster.url, "SELECT nextval('queue_id_seq')")
    refusal = command(cluster, "restart", "--rolling", "--agents").stderr
    assert ("queue_id_seq" in refusal, "unused" in refusal) == (True, False)
    query(cluster.url, "COMMENT ON TABLE queue IS 'primacy:disposable'")
    assert "would be lost in" not in command(cluster, "switchover", "--check").stdout
    assert cluster.switchover() != primary
    query(cluster.url, "DROP TABLE queue; DROP SEQUENCE unused")


def test_unlogged_rows_survive_a_stop_of_one_node_after_the_other(cluster):
    query(cluster.url, "CREATE UNLOGGED TABLE kept AS SELECT 7")
    primary, (first, last) = cluster.wait_until_ready(), cluster.replicas
    assert command(cluster, "stop", "--node", first).returncode == 0
    assert f"Stop {primary} first" in command(cluster, "stop", "--node", last).stderr
    for node in (primary, last):
        assert (done := command(cluster, "stop", "--node", node)).returncode == 0, done.stderr
    cluster.start()
    assert (cluster.primary, query(cluster.url, "TABLE kept")) == (primary, 7)
    query(cluster.url, "DROP TABLE kept")


def test_unlogged_rows_survive_a_stop_of_all_nodes_and_go_only_by_force(cluster):
    def local(*words):
        argv = [sys.executable, "-m", "primacy.cli.main", *words, "--dir", cluster.config.directory]
        return subprocess.run(argv, text=True, capture_output=True, check=False)

    def succeed(*words):
        assert (done := command(cluster, *words)).returncode == 0, done.stderr

    fill = "INSERT INTO staged VALUES (1)"
    query(cluster.url, f"CREATE UNLOGGED TABLE staged (n int); {fill}")
    primary = cluster.primary
    assert "--force" in local("down", "--node", primary).stderr
    asyncio.run(record_stop(cluster.config))
    asyncio.run(cluster.processes.shut_down(cluster.nodes))
    # The replicas could elect one of themselves before the former primary is back.
    for node in set(cluster.nodes) - {primary}:
        cluster.processes.start(node)
    eventually(lambda: "may return first" in command(cluster, "why").stdout)
    cluster.start()
    assert (cluster.primary, query(cluster.url, "SELECT count(*) FROM staged")) == (primary, 1)
    succeed("restart", "--rolling", "--databases", "--force")
    assert query(cluster.url, "SELECT count(*) FROM staged") == 0
    query(cluster.url, fill)
    succeed("node", "remove", cluster.primary, "--force")
