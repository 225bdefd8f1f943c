"""Configuration changes, node changes, cascading and logical slots on PostgreSQL clusters."""

import json
import signal
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest
import tomlkit
from tests import servers
from tests.integration.postgresql.conftest import (
    admin,
    command,
    commits_blocked,
    eventually,
    query,
    start_cluster,
)
from tests.integration.postgresql.direct import is_asked_for_password

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]


def on_all(cluster, statement):
    return [admin(cluster, node, statement) for node in cluster.nodes]


def apply(cluster, hba=None, **settings):
    document = tomlkit.parse(cluster.config_path.read_text()).unwrap()
    document["postgresql"]["settings"].update(settings)
    if hba:
        document["postgresql"]["hba"] = hba
    path = cluster.config_path.with_name("new.toml")
    path.write_text(tomlkit.dumps(document))
    return command(cluster, "config", "apply", path)


def test_settings_are_checked_and_then_reloaded_or_restarted(cluster):
    assert "work_mem" in apply(cluster, work_mem="plenty").stderr
    started = on_all(cluster, "SELECT pg_postmaster_start_time()")
    refused = apply(cluster, hba=["host all all all md5 colour=red"])
    assert refused.returncode != 0
    assert "colour" in refused.stdout + refused.stderr
    rules = ["host app all all scram-sha-256"]
    done = apply(cluster, hba=rules, work_mem="7MB")
    assert done.returncode == 0, done
    assert on_all(cluster, "SHOW work_mem") == ["7MB"] * 3
    assert on_all(cluster, "SELECT pg_postmaster_start_time()") == started
    with pytest.raises(psycopg.OperationalError, match=r"no pg_hba\.conf entry"):
        query(cluster.url, "SELECT 1", dbname="postgres")

    done = apply(cluster, max_connections=120)
    assert done.returncode == 0, done
    cluster.wait_until_ready()
    assert on_all(cluster, "SHOW max_connections") == ["120"] * 3


@pytest.mark.release
@pytest.mark.parametrize("address", ["all", "127.0.0.0/8"])
def test_only_listed_networks_bypass_the_routers_also_after_a_switchover(address):
    rules = [f"host all all {address} scram-sha-256"]
    with start_cluster({"postgresql": {"hba": rules}}) as cluster:
        replica = cluster.replicas[0]
        port = cluster.config.node(replica).database_port
        with psycopg.connect(cluster.url, port=port, autocommit=True) as reader:
            cluster.switchover(replica)
            with pytest.raises(psycopg.OperationalError):
                reader.execute("SELECT 1")
        assert not is_asked_for_password(cluster, replica)
        assert query(cluster.url, "SELECT NOT pg_is_in_recovery()")

        document = tomlkit.parse(cluster.config_path.read_text())
        document["router"]["direct_clients"] = ["127.0.0.8/31"]
        (path := cluster.config_path.with_name("new.toml")).write_text(tomlkit.dumps(document))
        assert command(cluster, "config", "apply", path).returncode == 0
        assert cluster.primary == replica
        assert is_asked_for_password(cluster, replica)
        assert not is_asked_for_password(cluster, replica, source="127.0.0.10")


def test_alter_system_cannot_turn_synchronous_replication_off(cluster):
    primary = cluster.primary
    admin(cluster, primary, "ALTER SYSTEM SET synchronous_standby_names = ''")
    overrides = "SELECT count(*) FROM pg_file_settings WHERE sourcefile LIKE '%auto.conf'"
    eventually(lambda: admin(cluster, primary, overrides) == 0)
    assert admin(cluster, primary, "SHOW synchronous_standby_names").startswith("ANY 1")


def test_an_added_node_can_become_primary_and_be_removed(cluster):
    query(cluster.url, "CREATE TABLE grown AS SELECT 5 AS n")
    cluster.resize(4)
    assert cluster.switchover("d") == "d"
    assert query(cluster.url, "UPDATE grown SET n = n + 1 RETURNING n") == 6
    cluster.resize(3)
    eventually(lambda: query(cluster.url, "SELECT to_regrole('primacy_node_d') IS NULL"))
    assert query(cluster.url, "SELECT n FROM grown") == 6


