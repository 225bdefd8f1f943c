"""Database clusters on an external store, and clusters that run only the store."""

import json
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from urllib.parse import urlsplit

import pytest
from tests import coordination_services, servers
from tests.integration.membership.hosts import wait_for
from tests.ports import free_addresses

import primacy
from primacy.cli.main import exit_code_of
from primacy.errors import LeaseLost, PrimacyError

pytestmark = [pytest.mark.integration, coordination_services.LEAKY_CLIENTS]
services = coordination_services.services


def write(cluster, statement, timeout_s=120):
    timeouts = {"timeout_s": timeout_s, "connect_timeout_s": timeout_s}
    with closing(primacy.connect(cluster.url, isolation_level=None, **timeouts)) as connection:
        return connection.execute(statement).fetchall()


def status(cluster, capsys):
    capsys.readouterr()
    exit_code_of(["status", "--json", "-c", str(cluster.config_path)])
    return json.loads(capsys.readouterr().out)


@pytest.mark.servers
@pytest.mark.parametrize(
    "name",
    [
        "etcd",
        *(pytest.param(n, marks=pytest.mark.soak) for n in ("zookeeper", "consul", "kubernetes")),
    ],
)
def test_failover_keeps_writes_and_fences(services, name, capsys):
    settings = {"cluster": {"lease_ttl_s": 10.0}}
    url = services(name).url
    with primacy.local_cluster(store=url, partitions=False, settings=settings) as cluster:
        write(cluster, primacy.FENCE_TABLE)
        with (
            primacy.lock(cluster.store_url, "job", 60) as lock,
            closing(primacy.connect(cluster.url)) as connection,
        ):
            primacy.fence(connection, "job", lock.token)
            connection.commit()
        assert status(cluster, capsys)["store"]["external"] == name
        old = cluster.kill()
        assert cluster.wait_until_ready() != old
        with closing(primacy.connect(cluster.url)) as connection, pytest.raises(LeaseLost):
            primacy.fence(connection, "job", lock.token - 1)
        assert not list(cluster.directory.glob("*/store/**/wal-*.log"))


@pytest.mark.servers
@pytest.mark.soak
@pytest.mark.parametrize("name", ["etcd", "zookeeper"])
def test_writes_stop_while_the_store_is_down_and_resume_afterwards(services, name, capsys):
    service = services(name)
    with primacy.local_cluster(store=service.url, partitions=False) as cluster:
        write(cluster, "CREATE TABLE t (id INTEGER PRIMARY KEY)")
        write(cluster, "INSERT INTO t VALUES (1)")
        assert status(cluster, capsys)["problems"] == []
        replica = cluster.config.node(cluster.replicas[0]).database_address
        service.kill()
        time.sleep(cluster.config.lease_ttl_s)
        with pytest.raises(primacy.Error):
            write(cluster, "INSERT INTO t VALUES (2)", timeout_s=2)
        with closing(primacy.connect(f"primacy://{replica}/db?target=any")) as connection:
            assert connection.execute("SELECT id FROM t").fetchall() == [(1,)]
        assert f"{name} does not answer" in status(cluster, capsys)["problems"][0]
        service.start()
        cluster.heal()
        write(cluster, "INSERT INTO t VALUES (3)")
        assert write(cluster, "SELECT id FROM t") == [(1,), (3,)]
        wait_for(lambda: not status(cluster, capsys)["problems"])


