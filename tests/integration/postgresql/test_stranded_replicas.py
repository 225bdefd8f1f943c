"""A cluster recovers by itself when its replicas cannot simply follow the primary."""

import os
import signal

import pytest
from tests import servers
from tests.integration.postgresql.conftest import (
    admin,
    eventually,
    findings,
    query,
    start_cluster,
)
from tests.integration.postgresql.test_wal_endings import LEDGER, add_row
from tests.integration.postgresql.test_wal_retention import write_segments

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]


@pytest.fixture(params=["postgresql", "postgresql-18"])
def cluster(request, monkeypatch):
    monkeypatch.setenv("PATH", str(servers.directory(request.param) / "bin"), prepend=":")
    retention = {"wal_keep_size": "8MB", "max_slot_wal_keep_size": "8MB"}
    settings = {"cluster": {"lease_ttl_s": 8.0}, "postgresql": {"settings": retention}}
    with start_cluster(settings) as running:
        query(running.url, "CREATE TABLE ledger (id int PRIMARY KEY)")
        yield running


def test_former_primary_is_copied_if_its_successor_has_removed_the_wal(cluster):
    ledger, former = [], cluster.primary
    for pid in admin(cluster, former, "SELECT array_agg(pid) FROM pg_stat_replication"):
        os.kill(pid, signal.SIGSTOP)
    admin(cluster, former, "SET synchronous_commit = local; INSERT INTO ledger VALUES (-1)")
    cluster.kill(former)
    add_row(cluster, ledger)
    write_segments(cluster, 20)
    admin(cluster, cluster.primary, "CHECKPOINT")
    cluster.start(former)
    assert admin(cluster, former, LEDGER) == ledger
    assert "no longer has the WAL" in (cluster.config.state_dir(former) / "agent.log").read_text()


def test_replicas_that_refuse_sql_let_a_primary_open_and_can_succeed_it(cluster):
    ledger = []
    query(cluster.url, "CREATE TABLE t (id int)")
    inserts = "SAVEPOINT s; INSERT INTO t VALUES (1);" * 100
    query(cluster.url, f"BEGIN; {inserts} PREPARE TRANSACTION 'p'")
    for node in (cluster.primary, *cluster.replicas):
        add_row(cluster, ledger)
        eventually(lambda node=node: admin(cluster, node, LEDGER) == ledger)
        admin(cluster, node, "CHECKPOINT")
    for node in cluster.nodes:
        cluster.kill(node)
    cluster.start()
    add_row(cluster, ledger)
    assert "more than 64 subtransactions" in findings(cluster)
    cluster.kill()
    add_row(cluster, ledger)
    query(cluster.url, "COMMIT PREPARED 'p'")
    assert query(cluster.url, "SELECT count(*) FROM t") == 100
    assert query(cluster.url, LEDGER) == ledger


def test_only_replica_of_a_closed_primary_is_copied_if_it_cannot_start(cluster):
    ledger, primary, (broken, absent) = [], cluster.primary, cluster.replicas
    add_row(cluster, ledger)
    for node in (broken, absent, primary):
        cluster.kill(node)
    (cluster.config.state_dir(broken) / "data/pgdata/pg_twophase").rmdir()
    for node in (primary, broken):
        cluster.start(node, wait=False)
    add_row(cluster, ledger)
    eventually(lambda: admin(cluster, broken, LEDGER) == ledger)
