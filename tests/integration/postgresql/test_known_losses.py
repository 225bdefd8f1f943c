"""The exceptions that the guarantees list for PostgreSQL behave as they are described."""

import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from tests.integration.postgresql.conftest import (
    WITHIN_S,
    admin,
    command,
    commits_blocked,
    eventually,
    held_replies,
    query,
    start_cluster,
    superuser_url,
)

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

WAITING = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND query ~ 'INSERT.*keys'"


@pytest.fixture(scope="module")
def cluster():
    with start_cluster({"router": {"hold_s": 60.0, "interrupted_commits": "allow"}}) as running:
        yield running


def on_replicas(cluster, statement):
    return {admin(cluster, node, statement) for node in cluster.replicas}


def make_table(cluster, name):
    query(cluster.url, f"CREATE TABLE {name} (id int PRIMARY KEY)")
    eventually(lambda: on_replicas(cluster, f"SELECT count(*) FROM {name}") == {0})


@contextmanager
def retry_of_a_terminated_commit(cluster, key):
    """Yield the future of a retry that writes nothing, while no replica has its row."""
    primary, insert = cluster.primary, f"INSERT INTO keys VALUES ({key}) ON CONFLICT DO NOTHING"
    with ThreadPoolExecutor() as pool, commits_blocked(cluster):
        pool.submit(query, superuser_url(cluster, primary, "app"), insert)
        pid = eventually(lambda: admin(cluster, primary, WAITING))
        admin(cluster, primary, f"SELECT pg_terminate_backend({pid})")
        yield pool.submit(query, cluster.url, insert)
        assert on_replicas(cluster, f"SELECT count(*) FROM keys WHERE id = {key}") == {0}


@pytest.mark.release
def test_a_retry_is_confirmed_too_early_until_the_doctors_advice_is_followed(cluster, tmp_path):
    make_table(cluster, "keys")
    with retry_of_a_terminated_commit(cluster, 1) as retry:
        assert retry.exception(WITHIN_S) is None

    assert "router.interrupted_commits" in command(cluster, "doctor").stdout
    changed = tmp_path / "changed.toml"
    changed.write_text(cluster.config_path.read_text().replace('"allow"', '"wait"'))
    cluster.wait_until_ready()
    assert "in force" in command(cluster, "config", "apply", changed).stdout
    for node in cluster.config.nodes.values():
        assert query(cluster.url, "SELECT 1", host=node.host, port=node.rw_port) == 1

    cluster.wait_until_ready()
    with retry_of_a_terminated_commit(cluster, 2) as retry:
        eventually(lambda: held_replies(cluster) or retry.done())
        assert not retry.done()
    assert retry.exception() is None


@pytest.mark.release
def test_a_superuser_can_confirm_a_commit_that_no_replica_has(cluster):
    make_table(cluster, "own_keys")
    primary = cluster.primary
    direct = superuser_url(cluster, primary, "app")
    with ThreadPoolExecutor() as pool, commits_blocked(cluster):
        commit = pool.submit(query, direct, "INSERT INTO own_keys VALUES (1)")
        eventually(lambda: admin(cluster, primary, WAITING))
        # The agent undoes the setting within a second, which can be before the reload.
        cluster.processes.signal_part(primary, "agent", signal.SIGSTOP)
        try:
            admin(cluster, primary, "ALTER SYSTEM SET synchronous_standby_names = ''")
            admin(cluster, primary, "SELECT pg_reload_conf()")
            commit.result(WITHIN_S)
        finally:
            cluster.processes.signal_part(primary, "agent", signal.SIGCONT)
        assert on_replicas(cluster, "SELECT count(*) FROM own_keys") == {0}
