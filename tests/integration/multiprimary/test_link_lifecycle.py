"""Sites join, fall behind, lose data and leave."""

import os
import shutil
import signal
from contextlib import ExitStack
from itertools import permutations
from urllib.request import urlopen

import pytest
import tomlkit
from tests import coordination_services
from tests.integration.multiprimary.sites import (
    LONG_LEASE,
    command,
    links,
    rows,
    verify,
    wait_for,
    write,
)

import primacy
from primacy.cli.commands.users import user_line
from primacy.cli.main import exit_code_of
from primacy.local.group import local_group
from primacy.local.options import ClusterOptions, merged

pytestmark = pytest.mark.integration
services = coordination_services.services

TABLE = "CREATE TABLE t(id INTEGER PRIMARY KEY, v)"
VALUES = "SELECT v FROM t ORDER BY v"


@pytest.fixture
def start():
    def started(name, *, nodes=1, settings=None, **options):
        settings = merged(LONG_LEASE, {"cluster": {"name": name}}, settings or {})
        cluster = primacy.local_cluster(nodes=nodes, settings=settings, partitions=False, **options)
        return stack.enter_context(cluster)

    with ExitStack() as stack:
        yield started


def reader_url(site, ca_copy):
    password = command(site, "user", "add", "link", "--read-only", "--feed")["password"]
    shutil.copy(site.config.admin_tls().ca_file, ca_copy)
    return f"primacy://link:{password}@{site.config.node('a').rw}/db?tls_ca={ca_copy}"


@pytest.mark.soak
def test_site_joins_from_a_copy_over_tls_and_leaves(start, tmp_path):
    east = start("east", tls=True)
    write(east, TABLE)
    write(east, "INSERT INTO t(v) VALUES ('copied')")
    command(east, "link", "copy", tmp_path / "copy")
    write(east, "INSERT INTO t(v) VALUES ('east')")
    west = start("west", tls=True, source=tmp_path / "copy")
    write(west, "INSERT INTO t(v) VALUES ('west')")
    url = reader_url(east, tmp_path / "east.crt")

    command(west, "link", "add", "north", url, code=2)
    command(west, "link", "add", "east", url.replace("link:", "link:wrong"), code=2)
    command(east, "user", "set", "link", "--no-feed")
    command(west, "link", "add", "east", url, code=2)
    command(east, "user", "set", "link", "--feed")
    assert "link:" not in str(command(west, "link", "add", "east", url))
    command(east, "link", "add", "west", reader_url(west, tmp_path / "west.crt"))
    (tmp_path / "east.crt").unlink()  # As on a node that never had the file.
    verify(west)
    assert rows(east, VALUES) == [("copied",), ("east",), ("west",)]

    command(west, "link", "pause")
    write(west, "DELETE FROM t")
    assert command(west, "link", "verify", code=1)["different"] == ["t"]
    assert command(west, "link", "remove", "east")["links"] == []
    wait_for(lambda: links(east), {"west": "paused"})
    assert command(west, "link", "remove", "--all")["site"] is None
    write(west, "CREATE UNIQUE INDEX one_each ON t(v)")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--sites 2 --engine postgresql", "does not support links"),
        ("--sites 2 --set durability.acks=0", "needs acks >= 1"),
        ("--topology ring", "needs --sites"),
    ],
)
def test_unsuitable_sites_are_refused(options, message, tmp_path, capsys):
    assert exit_code_of(["up", *options.split(), "--dir", str(tmp_path)]) == 2
    assert message in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


@pytest.mark.soak
def test_clusters_with_different_data_are_left_unlinked(start):
    east, west = start("east"), start("west")
    write(east, TABLE)

    command(east, "link", "add", "west", west.config_path, code=2)

    for site in (east, west):
        assert command(site, "link", "status")["site"] is None
        assert not rows(site, "SELECT 1 FROM sqlite_schema WHERE name GLOB '_primacy_site*'")


@pytest.mark.soak
def test_sites_with_sql_users_and_no_tls_need_their_own_url(start, tmp_path):
    (users := tmp_path / "users").write_text(user_line("app", "p@ss/word") + "\n")
    users.chmod(0o600)
    (password := tmp_path / "password").write_text("p@ss/word\n")
    settings = {"sqlite": {"users_file": str(users), "user": ""}}
    sites = {name: start(name, settings=settings) for name in ("east", "west")}
    urls = {name: site.url.replace("://", "://app@") for name, site in sites.items()}

    for name, other in permutations(sites):
        add = ("link", "add", other, urls[other], "--password-file", password)
        command(sites[name], *add, code=2)
        command(sites[name], *add, "--own-url", urls[name])

    command(sites["east"], "sql", "--user", "app", "--password-file", password, "-c", TABLE)
    assert "t" in verify(sites["west"])["sites"]["west"]
    assert command(sites["west"], "conflicts", "list")["total"] == 0
    with urlopen(f"{sites['west'].dashboard_url}api/links") as panel:
        assert b"Links of west (mesh)" in panel.read()


