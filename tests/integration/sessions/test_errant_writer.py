"""A privileged client that keeps writing on a replica has every confirmed row saved for it."""

import json
import re
import threading
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path

import pymysql
import pytest
from tests.integration.sessions.mysql_support import (
    answer_on_all_nodes,
    as_root,
    mysql_cluster,
    opened,
    rows,
)
from tests.integration.sessions.support import succeed
from tests.polling import until

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak, pytest.mark.release]


@contextmanager
def writing(cluster, node):
    """Insert through the node's own port, reconnecting at once, and yield the confirmed keys."""
    confirmed, keys, stop = set(), count(), threading.Event()
    port = cluster.config.nodes[node].database_address.port
    login = {"user": "admin", "password": "admin", "port": port}

    def write():
        while not stop.wait(0.002):
            with suppress(pymysql.OperationalError), opened(cluster, cluster.url, **login) as it:
                while not stop.wait(0.005):
                    rows(it, "INSERT INTO app.t VALUES (%s)", f"key-{(key := next(keys))}")
                    confirmed.add(key)

    (writer := threading.Thread(target=write)).start()
    try:
        yield confirmed
    finally:
        stop.set()
        writer.join()


def listed(cluster):
    return json.loads(succeed(cluster, "diverged", "list", "--json"))["diverged"]


@pytest.mark.parametrize("engine", ["mariadb", "mysql"])
def test_writes_during_the_repair_of_a_replica_are_saved_too(engine):
    with mysql_cluster(engine) as cluster:
        replica = cluster.replicas[0]
        log = cluster.config.state_dir(replica) / "agent.log"
        as_root(
            cluster,
            "CREATE DATABASE hazards",
            "CREATE TABLE app.t (name varchar(20) PRIMARY KEY)",
            "CREATE USER admin IDENTIFIED BY 'admin'",
            "GRANT ALL ON *.* TO admin",
        )
        assert not answer_on_all_nodes(cluster, "SELECT * FROM app.t")
        before = log.read_text().count("database-cloned")
        with writing(cluster, replica) as confirmed:
            until(lambda: log.read_text().count("database-cloned") >= before + 2, within_s=240)
        cluster.wait_until_ready()
        until(lambda: all(each["ended"] for each in listed(cluster)), "the node is repaired")
        files = (Path(each["path"]).with_name("readable.sql") for each in listed(cluster))
        saved = {int(key) for file in files for key in re.findall(r"'key-(\d+)'", file.read_text())}
        assert len(confirmed) > 100
        assert confirmed - saved == set()
        assert not answer_on_all_nodes(cluster, "SELECT * FROM app.t")
        assert "action-failed action=Start" not in log.read_text()
