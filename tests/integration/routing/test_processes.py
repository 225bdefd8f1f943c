"""A router of three processes behaves as one, also when one of them freezes or dies."""

import asyncio
import json
import os
import re
import signal
import socket
import subprocess
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager

import psycopg
import pymysql
import pytest
from psycopg.conninfo import conninfo_to_dict
from tests.freezing import freeze
from tests.integration.postgresql.conftest import admin, start_cluster
from tests.integration.postgresql.direct import is_asked_for_password
from tests.integration.sessions.mysql_support import mysql_cluster, opened, rows
from tests.integration.sessions.support import last_epoch, succeed, url_at
from tests.polling import until

from primacy.local.processes import is_running, node_parts, send
from primacy.node.components import router_socket
from primacy.routing.pgwire.messages import startup
from primacy.routing.siblings import LATE_AFTER_S
from primacy.routing.status_socket import read_router_status
from primacy.runtime.freezes import FREEZE_S
from primacy.runtime.processes import children

pytestmark = [pytest.mark.integration, pytest.mark.servers]

LIMIT = 30
ROUTER = {"processes": 3, "hold_s": 60.0, "drain_s": 8.0, "max_connections": LIMIT}
SLEEPING = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'"


@pytest.fixture(scope="module")
def running():
    with start_cluster({"router": ROUTER}, tls=True) as cluster:
        yield cluster


@pytest.fixture
def cluster(running):
    until(
        lambda: all((it := status(running, n)) and not it.open_connections for n in running.nodes)
    )
    return running


@pytest.fixture
def connect(cluster):
    with ExitStack() as stack:
        yield lambda node: stack.enter_context(
            closing(psycopg.connect(url_at(cluster, node), autocommit=True))
        )


def status(cluster, node):
    return asyncio.run(read_router_status(router_socket(cluster.config, node)))


def processes(cluster, node):
    first = node_parts(cluster.config.state_dir(node), node)["router"]
    return [first, *children(first.pid)]


def process_of(connection):
    """Return the ID of the process at the other end."""
    with socket.socket(fileno=os.dup(connection.fileno())) as own:
        ports = f"dport = :{own.getsockname()[1]} and sport = :{own.getpeername()[1]}"
    [pid] = re.findall(r"pid=(\d+)", subprocess.check_output(["ss", "-tnpH", ports], text=True))
    return int(pid)


@contextmanager
def frozen(process):
    asyncio.run(freeze(process.pid))
    try:
        yield
    finally:
        send([process], signal.SIGCONT)


