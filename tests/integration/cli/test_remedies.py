"""Cause a finding, follow the remedy that `status` prints, and see the finding go."""

import re
import shutil
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest
import tomlkit
from tests.integration.cli.remedies import assert_gone, follow, remedies, remedy_for, run_commands
from tests.integration.security.support import LONG_LEASE, cli, query, writing
from tests.polling import until

import primacy
import primacy.cli.commands.certs  # It copies CA_DAYS on import, and a test lowers that.
from primacy.clock import SystemClock
from primacy.health.doctor import backups
from primacy.local.group import local_group
from primacy.local.processes import send
from primacy.net.tls import Identity, Kind
from primacy.runtime.processes import arguments_of
from primacy.security import authority
from primacy.security.bundles import authority_of

pytestmark = [pytest.mark.integration, pytest.mark.soak]

LEASE_S = 8.0
RTO_S = 25.0
FAST_CLOCK = """import os, time
real = time.time
time.time = lambda: real() + 30 * os.path.exists({marker!r})
"""
"""A sitecustomize module that puts the clock of a process ahead while a file exists."""


@pytest.fixture(scope="class")
def running(request):
    settings = {"cluster": {"lease_ttl_s": LEASE_S, "failovers_before_back_off": 1000}}
    with primacy.local_cluster(nodes=request.cls.nodes, partitions=False, settings=settings) as it:
        yield it


@pytest.fixture
def cluster(running):
    running.start()
    cli(running, "durability", "reset")
    running.wait_until_ready()
    return running


def apply(cluster, key, value, *options):
    """Set a key, or remove it if `value` is None. Return the applied file."""
    tree = tomlkit.parse(cluster.config_path.read_text())
    *sections, name = key.split(".")
    table = tree
    for section in sections:
        table = table.setdefault(section, {})
    if value is None:
        del table[name]
    else:
        table[name] = value
    path = cluster.config_path.with_name("new.toml")
    path.write_text(tomlkit.dumps(tree))
    cli(cluster, "config", "apply", path, *options)
    return path


class TestTwoNodes:
    nodes = 2

    @pytest.mark.parametrize(
        ("cause", "message"),
        [
            ("pause", "paused since"),
            ("durability set --acks 0", "replication is asynchronous"),
            ("", "no drill has been run"),
        ],
    )
    def test_command(self, cluster, cause, message):
        if cause:
            cli(cluster, *cause.split())
        follow(cluster, message)

    def test_rolling_restart_under_the_advised_policy_blocks_no_write(self, cluster):
        restart = ("restart", "--rolling", "--databases")
        refusal = str(cli(cluster, *restart, code=None))
        advice = re.search(r"`primacy (durability set --on-timeout degrade)`", refusal)[1]
        cli(cluster, *advice.split(), "--timeout-s", 3600)  # So it cannot wait for the timeout.
        with writing(cluster.url, "during_restart"):
            assert len(cli(cluster, *restart)["restarted"]) == 2
        assert cli(cluster, "status", code=None)["durability"]["acks"] == 1

    def test_configuration_that_is_not_loaded(self, cluster):
        path = apply(cluster, "durability.timeout_s", 7.0, "--no-restart")
        assert "with the same file again" in remedy_for(cluster, "has not been loaded")
        cli(cluster, "config", "apply", path)
        assert_gone(cluster, "has not been loaded")

    def test_backups_from_unconfigured_to_damaged(self, cluster, tmp_path):
        archive = tmp_path / "archive"
        assert "backup.url" in remedy_for(cluster, "backups are not configured")
        apply(cluster, "backup.url", str(archive))
        assert_gone(cluster, "not configured", "nothing can be restored", "has not been checked")
        follow(cluster, "no backup has been verified")

        shutil.copytree(archive, tmp_path / "copy")
        (part,) = archive.glob("blocks/*/part.000001")
        for has_copy in (True, False):
            part.unlink()
            cli(cluster, "backup", "verify", code=None)
            from_copy, without_copy = remedy_for(cluster, "backups are failing").split("Otherwise")
            if has_copy:
                shutil.copy(tmp_path / "copy" / part.relative_to(archive), part)
            run_commands(cluster, from_copy if has_copy else without_copy)
            assert_gone(cluster, "backups are failing")


