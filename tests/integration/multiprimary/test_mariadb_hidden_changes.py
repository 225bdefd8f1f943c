"""MariaDB sites do not differ silently after a change whose rows are missing from the log."""

import json
import threading
from contextlib import suppress

import pymysql
import pytest
from tests.integration.multiprimary.mariadb_sql import root_session, run, script, session
from tests.integration.multiprimary.sites import command, links, verify, wait_for

from primacy.engines.mariadb.recovery.catalog_watch import NOTE_NAME
from primacy.local.group import local_group

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

ACTIONS = "ON DELETE CASCADE ON UPDATE CASCADE"
SCHEMA = f"""
    DROP TABLE IF EXISTS note, profile, leaf, child, parent, t, heap, parts;
    CREATE TABLE t(id INT PRIMARY KEY, v INT);
    CREATE TABLE heap(id INT, v INT);
    CREATE TABLE parts(id INT PRIMARY KEY, v INT)
        PARTITION BY RANGE (id) (PARTITION p0 VALUES LESS THAN (9));
    CREATE TABLE parent(name VARCHAR(9) PRIMARY KEY);
    CREATE TABLE child(id INT PRIMARY KEY, v CHAR(9) REFERENCES parent(name) {ACTIONS});
    CREATE TABLE leaf(id INT PRIMARY KEY, v INT REFERENCES child(id) ON DELETE SET NULL);
    CREATE TABLE profile(name CHAR(9) PRIMARY KEY REFERENCES parent(name) {ACTIONS});
    CREATE TABLE note(id INT PRIMARY KEY, v CHAR(9) REFERENCES profile(name) {ACTIONS});
    INSERT INTO t VALUES (1, 1);
    INSERT INTO parent VALUES ('a'), ('b'), ('p'), ('q');
    INSERT INTO profile VALUES ('p'), ('q');
    INSERT INTO child VALUES (1, 'a')
"""


@pytest.fixture(scope="module")
def sites():
    settings = {"cluster": {"lease_ttl_s": 10}}
    with local_group("sites", 2, engine="mariadb", partitions=False, settings=settings) as group:
        yield list(group.members.values())


@pytest.fixture(autouse=True)
def _tables(sites):
    script(sites[0], SCHEMA)


def is_stopped(site):
    return "conflict" in links(site, "reason").values()


def write_apart(sites, at_one, at_two):
    one, two = sites
    verify(one)
    command(two, "link", "pause")
    script(one, at_one)
    script(two, at_two)
    command(two, "link", "resume")


def resolve(sites, keep):
    """Resolve at the second site, and wait until the links of both run."""
    wait_for(lambda: is_stopped(sites[1]), expected=True)
    command(sites[1], "link", "resolve", "--keep", keep)
    wait_for(lambda: [*links(sites[0]).values(), *links(sites[1]).values()], ["running"] * 2)


def contents(sites, table):
    query = f"SELECT CONCAT_WS(' ', id, v) FROM {table} ORDER BY id"
    return [run(site, query) for site in sites]


def copy_table(site, table):
    """These are the statements of the guide."""
    with session(site) as connection:
        for statement in (
            "SET foreign_key_checks = 0",
            f"CREATE TABLE saved LIKE {table}",
            f"INSERT INTO saved SELECT * FROM {table}",
            f"TRUNCATE {table}",
            f"INSERT INTO {table} SELECT * FROM saved",
            "DROP TABLE saved",
        ):
            connection.cursor().execute(statement)
    verify(site)


