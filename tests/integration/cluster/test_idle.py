"""An idle cluster checks its servers less often, and protects them as promptly as a busy one."""

import os
import statistics
import time
from contextlib import ExitStack, contextmanager
from itertools import pairwise

import pytest
from tests import servers
from tests.integration.sessions.mysql_support import root_of, rows

import primacy
from primacy.cluster.idleness import IDLE_AFTER_S
from primacy.local.engines.postgresql import superuser

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak, pytest.mark.release]

COUNTED_S = 10
CHECKS_MAX = 3 * COUNTED_S
"""A busy agent checks its server five times a second."""
CHECK_S = 0.05
"""The time that a check needs for its remaining queries."""


@contextmanager
def idle_cluster(engine, monkeypatch):
    monkeypatch.setenv("PATH", str(servers.directory(engine) / "bin"), prepend=os.pathsep)
    with primacy.local_cluster(engine=engine, partitions=False, timeout_s=180) as cluster:
        time.sleep(IDLE_AFTER_S + 5)
        yield cluster


def check_count(connection):
    statement = "SHOW GLOBAL STATUS WHERE Variable_name RLIKE '^Com_show_(slave|replica)_status'"
    return int(rows(connection, statement)[0][1])


def checks_in_each_second(*connections):
    """Return a list of `COUNTED_S` counts for each server."""
    totals = [list(map(check_count, connections))]
    for _ in range(COUNTED_S):
        time.sleep(1)
        totals.append(list(map(check_count, connections)))
    return [[b - a for a, b in pairwise(each)] for each in zip(*totals, strict=True)]


def seconds_until_reset(connection, variable, wrong_value):
    """The change is made just after a check, so the next regular one is as far off as it can be."""
    [(right_value,)] = rows(connection, f"SELECT @@global.{variable}")
    checks = check_count(connection)
    while check_count(connection) == checks:
        time.sleep(0.01)
    time.sleep(CHECK_S)
    rows(connection, f"SET GLOBAL {variable} = {wrong_value}")
    began_s = time.monotonic()
    while rows(connection, f"SELECT @@global.{variable}") != ((right_value,),):
        assert time.monotonic() - began_s < 10, f"{variable} was not reset"
        time.sleep(0.01)
    return time.monotonic() - began_s


@pytest.mark.parametrize(("engine", "source"), [("mariadb", "master"), ("mysql", "source")])
def test_changed_variables_are_reset_promptly_despite_fewer_checks(engine, source, monkeypatch):
    with idle_cluster(engine, monkeypatch) as cluster, ExitStack() as stack:
        primary, replica = (
            stack.enter_context(root_of(cluster, node))
            for node in (cluster.primary, cluster.replicas[0])
        )
        # The median ignores an occasional burst of checks, which lasts about three seconds.
        for counts in checks_in_each_second(primary, replica):
            assert 1 <= statistics.median(counts) <= 4, counts

        changes = [
            (replica, "sync_binlog", 0),
            (replica, "innodb_flush_log_at_trx_commit", 2),
            (primary, f"rpl_semi_sync_{source}_timeout", 1000),
        ]
        delays_s = []
        for number in range(5):
            delays_s += [seconds_until_reset(*changes[number % 2])]
            delays_s += [seconds_until_reset(*changes[2])]
            time.sleep(IDLE_AFTER_S + 1.3)
        # A busy machine can delay any one reset. With regular checks alone, every reset takes at
        # least 0.39 s on the primary, and 0.9 s on a replica.
        for delays_of_node_s in (delays_s[0::2], delays_s[1::2]):
            assert min(delays_of_node_s) < 0.35, delays_s
        assert seconds_until_reset(primary, f"rpl_semi_sync_{source}_enabled", 0) < 1


def test_postgresql_is_checked_less_often(monkeypatch):
    latest_check = """SELECT max(query_start) FROM pg_stat_activity
        WHERE query LIKE '%primacy.role%' AND pid <> pg_backend_pid()"""
    with idle_cluster("postgresql", monkeypatch) as cluster, ExitStack() as stack:
        checks = {
            stack.enter_context(superuser(cluster.config, node, "app")): set()
            for node in cluster.nodes
        }
        until_s = time.monotonic() + COUNTED_S
        while time.monotonic() < until_s:
            for connection, seen in checks.items():
                seen.add(connection.execute(latest_check).fetchone())
            time.sleep(0.02)
        counts = [len(seen) for seen in checks.values()]
        # The agent's upkeep sends the same query once a second.
        assert all(COUNTED_S <= count <= CHECKS_MAX + COUNTED_S for count in counts), counts
