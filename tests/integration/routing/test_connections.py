"""A server's connections are visible and do not run out unannounced. Two nodes stay readable."""

import itertools
import json
import re
import socket
import ssl
import urllib.request
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, closing, suppress
from urllib.parse import urlsplit

import psycopg
import pymysql
import pytest
from tests import servers
from tests.integration.postgresql.conftest import command
from tests.polling import until

import primacy

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

LIMIT = 60
ENGINES = ["postgresql", "postgresql-tcp", "mariadb", "mysql"]
KEYS = itertools.count()
ERRORS = (psycopg.Error, pymysql.MySQLError)


@pytest.fixture(scope="module", params=ENGINES)
def running(request):
    engine, _, mode = request.param.partition("-")
    own = {"server": servers.program(engine, "mysqld")} if engine == "mysql" else {}
    servers.directory(engine)
    settings = {
        "cluster": {"lease_ttl_s": 8.0},
        "router": {"hold_s": 3.0, "mode": mode or "session"},
        "nodes": {"c": {"database": False}},
        engine: own | {"settings": {"max_connections": LIMIT}},
    }
    options = {"partitions": False, "tls": bool(mode) or None, "timeout_s": 240}
    with primacy.local_cluster(engine=engine, settings=settings, **options) as cluster:
        query(cluster.url, "CREATE TABLE t (k int PRIMARY KEY)")
        query(cluster.url, "INSERT INTO t VALUES (-1)")
        yield cluster


@pytest.fixture
def cluster(running):
    running.start()
    return running


@pytest.fixture
def stack():
    with ExitStack() as opened:
        yield opened


def connect(url):
    if url.startswith("postgres"):
        return psycopg.connect(url, autocommit=True, application_name="worker")
    at = urlsplit(url)
    login = {"user": at.username, "password": at.password, "database": at.path[1:]}
    return pymysql.connect(
        host=at.hostname, port=at.port, autocommit=True, program_name="worker", **login
    )


def url_at(cluster, address):
    url = urlsplit(cluster.url)
    return url._replace(netloc=f"{url.netloc.rpartition('@')[0]}@{address}").geturl()


def run(connection, statement):
    cursor = connection.cursor()
    cursor.execute(statement)
    return cursor.fetchone()[0] if cursor.description else None


def query(url, statement):
    with closing(connect(url)) as connection:
        return run(connection, statement)


def can_read(url):
    with suppress(*ERRORS):
        return query(url, "SELECT k FROM t WHERE k < 0") == -1


def finding(cluster, code):
    found = json.loads(command(cluster, "status", "--json").stdout)["findings"]
    return next((each for each in found if each["code"] == code), None)


def metric(cluster, name):
    tls = cluster.config.admin_tls()
    request = urllib.request.Request(
        f"http{'s' if tls else ''}://{cluster.config.api_address(cluster.primary)}/metrics",
        headers={"Authorization": f"Bearer {cluster.config.api_token()}"},
    )
    context = ssl.create_default_context(cafile=tls.ca_file) if tls else None
    with urllib.request.urlopen(request, context=context) as page:
        return float(re.search(rf"^primacy_{name}\{{.*\}} (\S+)", page.read().decode(), re.M)[1])


def socket_of(connection):
    """Return another handle on a driver's socket."""
    own = connection if isinstance(connection, psycopg.Connection) else vars(connection)["_sock"]
    return socket.fromfd(own.fileno(), socket.AF_INET, socket.SOCK_STREAM)


def abandon_writes(connections):
    """Begin an insert on each connection, and leave without its answer."""
    with ThreadPoolExecutor(len(connections)) as threads:
        sockets = [socket_of(each) for each in connections]
        writes = [
            threads.submit(run, connection, f"INSERT INTO t VALUES ({next(KEYS)})")
            for connection in connections
        ]
        assert not wait(writes, timeout=0.5).done
        for each in sockets:
            with each:
                each.shutdown(socket.SHUT_RDWR)


def opened_by(url, stack, count):
    for _ in range(count):
        stack.callback(close, connection := connect(url))
        yield connection


def close(connection):
    with suppress(pymysql.err.Error):  # It may have been closed already.
        connection.close()


def fill(url, stack):
    opened = []
    with pytest.raises(ERRORS, match=r"connection slots|max_user_connections"):
        opened.extend(opened_by(url, stack, LIMIT))
    return opened


