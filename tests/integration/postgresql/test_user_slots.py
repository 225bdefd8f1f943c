"""Users' replication slots through changes of primary."""

import signal

import psycopg
import pytest
from tests import servers
from tests.integration.postgresql.conftest import (
    admin,
    command,
    eventually,
    findings,
    query,
    start_cluster,
    superuser_url,
)

from primacy.errors import Conflict

pytestmark = [pytest.mark.integration, pytest.mark.servers]

CHANGES = "SELECT string_agg(data, ' ') FROM pg_logical_slot_get_changes('feed', NULL, NULL)"
CREATE = "SELECT pg_create_logical_replication_slot('feed', 'test_decoding')"


def version_18():
    """Only the consumer can ask for a failover slot."""
    bin_dir = str(servers.directory("postgresql-18") / "bin")
    return start_cluster({"postgresql": {"bin_dir": bin_dir, "failover_slots": "requested"}})


def turn_on_failover(cluster):
    url = superuser_url(cluster, cluster.primary, "app")
    with psycopg.connect(url, replication="database", autocommit=True) as connection:
        connection.execute("ALTER_REPLICATION_SLOT feed (FAILOVER true)")


def consume_until_protected(cluster):
    def is_protected():
        admin(cluster, cluster.primary, "SELECT pg_log_standby_snapshot()")
        admin(cluster, cluster.primary, CHANGES)
        return "not protected" not in findings(cluster)

    eventually(is_protected)


def test_a_slot_is_stranded_only_by_force_and_switching_back_recovers_it(cluster):
    old = cluster.primary
    query(cluster.url, "CREATE TABLE fed (n int)")
    admin(cluster, old, CREATE)
    with pytest.raises(Conflict, match="no ready copy of logical slot feed"):
        cluster.switchover()
    check = command(cluster, "switchover", "--check").stdout
    assert "logical slot feed" in check
    assert "A switchover is refused" in check
    assert "left behind: logical slot feed" in command(cluster, "switchover", "--force").stdout
    query(cluster.url, "INSERT INTO fed VALUES (41)")
    eventually(lambda: f"`primacy switchover --to {old}`" in findings(cluster))
    assert "n[integer]:41" in admin(cluster, cluster.switchover(old), CHANGES)
    admin(cluster, old, "SELECT pg_drop_replication_slot('feed')")
    eventually(lambda: "feed" not in findings(cluster))


def test_a_value_from_alter_system_is_named_until_every_node_has_it(cluster):
    def is_named():
        return "ALTER SYSTEM SET work_mem" in command(cluster, "switchover", "--check").stdout

    admin(cluster, cluster.primary, "ALTER SYSTEM SET work_mem = '5MB'")
    eventually(is_named)
    for node in cluster.replicas:
        admin(cluster, node, "ALTER SYSTEM SET work_mem = '5MB'")
    eventually(lambda: not is_named())


@pytest.mark.soak
def test_the_remedies_protect_a_slot_that_was_stranded_and_created_again(tmp_path):
    with version_18() as cluster:
        first = cluster.primary
        admin(cluster, first, CREATE)
        query(cluster.url, "CREATE TABLE fed AS SELECT 41 AS n")
        second = cluster.switchover(force=True)
        admin(cluster, second, CREATE)
        eventually(lambda: "consumers may have missed changes" in findings(cluster))
        eventually(lambda: 'failover_slots is "requested"' in findings(cluster))
        changed = tmp_path / "primacy.toml"
        changed.write_text(cluster.config_path.read_text().replace('"requested"', '"all"'))
        applied = command(cluster, "config", "apply", changed)
        assert applied.returncode == 0, applied
        eventually(lambda: f"{first}: no slot can be synchronised to it" in findings(cluster))
        assert "n[integer]:41" in admin(cluster, first, CHANGES)
        admin(cluster, first, "SELECT pg_drop_replication_slot('feed')")
        consume_until_protected(cluster)
        assert "logical slots, protected: feed" in command(cluster, "status").stdout


