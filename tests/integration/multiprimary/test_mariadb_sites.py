"""Real MariaDB servers, linked by their own replication."""

import pymysql
import pytest
from tests.integration.multiprimary.mariadb_sql import run, values
from tests.integration.multiprimary.sites import (
    LONG_LEASE,
    command,
    isolate,
    links,
    relayed,
    single_mariadb,
    verify,
    wait_for,
)

from primacy.engines.mariadb.accounts import agent_user
from primacy.errors import Rejected
from primacy.local.group import local_group
from primacy.local.options import ClusterOptions

pytestmark = [
    pytest.mark.integration,
    pytest.mark.servers,
    pytest.mark.filterwarnings("ignore:the old server"),
]

TABLE = "CREATE TABLE t(id INT PRIMARY KEY AUTO_INCREMENT, v VARCHAR(20))"


def insert(site, value, key="NULL"):
    run(site, f"INSERT INTO t VALUES ({key}, '{value}')")


def purge_logs(site):
    """Return how many files are left."""
    socket = str(site.config.state_dir("a") / "run/db.sock")
    with pymysql.connect(unix_socket=socket, user=agent_user()) as admin, admin.cursor() as cursor:
        cursor.execute("FLUSH LOCAL BINARY LOGS")
        cursor.execute("DO SLEEP(1.5)")  # A file is kept until its checkpoint has been written.
        cursor.execute("PURGE BINARY LOGS BEFORE NOW() + INTERVAL 1 DAY")
        return cursor.execute("SHOW BINARY LOGS")


def update_one_row_at_both(one, two):
    """The server reports no error for this. The row ends with the value that it began with."""
    command(two, "link", "pause")
    run(two, "UPDATE t SET v = 'second' WHERE id = 1000")
    for value in ("first", "winner"):
        run(one, f"UPDATE t SET v = '{value}' WHERE id = 1000")
    command(two, "link", "resume")
    wait_for(lambda: links(two, "reason")["site1"], "conflict")
    found = command(two, "conflicts", "list")["conflicts"]
    shown = [(it["local"]["v"], it["received"]["v"]) for it in found if it["state"] == "open"]
    assert ("second", "first") in shown
    command(two, "link", "resolve", "--keep", "site1")
    verify(one)
    found = command(one, "conflicts", "list")["conflicts"]
    assert [{"id": 1000, "v": "second"}] in [each.get("losing") for each in found]


@pytest.mark.parametrize("topology", ["ring", pytest.param("star", marks=pytest.mark.soak)])
def test_sites_survive_a_conflict_and_a_crash(topology):
    options = {"parameters": {"topology": topology}, "settings": {"cluster": {"lease_ttl_s": 6}}}
    with local_group("sites", 3, engine="mariadb", tls=True, **options) as group:
        one, two, three = sites = list(group.members.values())
        run(one, TABLE)
        verify(one)
        command(two, "link", "pause")
        for site in sites:
            insert(site, "generated")
        insert(one, "loser", 1000)
        insert(two, "winner", 1000)
        wait_for(lambda: values(three), ["generated", "generated", "loser"])
        assert values(two) == ["generated", "winner"]

        command(two, "link", "resume")
        wait_for(lambda: links(two, "reason")["site1"], "conflict")
        assert "Duplicate entry for key" in links(two, "error")["site1"]
        expected = ["generated"] * 3 + ["winner"]
        command(two, "link", "resolve", "--keep", "site2")
        wait_for(lambda: list(map(values, sites)), [expected] * 3)
        verify(three)
        update_one_row_at_both(one, two)

        two.kill()
        insert(one, "x")
        wait_for(lambda: values(three), [*expected, "x"])
        two.start()
        insert(two, "y")
        verify(two)
        assert values(one) == [*expected, "x", "y"]
        with pytest.raises(Rejected, match="exactly one data node"):
            two.resize(2)


@pytest.mark.soak
@pytest.mark.parametrize("topology", ["mesh", "ring"])
def test_sites_survive_a_network_cut(topology):
    options = {"engine": "mariadb", "parameters": {"topology": topology}, "settings": LONG_LEASE}
    with local_group("sites", 3, **options) as group, relayed(group.members) as network:
        one, two, three = group.members.values()
        run(one, TABLE)
        verify(one)
        isolate(network, group.members, "site2")
        for name, site in group.members.items():
            insert(site, name)
        insert(one, "loser", 1000)
        insert(two, "winner", 1000)
        wait_for(lambda: values(three), ["loser", "site1", "site3"])
        wait_for(lambda: links(two)["site1"], "unreachable")
        two.kill()
        two.start()
        assert values(two) == ["site2", "winner"]

        network.heal()
        wait_for(lambda: links(two, "reason")["site1"], "conflict")
        command(two, "link", "resolve", "--keep", "site2")
        verify(one)
        assert values(three) == [*group.members, "winner"]


