"""A restart right after a statement of several relay log files leaves three equal copies."""

import getpass
import json
import subprocess
import sys

import pymysql
import pytest
from tests.integration.sessions.mysql_support import mysql_cluster, opened, rows
from tests.polling import until

pytestmark = pytest.mark.soak

SUMMARY = "SELECT COUNT(*), SUM(LENGTH(body)), SUM(CRC32(CONCAT(id, body))) FROM app.bulk"
INSERT = (
    "INSERT INTO bulk"
    " WITH RECURSIVE s (n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM s WHERE n < 499)"
    " SELECT a.n * 500 + b.n, REPEAT(SHA2(a.n * 500 + b.n, 256), 13) FROM s a, s b"
)
RESTARTS = {"down_and_up": [["down"], ["up"]], "rolling": [["restart", "--rolling", "--databases"]]}


def summary_on(cluster, node):
    socket = str(cluster.config.state_dir(node) / "run/db.sock")
    with pymysql.connect(unix_socket=socket, user=getpass.getuser(), ssl_disabled=True) as own:
        return rows(own, SUMMARY)


def incarnations(cluster):
    marks = (cluster.config.state_dir(node) / "data/primacy.json" for node in cluster.nodes)
    return [json.loads(each.read_text())["incarnation"] for each in marks]


@pytest.mark.parametrize("restart", RESTARTS)
@pytest.mark.parametrize("server", ["mariadb", "mariadb-newest", "mysql"])
def test_every_node_has_an_insert_of_200_mb_without_a_new_copy(server, restart):
    with mysql_cluster(server) as cluster:
        before = incarnations(cluster)
        with opened(cluster, cluster.url, read_timeout=900) as client:
            rows(client, "CREATE TABLE bulk (id int PRIMARY KEY, body text)")
            rows(client, INSERT)
        for words in RESTARTS[restart]:
            argv = [sys.executable, "-m", "primacy.cli.main", *words]
            subprocess.run([*argv, "--dir", cluster.config_path.parent], check=True)
        expected = summary_on(cluster, cluster.primary)
        assert expected[0][:2] == (250_000, 208_000_000)
        for node in cluster.nodes:
            until(lambda node=node: summary_on(cluster, node) == expected, node, within_s=300)
        assert incarnations(cluster) == before
