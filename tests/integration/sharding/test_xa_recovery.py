"""A MariaDB or MySQL primary crashes after it has logged an XA statement, but before it is done."""

import os
import re
import signal
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from functools import partial
from pathlib import Path

import pymysql
import pytest
from tests import servers
from tests.integration.sharding.preparing import READ, prepare, resolve
from tests.polling import until

import primacy
from primacy.engines.mariadb.accounts import agent_user
from primacy.sharding.sessions import open_session

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]


@pytest.fixture(scope="module", params=["mariadb", "mysql"])
def cluster(request):
    settings = {"cluster": {"lease_ttl_s": 8}}
    if request.param == "mysql":
        settings["mysql"] = {"server": servers.program("mysql", "mysqld")}
    with primacy.local_cluster(engine=request.param, settings=settings, partitions=False) as made:
        with open_session(made.url) as session:
            session.install()
            session.execute("CREATE TABLE t (id int PRIMARY KEY, n int)")
        made.timeout_s = 60
        yield made


def on_node(cluster, node, sql):
    socket = str(cluster.config.state_dir(node) / "run" / "db.sock")
    with (
        suppress(pymysql.OperationalError),
        pymysql.connect(unix_socket=socket, user=agent_user(), database="app") as connection,
        connection.cursor() as cursor,
    ):
        cursor.execute(sql)
        return list(cursor)
    return None


def assert_all_nodes_have(cluster, rows):
    for node in cluster.nodes:
        until(lambda node=node: on_node(cluster, node, READ) == rows, within_s=30)
        assert on_node(cluster, node, "XA RECOVER") == []


@pytest.mark.parametrize("step", ["prepare", "commit"])
def test_all_nodes_agree_after_the_crash(cluster, step):
    old, replicas = cluster.primary, cluster.replicas
    url = re.sub("@[^/]*", f"@{cluster.config.node(old).rw}", cluster.url)
    with open_session(url, timeout_s=5) as session, ThreadPoolExecutor() as pool:
        session.execute("REPLACE INTO t VALUES (1, 0)")
        work = partial(prepare, session)
        if step == "commit":
            work = partial(session.resolve, work(), commit=True)
        stopped = [on_node(cluster, each, "SELECT @@pid_file")[0][0] for each in replicas]
        stopped = [int(Path(each).read_text()) for each in stopped]
        for pid in stopped:
            os.kill(pid, signal.SIGSTOP)
        waiting = pool.submit(work)
        is_acknowledged = wait([waiting], timeout=0.5).done
        cluster.kill(old)
        for pid in stopped:
            os.kill(pid, signal.SIGCONT)
    assert not is_acknowledged
    assert cluster.primary != old
    cluster.start()
    with open_session(cluster.url, timeout_s=90) as session:
        prepared = session.prepared()
        cluster.switchover(old)
        assert session.prepared() == prepared
        for each in prepared:
            resolve(session, each, commit=True)
    assert_all_nodes_have(cluster, [(int(step == "commit" or bool(prepared)),)])


def test_clone_carries_a_prepared_transaction(cluster):
    with open_session(cluster.url, timeout_s=90) as session:
        session.execute("REPLACE INTO t VALUES (1, 0)")
        branch = prepare(session)
        session.close()
        cluster.resize(4)
        resolve(session, branch, commit=True)
    assert_all_nodes_have(cluster, [(1,)])
