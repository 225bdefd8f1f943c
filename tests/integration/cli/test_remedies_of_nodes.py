"""Remedies for nodes, links and database servers. `test_remedies.py` has the method."""

import re
import signal
from contextlib import closing

import pytest
from tests.integration.administrator import soak
from tests.integration.cli.remedies import (
    assert_gone,
    follow,
    remedy_for,
    run_commands,
)
from tests.integration.multiprimary.mariadb_sql import run
from tests.integration.security.support import LONG_LEASE, cli, query
from tests.polling import until

import primacy
from primacy.demo.sqlite import Away
from primacy.local.group import local_group

pytestmark = [pytest.mark.integration, pytest.mark.soak]


class TestSqlite:
    @pytest.fixture(scope="class")
    @classmethod
    def running(cls):
        with primacy.local_cluster(settings={"cluster": {"lease_ttl_s": 8.0}}) as it:
            query(it.url, "CREATE TABLE t (v)")
            yield it

    @pytest.fixture
    def cluster(self, running):
        running.heal()
        return running

    def test_store_without_a_leader(self, cluster):
        for node in cluster.replicas:
            cluster.partition(node)
        remedy_for(cluster, "no working leader, although 3 of 3 members answer. Check the network")
        cluster.heal()
        assert_gone(cluster, "no working leader", "cannot report its state")

    def test_node_that_does_not_report(self, cluster):
        node = cluster.partition(cluster.replicas[0])
        assert "the network" in remedy_for(cluster, f"{node}: has not reported")
        cluster.heal()
        assert_gone(cluster, f"{node}: ")

    def test_database_that_cannot_start(self, cluster):
        node = cluster.replicas[0]
        (file,) = (cluster.config.state_dir(node) / "data").glob("*.sqlite")
        with closing(Away(file)):
            cluster.processes.signal_part(node, "database", signal.SIGKILL)
            assert "`primacy why`" in remedy_for(cluster, f"{node}: stopped")
            until(lambda: file.name in str(cli(cluster, "why")))
        assert_gone(cluster, f"{node}: ")

    def test_long_transaction(self, cluster):
        with closing(primacy.connect(cluster.url)) as db, db:
            db.execute("INSERT INTO t VALUES (1)")
            assert "when it ends" in remedy_for(cluster, "a long transaction is open")
        assert_gone(cluster, "a long transaction is open")


def test_lost_base_backup(tmp_path):
    options = {"nodes": 1, "partitions": False, "settings": LONG_LEASE}
    with primacy.local_cluster(backup=tmp_path / "archive", **options) as cluster:
        cluster.wait_until_archived()
        follow(cluster, "no backup has been verified")
        (manifest,) = tmp_path.glob("archive/base/*.manifest")
        manifest.unlink()
        cli(cluster, "backup", "verify", code=2)
        run_commands(cluster, remedy_for(cluster, "no backup has been verified"))
        assert_gone(cluster, "backup")


@pytest.mark.servers
def test_unreachable_and_stopped_link():
    with local_group("sites", 2, nodes=1, engine="mariadb", settings=LONG_LEASE) as group:
        one, two = group.members.values()
        run(one, "CREATE TABLE t (id INT PRIMARY KEY, v INT)")
        cli(one, "link", "verify")
        one.kill()
        assert "each site has a primary" in remedy_for(two, "the link from site1 is")
        one.start()
        assert_gone(two, "the link from site1 is")

        cli(two, "link", "pause")
        for number, site in enumerate((one, two)):
            run(site, f"INSERT INTO t VALUES (1, {number})")
        cli(two, "link", "resume")
        (command,) = re.findall("`primacy link resolve[^`]*`", remedy_for(two, "is stopped"))
        run_commands(two, command.replace("SITE", "site1"))
        for site in (one, two):
            assert_gone(site, "is stopped")


SERVER_FINDINGS = {
    "postgresql": [
        ("SELECT pg_wal_replay_pause()", "its replay is paused"),
        (
            "SELECT pg_wal_replay_pause(), pg_sleep(1), pg_terminate_backend(pid)"
            " FROM pg_stat_wal_receiver",
            "cannot stream from",
        ),
    ],
    "mysql": [
        ("SET GLOBAL offline_mode = ON", "offline_mode is on"),
        ("SET PERSIST max_connections = 200", "set with SET PERSIST"),
        ("STOP REPLICA SQL_THREAD", "its applier was stopped by hand"),
    ],
}


@pytest.mark.servers
@pytest.mark.parametrize("engine", SERVER_FINDINGS)
def test_statement_that_a_remedy_names(engine):
    with soak.administered(engine, seed=1) as admin:
        cluster, node = admin.cluster, admin.any_replica()
        for cause, message in SERVER_FINDINGS[engine]:
            admin.sql(cause, node=node)
            remedy = remedy_for(cluster, message)
            assert re.search(rf"\b[Oo]n {node}\b", remedy)
            admin.sql(re.search(r"[Rr]un(?:: | `)([^`]+)", remedy)[1], node=node)
            assert_gone(cluster, message)


@pytest.mark.servers
def test_tablespace_and_unlogged_table():
    with soak.administered("postgresql", seed=1) as admin:
        admin.sql(
            "SET allow_in_place_tablespaces = on",
            "CREATE TABLESPACE extra LOCATION ''",
            "CREATE TABLE placed () TABLESPACE extra",
            "CREATE UNLOGGED TABLE extra AS SELECT 1 AS n",
        )
        assert "SET LOGGED" in remedy_for(admin.cluster, "app.public.extra")
        assert "to pg_default and drop" in remedy_for(admin.cluster, "tablespaces are not")
        admin.sql("ALTER TABLE extra SET LOGGED", "ALTER TABLE placed SET TABLESPACE pg_default")
        admin.sql("DROP TABLESPACE extra")
        assert_gone(admin.cluster, "app.public.extra", "tablespaces are not")
