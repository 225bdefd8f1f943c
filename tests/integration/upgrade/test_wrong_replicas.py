"""The steps of the upgrade notes repair the MariaDB replicas on which release 0.5.0 lost a row."""

import os
import re
import shlex
import signal
import subprocess
from contextlib import ExitStack, closing
from pathlib import Path

import pymysql
import pytest
from tests import servers
from tests.integration.manual.blocks import FENCED, ROOT
from tests.integration.membership.hosts import PRIMACY
from tests.integration.upgrade.installations import WITHIN_S, connect, rows
from tests.integration.upgrade.installations import machine as machine
from tests.polling import until

pytestmark = [
    pytest.mark.integration,
    pytest.mark.servers,
    pytest.mark.soak,
    pytest.mark.filterwarnings("ignore::ResourceWarning"),  # PyMySQL leaks a refused Unix socket.
]

WRITTEN = {1, 2, 3}


def blocks_of_the_notes():
    notes = (ROOT / "docs/upgrade-notes.md").read_text()
    section = re.search(r"### MariaDB replicas may lack rows(.*?)\n##", notes, re.DOTALL)[1]
    return [each["text"] for each in FENCED.finditer(section)]


def follow(machine, block):
    script = f'primacy() {{ {shlex.join(map(str, PRIMACY))} "$@"; }}\n{block}'
    variables = {"PYTHONPATH": machine.home / "src", "PRIMACY_CONFIG": machine.config_path}
    done = subprocess.run(
        ["bash", "-ec", script],
        cwd=machine.home,
        env=os.environ | variables,
        text=True,
        capture_output=True,
        timeout=2 * WITHIN_S,
    )
    assert done.returncode == 0, done.stdout + done.stderr


def server_of(machine, node):
    socket = machine.config_path.parent / node / "run/db.sock"
    return pymysql.connect(unix_socket=str(socket), user="root", database="app", autocommit=True)


def rows_on(machine, node):
    try:
        with server_of(machine, node) as server:
            return rows(server)
    except pymysql.MySQLError:
        return None


def lose_a_row_on_both_replicas(machine):
    """They crash before a `CREATE TABLE ... SELECT`, and then skip the transaction after it."""
    with server_of(machine, "a") as primary, ExitStack() as readers:
        primary.query("CREATE TABLE ledger (id INT PRIMARY KEY)")
        until(lambda: rows_on(machine, "b") == rows_on(machine, "c") == set())
        pids = []
        for node in "bc":
            cursor = readers.enter_context(server_of(machine, node)).cursor()
            cursor.execute("SELECT @@pid_file")
            pids.append(int(Path(cursor.fetchone()[0]).read_text()))
            cursor.execute("FLUSH LOCAL TABLES ledger WITH READ LOCK")
        primary.query("INSERT INTO ledger VALUES (1)")
        primary.query("CREATE TABLE copied (PRIMARY KEY (id)) SELECT id FROM ledger")
        primary.query("INSERT INTO ledger VALUES (2)")
        primary.query("INSERT INTO ledger VALUES (3)")
        primary.query("CREATE TABLE last_statement (id INT PRIMARY KEY)")
        for node in "bc":
            data = machine.config_path.parent / node / "data"
            log = max(data.glob("relay.0*"))
            until(lambda log=log: b"last_statement" in log.read_bytes())
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
    until(lambda: rows_on(machine, "b") == rows_on(machine, "c") == {1, 3}, within_s=WITHIN_S)


def restored_rows(machine, archive, base):
    output = machine.home / base
    machine.run("restore", archive, "--backup", base, "--output", output)
    place = ("--dir", "restored")
    try:
        url = machine.up("mariadb", "--from", output, "--nodes", 1, *place)["url"]
        with closing(connect(url)) as restored:
            return rows(restored)
    finally:
        machine.run("down", "--kill", *place)
        (machine.home / "restored").rename(machine.home / f"restored-{base}")


@pytest.mark.parametrize("release", ["0.5.0"])
def test_steps_of_the_upgrade_notes_keep_every_row(machine):
    copy_replicas, compare_and_back_up = blocks_of_the_notes()
    servers.directory("mariadb")
    archive = machine.home / "archive"
    if machine.up("mariadb", "--backup", archive)["primary"] != "a":
        machine.run("switchover", "--to", "a")
    machine.healthy_primary()
    machine.run("verify")  # The next comparison in the background is then far off.
    lose_a_row_on_both_replicas(machine)
    assert machine.healthy_primary() == "a"

    follow(machine, copy_replicas)
    machine.run("down")
    machine.upgrade()
    machine.run("up", "--timeout", WITHIN_S)
    follow(machine, compare_and_back_up)

    assert [rows_on(machine, node) for node in "abc"] == [WRITTEN] * 3
    machine.run("down")
    bases = [each.stem for each in archive.glob("base/*.manifest")]
    assert [restored_rows(machine, archive, base) for base in bases] == [WRITTEN] * 2
