"""A cluster of an earlier release is upgraded as the guide says, while a client writes."""

import os
import re
import shutil
import signal
import sqlite3
from contextlib import closing, suppress
from itertools import product
from urllib.parse import urlsplit

import pymysql
import pytest
import tomlkit
from msgspec import to_builtins
from tests import releases, servers
from tests.integration.membership.hosts import Ledger
from tests.integration.upgrade.installations import WITHIN_S, connect, rows
from tests.integration.upgrade.installations import machine as machine
from tests.polling import until

import primacy
from primacy.config import load
from primacy.engines.mariadb.accounts import login, replication_account
from primacy.engines.mariadb.settings import Layout
from primacy.local.cluster import run_blocking
from primacy.node.adapter import adapter_for
from primacy.node.store.access import store_of
from primacy.operations.sharding import sharded_url
from primacy.runtime.features import NEWEST_LEVEL
from primacy.sharding.admin.monitor import observe_for_store
from primacy.sharding.control import operate
from primacy.sharding.map.authorities import read_authority

pytestmark = [pytest.mark.integration, pytest.mark.servers]


def switch_to_session_mode(machine, url):
    tree = tomlkit.parse(machine.config_path.read_text())
    tree.setdefault("router", {})["mode"] = "session"
    copy = machine.config_path.with_name("new.toml")
    copy.write_text(tomlkit.dumps(tree))
    machine.run("config", "apply", copy)
    with closing(connect(url)) as session:
        before = rows(session)
        machine.wait_until_loaded()
        machine.healthy_primary()
        machine.run("switchover")
        assert before <= rows(session)


def try_on_one_node(machine, ledger):
    """Run this release on one node, as a replica and as the primary, and then take it back.

    The commands and the other nodes are of the earlier release, and read what that node writes.
    """
    node = min(set("abc") - {machine.healthy_primary()})
    machine.run("down", "--node", node)
    machine.run("up", "--timeout", WITHIN_S, is_new=True)
    machine.healthy_primary()
    levels = [each["feature_level"] for each in machine.run("node", "list")["nodes"]]
    assert sorted(levels) == [machine.level(), machine.level(), NEWEST_LEVEL]
    machine.run("switchover", "--to", node)
    ledger.wait_for_writes()
    assert machine.healthy_primary() == node
    assert machine.run("doctor", code=None)["findings"]
    machine.crash(node)
    ledger.wait_for_writes()
    machine.run("up", "--timeout", WITHIN_S)
    machine.healthy_primary()
    for log in machine.home.glob(".primacy/**/agent.log"):
        assert "Traceback" not in log.read_text()


def end_outdated_processes(machine):
    """Follow the remedies of `status` for the processes that a rolling restart leaves."""
    findings = machine.run("status", code=None)["findings"]
    remedies = " ".join(each["remedy"] for each in findings if each["name"] == "processes")
    for pid in re.findall(r"`kill (\d+)`", remedies):
        with suppress(ProcessLookupError):
            os.kill(int(pid), signal.SIGTERM)


def claims(machine):
    """Return the kind of each claim to be primary. A lease that ended early would add one."""
    logs = "".join(each.read_text() for each in machine.home.glob(".primacy/*/agent.log"))
    return re.findall(r" claimed epoch=\d+ kind=(\S+)", logs)


def check_replication_passwords(machine, ledger):
    """Each server refuses the exposed password, and receivers that still have it reconnect."""
    config = load(machine.config_path)

    def is_refused(node):
        account = login(config.secret(), replication_account(node))
        server = config.node(node).database_address
        address = {"host": server.host, "port": server.port}
        try:
            pymysql.connect(**address, user=account.user, password=account.password).close()
        except pymysql.OperationalError as error:
            return error.args[0] == 1045
        return False

    def as_root(node, statement):
        socket = Layout(config.state_dir(node)).socket
        with pymysql.connect(unix_socket=str(socket), user="root") as connection:
            (cursor := connection.cursor()).execute(statement)
            return cursor.fetchall()

    until(lambda: all(map(is_refused, config.data_nodes)), "new passwords")
    primary = machine.healthy_primary()
    dumps = "SELECT ID FROM information_schema.PROCESSLIST WHERE COMMAND LIKE 'Binlog Dump%'"
    threads = as_root(primary, dumps)
    assert len(threads) >= 2
    for (thread,) in threads:
        as_root(primary, f"KILL {thread}")
    until(lambda: len(set(as_root(primary, dumps)) - set(threads)) == 2, "both receivers")
    ledger.wait_for_writes()
    assert machine.healthy_primary() == primary
    for node in set(config.data_nodes) - {primary}:  # The restart has given each one its relay.
        assert as_root(node, "SELECT @@sync_relay_log") == ((0,),)
    if config.cluster.engine == "mysql":
        stored = "SELECT User_password FROM mysql.slave_master_info"
        for node in set(config.data_nodes) - {primary}:
            assert not set(sum(as_root(node, stored), ())) & adapter_for(config).secrets(config)


