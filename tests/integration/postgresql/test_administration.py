"""What an administrator can do to a PostgreSQL cluster without stopping it or losing a write."""

import json
import subprocess
import time
from contextlib import ExitStack, closing, suppress

import psycopg
import pytest
from tests.integration.postgresql.conftest import (
    admin,
    command,
    eventually,
    findings,
    query,
    start_cluster,
    superuser_url,
    tool,
)

from primacy.engines.postgresql.programs import find_bin_dir
from primacy.operations.verify.copies import reader_for
from primacy.verification.model import Range, TableGone

pytestmark = [pytest.mark.integration, pytest.mark.servers]
soak = pytest.mark.soak


@pytest.fixture(scope="module")
def cluster():
    settings = {"max_standby_streaming_delay": "1h", "max_connections": 30}
    cluster = {"lease_ttl_s": 20.0, "failovers_before_back_off": 20}
    with start_cluster({"postgresql": {"settings": settings}, "cluster": cluster}) as running:
        query(running.url, "CREATE TABLE ledger (n serial)")
        yield running


def epoch(cluster):
    return json.loads(command(cluster, "status", "--json").stdout)["epoch"]


def in_postgres(cluster, statement):
    return query(superuser_url(cluster, cluster.primary), statement)


def write_is_replicated(cluster):
    number = eventually(lambda: query(cluster.url, "INSERT INTO ledger DEFAULT VALUES RETURNING n"))
    cluster.wait_until_ready()
    present = f"SELECT count(*) FROM ledger WHERE n = {number}"
    return all(eventually(lambda n=n: admin(cluster, n, present)) for n in cluster.nodes)


def crash_primary(cluster):
    old = cluster.wait_until_ready()
    cluster.processes.signal_part(old, "database", 9)
    eventually(lambda: cluster.primary != old)
    return old


def test_a_switchover_needs_no_crash_recovery(cluster):
    old = cluster.wait_until_ready()
    log = cluster.config.state_dir(old) / "guard" / "server.out"
    start = log.stat().st_size
    cluster.switchover()
    text = log.read_text()[start:]
    assert "database system was shut down at" in text
    assert "interrupted" not in text
    assert write_is_replicated(cluster)


def test_tables_of_a_database_that_is_dropped_during_a_comparison_are_gone(cluster):
    in_postgres(cluster, "CREATE DATABASE brief")
    with closing(reader_for(cluster.config, cluster.primary)) as reader:
        table = next(each.name for each in reader.tables() if each.name.database == "brief")
        in_postgres(cluster, "DROP DATABASE brief")
        with pytest.raises(TableGone):
            reader.digest(Range(table))


def test_locks_and_reports_do_not_hold_up_a_failover(cluster):
    old = cluster.wait_until_ready()
    with ExitStack() as stack:

        def connect(url):
            connection = psycopg.connect(url)
            stack.callback(connection.close)
            return connection

        for node in cluster.replicas:
            connect(superuser_url(cluster, node, "app")).execute("SELECT FROM ledger")
        connect(superuser_url(cluster, old)).execute("LOCK primacy.heartbeat")
        query(cluster.url, "ALTER TABLE ledger ADD note text")
        crash_primary(cluster)
        assert write_is_replicated(cluster)


def test_damaged_objects_are_restored_and_reported(cluster):
    cluster.wait_until_ready()
    before = epoch(cluster)
    for statement in (
        "DROP SCHEMA primacy CASCADE",
        "DROP ROLE primacy_node_a, primacy_node_b",
        "ALTER ROLE primacy_agent NOSUPERUSER VALID UNTIL '2000-01-01'",
        "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE datid IS NOT NULL"
        " AND pid <> pg_backend_pid()",
    ):
        in_postgres(cluster, statement)
    eventually(lambda: in_postgres(cluster, "SELECT number > 0 FROM primacy.heartbeat"))
    assert write_is_replicated(cluster)
    text = findings(cluster)
    assert all(name in text for name in ("primacy.heartbeat", "primacy_agent", "primacy_node_a"))
    assert "acknowledged without" not in text
    assert epoch(cluster) == before


