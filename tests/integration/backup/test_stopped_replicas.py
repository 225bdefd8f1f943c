"""When one statement stops all replicas, writes wait for a copy, and a new base backup follows."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from itertools import count, pairwise
from threading import Event

import pymysql
import pytest
from tests.integration.backup import clusters
from tests.integration.backup.clusters import run, sql, start
from tests.integration.backup.server_clusters import admin, execute
from tests.integration.backup.sqlite_clusters import state
from tests.polling import until

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

engine = clusters.engine

LEASE_S = 60.0
"""Longer than a copy and two starts of a server take on a slow machine."""


def write_until(stop, cluster, acknowledged):
    for number in count():
        with suppress(pymysql.OperationalError):
            sql(cluster, f"INSERT INTO orders VALUES ({number})")
            acknowledged[number] = time.monotonic()
        if stop.wait(0.2):
            return


def orders_on(cluster, node):
    socket = cluster.config.state_dir(node) / "run/db.sock"
    with closing(pymysql.connect(unix_socket=str(socket), database="app")) as connection:
        return set(execute(connection, ["SELECT id FROM orders"]))


@pytest.mark.parametrize("engine", ["mariadb", "mysql"], indirect=True)
def test_writes_wait_for_one_copy_and_a_new_backup_follows(tmp_path, engine):
    acknowledged, stop = {}, Event()
    settings = {"cluster": {"lease_ttl_s": LEASE_S}}
    with start(tmp_path, engine, more=settings) as cluster, ThreadPoolExecutor() as pool:
        sql(cluster, "CREATE TABLE orders (id int PRIMARY KEY)")
        writer = pool.submit(write_until, stop, cluster, acknowledged)
        try:
            until(lambda: acknowledged)
            admin(cluster, "SET sql_log_bin = 0", "CREATE TABLE t (n int PRIMARY KEY)")
            admin(cluster, "ALTER TABLE t ADD m int")
            until(lambda: state(cluster).backups == 2, within_s=4 * LEASE_S)
            before = len(acknowledged)
            until(lambda: len(acknowledged) > before)
        finally:
            stop.set()
        writer.result()
        pause_s = max(later - earlier for earlier, later in pairwise(acknowledged.values()))
        assert pause_s < LEASE_S
        primary = cluster.wait_until_ready()
        expected = orders_on(cluster, primary)
        assert expected >= acknowledged.keys()
        until(lambda: all(orders_on(cluster, each) == expected for each in cluster.replicas))
        cluster.wait_until_archived()
        listed = run(cluster, "backup", "list")
        assert (len(listed["ranges"]), listed["problems"]) == (2, [])