@pytest.mark.servers
@pytest.mark.soak
def test_restore_brings_back_the_data_and_the_keys(services, tmp_path, capsys):
    options = {"store": services("etcd").url, "nodes": 1, "partitions": False}
    archive, output = tmp_path / "archive", tmp_path / "restored.db"
    with primacy.local_cluster(backup=archive, **options) as cluster:
        assert exit_code_of(["kv", "put", "colour", "blue", "-c", str(cluster.config_path)]) == 0
        write(cluster, "CREATE TABLE t AS SELECT 1 AS id")
        wait_for(lambda: len(list(archive.glob("keys/*"))) > 1)
        cluster.wait_until_archived()
    assert exit_code_of(["restore", str(archive), "-o", str(output)]) == 0
    with primacy.local_cluster(source=output, **options) as restored:
        assert write(restored, "SELECT id FROM t") == [(1,)]
        capsys.readouterr()
        exit_code_of(["kv", "get", "colour", "-c", str(restored.config_path)])
        assert capsys.readouterr().out.strip() == "blue"


@pytest.mark.servers
@pytest.mark.soak
def test_clusters_share_a_store_but_not_a_name_and_can_be_resized(services, capsys):
    options = {"store": services("etcd").url, "nodes": 1, "partitions": False}
    with primacy.local_cluster(**options) as one, primacy.local_cluster(**options) as two:
        for cluster in (one, two):
            write(cluster, "CREATE TABLE t (id INTEGER PRIMARY KEY)")
        same_name = {"cluster": {"name": one.config.cluster.name}}
        one.resize(2)
        assert one.switchover() == "b"
        one.resize(1)
        assert write(one, "SELECT count(*) FROM t") == [(0,)]
        with (
            pytest.raises(PrimacyError, match="another secret"),
            primacy.local_cluster(**options, settings=same_name),
        ):
            pytest.fail("two clusters used one prefix")
        two.stop()
        assert status(two, capsys)["nodes"][0]["state"] == "unreachable"


@pytest.mark.servers
@pytest.mark.soak
@pytest.mark.parametrize("name", ["etcd", "zookeeper"])
def test_demo_faults_lose_nothing(services, name):
    command = [sys.executable, "-m", "primacy.cli.main", "demo", "--json", "--fault"]
    command += ["crash,host,freeze,partition", "--store", services(name, is_secure=False).url]
    demo = subprocess.run(command, capture_output=True, text=True, check=False)
    assert demo.returncode == 0, demo.stderr[-3000:]
    assert len(json.loads(demo.stdout)["results"]) == 4


@pytest.mark.servers
def test_old_etcd_is_refused_for_a_new_cluster_but_not_for_an_existing_one(services, tmp_path):
    etcd, options = services("etcd"), {"nodes": 1, "partitions": False}
    with (
        pytest.raises(PrimacyError, match="can revoke leases"),
        primacy.local_cluster(store=etcd.strict_url, **options),
    ):
        pytest.fail("started")
    with primacy.local_cluster(directory=tmp_path, store=etcd.url, **options) as cluster:
        write(cluster, "CREATE TABLE t AS SELECT 1 AS id")
    path = tmp_path / "primacy.toml"
    accepting = path.read_text()
    path.write_text(accepting.replace(etcd.url, etcd.strict_url))
    with primacy.local_cluster(directory=tmp_path, partitions=False) as cluster:
        write(cluster, "INSERT INTO t VALUES (2)")
        assert "store-outdated" in (tmp_path / "a/agent.log").read_text()
        lock = ["lock", "job", "--ttl", "60", "-c", str(path), "--", "true"]
        assert exit_code_of(lock) == 2
        (copy := tmp_path / "copy.toml").write_text(accepting)
        assert exit_code_of(["config", "apply", str(copy), "-c", str(path)]) == 0
        assert exit_code_of(lock) == 0
        assert write(cluster, "SELECT id FROM t") == [(1,), (2,)]


def test_agent_refuses_to_move_an_embedded_store(tmp_path):
    with primacy.local_cluster(directory=tmp_path, nodes=1, store_only=True, partitions=False):
        path = tmp_path / "primacy.toml"
    text = path.read_text().replace("database = false", "")
    path.write_text(text.replace("only = true", f'url = "etcd://{free_addresses(1)[0]}"'))
    command = [sys.executable, "-m", "primacy.cli.main", "run", "-c", path, "-n", "a"]
    agent = subprocess.run(command, capture_output=True, text=True, check=False, timeout=120)
    assert agent.returncode == 2
    assert "holds an embedded store" in agent.stderr


