"""`router.allow` on every SQL port, and logins at a node whose list of users may be old."""

import http.client
import socket
import socketserver
import threading
from contextlib import closing, contextmanager, suppress
from urllib.parse import urlsplit

import psycopg
import pymysql
import pytest
from tests.integration.security.support import cli, query
from tests.integration.sessions.mysql_support import as_root
from tests.integration.sharding.clusters import engines, patient_settings
from tests.polling import until

import primacy
from primacy.errors import PrimacyError
from primacy.node.components import router_pid_file

pytestmark = pytest.mark.integration

LISTED, OTHER = "127.0.8.1", "127.0.9.1"


def copy(source, target):
    with suppress(OSError):
        while data := source.recv(1 << 16):
            target.sendall(data)
        target.shutdown(socket.SHUT_WR)


@contextmanager
def seen_as(host, address):
    """Yield a port whose connections reach `address` from `host`."""

    class Forward(socketserver.BaseRequestHandler):
        def handle(self):
            target = (address.host, address.port)
            with socket.create_connection(target, source_address=(host, 0)) as server:
                threading.Thread(target=copy, args=(self.request, server), daemon=True).start()
                copy(server, self.request)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Forward) as forwarder:
        forwarder.daemon_threads = True
        threading.Thread(target=forwarder.serve_forever, args=(0.01,)).start()
        try:
            yield forwarder.server_address[1]
        finally:
            forwarder.shutdown()


def connect(cluster, port):
    url = urlsplit(cluster.url)
    if url.scheme == "primacy":
        return primacy.connect(f"primacy://127.0.0.1:{port}{url.path}")
    if url.scheme == "postgresql":
        return psycopg.connect(cluster.url, host="127.0.0.1", port=port)
    return pymysql.connect(host="127.0.0.1", port=port, user=url.username, password=url.password)


def answer(cluster, host, address):
    try:
        with seen_as(host, address) as port, closing(connect(cluster, port)) as db:
            cursor = db.cursor()
            cursor.execute("SELECT 'served'")
            return cursor.fetchone()[0]
    except (PrimacyError, psycopg.Error, pymysql.Error) as error:
        return str(error)


def http_status(host, node):
    target = http.client.HTTPConnection(node.host, node.http_port, source_address=(host, 0))
    with closing(target):
        target.request("POST", "/v3/pipeline", b'{"requests": []}')
        return target.getresponse().status


def apply_allow(cluster, tmp_path, original, networks):
    line = "" if networks is None else f"allow = {networks}\n"
    text = original if "[router]\n" in original else original + "\n[router]\n"
    (tmp_path / "new.toml").write_text(text.replace("[router]\n", f"[router]\n{line}"))
    cli(cluster, "config", "apply", tmp_path / "new.toml")


@pytest.mark.parametrize("engine", engines("sqlite"))
def test_only_listed_clients_are_served_and_nothing_restarts(engine, tmp_path):
    settings = patient_settings(engine)
    with primacy.local_cluster(engine=engine, partitions=False, settings=settings) as cluster:
        config, original = cluster.config, cluster.config_path.read_text()
        primary, replica = config.node(cluster.primary), config.node(cluster.replicas[0])
        ports = [primary.rw, replica.rw, replica.ro]
        ports += [primary.database_address] * (engine == "sqlite")
        routers = [router_pid_file(config, each).read_text() for each in cluster.nodes]

        apply_allow(cluster, tmp_path, original, ["127.0.8.0/24", "2001:db8::/32"])
        for port in ports:
            assert answer(cluster, LISTED, port) == "served"
            assert f"from {OTHER} are not allowed by router.allow" in answer(cluster, OTHER, port)
        if engine == "sqlite":
            assert [http_status(host, replica) for host in (LISTED, OTHER)] == [200, 403]

        apply_allow(cluster, tmp_path, original, [])
        assert "not allowed" in answer(cluster, LISTED, replica.rw)
        assert answer(cluster, "127.0.0.1", replica.rw) == "served"
        apply_allow(cluster, tmp_path, original, None)
        assert answer(cluster, OTHER, replica.rw) == "served"
        assert routers == [router_pid_file(config, each).read_text() for each in cluster.nodes]

        if engine == "mysql":
            as_root(cluster, "CREATE USER office@'10.0.1.%' IDENTIFIED BY 'secret'")
            until(lambda: "office@10.0.1.%" in str(cli(cluster, "doctor", code=None)))


@pytest.mark.soak
def test_user_who_was_removed_while_a_node_was_down_cannot_log_in_there(tmp_path):
    (tmp_path / "password").write_text("walnut-4711")
    with primacy.local_cluster(tls=True, partitions=False) as cluster:
        node = cluster.replicas[0]
        cli(cluster, "user", "add", "gone", "--password-file", tmp_path / "password")
        address, tls = cluster.config.node(node).database_address, cluster.config.admin_tls()
        url = f"primacy://gone:walnut-4711@{address}{urlsplit(cluster.url).path}"

        def attempt():
            try:
                options = {"tls_ca": tls.ca_file, "connect_timeout_s": 0.2, "target": "replica"}
                return str(query(url, "SELECT 'served'", **options))
            except PrimacyError as error:
                return str(error)

        assert "served" in attempt()
        cluster.kill(node)
        cli(cluster, "user", "remove", "gone", code=None)
        cluster.start(node, wait=False)
        answers = []
        until(lambda: answers.append(attempt()) or "wrong user" in answers[-1])
        assert not any("served" in each for each in answers)