@pytest.mark.soak
@pytest.mark.parametrize(("fault", "repair"), [("stop", "start"), ("freeze", "heal")])
def test_ring_routes_around_a_dead_site_and_takes_it_back(fault, repair):
    ring = {"topology": "ring"}
    with local_group("sites", 3, nodes=1, parameters=ring, settings=LONG_LEASE) as group:
        one, two, three = group.members.values()
        write(two, TABLE)
        verify(one)
        getattr(two, fault)("a")
        write(one, "INSERT INTO t(v) VALUES (1)")
        wait_for(lambda: rows(three, VALUES), [(1,)])
        wait_for(lambda: links(three), {"site1": "running", "site2": "unreachable"})
        with urlopen(f"http://{three.config.api_address('a')}/metrics") as metrics:
            assert b'link="site2",node="a",state="unreachable"} 1.0' in metrics.read()

        getattr(two, repair)()

        wait_for(lambda: links(three), {"site1": "standby", "site2": "running"})
        verify(two)


@pytest.mark.soak
@pytest.mark.parametrize("failover", ["refuse", "lossy"])
def test_site_gets_its_lost_writes_back_under_a_new_origin(start, failover):
    degrading = {
        "durability": {"on_timeout": "degrade", "timeout_s": 1, "degrade_failover": failover}
    }
    settings = degrading | {"cluster": {"lease_ttl_s": 6}, "nodes": {"c": {"database": False}}}
    east, west = start("east", nodes=3, settings=settings), start("west")
    origin = command(east, "link", "add", "west", west.config_path)["origin"]
    write(east, TABLE)
    replica = east.stop(east.replicas[0])
    write(east, "INSERT INTO t(v) VALUES ('lost')")
    verify(west)
    command(west, "link", "pause")
    lost = east.kill()
    east.start(replica, wait=False)
    wait_for(lambda: exit_code_of(["kv", "list", "x", "-c", str(east.config_path)]), 0)

    accept = ["failover", "--accept-loss", lost, "-c", str(east.config_path)]
    if failover == "refuse":
        wait_for(lambda: exit_code_of(accept), 0)
    write(east, "INSERT INTO t(v) VALUES ('new')")
    assert rows(east, VALUES) == [("new",)]
    command(west, "link", "resume")

    verify(west)
    assert rows(east, VALUES) == [("lost",), ("new",)]
    wait_for(lambda: command(east, "link", "status")["origin"] in (origin, None), expected=False)


@pytest.mark.soak
@pytest.mark.release
def test_destroyed_site_takes_only_its_unsent_writes_with_it(start):
    east, west = start("east"), start("west")
    command(east, "link", "add", "west", west.config_path)
    write(east, TABLE)
    write(east, "INSERT INTO t(v) VALUES ('sent')")
    verify(west)
    command(west, "link", "pause")
    write(east, "INSERT INTO t(v) VALUES ('unsent')")
    east.close()
    command(west, "link", "resume")
    wait_for(lambda: links(west), {"east": "unreachable"})
    write(west, "INSERT INTO t(v) VALUES ('west')")
    assert rows(west, VALUES) == [("sent",), ("west",)]


@pytest.mark.soak
def test_restored_site_rejoins_under_a_new_origin(start, tmp_path):
    east, west = start("east", backup=str(tmp_path / "archive")), start("west")
    origin = command(east, "link", "add", "west", west.config_path)["origin"]
    write(east, TABLE)
    east.wait_until_archived()
    command(east, "restore", "--output", tmp_path / "restored")
    write(east, "INSERT INTO t(v) VALUES ('after the backup')")
    verify(west)
    east.close()

    east = start("east", source=tmp_path / "restored")
    write(east, "INSERT INTO t(v) VALUES ('after the restore')")

    assert command(east, "link", "add", "west", west.config_path)["origin"] != origin
    verify(west)
    assert rows(east, VALUES) == [("after the backup",), ("after the restore",)]


@pytest.mark.soak
def test_restored_site_with_unsent_writes_catches_up_and_tells_the_other(start, tmp_path):
    east, west = start("east", backup=str(tmp_path / "archive")), start("west")
    command(east, "link", "add", "west", west.config_path)
    write(east, TABLE)
    verify(west)
    command(east, "link", "pause")
    write(east, "INSERT INTO t(v) VALUES ('unsent')")
    write(west, "INSERT INTO t(v) VALUES ('west')")
    east.wait_until_archived()
    command(east, "restore", "--output", tmp_path / "restored")
    east.close()

    east = start("east", source=tmp_path / "restored")
    command(east, "link", "add", "west", west.config_path)

    wait_for(lambda: rows(east, VALUES), [("unsent",), ("west",)])
    wait_for(lambda: links(west, "reason"), {"east": "expired"})


