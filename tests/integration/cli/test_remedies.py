"""Cause a finding, follow the remedy that `status` prints, and see the finding go."""

import re
import shutil
import time

import pytest
import tomlkit
from tests.integration.security.support import cli, query
from tests.polling import until

import primacy
from primacy.local.group import local_group

pytestmark = [pytest.mark.integration, pytest.mark.soak]

LEASE_S = 8.0
RTO_S = 25.0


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


def remedies(cluster, message):
    findings = cli(cluster, "status", code=None)["findings"]
    return [each["remedy"] for each in findings if message in each["message"]]


def remedy_for(cluster, message):
    return until(lambda: remedies(cluster, message), message)[0]


def assert_gone(cluster, *messages):
    until(lambda: not any(remedies(cluster, each) for each in messages), f"no {messages}")


def run_commands(cluster, text):
    commands = [each.split() for each in re.findall("`primacy ([^`]+)`", text)]
    assert commands, text
    for words in commands:
        cli(cluster, *words, *["--yes"] * (words[0] == "drill"))


def follow(cluster, message):
    run_commands(cluster, remedy_for(cluster, message))
    assert_gone(cluster, message)


def apply(cluster, key, value, *options):
    """Set a key, or remove it if `value` is None. Return the applied file."""
    tree = tomlkit.parse(cluster.config_path.read_text())
    section, name = key.split(".")
    if value is None:
        del tree[section][name]
    else:
        tree.setdefault(section, {})[name] = value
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
        (part,) = archive.glob("parts/*/*")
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
            assert re.match(f"Start (or reconnect )?{node}", remedy_for(cluster, message))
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
