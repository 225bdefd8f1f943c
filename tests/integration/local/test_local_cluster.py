"""The `primacy_cluster` fixture, used as an application's test would use it."""

from contextlib import closing
from urllib.parse import urlsplit

import pymysql
import pytest

import primacy
from primacy.errors import NotFound

pytestmark = pytest.mark.integration

LONG_LEASE = {"cluster": {"lease_ttl_s": 6}}


@pytest.mark.primacy_cluster(settings=LONG_LEASE)
def test_url_and_rows_survive_every_fault(primacy_cluster):
    cluster = primacy_cluster

    def execute(*statement):
        with closing(primacy.connect(cluster.url, isolation_level=None)) as db:
            return db.execute(*statement).fetchall()

    execute("CREATE TABLE faults (name TEXT PRIMARY KEY)")
    for fault in (cluster.freeze, cluster.kill, cluster.partition):
        old = fault()
        assert cluster.wait_until_ready() != old
        execute("INSERT INTO faults VALUES (?)", (fault.__name__,))
        cluster.heal(wait=False)
        cluster.start(old)
    target = cluster.replicas[0]
    assert cluster.switchover(target) == target
    assert execute("SELECT * FROM faults ORDER BY 1") == [("freeze",), ("kill",), ("partition",)]
    with pytest.raises(NotFound, match="a, b, c"):
        cluster.kill("z")


@pytest.mark.servers
@pytest.mark.primacy_cluster(engine="mariadb", settings=LONG_LEASE)
def test_single_host_url_survives_the_loss_of_the_first_node(primacy_cluster):
    url = urlsplit(primacy_cluster.url)

    def execute(statement):
        login = {"user": url.username, "password": url.password, "database": url.path[1:]}
        with pymysql.connect(host=url.hostname, port=url.port, **login) as db, db.cursor() as rows:
            rows.execute(statement)
            return rows.fetchall()

    execute("CREATE TABLE t (id INT PRIMARY KEY) SELECT 7 AS id")
    primacy_cluster.kill("a")
    assert primacy_cluster.wait_until_ready() != "a"
    assert execute("SELECT id FROM t") == ((7,),)
