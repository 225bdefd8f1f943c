"""A cluster of the last release is upgraded as the guide says, while a client writes."""

import os
import re
import sqlite3
import subprocess
import sys
import time
from contextlib import closing

import pytest
import tomlkit
from tests import releases, servers
from tests.integration.membership.hosts import Ledger
from tests.integration.upgrade.installations import WITHIN_S, connect, rows
from tests.integration.upgrade.installations import machine as machine
from tests.polling import until

import primacy
from primacy.config import load
from primacy.daemon.agent_tasks.feature_sync import CLIENTS_RETURN_WITHIN_S
from primacy.runtime.features import NEWEST_LEVEL, Level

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


def claims(machine):
    """Return the kind of each claim to be primary. A lease that ended early would add one."""
    logs = "".join(each.read_text() for each in machine.home.glob(".primacy/*/agent.log"))
    return re.findall(r" claimed epoch=\d+ kind=(\S+)", logs)


@pytest.mark.soak_on("postgresql", "mariadb", "mysql")
@pytest.mark.parametrize("release", [releases.PREVIOUS])
@pytest.mark.parametrize("engine", ["sqlite", "postgresql", "mariadb", "mysql"])
@pytest.mark.release_on(releases.PREVIOUS)
def test_upgrade_under_load_loses_no_write(engine, machine, monkeypatch):
    if engine != "sqlite":
        monkeypatch.setenv("PATH", str(servers.directory(engine) / "bin"), prepend=os.pathsep)
    archive = machine.home / "archive"
    url = machine.up(engine, "--backup", archive)["url"]
    ledger = Ledger(lambda: connect(url))
    with ledger.writing():
        base = machine.run("backup", "create")["id"]
        assert machine.level() == Level.V9
        machine.wait_until_loaded()
        machine.upgrade()
        machine.run("restart", "--rolling", "--agents", "--databases")
        until(lambda: machine.level() == NEWEST_LEVEL, "the newest feature level")
        assert [kind for kind in claims(machine) if kind != "switchover"] == ["bootstrap"]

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


OLD_DRIVER = """
import sys, primacy
db = primacy.connect(sys.argv[1], autocommit=True, timeout_s=200)
for _ in sys.stdin:
    print(db.execute("SELECT count(*) FROM ledger").fetchone()[0], flush=True)
"""


@pytest.mark.soak
@pytest.mark.parametrize("release", [releases.PREVIOUS])
def test_shards_are_guarded_once_the_last_old_driver_has_gone(machine):
    before = machine.up("sqlite", "--shards", 2, "--nodes", 1)
    machine.run("shard", "table", "ledger", "--key", "id", "--by", "hash")
    machine.run("sql", "-c", "CREATE TABLE ledger (id int PRIMARY KEY)")
    machine.run("sql", "-c", "INSERT INTO ledger VALUES (1), (2), (3), (4), (5), (6)")

    def own_url_refuses():
        with closing(connect(before["shards"]["s1"]["url"])) as own:
            try:
                rows(own)
            except primacy.Error as error:
                return "ledger spans shards" in str(error)
        return False

    def is_named():
        status = machine.run("status", "--config", ".primacy/s1", is_new=True, code=None)
        return "sharded driver or gateway on 127.0.0.1 still runs" in str(status)

    environment = os.environ | {"PYTHONPATH": str(machine.home / "src")}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
    command = [sys.executable, "-c", OLD_DRIVER, before["url"]]
    with subprocess.Popen(command, env=environment, **pipes) as driver:

        def old_count():
            driver.stdin.write("\n")
            return driver.stdout.readline()

        assert old_count() == "6\n"
        machine.run("down")
        machine.run("up", "--timeout", WITHIN_S, is_new=True)
        until(is_named, "status names the old driver", within_s=WITHIN_S)
        held_until_s = time.monotonic() + CLIENTS_RETURN_WITHIN_S + 2
        while time.monotonic() < held_until_s:
            assert machine.level() == 9
        assert old_count() == "6\n"
    until(own_url_refuses, "the guards", within_s=WITHIN_S)
    with closing(primacy.connect(before["url"])) as db:
        assert len(rows(db)) == 6
