"""A cluster of the last release is upgraded as the guide says, while a client writes."""

import os
import re
import sqlite3
from contextlib import closing

import pytest
import tomlkit
from tests import releases, servers
from tests.integration.membership.hosts import Ledger
from tests.integration.upgrade.installations import WITHIN_S, connect, rows
from tests.integration.upgrade.installations import machine as machine
from tests.polling import until

from primacy.config import load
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
