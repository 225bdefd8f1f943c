"""Conflict rules, callbacks and generated keys on two real sites."""

import pytest
from tests.integration.multiprimary.sites import (
    DEADLINE_S,
    LONG_LEASE,
    command,
    connect,
    links,
    rows,
    verify,
    wait_for,
    write,
)

from primacy.local.group import local_group

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def sites():
    with local_group("sites", 2, nodes=1, settings=LONG_LEASE) as group:
        one, two = group.members.values()
        write(one, "CREATE TABLE t(id INTEGER PRIMARY KEY, v TEXT, data BLOB)")
        verify(one)
        yield one, two


def test_failing_callback_stops_the_link_until_it_is_corrected(sites):
    one, two = sites
    for site in sites:
        with site.config_path.open("a") as config:
            config.write('\n[conflicts.callbacks]\njoin = "merging.py:join"\n')
        site.config_path.with_name("merging.py").write_text("def join(conflict): 1 / 0")
    rules = command(one, "conflicts", "rule", "t.v", "callback:join")["rules"]
    assert rules == [{"table": "t", "column": "v", "rule": "callback:join"}]
    verify(one)
    command(two, "link", "pause")
    write(one, "INSERT INTO t VALUES(1, 'x', x'01')")
    write(two, "INSERT INTO t VALUES(1, 'y', x'02')")
    command(two, "link", "resume")
    wait_for(lambda: "ZeroDivisionError" in str(links(two, "error")), expected=True)
    with connect(one) as db:
        key = db.execute("INSERT INTO t(v) VALUES('later')").lastrowid
        assert db.execute("SELECT last_insert_rowid(), total_changes()").fetchall() == [(key, 1)]
    for site in sites:
        site.config_path.with_name("merging.py").write_text("def join(c): return ''.join(c.values)")
    for site in sites:
        expected = [(1, "xy", b"\2"), (key, "later", None)]
        wait_for(lambda site=site: rows(site, "SELECT * FROM t"), expected)
    found = command(two, "conflicts", "list", "--table", "t")["conflicts"]
    assert [each["losing"] for each in found] == [{"data": {"hex": "01"}}, {"v": "y"}, {"v": "x"}]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("t.v", "no rule is given"),
        ("t.v sum", "The rules are"),
        ("u.v max", "no table u"),
        ("t.w max", "does not exist"),
        ("t.id max", "is a key"),
        ("t.v counter", "type INTEGER"),
        ("t.v callback:absent", "[conflicts.callbacks]"),
    ],
)
def test_bad_rule_is_explained(sites, capsys, words, message):
    command(sites[0], "conflicts", "rule", *words.split(), code=2)
    assert message in capsys.readouterr().err


@pytest.mark.soak
def test_conflict_between_values_near_the_size_limit(sites):
    one, two = sites
    write(one, "CREATE TABLE large(id INTEGER PRIMARY KEY, data)")
    write(one, "INSERT INTO large VALUES(1, 0)")
    verify(one)
    command(two, "link", "pause")
    for site, letter in zip(sites, "ab", strict=True):
        write(site, "UPDATE large SET data = ?", letter * 8_000_000)
    command(two, "link", "resume")
    verify(one)
    (found,) = command(two, "conflicts", "list", "--table", "large")["conflicts"]
    assert found["losing"]["data"].count("a") == 8_000_000
    write(two, "UPDATE large SET data = 1")
    verify(one)


def test_verify_reports_pending_changes_other_objects_and_column_order(sites):
    one, two = sites
    write(one, "CREATE TABLE item(id INTEGER PRIMARY KEY, price)")
    write(one, "CREATE VIEW prices AS SELECT price FROM item")
    verify(one)
    command(one, "link", "pause")
    for site in sites:
        write(site, "INSERT INTO item VALUES (1, 1)")
    assert command(one, "link", "verify", code=1)["is_identical"]

    write(one, "ALTER TABLE item ADD x")
    write(two, "ALTER TABLE item ADD y")
    write(one, "ALTER TABLE item RENAME price TO cost")
    write(two, "CREATE INDEX cheap ON item(price)")
    command(one, "link", "resume")
    found = command(one, "link", "verify", "--timeout", DEADLINE_S, code=1)
    assert (found["different"], list(found["definitions"])) == ([], ["index cheap"])

    write(two, "DROP INDEX cheap")
    write(two, "CREATE INDEX cheap ON item(cost)")
    assert verify(one)["reordered"] == ["item"]