@pytest.mark.soak
def test_switching_back_does_not_destroy_the_slot_of_a_paused_consumer():
    with version_18() as cluster:
        first = cluster.primary
        query(cluster.url, "CREATE TABLE fed (n int)")
        admin(cluster, first, CREATE)
        eventually(lambda: "logical slot feed" in findings(cluster))
        turn_on_failover(cluster)
        consume_until_protected(cluster)
        query(cluster.url, "INSERT INTO fed VALUES (41)")
        second = cluster.switchover()
        command(cluster, "reinit", first, "--yes")  # A new copy has to wait for the consumer.
        with pytest.raises(Conflict, match=f"{first} has no ready copy of failover slot feed"):
            cluster.switchover(first)
        assert f"change of primary to {first}: failover slot feed" in findings(cluster)
        eventually(lambda: f"{second}: unused replication slots" in findings(cluster))
        third = cluster.switchover()
        assert third != first
        assert "n[integer]:41" in admin(cluster, third, CHANGES)
        consume_until_protected(cluster)
        query(cluster.url, "INSERT INTO fed VALUES (42)")
        assert "n[integer]:42" in admin(cluster, cluster.switchover(first), CHANGES)


@pytest.mark.soak
def test_status_says_that_a_forced_switchover_has_destroyed_a_slot_that_had_moved_before():
    with version_18() as cluster:
        first = cluster.primary
        admin(cluster, first, CREATE)
        turn_on_failover(cluster)
        consume_until_protected(cluster)
        query(cluster.url, "CREATE TABLE fed AS SELECT 41 AS n")
        second = cluster.switchover()
        command(cluster, "reinit", first, "--yes")  # A new copy has to wait for the consumer.
        eventually(lambda: f"change of primary to {first}: failover slot feed" in findings(cluster))
        cluster.switchover(first, force=True)
        eventually(lambda: "The slot is gone" in findings(cluster))
        assert f"--to {second}" not in findings(cluster)
        admin(cluster, first, CREATE)
        eventually(lambda: "consumers may have missed changes" in findings(cluster))


@pytest.mark.soak
def test_a_former_primary_keeps_the_last_copy_and_a_failover_reports_its_loss():
    with version_18() as cluster:
        first = cluster.primary
        admin(cluster, first, CREATE)
        query(cluster.url, "CREATE TABLE fed AS SELECT 41 AS n")  # No copy can become ready now.
        turn_on_failover(cluster)
        cluster.switchover(force=True)
        eventually(lambda: f"`primacy switchover --to {first}`" in findings(cluster))
        assert "last copy of failover slot feed" in command(cluster, "reinit", first).stderr
        cluster.switchover(first)
        assert "n[integer]:41" in admin(cluster, first, CHANGES.replace("_get_", "_peek_"))
        assert "left behind" not in findings(cluster)

        drill = command(cluster, "drill", "--fault", "crash", "--yes")
        assert "last copy of failover slot feed" in drill.stderr
        cluster.processes.signal_part(first, "database", signal.SIGKILL)
        eventually(lambda: "left behind: failover slot feed" in findings(cluster))
        assert command(cluster, "history", "--json").stdout.count("failover slot feed") == 2


@pytest.mark.soak
def test_a_slot_that_has_lost_its_wal_fails_the_status_until_it_is_dropped():
    with start_cluster(
        {"postgresql": {"settings": {"max_slot_wal_keep_size": "2MB", "wal_keep_size": 0}}},
        nodes=1,
    ) as cluster:
        node = cluster.primary
        admin(cluster, node, CREATE)
        for _ in range(5):
            admin(cluster, node, "SELECT pg_switch_wal()")
            admin(cluster, node, "CHECKPOINT")
        eventually(lambda: "cannot resume: feed" in findings(cluster))
        assert command(cluster, "status").returncode != 0
        admin(cluster, node, "SELECT pg_drop_replication_slot('feed')")
        eventually(lambda: command(cluster, "status").returncode == 0)
