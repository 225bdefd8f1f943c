"""Conflict rules, callbacks and generated keys on two real sites."""

import pytest
from tests.integration.multiprimary.django_project import Project
from tests.integration.multiprimary.sites import (
    LONG_LEASE,
    command,
    connect,
    isolate,
    links,
    relayed,
    rows,
    verify,
    wait_for,
    write,
)

from primacy.cli.main import exit_code_of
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
    found = command(one, "link", "verify", "--timeout", 0, code=1)
    assert list(found["definitions"]) == ["index cheap", "view prices"]

    command(one, "link", "resume")
    assert verify(one)["reordered"] == ["item"]


def test_rebuild_that_meets_a_write_stops_the_links_and_the_write_can_be_repeated(sites):
    one, two = sites
    write(one, "CREATE TABLE note(id INTEGER PRIMARY KEY, text)")
    verify(one)
    command(one, "link", "pause")
    write(two, "INSERT INTO note VALUES(1, 'late')")
    with connect(one) as db:
        db.executescript(
            "BEGIN; CREATE TABLE new(id INTEGER PRIMARY KEY, text NOT NULL);"
            "INSERT INTO new SELECT * FROM note; DROP TABLE note; ALTER TABLE new RENAME TO note;"
            "COMMIT"
        )
    command(one, "link", "resume")
    for site in sites:
        wait_for(lambda site=site: list(links(site, "reason").values()), ["conflict"])
    assert rows(two, "SELECT * FROM note") == [(1, "late")]
    for site in sites:
        assert "`primacy link resolve --keep site1`" in str(command(site, "link", "status"))
        command(site, "link", "resolve", "--keep", "site1")
    verify(one)
    (lost,) = command(one, "conflicts", "list", "--table", "note")["conflicts"]
    write(one, "INSERT INTO note VALUES(?, ?)", lost["key"]["id"], lost["losing"]["text"])
    verify(one)
    assert rows(two, "SELECT * FROM note") == [(1, "late")]


def test_withheld_rows_are_listed_restored_and_discarded(sites, capsys):
    one, two = sites
    write(one, "CREATE TABLE tag(id INTEGER PRIMARY KEY, name TEXT UNIQUE, icon)")
    verify(one)
    command(one, "link", "pause")
    for site in sites:
        write(site, "INSERT INTO tag(name) VALUES('a'), ('b'), ('c'), ('d')")
    command(one, "link", "resume")
    assert verify(one)["sites"]["site2"]["tag (withheld)"]["rows"] == 4
    found = command(two, "conflicts", "list", "--withheld")["conflicts"]
    ids = {each["losing"]["name"]: each["id"] for each in found}
    assert (
        exit_code_of(["conflicts", "list", "--limit", "1", "--config", str(two.config_path)]) == 0
    )
    assert "withheld: UNIQUE constraint failed: tag.name" in capsys.readouterr().out

    for words, message in [
        ([ids["a"]], "UNIQUE constraint failed"),
        ([ids["a"], ids["b"], "--set", "name=same"], "UNIQUE constraint failed"),
        ([ids["a"], "--set", "id=1"], "is a key"),
        ([ids["a"], "--set", "name"], "COLUMN=VALUE"),
        ([ids["a"], "--set-json", "icon=[]"], "cannot read the value"),
        ([ids["a"], "--set-json", f"icon={2**63}"], "64 bits"),
        ([999], "not a withheld row"),
        ([], "either ids"),
        (["--all", "--table", "tga"], "no table tga"),
        (["--all", "--set", "name=x"], "Add --table"),
    ]:
        command(two, "conflicts", "restore", *words, code=2)
        assert message in " ".join(capsys.readouterr().err.split())
    command(two, "link", "remove", "--all", code=2)
    assert command(two, "conflicts", "clear", "--through", 999)["withheld"] == 4

    changes = ["--set", "name=a='2", "--set-json", 'icon={"hex": "ff"}']
    assert command(two, "conflicts", "restore", ids["a"], *changes)["restored"] == 1
    assert command(two, "conflicts", "discard", ids["b"]) == {"discarded": 1, "withheld": 2}
    write(two, "UPDATE tag SET name = 'old c' WHERE name = 'c'")
    assert command(two, "conflicts", "restore", "--all") == {"restored": 1, "withheld": 1}
    verify(one)
    expected = [("a", None), ("a='2", b"\xff"), *((it, None) for it in ("b", "c", "d", "old c"))]
    assert rows(one, "SELECT name, icon FROM tag ORDER BY 1") == expected
    assert command(one, "conflicts", "discard", "--all", "--table", "tag")["withheld"] == 0


@pytest.fixture
def network(sites):
    """A relay under the links. The test that uses it is the last one on these sites."""
    with relayed(dict(zip(("site1", "site2"), sites, strict=True))) as relay:
        yield relay


@pytest.mark.soak
def test_django_site_with_a_user_name_registered_at_both_sites(sites, network, tmp_path):
    one, two = sites
    project = Project(tmp_path)
    project.manage(one, "migrate")
    setup = (
        "User.objects.create_superuser('root', '', 'root'); Group.objects.create(name='editors')"
    )
    project.run(one, setup)
    verify(one)
    isolate(network, {"site1": one, "site2": two}, "site1")
    project.run(one, "register('ann', 'first of two')")
    project.run(two, "register('ann', 'second of two')")
    assert rows(two, "SELECT count(*) FROM auth_user WHERE username = 'ann'") == [(1,)]
    network.heal()
    verify(one)

    for site in sites:
        found = command(site, "conflicts", "list", "--withheld")["conflicts"]
        membership, user = sorted(found, key=lambda each: each["kind"], reverse=True)
        assert (user["table"], user["losing"]["username"]) == ("auth_user", "ann")
        assert (user["losing_site"], user["winning_site"]) == ("site2", "site1")
        assert (membership["table"], membership["kind"]) == ("auth_user_groups", "withheld_parent")
        assert rows(site, "PRAGMA foreign_key_check") == []
    assert (
        command(two, "conflicts", "restore", user["id"], "--set", "username=ann2")["restored"] == 2
    )
    verify(one)
    check = """
assert log_in("ann", "first of two") and log_in("ann2", "second of two")
assert b"ann2" in log_in("root", "root").get("/admin/auth/user/").content
print(User.objects.filter(groups__name="editors").count())"""
    assert project.run(one, check) == "2"