def test_store_only_cluster_serves_locks_and_keys(capsys):
    with primacy.local_cluster(store_only=True, nodes=1, tls=True, partitions=False) as cluster:
        url = cluster.describe()["store_url"]
        assert exit_code_of(["kv", "put", "k", "v", "--store", url]) == 0
        assert exit_code_of(["kv", "get", "k", "--store", url]) == 0
        assert capsys.readouterr().out.endswith("\nv\n")
        for command in ("lock", "elect"):
            run = ["--", "sh", "-c", "exit $((PRIMACY_TOKEN > 0 ? 7 : 0))"]
            assert exit_code_of([command, "job", "--ttl", "60", "--store", url, *run]) == 7
        assert "no primary" not in str(status(cluster, capsys)["problems"])
        assert not (cluster.directory / "a/data").exists()


@pytest.mark.servers
@pytest.mark.soak
@pytest.mark.parametrize("engine", ["postgresql", "mariadb"])
def test_other_engines_fail_over_on_etcd_and_can_be_fenced(services, engine, monkeypatch):
    import psycopg
    import pymysql

    def connect():
        if engine == "postgresql":
            return psycopg.connect(cluster.url)
        url = urlsplit(cluster.url)
        login = {"user": url.username, "password": url.password or "", "database": url.path[1:]}
        return pymysql.connect(host=url.hostname, port=url.port, **login)

    monkeypatch.setenv("PATH", str(servers.directory(engine) / "bin"), prepend=":")
    store = services("etcd").url
    with primacy.local_cluster(engine=engine, store=store, partitions=False) as cluster:
        with closing(connect()) as connection:
            connection.cursor().execute(primacy.FENCE_TABLE)
            for token in (4, 5, 5):
                primacy.fence(connection, "job", token)
                connection.commit()
        assert cluster.kill() != cluster.wait_until_ready()
        with closing(connect()) as connection, pytest.raises(LeaseLost):
            primacy.fence(connection, "job", 4)


@pytest.mark.servers
@pytest.mark.soak
def test_primary_and_lock_outlast_a_freeze_of_each_etcd_member(tmp_path, capsys):
    members = {n: coordination_services.NewestEtcd(tmp_path / n, is_secure=False) for n in "xyz"}
    peers = ",".join(f"{n}=http://127.0.0.1:{each.other_ports[0]}" for n, each in members.items())
    url = "etcd://" + ",".join(each.address for each in members.values())
    options = {"nodes": 1, "partitions": False, "settings": {"cluster": {"lease_ttl_s": 10.0}}}
    with ExitStack() as stack, ThreadPoolExecutor(3) as threads:
        for name, member in members.items():
            member.command += [f"--name={name}", f"--initial-cluster={peers}"]
            stack.callback(member.close)
        list(threads.map(lambda member: member.start(), members.values()))
        cluster = stack.enter_context(primacy.local_cluster(store=url, **options))
        lock = stack.enter_context(primacy.lock(url, "job"))
        epoch = status(cluster, capsys)["epoch"]
        assert "store-outdated" not in (cluster.directory / "a/agent.log").read_text()
        for name, member in members.items():
            member.process.send_signal(signal.SIGSTOP)
            assert not lock.lost.wait(lock.ttl_s)
            write(cluster, f"CREATE TABLE {name} (id INTEGER PRIMARY KEY)")
            assert status(cluster, capsys)["epoch"] == epoch
            with primacy.lock(url, f"during-{name}", timeout_s=60):
                pass  # The check of the version does not wait for the frozen member.
            member.process.send_signal(signal.SIGCONT)
            assert not lock.lost.wait(3)
        assert status(cluster, capsys)["epoch"] == epoch
