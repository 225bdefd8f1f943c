"""The exceptions that the guarantees list for PostgreSQL behave as they are described."""

from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest
from tests.integration.postgresql.conftest import (
    WITHIN_S,
    admin,
    commits_blocked,
    eventually,
    query,
    superuser_url,
)

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

WAITING = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND query ~ 'INSERT.*keys'"


def on_replicas(cluster, statement):
    return {admin(cluster, node, statement) for node in cluster.replicas}


def make_table(cluster, name):
    query(cluster.url, f"CREATE TABLE {name} (id int PRIMARY KEY)")
    eventually(lambda: on_replicas(cluster, f"SELECT count(*) FROM {name}") == {0})


def test_only_a_retry_that_writes_waits_for_an_interrupted_commit(cluster):
    make_table(cluster, "keys")
    primary, insert = cluster.primary, "INSERT INTO keys VALUES (1)"
    with ThreadPoolExecutor() as pool, commits_blocked(cluster):
        first = pool.submit(query, cluster.url, insert)
        pid = eventually(lambda: admin(cluster, primary, WAITING))
        admin(cluster, primary, f"SELECT pg_terminate_backend({pid})")
        assert isinstance(first.exception(WITHIN_S), psycopg.OperationalError)

        query(cluster.url, f"{insert} ON CONFLICT DO NOTHING")
        assert on_replicas(cluster, "SELECT count(*) FROM keys") == {0}

        retry = pool.submit(query, cluster.url, f"{insert} ON CONFLICT (id) DO UPDATE SET id = 1")
        eventually(lambda: admin(cluster, primary, WAITING) not in (None, pid))
    retry.result()


def test_a_superuser_can_confirm_a_commit_that_no_replica_has(cluster):
    make_table(cluster, "own_keys")
    primary = cluster.primary
    direct = superuser_url(cluster, primary, "app")
    with ThreadPoolExecutor() as pool, commits_blocked(cluster):
        commit = pool.submit(query, direct, "INSERT INTO own_keys VALUES (1)")
        eventually(lambda: admin(cluster, primary, WAITING))
        admin(cluster, primary, "ALTER SYSTEM SET synchronous_standby_names = ''")
        admin(cluster, primary, "SELECT pg_reload_conf()")
        commit.result(WITHIN_S)
        assert on_replicas(cluster, "SELECT count(*) FROM own_keys") == {0}
