"""A MariaDB site that crashes while it applies another site's statement continues with it."""

import time
from contextlib import suppress

import pytest
from tests.integration.multiprimary.mariadb_sql import root_session, run
from tests.integration.multiprimary.sites import DEADLINE_S, command, links, verify, wait_for

from primacy.local.group import local_group

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak, pytest.mark.release]

STOP_WAITS_S = 60
"""How long STOP SLAVE waits for the rest of a transaction that it cannot roll back."""


@pytest.fixture(scope="module")
def sites():
    settings = {"cluster": {"lease_ttl_s": 6}, "router": {"replace_table_select": "allow"}}
    with local_group("sites", 2, engine="mariadb", partitions=False, settings=settings) as group:
        yield list(group.members.values())


def data_of(site):
    return site.config.state_dir("a") / "data"


def wait_closely(condition):
    deadline_s = time.monotonic() + DEADLINE_S
    while not condition():
        assert time.monotonic() < deadline_s
        time.sleep(0.0005)


def crash_when(site, condition):
    wait_closely(condition)
    site.processes.kill_host("a")


def own_position(site):
    [domain], [position] = (
        run(site, "SELECT @@gtid_domain_id"),
        run(site, "SELECT @@gtid_binlog_pos"),
    )
    return [each for each in position.split(",") if each.startswith(f"{domain}-")]


def test_an_interrupted_drop_is_not_sent_back(sites):
    one, two = sites
    names = [f"t{number}" for number in range(100)]
    for name in names:
        run(one, f"CREATE TABLE {name} (id int PRIMARY KEY)")
    verify(one)
    before = own_position(two)
    run(one, f"DROP TABLE {', '.join(names)}")
    crash_when(two, lambda: not (data_of(two) / "app/t1.frm").exists())
    assert (data_of(two) / "app/t99.frm").exists()
    run(one, "CREATE TABLE t0 (id int PRIMARY KEY)")
    run(one, "INSERT INTO t0 SELECT seq FROM seq_1_to_1000")
    two.start()
    verify(one)
    assert [run(each, "SELECT count(*) FROM t0") for each in sites] == [[1000]] * 2
    assert own_position(two) == before


@pytest.mark.parametrize("fault", ["crash", "stop"])
@pytest.mark.parametrize("verb", ["CREATE", "CREATE OR REPLACE"])
def test_a_table_whose_rows_were_being_applied_arrives_whole(sites, verb, fault):
    one, two = sites
    run(one, "DROP TABLE IF EXISTS copied")
    if "REPLACE" in verb:
        run(one, "CREATE TABLE copied (old int PRIMARY KEY) SELECT 1 AS old")
    verify(one)
    before = own_position(two)
    run(one, f"{verb} TABLE copied (PRIMARY KEY (seq)) SELECT seq FROM seq_1_to_300000")
    rows = data_of(two) / "app/copied.ibd"

    def is_filling():
        with suppress(FileNotFoundError):
            return rows.stat().st_size > 1 << 20

    if fault == "crash":
        crash_when(two, is_filling)
        two.start()
    else:
        with root_session(two) as session:
            wait_closely(is_filling)
            session.cursor().execute("STOP ALL SLAVES")
    verify(one)
    assert [run(each, "SELECT count(*) FROM copied") for each in sites] == [[300_000]] * 2
    assert own_position(two) == before


def crash_while_sending(sender, receiver, table):
    """The receiver has then dropped the old table, and waits for the rest of the new rows."""

    def received_bytes():
        with suppress(FileNotFoundError):
            return sum(each.stat().st_size for each in data_of(receiver).glob("relay-site_*"))
        return 0

    run(sender, f"CREATE TABLE {table} (old int PRIMARY KEY) SELECT 1 AS old")
    verify(sender)
    before = received_bytes()
    select = "SELECT seq, REPEAT('x', 1000) AS filler FROM seq_1_to_60000"
    run(sender, f"CREATE OR REPLACE TABLE {table} (PRIMARY KEY (seq)) {select}")
    crash_when(sender, lambda: received_bytes() > before + (1 << 20))
    assert received_bytes() < 60_000_000


def test_a_replaced_table_arrives_whole_after_its_sender_has_crashed(sites):
    one, two = sites
    crash_while_sending(one, two, "wide")
    time.sleep(STOP_WAITS_S + 10)
    one.start()
    verify(one)
    assert [run(each, "SELECT count(*) FROM wide") for each in sites] == [[60_000]] * 2


def test_a_link_stops_if_its_applier_was_made_to_leave_a_replaced_table_empty(sites):
    one, two = sites
    crash_while_sending(one, two, "emptied")
    with root_session(two) as session:
        session.cursor().execute("STOP ALL SLAVES")
    one.start()
    wait_for(lambda: links(two), {"site1": "stopped"})
    assert "left a table empty" in str(links(two, "error"))
    command(two, "link", "resolve", "--keep", "site2")
    assert command(one, "link", "verify", code=1)["different"] == ["app.emptied"]
    run(one, "CREATE TABLE filled (PRIMARY KEY (seq)) SELECT * FROM emptied")
    run(one, "RENAME TABLE emptied TO former, filled TO emptied")
    run(one, "DROP TABLE former")
    verify(one)
    assert run(two, "SELECT count(*) FROM emptied") == [60_000]


def test_a_site_starts_with_empty_files_of_its_channels(sites):
    one, two = sites
    two.kill()
    files = list(data_of(two).glob("*-site_*.info"))
    assert len(files) == 2
    for path in files:
        path.write_bytes(b"")
    two.start()
    run(one, "CREATE TABLE later (id int PRIMARY KEY)")
    verify(one)
    assert "later" in run(two, "SHOW TABLES")
    wait_for(lambda: links(two), {"site1": "running"})