class TestThreeNodes:
    nodes = 3

    def test_node_that_is_down(self, cluster):
        node = cluster.stop(cluster.replicas[0])
        messages = (f"{node}: its agent does not answer", f"{node} does not report its position")
        for message in messages:
            assert re.match(f"Start or (reconnect|restart) {node}", remedy_for(cluster, message))
        cluster.start(node)
        assert_gone(cluster, *messages)

    def test_lost_majority(self, cluster):
        for node in cluster.replicas:
            cluster.stop(node)
        assert "Start or reconnect the missing nodes" in remedy_for(cluster, "has no majority")
        cluster.start()
        assert_gone(cluster, "has no majority")

    def test_blocked_writes(self, cluster):
        cli(cluster, "durability", "set", "--acks", 2)
        cluster.stop(cluster.replicas[0])
        follow(cluster, "writes wait for")

    def test_degraded_replication(self, cluster):
        cli(cluster, "durability", "set", "--acks", 2, "--on-timeout", "degrade")
        node = cluster.stop(cluster.replicas[0])
        assert "Start or repair a replica" in remedy_for(cluster, "degraded")
        cluster.start(node)
        assert_gone(cluster, "degraded")

    def test_lost_and_diverged_transactions(self, cluster):
        cli(cluster, "durability", "set", "--acks", 0)
        old = cluster.wait_until_ready()
        with primacy.connect(cluster.url, isolation_level=None) as connection:
            connection.execute("SELECT 1")
            replicas = [cluster.kill(node) for node in cluster.replicas]
            connection.execute("CREATE TABLE lost (a)")
        connection.close()
        cluster.kill(old)
        for node in replicas:
            cluster.start(node, wait=False)
        assert "Start the former primary" in remedy_for(cluster, "may lack acknowledged writes")
        cluster.start(old)
        assert_gone(cluster, "may lack acknowledged writes", "has diverged")
        (record,) = until(lambda: [r for r in remedies(cluster, "") if "diverged dismiss" in r])
        run_commands(cluster, record)
        until(lambda: record not in remedies(cluster, ""))

    def test_missed_objectives(self, cluster):
        apply(cluster, "durability.rpo_s", 0)
        apply(cluster, "durability.rto_s", RTO_S)
        for weakening in (["--acks", 0], ["--on-timeout", "degrade"]):
            cli(cluster, "durability", "set", *weakening)
            follow(cluster, "but rpo_s is 0")
        cli(cluster, "durability", "set", "--acks", 0)
        follow(cluster, "RPO")

        cli(cluster, "pause")
        cluster.kill()
        time.sleep(RTO_S)
        follow(cluster, "there is no primary")
        cluster.start()
        follow(cluster, "RTO")

    def test_timeouts_that_are_too_short_for_a_stall(self, cluster):
        cli(cluster, "durability", "set", "--on-timeout", "degrade", "--timeout-s", 2)
        cluster.freeze(cluster.replicas[0])
        time.sleep(LEASE_S / 2)
        cluster.heal()
        follow(cluster, "need a durability.timeout_s")
        assert "Raise cluster.lease_ttl_s" in remedy_for(cluster, "need a lease of")
        apply(cluster, "cluster.lease_ttl_s", 2.5 * LEASE_S)
        assert_gone(cluster, "need a lease of")


