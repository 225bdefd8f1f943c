"""Lowered limits, a node's own settings, and the settings of an analytics replica."""

import json

import psycopg
import pytest
import tomlkit
from tests.integration.postgresql.conftest import admin, command, eventually, query, start_cluster

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

STARTED = "SELECT pg_postmaster_start_time()"


def on_all(cluster, statement):
    return {node: admin(cluster, node, statement) for node in cluster.nodes}


def apply(cluster, node=None, **settings):
    """Replace the shared settings, or those of one node."""
    document = tomlkit.parse(cluster.config_path.read_text()).unwrap()
    (document["nodes"][node] if node else document["postgresql"])["settings"] = settings
    path = cluster.config_path.with_name("new.toml")
    path.write_text(tomlkit.dumps(document))
    return command(cluster, "config", "apply", path)


def status(cluster):
    return json.loads(command(cluster, "status", "--json").stdout)


def test_limits_are_lowered_with_one_switchover_unless_the_server_cannot_start():
    high = {"max_connections": 300, "max_locks_per_transaction": 200}
    with start_cluster({"postgresql": {"settings": high}}) as cluster:
        query(cluster.url, "CREATE TABLE orders (id serial); INSERT INTO orders DEFAULT VALUES")
        refused = apply(cluster, max_connections=5, work_mem="plenty", max_wal_senders=1)
        assert "3 mistakes" in refused.stderr
        assert "reserved" in apply(cluster, max_connections=5).stderr

        done = apply(cluster, max_locks_per_transaction=150)
        assert done.stdout.endswith("done: in force\n"), done
        assert set(on_all(cluster, "SHOW max_connections").values()) == {"100"}
        assert set(on_all(cluster, "SHOW max_locks_per_transaction").values()) == {"150"}
        after = status(cluster)
        assert (after["epoch"], after["last_change"]["kind"]) == (2, "switchover")
        assert query(cluster.url, "INSERT INTO orders DEFAULT VALUES RETURNING id") > 1
        assert "nothing is different" in apply(cluster, max_locks_per_transaction=150).stdout

        admin(cluster, cluster.primary, "BEGIN; CREATE TABLE t (); PREPARE TRANSACTION 'open'")
        failed = apply(cluster, max_locks_per_transaction=150, max_prepared_transactions=0)
        assert failed.returncode == 1
        assert "max_prepared_transactions is still 100" in failed.stderr
        assert "could not be lowered" in str(status(cluster)["findings"])
        admin(cluster, cluster.primary, "COMMIT PREPARED 'open'")
        assert query(cluster.url, "SELECT count(*) FROM orders") == 2


def test_analytics_replica_has_its_own_settings_and_leaves_the_primary_alone():
    nodes = {"d": {"purpose": "analytics", "voter": False}}
    settings = {"nodes": nodes, "postgresql": {"settings": {"hot_standby_feedback": True}}}
    with start_cluster(settings, nodes=4) as cluster:
        before = on_all(cluster, STARTED)
        done = apply(cluster, "d", shared_buffers="24MB", work_mem="9MB")
        assert done.stdout.endswith("done: in force\n"), done
        assert [node for node, at in on_all(cluster, STARTED).items() if at != before[node]] == [
            "d"
        ]
        assert on_all(cluster, "SHOW work_mem") == dict.fromkeys("abc", "4MB") | {"d": "9MB"}
        assert admin(cluster, "d", "SHOW shared_buffers") == "24MB"

        query(cluster.url, "CREATE TABLE orders (id int)")
        eventually(lambda: admin(cluster, "d", "SELECT 1 FROM pg_class WHERE relname = 'orders'"))
        with psycopg.connect(cluster.tag_urls["analytics"]) as report:
            report.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
            report.execute("SELECT count(*) FROM orders")
            query(cluster.url, "ALTER TABLE orders ADD COLUMN note text")

            def behind_s():
                return next(
                    it["behind_s"] or 0 for it in status(cluster)["nodes"] if it["node"] == "d"
                )

            eventually(lambda: behind_s() > 12)
            held = "SELECT count(xmin) FROM pg_replication_slots WHERE slot_name = 'primacy_node_d'"
            assert admin(cluster, cluster.primary, held) == 0
            assert status(cluster)["problems"] == []
            assert command(cluster, "switchover").returncode == 0
            eventually(lambda: not status(cluster)["problems"])
            assert report.execute("SELECT count(*) FROM orders").fetchone() == (0,)
        eventually(lambda: behind_s() < 5)