def test_full_server_is_a_problem_that_names_the_holder(cluster, stack):
    opened = fill(cluster.url, stack)
    full = until(lambda: finding(cluster, "connections-exhausted"))
    assert full["is_problem"]
    assert re.search(rf"max_connections .* app.* has the most: {len(opened)}$", full["message"])
    assert metric(cluster, "database_connections") == len(opened)
    assert metric(cluster, "database_most_connections") == len(opened)
    for each in opened[-4:]:
        each.close()
    assert not until(lambda: finding(cluster, "connections-low"))["is_problem"]
    assert len(opened) - 4 < metric(cluster, "database_connections_max") < LIMIT
    if cluster.config.router.mode == "session":
        ended = command(cluster, "sessions", "--end", "127.0.0.1")
        assert ended.stdout == f"ended {len(opened) - 4} session(s)\n"
        until(lambda: command(cluster, "status").returncode == 0)
        until(lambda: metric(cluster, "database_connections") == 0)


def test_session_is_listed_with_its_process_and_can_be_ended(cluster, stack):
    if cluster.config.router.mode == "tcp":
        refused = command(cluster, "sessions", "--end", "127.0.0.1")
        assert (refused.returncode, "tcp mode" in refused.stdout) == (1, True)
        return
    is_postgresql = cluster.config.cluster.engine == "postgresql"
    threads = stack.enter_context(ThreadPoolExecutor(1))
    url = url_at(cluster, cluster.config.node("c").rw)
    idle, busy, spared = opened_by(url, stack, 3)
    own_id = "SELECT pg_backend_pid()" if is_postgresql else "SELECT CONNECTION_ID()"
    processes = [run(each, own_id) for each in (idle, busy, spared)]
    listed = json.loads(command(cluster, "sessions", "--json").stdout)["sessions"]
    clients = {each["process"]: each["client"] for each in listed}
    assert (set(clients), {each["application"] for each in listed}) == (set(processes), {"worker"})
    with socket_of(idle) as own:
        assert clients[processes[0]] == "{}:{}".format(*own.getsockname())
    assert "app at 127.0.0.1 has the most: 3" in command(cluster, "sessions").stdout

    endless = "SELECT pg_sleep(600)" if is_postgresql else "SELECT BENCHMARK(1e11, MD5('a'))"
    statement = threads.submit(run, busy, endless)
    until(lambda: '"active"' in command(cluster, "sessions", "--json").stdout)
    for process in processes[:2]:
        assert command(cluster, "sessions", "--end", clients[process]).stdout.startswith("ended 1")
    assert isinstance(statement.exception(timeout=30), ERRORS)
    with pytest.raises(ERRORS):
        run(idle, "SELECT 1")
    until(lambda: metric(cluster, "database_connections") == 1)
    assert run(spared, own_id) == processes[2]
    again = command(cluster, "sessions", "--end", clients[processes[0]])
    assert (again.returncode, "nothing was changed" in again.stdout) == (0, True)
    assert command(cluster, "sessions", "--end", "app").returncode == 2
    assert command(cluster, "sessions", "--end", "127.0.0.1", "--router", "x").returncode == 2


def test_abandoned_commits_leave_room_for_readers(cluster, stack):
    reader = stack.enter_context(closing(connect(cluster.url)))
    cluster.kill(cluster.replicas[0])

    def retry():
        for _ in range(LIMIT):
            abandon_writes(list(opened_by(cluster.url, stack, 2)))

    with pytest.raises(ERRORS, match="the last connections are for readers"):
        retry()
    assert finding(cluster, "writers-held")["is_problem"]
    assert can_read(cluster.read_url)
    assert run(reader, "SELECT k FROM t WHERE k < 0") == -1
    cluster.start()
    until(lambda: can_read(cluster.url))


@pytest.mark.parametrize("running", ENGINES[:1], indirect=True, scope="module")
def test_burst_of_abandoned_commits_is_cleared_on_postgresql(cluster, stack):
    patient, *others = fill(cluster.url, stack)
    cluster.kill(cluster.replicas[0])
    with ThreadPoolExecutor(1) as threads:
        write = threads.submit(run, patient, f"INSERT INTO t VALUES ({next(KEYS)})")
        try:
            abandon_writes(others)
            until(lambda: "whose clients had gone" in command(cluster, "status", "--json").stdout)
            assert can_read(cluster.read_url)
            assert not write.done()
        finally:
            cluster.start()
        write.result()


def test_read_only_ports_serve_the_survivor(cluster):
    [survivor] = cluster.replicas
    cluster.kill()
    until(lambda: finding(cluster, "writes-disabled"))
    for node in (survivor, "c"):
        own = url_at(cluster, cluster.config.node(node).ro)
        until(lambda own=own: can_read(own), within_s=60)
        with pytest.raises(ERRORS, match=r"read.only"):
            query(own, "INSERT INTO t VALUES (-2)")
    cluster.start()
    query(cluster.url, f"INSERT INTO t VALUES ({next(KEYS)})")