class TestHosts:
    nodes = 3

    def test_clock_skew(self, cluster, tmp_path, monkeypatch):
        (marker := tmp_path / "skewed").touch()
        (tmp_path / "sitecustomize.py").write_text(FAST_CLOCK.format(marker=str(marker)))
        node = cluster.stop(cluster.replicas[0])
        monkeypatch.setenv("PYTHONPATH", str(tmp_path))
        cluster.start(node)
        assert "Run NTP" in remedy_for(cluster, f"the clock of {node} differs")
        marker.unlink()
        assert_gone(cluster, "the clock of")

    def test_failed_drill(self, cluster):
        cli(cluster, "drill", "--yes", "--no-writes", "--timeout", 1, code=1)
        cluster.wait_until_ready()
        follow(cluster, "the last drill failed")

    def test_old_drill(self, cluster, monkeypatch):
        with monkeypatch.context() as patch:
            patch.setattr(SystemClock, "wall_s", lambda _: time.time() - 91 * 86_400)
            cli(cluster, "drill", "--yes", "--fault", "switchover")
        follow(cluster, "the last drill passed")

    def test_frequent_failovers(self, cluster):
        for _ in range(3):
            old = cluster.freeze()
            assert cluster.primary != old
            cluster.heal()
        remedy = remedy_for(cluster, "unplanned failover")
        run_commands(cluster, remedy)
        assert "raise cluster.lease_ttl_s" in remedy
        apply(cluster, "cluster.lease_ttl_s", 2 * LEASE_S)
        assert_gone(cluster, "unplanned failover")


def test_voters_in_one_site():
    sites = {"a": {"site": "east"}, "b": {"site": "east"}, "c": {"site": "west"}}
    settings = LONG_LEASE | {"nodes": sites}
    with primacy.local_cluster(partitions=False, settings=settings) as cluster:
        assert "apply its new `site`" in remedy_for(cluster, "2 of 3 voters are in site east")
        apply(cluster, "nodes.b.site", "north")
        assert_gone(cluster, "voters are in site")


def test_replica_that_is_cut_off_from_the_log():
    with primacy.local_cluster(settings=LONG_LEASE) as cluster:
        primary, node = cluster.primary, cluster.replicas[0]
        ports = [cluster.config.node(primary).pull_port]
        cluster.processes.network.cut(node, primary, ports=ports)
        messages = (" s behind", f"{node}: not receiving the log")
        for message in messages:
            assert "its network connection" in remedy_for(cluster, message)
        cluster.heal()
        assert_gone(cluster, *messages)


def test_tls_from_off_to_expiring_certificates(monkeypatch):
    settings = LONG_LEASE | {"sqlite": {"user": ""}}
    with primacy.local_cluster(partitions=False, settings=settings) as cluster:
        for _ in range(3):
            remedy = remedy_for(cluster, "TLS is not required")
            if "`" in remedy:
                with monkeypatch.context() as patch:
                    patch.setattr(authority, "CA_DAYS", 10)
                    run_commands(cluster, remedy)
            apply(cluster, "tls.mode", re.search('tls.mode = "(.+)"', remedy)[1])
        assert_gone(cluster, "TLS is not required")

        follow(cluster, "the certificate of the CA expires")
        cli(cluster, "certs", "rotate", "--days", 10)
        follow(cluster, "the certificate of a")
        assert_gone(cluster, "expires at")


class TestCertificates:
    @pytest.fixture(scope="class")
    @classmethod
    def running(cls):
        with primacy.local_cluster(tls=True, partitions=False, settings=LONG_LEASE) as it:
            yield it

    @pytest.mark.parametrize("is_expired", [True, False], ids=["expired", "other-ca"])
    def test_node_that_is_not_trusted(self, cluster, is_expired):
        node = cluster.replicas[0]
        file = Path(cluster.config.node_tls(node).cert_file)
        issuer = authority_of(cluster.config) if is_expired else authority.Authority.create("local")
        file.write_bytes(issuer.issue(Identity(Kind.NODE, node), days=0 if is_expired else 99))
        remedy = remedy_for(cluster, f"{node}: its certificate is not trusted")
        run_commands(cluster, remedy.partition("Without SSH")[2])
        shutil.copytree(
            cluster.directory / "bundles" / node / "tls", file.parent, dirs_exist_ok=True
        )
        assert_gone(cluster, f"{node}: ")

    def test_host_that_trusts_another_ca(self, cluster, tmp_path):
        host = SimpleNamespace(config_path=Path(shutil.copy(cluster.config_path, tmp_path)))
        for name in ("primacy.secret", "primacy.token"):
            shutil.copy(cluster.directory / name, tmp_path)
        cli(host, "certs", "init")
        assert "current certificates" in remedy_for(host, "the state of the cluster is unknown")
        shutil.copytree(cluster.directory / "tls", tmp_path / "tls", dirs_exist_ok=True)
        assert_gone(host, "the state of the cluster is unknown", "not trusted")