@pytest.mark.soak_on("postgresql", "mariadb", "mysql", *releases.since("0.2.0")[:-1])
@pytest.mark.parametrize(
    ("engine", "release"),
    [
        *product(["sqlite", "postgresql", "mysql"], ["0.2.0"]),
        *product(["sqlite", "postgresql", "mariadb"], ["0.3.0"]),
        *product(["sqlite", "postgresql", "mariadb", "mysql"], releases.since("0.4.0")),
    ],
)
@pytest.mark.release_on(releases.PREVIOUS)
def test_upgrade_under_load_loses_no_write(engine, release, machine, monkeypatch):
    if engine != "sqlite":
        monkeypatch.setenv("PATH", str(servers.directory(engine) / "bin"), prepend=os.pathsep)
    archive = machine.home / "archive"
    url = machine.up(engine, "--backup", archive)["url"]
    ledger = Ledger(lambda: connect(url))
    with ledger.writing():
        base = machine.run("backup", "create")["id"]
        if release == "0.3.0":
            try_on_one_node(machine, ledger)
        assert machine.level() == releases.LEVELS[release]
        machine.wait_until_loaded()
        machine.upgrade()
        machine.run("restart", "--rolling", "--agents", "--databases")

        def is_upgraded():
            end_outdated_processes(machine)
            return machine.level() == NEWEST_LEVEL

        until(is_upgraded, "the newest feature level")
        # No lease ends early, although only 0.5.0 keeps its renewals in the store's log.
        if release in releases.since("0.5.0"):
            assert [kind for kind in claims(machine) if kind != "switchover"] == ["bootstrap"]
        if engine in ("mariadb", "mysql"):
            check_replication_passwords(machine, ledger)

    with ledger.writing():
        crashed = machine.run("status", code=None)["primary"]
        machine.crash(crashed)
        until(lambda: machine.run("status", code=None)["primary"] not in (None, crashed))
        machine.run("up", "--timeout", WITHIN_S)

    if engine != "sqlite" and load(machine.config_path).router.mode != "session":
        with ledger.writing():
            switch_to_session_mode(machine, url)

    machine.healthy_primary()
    machine.run("down")
    output = machine.home / "output"
    assert not machine.run("restore", archive, "--backup", base, "--output", output)["warnings"]
    if engine == "sqlite":
        restored = sqlite3.connect(output)
    else:
        started = machine.up(engine, "--from", output, "--nodes", 1, "--dir", "restored")
        restored = connect(started["url"])
    with closing(restored):
        assert ledger.acknowledged - rows(restored) == set()


@pytest.mark.soak
@pytest.mark.parametrize("release", ["0.2.0"])
def test_postgresql_shards_get_a_gateway_once_they_share_a_password(machine):
    options = ("--shards", 2, "--nodes", 1)
    before = machine.up("postgresql", *options)
    machine.run("shard", "table", "ledger", "--key", "id", "--by", "hash")
    ledger = Ledger(lambda: primacy.connect(before["url"]))
    with ledger.writing():
        machine.upgrade()
    machine.run("down")
    assert machine.run("up")["postgres_url"] is None

    first, second = (machine.home / ".primacy" / name for name in ("s1", "s2"))
    password = (first / "app.password").read_text().strip()
    with connect(before["shards"]["s2"]["url"]) as connection:
        connection.execute(f"ALTER ROLE app PASSWORD '{password}'")
    shutil.copy(first / "app.password", second)
    machine.run("shard", "add", "s2", second / "primacy.toml", "--single-node")

    with closing(connect(machine.run("up")["postgres_url"])) as gateway:
        assert ledger.acknowledged <= rows(gateway)
    with ledger.writing():
        machine.run("shard", "status")


def new_shard_formats(machine):
    """The stored CA of s2, and the other passwords that this release's agent would store."""
    config = load(machine.home / ".primacy/s1/primacy.toml")

    async def read():
        async with store_of(config) as store:
            seen = await operate(store, sharded_url(config), observe_for_store)
            assert not any(each.error for each in seen.shards.values())
            return await read_authority(store, "s2"), to_builtins(seen).get("other_passwords")

    return run_blocking(read())


@pytest.mark.soak
@pytest.mark.parametrize("release", ["0.4.0"])
def test_new_formats_of_shards_wait_for_the_feature_level(machine):
    before = machine.up("postgresql", "--shards", 2, "--nodes", 1)
    machine.run("shard", "table", "ledger", "--key", "id", "--by", "hash")
    url = before["shards"]["s2"]["url"]
    with connect(url) as connection:
        connection.execute("ALTER ROLE app PASSWORD 'other'")
    certificate = b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"
    (machine.home / "ca.crt").write_bytes(certificate)
    url = url.replace(urlsplit(url).password, "other").partition("?")[0]
    add = ("shard", "add", "s2", f"{url}?sslmode=disable&sslrootcert=ca.crt", "--single-node")

    machine.run(*add, is_new=True)
    assert new_shard_formats(machine) == (b"", None)
    status = machine.run("shard", "status", is_new=True, code=1)
    assert "another password on s2" in status["problems"][0]
    ledger = Ledger(lambda: primacy.connect(before["url"]))
    with ledger.writing():
        assert machine.run("shard", "status")["problems"] == []

    machine.run("down", "--node", "s1/a")
    machine.run("up", "--dir", ".primacy/s1", "--timeout", WITHIN_S, is_new=True)
    until(lambda: machine.level() == NEWEST_LEVEL, "the newest feature level", within_s=WITHIN_S)
    machine.run(*add, is_new=True)
    assert new_shard_formats(machine) == (certificate, ["s2"])

    def is_published():
        return "another password on s2" in str(machine.run("status", is_new=True, code=None))

    until(is_published, "the agent's observations", within_s=WITHIN_S)
    assert machine.run("shard", "status")["problems"] == []  # The earlier release still works.
    machine.run("sql", "-c", "CREATE TABLE later (id int)")
    with closing(primacy.connect(before["url"])) as db:
        assert ledger.acknowledged <= rows(db)
        assert db.execute("SELECT count(*) FROM later").fetchall() == [(0,)]
