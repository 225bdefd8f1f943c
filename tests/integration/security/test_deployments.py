"""Whole clusters: moving to TLS, unusual addresses, and reads with two data nodes."""

import os
import resource
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
from tests.integration.security.configuring import apply
from tests.integration.security.support import LONG_LEASE, cli, query, writing
from tests.polling import until
from tests.ports import free_ports

import primacy
from primacy.cli.main import exit_code_of
from primacy.config import load
from primacy.errors import PrimacyError
from primacy.runtime.processes import find_processes

pytestmark = [pytest.mark.integration, pytest.mark.soak]


def test_a_cluster_with_anonymous_clients_moves_to_tls_under_writes():
    settings = {**LONG_LEASE, "sqlite": {"user": ""}}
    with primacy.local_cluster(partitions=False, settings=settings) as cluster:
        anonymous = cluster.url
        with writing(anonymous, "plain"):
            apply(cluster, {"tls": {"mode": "allow"}}, code=2)
            cli(cluster, "certs", "init")
            apply(cluster, {"tls": {"mode": "require"}}, code=2)
            apply(cluster, {"tls": {"mode": "allow"}, "api": {"token_file": "primacy.token"}})
            apply(cluster, {"tls": {"mode": "prefer"}})
            password = cli(cluster, "user", "add", "app")["password"]
        url = anonymous.replace("//", f"//app:{password}@")
        with writing(f"{url}?tls_ca={cluster.directory}/tls/ca.crt", "encrypted"):
            apply(cluster, {"tls": {"mode": "require"}})
        with pytest.raises(PrimacyError, match="requires TLS"):
            query(anonymous, "SELECT 1")


@pytest.mark.parametrize("tls", [[], ["--tls"]], ids=["plain", "tls"])
def test_every_router_reaches_the_primary_at_secondary_and_ipv6_addresses(tmp_path, tls):
    hosts = {"a": "127.0.9.1", "b": "127.0.9.2", "c": "[::1]"}
    admin = SimpleNamespace(config_path=tmp_path / "primacy.toml")
    options = ["--state-dir", tmp_path, "--base-port", free_ports(16)[0], "--user", "app", *tls]
    nodes = [f"--node={name}={host}" for name, host in hosts.items()]
    bundles = cli(admin, "init", "--name", "t", *nodes, *options)["bundles"]
    login = {"user": "app", "password": (tmp_path / "app.password").read_text().strip()}
    if tls:
        login["tls_ca"] = shutil.copy(tmp_path / "tls/ca.crt", tmp_path / "client-ca.crt")
    with ExitStack() as stack:
        for name in hosts:
            own = ["--node", name, "--config", f"{bundles.get(name, tmp_path)}/primacy.toml"]
            run = [sys.executable, "-m", "primacy.cli.main", "run", *own]
            stack.callback(stack.enter_context(subprocess.Popen(run)).terminate)
            stack.callback(exit_code_of, ["stop", "--force", *own])
        until(lambda: not cli(admin, "status", code=None)["problems"])
        if tls:
            cli(admin, "certs", "rotate", "--ca")
        for name, node in load(admin.config_path).nodes.items():
            query(f"primacy://{node.rw}/db", f"CREATE TABLE {name} (v)", **login)
        assert len(query(f"primacy://{node.rw}/db", "SELECT count(*) FROM a, b, c", **login)) == 1


def test_the_read_port_serves_the_survivor_of_two_data_nodes():
    with primacy.local_cluster(settings={"nodes": {"c": {"database": False}}}) as cluster:
        query(cluster.url, "CREATE TABLE t (v)")
        query(cluster.url, "INSERT INTO t VALUES (1)")
        survivor = cluster.replicas[0]
        cluster.kill()
        until(lambda: cli(cluster, "status", code=None)["primary"] == survivor)
        for node in (survivor, "c"):
            url = f"primacy://{cluster.config.node(node).ro}/db?target=replica"
            assert query(url, "SELECT * FROM t") == [(1,)]
        cluster.start()
        query(cluster.url, "INSERT INTO t VALUES (2)")


def test_hung_processes_are_restarted_and_named_by_status():
    with primacy.local_cluster(tls=True, partitions=False, settings=LONG_LEASE) as cluster:
        primary = cluster.primary
        other = next(node for node in cluster.config.nodes if node != primary)

        def router_of(node):
            return int((cluster.config.state_dir(node) / "run/router.pid").read_text().split()[0])

        def gateways():
            return find_processes({"gateway", str(cluster.config_path)}.issubset)

        socket.create_connection(("127.0.0.1", cluster.config.node(primary).http_port)).close()
        os.kill(until(gateways)[0].pid, signal.SIGSTOP)
        os.kill(router_of(primary), signal.SIGSTOP)
        resource.prlimit(router_of(other), resource.RLIMIT_NOFILE, (8, 8))
        for message in (
            f"{primary}: its router was stopped by a signal",
            f"{primary}: its gateway process was stopped by a signal",
            f"{other}: its router had no free file descriptors",
        ):
            until(lambda text=message: text in str(cli(cluster, "status", code=None)["findings"]))
        query(cluster.url, "CREATE TABLE t (x)")
        assert cluster.primary == primary


def test_a_server_that_changed_users_still_dies_with_its_guard():
    with primacy.local_cluster(nodes=1, partitions=False, settings=LONG_LEASE) as cluster:
        pids = cluster.processes.pids("a")
        server = int((cluster.config.state_dir("a") / "run/db.pid").read_text())
        os.kill(pids["agent"], signal.SIGSTOP)
        os.kill(pids["guard"], signal.SIGKILL)
        until(lambda: server not in [each.pid for each in cluster.processes.all_of("a")])