def test_writers_outside_the_guarantee_are_secured_or_named(cluster):
    primary = cluster.wait_until_ready()
    admin(cluster, primary, "ALTER DATABASE app SET synchronous_commit = off")
    admin(cluster, primary, "CREATE UNLOGGED TABLE scratch AS SELECT 1")
    admin(
        cluster, primary, "CREATE SUBSCRIPTION s CONNECTION '' PUBLICATION p WITH (connect = off)"
    )
    eventually(lambda: admin(cluster, primary, "SELECT subsynccommit = 'on' FROM pg_subscription"))
    eventually(lambda: "app.public.scratch" in findings(cluster))
    remedy = "ALTER DATABASE app RESET synchronous_commit"
    assert remedy in findings(cluster)
    admin(cluster, primary, remedy)
    admin(cluster, primary, "DROP TABLE scratch; ALTER SUBSCRIPTION s SET (slot_name = NONE)")
    admin(cluster, primary, "DROP SUBSCRIPTION s")
    eventually(lambda: remedy not in findings(cluster))


@soak
def test_a_slot_on_a_former_primary_is_reported(cluster):
    old = cluster.wait_until_ready()
    admin(cluster, old, "SELECT pg_create_logical_replication_slot('forgotten', 'pgoutput')")
    cluster.switchover(force=True)
    remedy = "SELECT pg_drop_replication_slot('forgotten')"
    eventually(lambda: remedy in findings(cluster))
    admin(cluster, old, remedy)
    eventually(lambda: remedy not in findings(cluster))


@soak
def test_a_dump_of_the_database_postgres_restores_without_an_error(cluster, tmp_path):
    url, before = superuser_url(cluster, cluster.wait_until_ready()), epoch(cluster)
    tool("pg_dump", "-Fc", "-f", tmp_path / "dump", url)
    for options in (["--single-transaction"], ["--exit-on-error"]):
        tool("pg_restore", "--clean", *options, "-d", url, tmp_path / "dump")
    other = superuser_url(cluster, cluster.primary, "app")
    tool("pg_restore", "--clean", "--create", "--exit-on-error", "-d", other, tmp_path / "dump")
    assert write_is_replicated(cluster)
    assert epoch(cluster) == before


@soak
def test_a_dump_of_the_whole_cluster_loads_back(cluster):
    url, before = superuser_url(cluster, cluster.wait_until_ready()), epoch(cluster)
    in_postgres(cluster, "CREATE TABLE once AS SELECT 1")
    dump = tool("pg_dumpall", "--clean", "-d", url)
    load = subprocess.run(
        [find_bin_dir() / "psql", "-Xq", url],
        input=dump,
        text=True,
        capture_output=True,
        check=True,
    )
    errors = [line for line in load.stderr.splitlines() if "ERROR" in line]
    assert [line for line in errors if "current user" not in line and "role" not in line] == []
    assert in_postgres(cluster, "SELECT count(*) FROM once") == 1
    assert write_is_replicated(cluster)
    assert "acknowledged without" not in findings(cluster)
    assert epoch(cluster) == before


@soak
def test_agents_and_replicas_reconnect_while_all_connections_are_taken(cluster):
    primary, before = cluster.wait_until_ready(), epoch(cluster)
    url, held = superuser_url(cluster, primary, "app"), []
    end_agents = (
        "SELECT count(pg_terminate_backend(pid, 1000)) FROM pg_stat_activity"
        " WHERE application_name = 'primacy-agent' AND backend_type = 'client backend'"
    )
    try:
        for _ in range(5):
            with suppress(psycopg.OperationalError):
                while True:
                    held.append(psycopg.connect(url, autocommit=True))
            held[0].execute(end_agents)
        replica = cluster.replicas[0]
        senders = f"SELECT pid FROM pg_stat_replication WHERE application_name ^@ '{replica}:ack'"
        first = held[0].execute(senders).fetchone()
        cluster.processes.signal_part(replica, "database", 9)
        eventually(lambda: held[0].execute(senders).fetchone() not in (None, first))
        assert held[0].execute("INSERT INTO ledger DEFAULT VALUES").rowcount == 1
    finally:
        for connection in held:
            connection.close()
    assert epoch(cluster) == before


@soak
@pytest.mark.parametrize(
    "setting",
    [
        "session_preload_libraries = 'absent'",
        "role = app",
        "default_transaction_read_only = on",
        "statement_timeout = 1",
        "transform_null_equals = on",
        "array_nulls = off",
        "track_activities = off",
    ],
)
def test_defaults_of_the_database_postgres_do_not_reach_the_agent(cluster, setting):
    admin(cluster, cluster.wait_until_ready(), f"ALTER DATABASE postgres SET {setting}")
    crash_primary(cluster)
    assert write_is_replicated(cluster)
    cluster.switchover()
    admin(cluster, cluster.primary, "ALTER DATABASE postgres RESET ALL")