@pytest.mark.soak
def test_site_joins_from_a_copy_expires_and_leaves(tmp_path):
    with single_mariadb("east") as east:
        run(east, TABLE)
        insert(east, "a")
        command(east, "link", "copy", tmp_path / "copy")
        insert(east, "b")
        with single_mariadb("west", source=tmp_path / "copy") as west:
            insert(west, "c")
            command(west, "link", "add", "east", command(east, "link", "url")["url"])
            command(east, "link", "add", "west", command(west, "link", "url")["url"])
            verify(east)
            assert values(east) == ["a", "b", "c"]

            command(west, "link", "pause")
            run(east, "DELETE FROM t")
            for site in (east, west):
                wait_for(lambda site=site: purge_logs(site), 1)
            insert(west, "d")
            command(west, "link", "resume")
            wait_for(lambda: links(west, "reason"), {"east": "expired"})
            wait_for(lambda: values(east), ["d"])

            command(west, "link", "remove", "--all")
            west.start()
            insert(west, "e")
            (position,) = run(west, "SELECT @@gtid_binlog_pos")
            assert int(position.split(",")[0].split("-")[2]) < 10_000
            assert run(west, "SELECT @@gtid_domain_id") == [0]


@pytest.mark.soak
def test_backup_of_a_site_holds_the_writes_and_repairs_of_all_sites(tmp_path):
    with (
        single_mariadb("east", backup=str(tmp_path / "archive")) as east,
        single_mariadb("west") as west,
    ):
        east.wait_until_archived()
        command(east, "link", "add", "west", west.config_path)
        run(west, TABLE)
        insert(west, "a")
        verify(east)
        insert(east, "b")
        command(east, "link", "pause")
        insert(east, "loser", 1000)
        insert(west, "winner", 1000)
        command(east, "link", "resume")
        wait_for(lambda: links(east, "reason"), {"west": "conflict"})
        command(east, "link", "resolve", "--keep", "west")
        verify(east)
        command(east, "link", "pause")
        for site in (east, west):  # This time the site with the backup follows the other's repair.
            run(site, "DELETE FROM t WHERE v = 'b'")
            insert(site, site.config.cluster.name, 2000)
        command(east, "link", "resume")
        wait_for(lambda: links(west, "reason"), {"east": "conflict"})
        command(west, "link", "resolve", "--keep", "east")
        verify(east)
        written = run(east, "SELECT @@gtid_binlog_pos")
        wait_for(lambda: run(east, "SELECT @@gtid_binlog_pos") == written, expected=False)
        east.wait_until_archived()
        command(east, "restore", "--output", tmp_path / "restored")

        with single_mariadb("north", source=tmp_path / "restored") as north:
            assert values(north) == ["a", "east", "winner"]
            command(north, "link", "add", "west", west.config_path, code=2)
            assert run(north, "SELECT @@gtid_domain_id") == [0]


@pytest.mark.soak
def test_other_conflicts_among_sites_that_were_added_later():
    settings = {"cluster": {"lease_ttl_s": 10}}
    with local_group("sites", 2, engine="mariadb", settings=settings) as group:
        run(group.first, TABLE)
        run(group.first, "INSERT INTO t VALUES (1, 'a'), (2, 'b')")
        group.close()
        group.prepare(4, ClusterOptions())
        group.start()
        one, *_, four = sites = list(group.members.values())
        verify(one)
        assert [run(it, "SELECT @@auto_increment_offset")[0] for it in sites] == [1, 2, 3, 4]

        command(four, "link", "pause")
        run(one, "DELETE FROM t WHERE id = 1")
        run(four, "UPDATE t SET v = 'changed' WHERE id = 1")
        insert(four, "later")
        command(four, "link", "resume")
        wait_for(lambda: links(four, "reason")["site1"], "conflict")
        command(four, "link", "resolve", "--keep", "site4")
        verify(one)

        command(four, "link", "pause")
        for site in (one, four):
            run(site, "CREATE TABLE twice(id INT PRIMARY KEY)")
        command(four, "link", "resume")
        wait_for(lambda: links(four, "reason")["site1"], "conflict")
        command(four, "link", "resolve", "--keep", "site1", code=1)
        command(four, "link", "resolve", "--keep", "site4")
        insert(one, "z")
        wait_for(lambda: values(four), ["b", "changed", "later", "z"])


@pytest.mark.soak
def test_a_site_accepts_a_table_that_only_strict_mode_refuses():
    columns = ", ".join(f"c{n} VARCHAR(10)" for n in range(220))
    wide = f"CREATE TABLE t (id INT PRIMARY KEY, v VARCHAR(20), {columns})"
    with local_group("sites", 2, engine="mariadb", settings=LONG_LEASE) as group:
        one, two = group.members.values()
        with pytest.raises(pymysql.MySQLError, match="Row size too large"):
            run(two, wide)
        run(one, f"SET STATEMENT innodb_strict_mode = OFF FOR {wide}")
        run(one, "INSERT INTO t (id, v) VALUES (1, 'wide')")
        verify(one)
        assert values(two) == ["wide"]