def test_a_cascading_replica_reattaches_when_its_upstream_dies():
    nodes = {"a": {"priority": 1}, "d": {"upstream": "c"}}
    with start_cluster({"nodes": nodes}, nodes=4) as cluster:

        def streams_from(node):
            port = admin(cluster, "d", "SELECT sender_port FROM pg_stat_wal_receiver")
            return port == cluster.config.nodes[node].database_port

        eventually(lambda: streams_from("c"))
        cluster.kill("c")
        query(cluster.url, "CREATE TABLE later AS SELECT 1 AS n")
        eventually(lambda: admin(cluster, "d", "SELECT n FROM later"))
        cluster.start("c")
        cluster.switchover("b")
        query(cluster.url, "UPDATE later SET n = 2")
        eventually(lambda: streams_from("c") and admin(cluster, "d", "SELECT n = 2 FROM later"))


def test_all_applied_degrades_without_a_replica_and_recovers():
    policy = {"acks": "all", "ack_on": "applied", "on_timeout": "degrade", "timeout_s": 8.0}
    with start_cluster({"durability": policy}) as cluster:

        def is_synchronous():
            return query(cluster.url, "SHOW synchronous_standby_names").startswith("ANY 2")

        eventually(is_synchronous)
        query(cluster.url, "CREATE TABLE seen AS SELECT 1 AS n")
        assert on_all(cluster, "SELECT n FROM seen") == [1, 1, 1]
        cluster.kill(cluster.replicas[0])
        assert query(cluster.url, "UPDATE seen SET n = 2 RETURNING n") == 2
        assert not is_synchronous()
        cluster.start()
        eventually(is_synchronous)


def test_a_logical_slot_survives_a_failover_and_the_way_back():
    programs = {"bin_dir": str(servers.directory("postgresql-18") / "bin")}
    with start_cluster({"postgresql": programs}) as cluster:
        old = cluster.primary
        changes = (
            "SELECT string_agg(data, ' ') FROM pg_logical_slot_get_changes('feed', NULL, NULL)"
        )
        synced = (
            "SELECT synced AND NOT temporary FROM pg_replication_slots WHERE slot_name = 'feed'"
        )

        def is_synchronised():
            admin(cluster, cluster.primary, "SELECT pg_log_standby_snapshot()")
            admin(cluster, cluster.primary, changes)
            return all(admin(cluster, node, synced) for node in cluster.replicas)

        query(cluster.url, "CREATE TABLE fed (n int)")
        create = "pg_create_logical_replication_slot('feed', 'test_decoding', failover => true)"
        admin(cluster, old, f"SELECT {create}")
        eventually(is_synchronised)
        query(cluster.url, "INSERT INTO fed VALUES (41)")
        cluster.processes.signal_part(old, "database", signal.SIGKILL)
        eventually(lambda: cluster.primary != old)
        assert "n[integer]:41" in admin(cluster, cluster.wait_until_ready(), changes)
        eventually(is_synchronised)
        query(cluster.url, "INSERT INTO fed VALUES (42)")
        assert "n[integer]:42" in admin(cluster, cluster.switchover(old), changes)


def test_the_router_withholds_a_cancel_and_explains_a_refusal():
    with start_cluster({"router": {"hold_s": 1.0}}) as cluster, ThreadPoolExecutor() as pool:
        primary = cluster.primary
        with psycopg.connect(cluster.url, autocommit=True, sslmode="disable") as connection:
            with commits_blocked(cluster):
                commit = pool.submit(connection.execute, "CREATE TABLE waited (n int)")
                eventually(lambda: "blocked" in command(cluster, "status").stdout)
                connection.cancel_safe()
                assert not commit.done()
            assert commit.exception(60) is None
        assert command(cluster, "pause").returncode == 0
        cluster.processes.signal_part(primary, "database", signal.SIGKILL)
        with pytest.raises(psycopg.OperationalError, match="primacy: no database"):
            query(cluster.url, "SELECT 1")


def test_a_standby_with_lower_limits_is_restarted_and_says_why():
    limit = "max_locks_per_transaction"
    with start_cluster({}) as cluster:
        successor, standby = (node for node in cluster.nodes if node != cluster.primary)
        admin(cluster, successor, f"ALTER SYSTEM SET {limit} = 200")
        done = command(cluster, "restart", "--node", successor, "--databases")
        assert done.returncode == 0, done
        cluster.wait_until_ready()
        cluster.switchover(successor)

        def reasons():
            findings = json.loads(command(cluster, "status", "--json").stdout)["findings"]
            own = (each for each in findings if each["node"] == standby)
            return [each["message"] for each in own if each["code"] == "lower-limits"]

        assert limit in eventually(reasons)[0]
        cluster.wait_until_ready()
        assert on_all(cluster, f"SHOW {limit}") == ["200"] * 3