def test_clients_are_spread_and_limited_and_shown_as_those_of_one_router(cluster, connect):
    node = cluster.replicas[0]
    before = status(cluster, node)
    clients = [connect(node) for _ in range(LIMIT // 2)]
    assert [*Counter(map(process_of, clients)).values()] == [5, 5, 5]
    after = status(cluster, node)
    assert (after.processes, after.open_connections, after.opened - before.opened) == (3, 15, 15)
    listed = json.loads(succeed(cluster, "sessions", "--json"))
    assert [each["router"] for each in listed["sessions"]] == [node] * len(clients)
    assert [each["router"] for each in listed["routers"]] == list(cluster.nodes)

    with ExitStack() as stack:
        rw = cluster.config.node(node).rw
        for _ in range(LIMIT - len(clients)):
            stack.enter_context(socket.create_connection((rw.host, rw.port)))
        until(lambda: status(cluster, node).open_connections == LIMIT)
        with pytest.raises(psycopg.OperationalError, match=f"{LIMIT} connections are open"):
            connect(node)
        with ThreadPoolExecutor(1) as thread:  # A cancel request needs no room.
            sleeping = thread.submit(clients[0].execute, "SELECT pg_sleep(60)")
            until(lambda: admin(cluster, cluster.primary, SLEEPING))
            clients[0].cancel_safe()
            assert isinstance(sleeping.exception(), psycopg.errors.QueryCanceled)


def test_new_connections_avoid_a_frozen_process(cluster, connect):
    node = cluster.replicas[0]
    *healthy, stopped = processes(cluster, node)
    with frozen(stopped):
        time.sleep(LATE_AFTER_S)
        clients = [connect(node) for _ in range(3)]
    assert {*map(process_of, clients)} <= {each.pid for each in healthy}


def test_a_cancel_request_finds_its_session_in_any_process(cluster, connect):
    node = cluster.replicas[0]
    with ThreadPoolExecutor(1) as thread:
        for client in [connect(node) for _ in range(3)]:
            sleeping = thread.submit(client.execute, "SELECT pg_sleep(60)")
            until(lambda: admin(cluster, cluster.primary, SLEEPING))
            client.cancel_safe()
            assert isinstance(sleeping.exception(timeout=30), psycopg.errors.QueryCanceled)


def test_a_transaction_may_depend_on_a_request_in_another_process(cluster, connect):
    node = cluster.primary
    writer, *others = clients = [connect(node) for _ in range(3)]
    assert len({*map(process_of, clients)}) == 3
    writer.execute("BEGIN; CREATE TABLE dependent AS SELECT 1 AS id")
    with ThreadPoolExecutor(1) as thread:
        switching = thread.submit(cluster.switchover)

        def is_held():
            began_s = time.monotonic()
            for each in others:
                each.execute("SELECT 1")
            return time.monotonic() - began_s > 0.3

        until(is_held)
        writer.execute("COMMIT")
        switching.result()
    assert cluster.primary != node
    assert [each.execute("TABLE dependent").fetchall() for each in clients] == [[(1,)]] * 3
    until(lambda: sum(last_epoch(cluster)["sessions_moved"].values()) == 3)


def test_the_direct_url_reaches_the_primary_without_a_router(cluster):
    printed = json.loads(succeed(cluster, "status", "--direct-url", "--json"))["libpq_url"]
    login = conninfo_to_dict(cluster.url)
    own = {name: login[name] for name in ("user", "password", "dbname")}
    with psycopg.connect(printed, **own) as connection:
        assert connection.info.port == cluster.config.node(cluster.primary).database_port


def test_other_hosts_and_the_superuser_are_refused_on_the_primarys_own_port(cluster):
    primary, replica = cluster.primary, cluster.replicas[0]
    assert is_asked_for_password(cluster, primary, source="127.0.0.1")
    assert not is_asked_for_password(cluster, primary)
    assert is_asked_for_password(cluster, replica)
    for node in (primary, replica):
        assert not is_asked_for_password(cluster, node, "postgres", source="127.0.0.1")


@pytest.mark.release
def test_a_drain_is_not_reported_while_one_process_is_frozen(cluster, connect):
    cluster.wait_until_ready()
    node = cluster.primary
    clients = {process_of(it): it for it in [connect(node) for _ in range(3)]}
    child = processes(cluster, node)[1]
    clients[child.pid].execute("BEGIN; CREATE TABLE begun AS SELECT 1 AS id")
    with ThreadPoolExecutor(1) as thread:
        with frozen(child):
            switching = thread.submit(cluster.switchover)
            time.sleep(2.5)
        time.sleep(FREEZE_S)  # An earlier request would count as one that waited in the freeze.
        clients[child.pid].execute("COMMIT")
        switching.result()
    assert [it.execute("TABLE begun").fetchall() for it in clients.values()] == [[(1,)]] * 3


@pytest.mark.parametrize(
    ("index", "number"),
    [
        (1, signal.SIGKILL),
        pytest.param(2, signal.SIGSTOP, marks=pytest.mark.release),
        *(
            pytest.param(0, each, marks=pytest.mark.release)
            for each in (signal.SIGKILL, signal.SIGTERM, signal.SIGSTOP)
        ),
    ],
)
def test_the_whole_router_is_replaced_when_one_process_ends_or_hangs(
    cluster, connect, index, number
):
    node = cluster.replicas[0]
    old = processes(cluster, node)
    send([old[index]], number)
    until(lambda: not any(map(is_running, old)))
    until(lambda: status(cluster, node))
    assert len(processes(cluster, node)) == 3
    if (index, number) == (2, signal.SIGSTOP):
        until(lambda: f"{node}: its router was stopped" in succeed(cluster, "status", "--json"))
    assert connect(node).execute("SELECT 1").fetchone() == (1,)


@pytest.mark.release
@pytest.mark.parametrize("index", [0, 1])
def test_a_new_connections_request_is_dropped_if_it_waited_for_a_frozen_process(cluster, index):
    node = cluster.replicas[0]
    rw = cluster.config.node(node).rw
    with ExitStack() as stack:
        with frozen(processes(cluster, node)[index]):
            clients = [socket.create_connection((rw.host, rw.port), 30) for _ in range(3)]
            for each in clients:
                stack.enter_context(each).sendall(startup({b"user": b"app"}).packet)
            time.sleep(2 * FREEZE_S)

        def is_reset(client):
            try:
                return not client.recv(1)
            except ConnectionResetError:
                return True

        assert sum(map(is_reset, clients)) == (1 if index else 3)


@pytest.mark.release
@pytest.mark.parametrize("server", ["mariadb", "mysql"])
def test_kill_finds_its_session_in_any_process_of_any_router(server):
    with mysql_cluster(server, router={"processes": 3}) as cluster, ExitStack() as stack:

        def connect(node):
            return stack.enter_context(closing(opened(cluster, url_at(cluster, node))))

        victims = [connect(cluster.replicas[0]) for _ in range(3)]
        thread = stack.enter_context(ThreadPoolExecutor(1))
        waiting = "SELECT id FROM information_schema.processlist WHERE state = 'User sleep'"
        for killer in map(connect, cluster.replicas):
            for victim in victims:
                sleep = "SELECT SLEEP(60) FROM (SELECT 1 UNION SELECT 2) AS two"
                sleeping = thread.submit(rows, victim, sleep)
                until(lambda killer=killer: rows(killer, waiting))
                rows(killer, f"KILL QUERY {victim.thread_id()}")
                assert isinstance(sleeping.exception(timeout=30), pymysql.OperationalError)
