"""Whole MariaDB and MySQL clusters with TLS, used as an application would use them."""

import subprocess
import sys
from urllib.parse import parse_qsl, urlsplit

import pymysql
import pytest
from tests import servers

from primacy.engines.mariadb.accounts import login
from primacy.local.cluster import local_cluster

pytestmark = [pytest.mark.integration, pytest.mark.servers]


def secure_cluster(engine):
    server = servers.program(engine, f"{engine}d")
    settings = {"cluster": {"lease_ttl_s": 10.0}, engine: {"server": server, "user": "nobody"}}
    return local_cluster(
        engine=engine, tls=True, settings=settings, partitions=False, timeout_s=240
    )


def query(cluster, statement, **changes):
    url = urlsplit(cluster.url)
    options = {"user": url.username, "password": url.password, **dict(parse_qsl(url.query))}
    options |= {"ssl_verify_cert": True, "ssl_verify_identity": True, "autocommit": True}
    with pymysql.connect(host=url.hostname, port=url.port, **options | changes) as connection:
        cursor = connection.cursor()
        cursor.execute(statement)
        return cursor.fetchall()


@pytest.mark.parametrize("engine", ["mariadb", "mysql"])
def test_failover_with_tls_required(engine):
    with secure_cluster(engine) as cluster:
        query(cluster, "CREATE TABLE app.t AS SELECT 7 AS id")
        with pytest.raises(pymysql.OperationalError, match=r"1045|3159"):
            query(cluster, "SELECT 1", ssl_disabled=True)
        replica = login(cluster.config.secret(), f"primacy_repl_{cluster.replicas[0]}")
        with pytest.raises(pymysql.OperationalError, match="1045"):  # It has no certificate.
            query(cluster, "SELECT 1", user=replica.user, password=replica.password)
        assert cluster.kill() != cluster.wait_until_ready()
        query(cluster, "INSERT INTO app.t VALUES (8)")
        assert query(cluster, "SELECT id FROM app.t") == ((7,), (8,))


@pytest.mark.soak
@pytest.mark.parametrize("engine", ["mariadb", "mysql"])
def test_nodes_and_certificates_change_while_running(engine):
    with secure_cluster(engine) as cluster:
        query(cluster, "CREATE TABLE app.t AS SELECT 7 AS id")
        before = set(cluster.nodes)
        cluster.resize(4)
        rotate = [sys.executable, "-m", "primacy.cli.main", "certs", "rotate", "--ca"]
        subprocess.run(rotate, cwd=cluster.config.directory, check=True, timeout=240)
        cluster.switchover(*set(cluster.nodes) - before)
        assert query(cluster, "SELECT @@server_id DIV 10000000") == ((10,),)
        query(cluster, "INSERT INTO app.t VALUES (8)")
        cluster.resize(3)
        cluster.switchover()
        assert query(cluster, "SELECT id FROM app.t") == ((7,), (8,))