ROW_CONFLICTS = {
    "truncate": ("TRUNCATE t", "INSERT INTO t VALUES (2, 2)", "t", [], ["2 2"]),
    "reload": (
        "TRUNCATE TABLE app.t; INSERT INTO t VALUES (1, 1)",
        "UPDATE t SET v = 2; UPDATE t SET v = 3",
        *("t", ["1 1"], ["1 3"]),
    ),
    "replaced-parent": (
        "REPLACE INTO parent VALUES ('a')",
        "INSERT INTO child VALUES (2, 'A'), (3, 'b')",
        *("child", ["3 b"], ["2 A", "3 b"]),
    ),
    "reused-key": (
        "UPDATE parent SET name = 'c' WHERE name = 'b'; INSERT INTO parent VALUES ('b')",
        "UPDATE child SET v = 'b'",
        *("child", ["1 a"], ["1 b"]),
    ),
    "cascaded-key": (
        "DELETE FROM parent WHERE name = 'p'; UPDATE parent SET name = 'p' WHERE name = 'q'",
        "INSERT INTO note VALUES (1, 'p')",
        *("note", [], ["1 p"]),
    ),
    "grandparent": (
        "DELETE FROM parent WHERE name = 'a'; INSERT INTO child VALUES (1, 'b')",
        "INSERT INTO leaf VALUES (1, 1)",
        *("leaf", [], ["1 1"]),
    ),
}


@pytest.mark.parametrize("keep", [1, 2])
@pytest.mark.parametrize("case", ROW_CONFLICTS)
@pytest.mark.release_on("truncate", 2)
def test_row_that_a_truncate_or_cascade_meets_gets_the_chosen_version(sites, case, keep):
    at_one, at_two, table, *expected = ROW_CONFLICTS[case]
    write_apart(sites, at_one, at_two)
    resolve(sites, f"site{keep}")
    verify(sites[0])
    assert contents(sites, table) == [expected[keep - 1]] * 2


@pytest.mark.parametrize(
    ("statement", "table"),
    [
        ("TRUNCATE heap", "heap"),
        ("ALTER TABLE parts TRUNCATE PARTITION p0", "parts"),
        ("DROP TABLE t; CREATE TABLE t(id INT PRIMARY KEY, v INT)", "t"),
    ],
)
def test_table_that_cannot_be_repaired_by_row_stops_the_link(sites, statement, table, capsys):
    write_apart(sites, statement, f"INSERT INTO {table} VALUES (2, 2)")
    resolve(sites, "site1")
    assert f"app.{table}" in capsys.readouterr().err
    (record, *_) = command(sites[1], "conflicts", "list", "--table", table)["conflicts"]
    assert "while another site wrote" in record["problem"]
    copy_table(sites[0], table)
    assert contents(sites, table) == [["2 2"]] * 2


def test_resolving_a_parent_names_the_tables_of_its_cascades(sites, capsys):
    write_apart(sites, *(f"UPDATE parent SET name = '{it}' WHERE name = 'a'" for it in "xy"))
    resolve(sites, "site1")
    assert "app.child, app.leaf, app.note, app.profile" in " ".join(capsys.readouterr().err.split())
    copy_table(sites[0], "child")
    assert contents(sites, "child") == [["1 x"]] * 2


PERIOD = (
    "s TIMESTAMP(6) AS ROW START INVISIBLE, e TIMESTAMP(6) AS ROW END INVISIBLE,"
    " PERIOD FOR SYSTEM_TIME (s, e),"
)


@pytest.mark.parametrize(
    ("period", "at_one", "keep", "expected"),
    [
        ("", "UPDATE t SET v = 3", 1, ["1 3"]),
        (PERIOD, "UPDATE t SET v = 3", 2, ["1 2"]),
        ("", "DELETE FROM t", 1, []),
    ],
    ids=["hidden-period", "named-period", "delete"],
)
def test_versioned_row_gets_the_chosen_version(sites, period, at_one, keep, expected):
    columns = f"id INT PRIMARY KEY, {period} v INT"
    script(sites[0], f"DROP TABLE t; CREATE TABLE t({columns}) WITH SYSTEM VERSIONING")
    script(sites[0], "INSERT INTO t VALUES (1, 0); UPDATE t SET v = 1")
    write_apart(sites, at_one, "UPDATE t SET v = 2")
    resolve(sites, f"site{keep}")
    verify(sites[0])
    assert contents(sites, "t") == [expected] * 2
    history = "SELECT CONCAT_WS(' ', v, {}) FROM t FOR SYSTEM_TIME ALL ORDER BY 1"
    query = history.format("s, e" if period else "row_start, row_end")
    assert run(sites[0], query) == run(sites[1], query)
    assert run(sites[0], query)[0].startswith("0 ")