class TestOneNodeWithBackups:
    @pytest.fixture(scope="class")
    @classmethod
    def archive(cls, tmp_path_factory):
        return tmp_path_factory.mktemp("backups") / "archive"

    @pytest.fixture(scope="class")
    @classmethod
    def running(cls, archive):
        options = {"nodes": 1, "partitions": False, "settings": LONG_LEASE}
        with primacy.local_cluster(backup=archive, **options) as it:
            yield it

    def test_storage_that_is_unavailable(self, cluster, archive):
        away = archive.rename(archive.with_name("away"))
        archive.touch()
        query(cluster.url, "CREATE TABLE t (v)")
        assert "check backup.url" in remedy_for(cluster, "backups are failing")
        archive.unlink()
        away.rename(archive)
        assert_gone(cluster, "backups are failing", "cannot continue the backups")
        cluster.wait_until_archived()

    def test_archive_that_is_behind(self, cluster, monkeypatch):
        monkeypatch.setattr(backups, "ARCHIVE_LAG_MAX_S", 20)
        is_reported = threading.Event()

        def hold_archivers():
            """The agent replaces a stopped archiver."""
            while not is_reported.wait(0.1):
                processes = cluster.processes.all_of("a")
                archivers = [each for each in processes if "backup" in arguments_of(each.pid)]
                send(archivers, signal.SIGSTOP)

        with ThreadPoolExecutor() as pool:
            holding = pool.submit(hold_archivers)
            try:
                assert "speed of the storage" in remedy_for(cluster, "the archive is")
            finally:
                is_reported.set()
        holding.result()
        assert_gone(cluster, "the archive is")

    def test_configuration_that_is_not_loaded(self, cluster):
        apply(cluster, "durability.timeout_s", 7.0, "--no-restart")
        assert remedy_for(cluster, "has not been loaded").startswith("Restart a by hand")
        cluster.start(cluster.stop())
        assert_gone(cluster, "has not been loaded")

    def test_old_verification(self, cluster, monkeypatch):
        monkeypatch.setattr(backups, "VERIFIED_AGE_MAX_S", 15)
        cli(cluster, "backup", "verify")
        follow(cluster, "last verified at")


def test_paused_link_and_withheld_rows():
    with local_group("sites", 2, nodes=1, settings={"cluster": {"lease_ttl_s": 20}}) as group:
        one, two = group.members.values()
        query(one.url, "CREATE TABLE t (id INTEGER PRIMARY KEY, v)")
        query(one.url, "CREATE UNIQUE INDEX once ON t (v)")
        cli(one, "link", "verify")
        cli(one, "link", "pause")
        follow(one, "is paused")

        cli(one, "link", "pause")
        for site in (one, two):
            query(site.url, "INSERT INTO t (v) VALUES ('same')")
        run_commands(one, remedy_for(two, "paused or removed at that site"))
        assert_gone(two, "paused or removed at that site")

        run_commands(one, remedy_for(one, "are withheld"))
        (row,) = cli(one, "conflicts", "list", "--withheld")["conflicts"]
        cli(one, "conflicts", "discard", row["id"])
        assert_gone(one, "are withheld")
