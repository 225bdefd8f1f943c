"""The clusters, shards and sites of each earlier release are stopped, upgraded and started."""

import os
from contextlib import closing
from itertools import product

import pymysql
import pytest
from tests import releases, servers
from tests.integration.membership.hosts import Ledger
from tests.integration.upgrade.installations import WITHIN_S, connect, rows
from tests.integration.upgrade.installations import machine as machine
from tests.polling import until

import primacy
from primacy.config import load
from primacy.engines.mariadb.accounts import login, replication_account
from primacy.engines.mariadb.settings import Layout
from primacy.node.adapter import adapter_for
from primacy.runtime.features import NEWEST_LEVEL

pytestmark = [pytest.mark.integration, pytest.mark.servers]

ENGINES = ["sqlite", "postgresql", "mariadb", "mysql"]
RELEASES = releases.since("0.2.0")
OLD_ROWS = ("CREATE TABLE ledger (id INTEGER PRIMARY KEY)", "INSERT INTO ledger VALUES (-1), (-2)")


@pytest.fixture(autouse=True)
def _server_programs(engine, monkeypatch):
    if engine != "sqlite":
        monkeypatch.setenv("PATH", str(servers.directory(engine) / "bin"), prepend=os.pathsep)


def upgrade(machine):
    machine.run("down")
    machine.upgrade()
    return machine.run("up", "--timeout", WITHIN_S)


def write(machine, engine, cluster, *statements):
    """Only its own release's driver can use an old SQLite server."""
    for statement in statements:
        if engine == "sqlite":
            machine.run("sql", "--config", cluster["config"], "-c", statement)
            continue
        with closing(connect(cluster["url"])) as connection:
            connection.cursor().execute(statement)
            connection.commit()


def ledger_after_upgrade(url):
    """A ledger that also expects the rows of `OLD_ROWS`."""
    ledger = Ledger(lambda: connect(url))
    ledger.acknowledged |= {-1, -2}
    return ledger


def rows_at(cluster):
    with closing(connect(cluster["url"])) as connection:
        return rows(connection)


def check_replication_passwords(machine, ledger):
    """Each server refuses the exposed password, and receivers reconnect."""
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


@pytest.mark.soak
@pytest.mark.parametrize(("engine", "release"), list(product(ENGINES, RELEASES)))
def test_cluster_keeps_its_rows_on_every_node(engine, machine):
    cluster = machine.up(engine) | {"config": machine.config_path}
    write(machine, engine, cluster, *OLD_ROWS)
    machine.run("switchover")
    upgrade(machine)
    until(lambda: machine.level() == NEWEST_LEVEL, "the newest feature level")
    ledger = ledger_after_upgrade(cluster["url"])
    with ledger.writing():
        if engine in ("mariadb", "mysql"):
            check_replication_passwords(machine, ledger)
        machine.run("verify")
        machine.crash(machine.healthy_primary())
        ledger.wait_for_writes()
    for log in machine.home.glob(".primacy/*/agent.log"):
        assert "Traceback" not in log.read_text()


@pytest.mark.parametrize(("engine", "release"), [("sqlite", "0.2.0")])
def test_nodes_serve_nothing_until_all_are_upgraded_or_removed(engine, machine):
    url = machine.up(engine)["url"]
    write(machine, engine, {"config": machine.config_path}, *OLD_ROWS)
    for refused in ("verify", "restart --rolling --agents --databases"):
        machine.run(*refused.split(), is_new=True, code=2)
        assert "needs feature level 9" in machine.last_errors
    machine.run("down")
    machine.upgrade()
    for node in "ab":
        machine.start(node)

    def is_waiting():
        findings = machine.run("status", code=None).get("findings", [])
        return "upgrade-incomplete" in [each["code"] for each in findings]

    until(is_waiting, "the report of the incomplete upgrade")
    with pytest.raises(primacy.OperationalError):
        primacy.connect(url, connect_timeout_s=2).execute("SELECT * FROM ledger")
    machine.run("node", "remove", "c", "--acks", 1)
    with ledger_after_upgrade(url).writing():
        assert machine.level() == NEWEST_LEVEL
        assert not is_waiting()


@pytest.mark.soak
@pytest.mark.parametrize(("engine", "release"), list(product(ENGINES, RELEASES)))
def test_shards_keep_their_rows_and_their_map(engine, release, machine):
    url = machine.up(engine, "--shards", 2, "--nodes", 1)["url"]
    machine.run("shard", "table", "ledger", "--key", "id", "--by", "hash")
    values = ", ".join(f"({number})" for number in range(40))
    for statement in (OLD_ROWS[0], f"INSERT INTO ledger VALUES {values}"):
        machine.run("sql", "-c", statement)
    upgrade(machine)
    with closing(primacy.connect(url)) as db:
        assert rows(db) == set(range(40))
        for number in range(40):  # The map leads to each row's shard.
            assert db.execute(f"SELECT id FROM ledger WHERE id = {number}").fetchall() == [
                (number,)
            ]
        db.execute("ALTER TABLE ledger ADD note INTEGER")
        db.execute("INSERT INTO ledger VALUES (40, 0), (41, 0), (42, 0)")
        db.commit()
        assert rows(db) == set(range(43))
    # That release gave each PostgreSQL shard a password of its own.
    expected = [True] if (engine, release) == ("postgresql", "0.2.0") else []
    problems = machine.run("shard", "status", code=None)["problems"]
    assert ["another password" in each for each in problems] == expected


@pytest.mark.soak
@pytest.mark.parametrize(("engine", "release"), list(product(["sqlite", "mariadb"], RELEASES)))
def test_sites_exchange_what_they_had_not_sent(engine, machine):
    one, two = machine.up(engine, "--sites", 2, "--nodes", 1)["sites"].values()
    config = ("--config", one["config"])
    write(machine, engine, one, "CREATE TABLE ledger (id INTEGER PRIMARY KEY, v INTEGER)")
    write(machine, engine, one, "INSERT INTO ledger VALUES (1, 1)")
    machine.run("link", "verify", *config)
    machine.run("link", "pause", *config)
    write(machine, engine, one, "INSERT INTO ledger VALUES (2, 2)")
    write(machine, engine, two, "INSERT INTO ledger VALUES (3, 3)")
    upgrade(machine)
    machine.run("link", "resume", *config)
    until(lambda: rows_at(one) == rows_at(two) == {1, 2, 3}, "the unsent rows")
    if engine == "sqlite":  # The sites of release 0.2.0 lack the table for withheld rows.
        machine.run("link", "pause", *config)
        write(machine, engine, one, "CREATE UNIQUE INDEX by_v ON ledger (v)")
        write(machine, engine, two, "INSERT INTO ledger VALUES (4, 1)")
        machine.run("link", "resume", *config)
        until(lambda: rows_at(one) == rows_at(two) == {1, 2, 3}, "the withheld row")
    machine.run("link", "verify", *config)