def test_changes_that_do_not_meet_are_no_conflict(sites):
    one, two = sites
    run(one, "CREATE OR REPLACE TABLE v(id INT PRIMARY KEY, v INT) WITH SYSTEM VERSIONING")
    run(one, "INSERT INTO v VALUES (1, 1), (2, 2)")
    verify(one)
    script(two, "INSERT INTO heap VALUES (1, 1); INSERT INTO child VALUES (2, 'a')")
    before = command(two, "conflicts", "list")["total"]
    write_apart(
        sites,
        "TRUNCATE heap; TRUNCATE parts; REPLACE INTO parent VALUES ('a'), ('c');"
        "UPDATE v SET v = 3 WHERE id = 1; DELETE HISTORY FROM v",
        "INSERT INTO t VALUES (2, 2); INSERT INTO child VALUES (3, 'b');"
        "INSERT INTO parts VALUES (1, 1); TRUNCATE parts; DELETE FROM v WHERE id = 2",
    )
    # Checks run in order, so all of the above has been checked once this conflict is found.
    write_apart(sites, *(f"UPDATE t SET v = {n} WHERE id = 1" for n in (3, 4)))
    resolve(sites, "site1")
    wait_for(lambda: command(two, "conflicts", "list")["total"], before + 1)


def crash_before_logging(site, *statements):
    """Leave what a crash leaves between the last statement's effect and its log entry.

    While a TRUNCATE waits for a lock, the agent does not take the catalog for a logged one.
    """

    def wait_for_lock():
        with suppress(pymysql.MySQLError), root_session(site) as waiter:
            waiter.cursor().execute("TRUNCATE app.heap")

    (note,) = site.config.state_dir("a").rglob(NOTE_NAME)
    with root_session(site) as holder, root_session(site) as writer:
        cursor = writer.cursor()
        cursor.execute("SELECT MAX(TABLE_ID) FROM information_schema.INNODB_SYS_TABLES")
        (last_id,) = cursor.fetchone()
        wait_for(lambda: json.loads(note.read_text())["catalog"]["last_table_id"], last_id)
        holder.cursor().execute("LOCK TABLES app.heap READ")
        (waiting := threading.Thread(target=wait_for_lock)).start()
        running = "SELECT 1 FROM information_schema.PROCESSLIST WHERE INFO LIKE 'TRUNCATE%'"
        wait_for(lambda: cursor.execute(running), 1)
        for statement in ("USE app", *statements[:-1], "SET sql_log_bin = 0", statements[-1]):
            cursor.execute(statement)
        site.processes.kill_host("a")
    waiting.join()
    site.start()


def test_truncate_that_a_crash_kept_out_of_the_log_reaches_the_other_site(sites):
    verify(sites[0])
    crash_before_logging(sites[1], "TRUNCATE t")
    verify(sites[0])
    assert contents(sites, "t") == [[], []]


@pytest.mark.parametrize(
    ("table", "statements"),
    [
        ("parts", ["INSERT INTO parts VALUES (1, 1)", "ALTER TABLE parts TRUNCATE PARTITION p0"]),
        ("t", ["ALTER TABLE t FORCE", "TRUNCATE t"]),
    ],
)
def test_other_change_that_the_log_may_lack_stops_the_links(sites, table, statements):
    one, two = sites
    verify(one)
    crash_before_logging(two, *statements)
    wait_for(lambda: "may differ from the log" in str(links(two, "error")), expected=True)
    resolve(sites, "site2")
    assert command(one, "link", "verify", code=1)["different"] == [f"app.{table}"]
    copy_table(two, table)
    assert contents(sites, table) == [[], []]