@soak
@pytest.mark.parametrize("catalog", ["pg_authid", "pg_class", "pg_database", "pg_proc"])
def test_a_locked_catalog_does_not_stop_the_cluster(cluster, catalog):
    old = cluster.wait_until_ready()
    connection, before = psycopg.connect(superuser_url(cluster, old)), epoch(cluster)
    try:
        connection.execute(f"LOCK {catalog}")
        time.sleep(5)  # The agents meet the lock.
        assert epoch(cluster) == before
        cluster.kill(old)
        eventually(lambda: cluster.primary != old)
        cluster.start(old)
        assert write_is_replicated(cluster)
    finally:
        connection.close()


@soak
def test_a_setting_of_alter_system_that_prevents_a_start_is_set_aside(cluster):
    node = cluster.replicas[0]
    admin(cluster, node, "ALTER SYSTEM SET shared_preload_libraries = 'absent'")
    cluster.stop(node)
    cluster.start(node)
    assert "shared_preload_libraries" in findings(cluster)
    assert not (cluster.config.state_dir(node) / "data.old").exists()


@soak
def test_settings_of_alter_system_that_stop_clients_are_undone_or_named(cluster):
    primary = cluster.wait_until_ready()
    admin(cluster, primary, "ALTER SYSTEM SET default_transaction_read_only = on")
    admin(cluster, primary, "ALTER SYSTEM SET session_preload_libraries = 'absent'")
    admin(cluster, primary, "SELECT pg_reload_conf()")
    eventually(lambda: "prevented logins" in findings(cluster))
    remedy = "ALTER SYSTEM RESET default_transaction_read_only"
    eventually(lambda: remedy in findings(cluster))
    assert command(cluster, "status").returncode == 1
    admin(cluster, primary, remedy)
    admin(cluster, primary, "SELECT pg_reload_conf()")
    admin(cluster, primary, "ALTER ROLE ALL SET session_preload_libraries = 'absent'")
    remedy = "ALTER ROLE ALL RESET session_preload_libraries"
    eventually(lambda: remedy in findings(cluster))
    query(superuser_url(cluster, primary), remedy, options="-c session_preload_libraries=")
    assert write_is_replicated(cluster)


@soak
def test_a_replica_that_was_promoted_by_hand_rejoins(cluster):
    node = cluster.replicas[0]
    with suppress(Exception):  # The agent ends the server as soon as it notices.
        admin(cluster, node, "SELECT pg_promote()")
    assert write_is_replicated(cluster)
    cluster.switchover(node)
    assert write_is_replicated(cluster)


@soak
def test_a_server_that_refuses_every_superuser_is_repaired(cluster):
    url = superuser_url(cluster, cluster.wait_until_ready(), "app")
    with suppress(psycopg.OperationalError):
        query(url, "UPDATE pg_authid SET rolsuper = false, rolcanlogin = false WHERE rolsuper")
    eventually(lambda: "single-user mode" in findings(cluster))
    primary = cluster.wait_until_ready()
    url = superuser_url(cluster, primary).replace("user=postgres", "user=primacy_agent")
    query(url, "ALTER ROLE postgres LOGIN SUPERUSER")
    assert write_is_replicated(cluster)


@soak
def test_a_single_node_keeps_unlogged_tables_and_writes_csv_logs():
    settings = {"logging_collector": True, "log_destination": "csvlog,jsonlog"}
    lease = {"lease_ttl_s": 6.0, "failovers_before_back_off": 20}  # Each start waits for it to end.
    sections = {"postgresql": {"settings": settings}, "cluster": lease}
    with start_cluster({**sections, "router": {"interrupted_commits": "allow"}}, nodes=1) as single:
        query(single.url, "CREATE UNLOGGED TABLE cache (n serial PRIMARY KEY)")
        for expected in (1000, 2000):
            query(single.url, "INSERT INTO cache SELECT FROM generate_series(1, 1000)")
            single.start(single.stop())
            assert query(single.url, "SELECT count(*) FROM cache WHERE n > 0") == expected
        single.start(single.kill())
        assert query(single.url, "SELECT count(*) FROM cache") == 0
        logs = single.config.state_dir(single.primary) / "log"
        assert {path.suffix for path in logs.iterdir()} >= {".csv", ".json"}