@pytest.mark.soak
def test_site_cannot_return_to_asynchronous_replication(start, tmp_path, capsys):
    east = start("east", nodes=3)
    command(east, "link", "copy", tmp_path / "copy")
    document = tomlkit.parse(east.config_path.read_text())
    document.setdefault("durability", {})["acks"] = 0
    (changed := tmp_path / "changed.toml").write_text(tomlkit.dumps(document))

    command(east, "config", "apply", changed, code=2)
    command(east, "durability", "set", "--acks", 1)
    command(east, "config", "apply", changed, "--no-restart")
    command(east, "durability", "reset", code=2)

    assert capsys.readouterr().err.count("needs acks >= 1") == 2


@pytest.mark.soak
def test_links_stop_while_an_edited_file_makes_replication_asynchronous(start):
    east, west = start("east", nodes=3), start("west")
    command(east, "link", "add", "west", west.config_path)
    document = tomlkit.parse(east.config_path.read_text())
    document.setdefault("durability", {})["acks"] = 0
    east.config_path.write_text(tomlkit.dumps(document))
    for node in east.nodes:  # The link processes outlive their agents.
        os.kill(east.processes.pids(node)["agent"], signal.SIGKILL)
        east.processes.reap(node)
        east.start(node)

    wait_for(lambda: links(east, "reason"), {"west": "settings"})
    assert "needs acks >= 1" in links(east, "error")["west"]
    write(east, TABLE)
    wait_for(lambda: links(west), {"east": "paused"})
    assert not rows(west, "PRAGMA table_info(t)")

    command(east, "durability", "set", "--acks", 1)
    assert "t" in verify(west)["sites"]["west"]


@pytest.mark.soak
def test_site_that_was_away_too_long_is_told_and_resurrects_nothing():
    settings = LONG_LEASE | {"sqlite": {"log_keep_mb": 64}}
    with local_group("sites", 2, nodes=1, settings=settings) as group:
        one, two = group.members.values()
        write(one, TABLE)
        write(one, "INSERT INTO t VALUES (1, 'deleted'), (2, 'updated while away')")
        verify(one)
        command(two, "link", "pause")
        oldest_file = min(one.directory.glob("a/data/log/*0*"))
        write(one, "DELETE FROM t")
        for _ in range(40):
            write(one, "INSERT INTO t VALUES (3, zeroblob(1500000))")
            write(one, "DELETE FROM t")
        write(two, "UPDATE t SET v = 'stale' WHERE id = 2")
        write(two, "INSERT INTO t(v) VALUES ('new')")
        wait_for(oldest_file.exists, expected=False)

        command(two, "link", "resume")

        wait_for(lambda: links(two, "reason"), {"site1": "expired"})
        wait_for(lambda: rows(one, VALUES), [("new",)])
        group.close()
        group.members.clear()  # As in a new `primacy up`, which has opened no member yet.
        shutil.rmtree(two.directory)
        group.prepare(2, ClusterOptions())
        group.start()
        one, two = group.members.values()
        write(two, "INSERT INTO t(v) VALUES ('replaced')")
        verify(one)
        assert rows(one, VALUES) == [("new",), ("replaced",)]


@pytest.mark.soak
@pytest.mark.servers
@coordination_services.LEAKY_CLIENTS
def test_sites_that_share_an_external_store_survive_a_failover(services):
    settings = {"cluster": {"lease_ttl_s": 10}}
    with local_group("sites", 2, store=services("etcd").url, settings=settings) as group:
        one, two = group.members.values()
        write(one, TABLE)
        verify(one)
        command(one, "link", "pause")
        write(two, "INSERT INTO t VALUES (1, 'earlier')")
        write(one, "INSERT INTO t VALUES (1, 'later')")
        assert one.kill() != one.primary
        command(one, "link", "resume")
        verify(two)
        assert rows(two, VALUES) == [("later",)]
        assert command(one, "link", "remove", "--all")["site"] is None
        assert command(two, "link", "status")["site"] == "site2"


@pytest.mark.soak
def test_large_transaction_arrives_whole(start):
    east, west = start("east"), start("west")
    command(east, "link", "add", "west", west.config_path)
    write(east, TABLE)
    with primacy.changes(west.url, "now", tables=["t"]) as feed:
        write(
            east,
            "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 3000) "
            "INSERT INTO t SELECT i, zeroblob(10000) FROM n",
        )
        assert verify(west)["sites"]["west"]["t"]["rows"] == 3000
        assert len({change.transaction for change in feed if change.op == "insert"}) == 1
