"""No process of a node executes a request that it received while it was frozen."""

import asyncio
import os
import select
import signal
import time
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict
from tests.freezing import freeze

import primacy
from primacy.local.processes import node_parts
from primacy.node.lifecycle import find_by_arguments
from primacy.runtime.freezes import FREEZE_S

pytestmark = [pytest.mark.integration, pytest.mark.soak, pytest.mark.release]

WITHIN_S = 60
LONG_LEASE = {"cluster": {"lease_ttl_s": 30}}


@contextmanager
def frozen(cluster, node, *names):
    parts = node_parts(cluster.config.state_dir(node), node)
    with ExitStack() as stack:
        for name in names:
            arguments = {name, node, str(cluster.config_path)}
            process = parts.get(name) or find_by_arguments(arguments.issubset)
            stack.callback(os.kill, process.pid, signal.SIGCONT)
            asyncio.run(freeze(process.pid))
        yield
        time.sleep(1.5 * FREEZE_S)


def status_of(connection):
    response = connection.getresponse()
    response.read()
    return response.status


def test_http_and_etcd_ports_drop_requests():
    options = {"nodes": 1, "etcd_api": True, "partitions": False, "settings": LONG_LEASE}
    with primacy.local_cluster(**options) as cluster, ExitStack() as stack:
        (name,) = cluster.nodes
        node = cluster.config.node(name)

        def connect(port):
            connection = HTTPConnection(node.host, port, timeout=WITHIN_S)
            return stack.enter_context(closing(connection))

        def served(connection):
            connection.request("GET", "/health")
            assert status_of(connection) == 200
            return connection

        ports = (node.http_port, node.etcd_port, node.api_port)
        idle, waiting = ([served(connect(port)) for port in ports] for _ in range(2))
        with frozen(cluster, name, "agent", "etcd", "gateway"):
            waiting += map(connect, ports)
            for each in waiting:
                each.request("GET", "/health")
        for each in waiting:
            with pytest.raises(ConnectionResetError):
                status_of(each)
        for each in (*idle, *map(connect, ports)):
            served(each)


def send_and_give_up(connection, sql):
    """The socket stays open, and the end of a large request stays behind in the client."""
    connection.pgconn.send_query(sql.encode())
    while connection.pgconn.flush() and select.select([], [connection.fileno()], [], 0.1)[1]:
        pass


@pytest.mark.servers
@pytest.mark.parametrize("mode", ["session", "tcp"])
def test_router_drops_the_requests_of_its_clients_and_of_other_routers(mode):
    settings = LONG_LEASE | {"router": {"mode": mode}}
    with (
        primacy.local_cluster(engine="postgresql", partitions=False, settings=settings) as cluster,
        ExitStack() as stack,
    ):

        def connect(node):
            rw = cluster.config.node(node).rw
            login = conninfo_to_dict(cluster.url) | {"host": rw.host, "port": rw.port}
            connection = stack.enter_context(closing(psycopg.connect(**login, autocommit=True)))
            connection.execute("CREATE TABLE IF NOT EXISTS t (a text)")
            return connection

        nodes = (cluster.primary, cluster.replicas[0])
        idle = [connect(node) for node in nodes]
        clients = {connect(node): size for node in nodes for size in (1, 500_000)}
        with frozen(cluster, nodes[0], "router"):
            for client, size in clients.items():
                send_and_give_up(client, f"INSERT INTO t VALUES ('{'x' * size}')")
        for client in clients:
            assert select.select([client], [], [], WITHIN_S)[0], "it is answered or disconnected"
        for each in idle:
            assert each.execute("SELECT count(*) FROM t").fetchone() == (0,)
