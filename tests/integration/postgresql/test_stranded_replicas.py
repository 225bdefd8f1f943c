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
from tests.integration.postgresql.writing import LEDGER, add_row, write_segments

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


def test_replica_that_missed_two_promotions_in_one_archived_segment_is_not_copied():
    archiving = {"archive_mode": "on", "archive_command": "true"}
    settings = {"cluster": {"lease_ttl_s": 8.0}, "postgresql": {"settings": archiving}}
    with start_cluster(settings) as cluster:
        query(cluster.url, "CREATE TABLE ledger (id int PRIMARY KEY)")
        ledger, absent = [], cluster.replicas[0]
        pgdata = cluster.config.state_dir(absent) / "data/pgdata"
        inode = pgdata.stat().st_ino
        cluster.kill(absent)
        add_row(cluster, ledger)
        cluster.switchover()
        add_row(cluster, ledger)
        timeline = "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)"
        second = query(cluster.url, timeline)
        pid_file = cluster.config.state_dir(cluster.primary) / "data/pgdata/postmaster.pid"
        os.kill(int(pid_file.read_text().split()[0]), signal.SIGKILL)
        eventually(lambda: query(cluster.url, timeline) != second)
        add_row(cluster, ledger)
        directory = cluster.config.state_dir(cluster.primary) / "data/pgdata/pg_wal"
        [partial] = directory.glob(f"{second}*.partial")
        cluster.start(absent, wait=False)
        eventually(lambda: admin(cluster, absent, LEDGER) == ledger)
        assert pgdata.stat().st_ino == inode
        assert (directory / "archive_status" / f"{partial.stem}.done").exists()
