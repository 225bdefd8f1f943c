"""Rows from different sites that collide in a unique index."""

from contextlib import closing

import apsw
import pytest
from tests.unit.engines.sqlite.merge.sites import exchange

from primacy.engines.sqlite.export import make_plain
from primacy.engines.sqlite.storage.importing import import_file
from primacy.multiprimary.site import NotRestorable

USERS = (
    "CREATE TABLE users(id INTEGER PRIMARY KEY, name TEXT UNIQUE, mail UNIQUE CHECK(mail != ''))"
)
POSTS = (
    "CREATE TABLE posts(id INTEGER PRIMARY KEY, author REFERENCES users, reply REFERENCES posts)"
)
PLAIN = "CREATE TABLE t(id INTEGER PRIMARY KEY, v, w)"
NAMES = "SELECT id, name FROM users ORDER BY id"


@pytest.fixture
def collided(make_sites):
    """Both sites registered ann. The second one is withheld, with her post and a reply to it."""
    a, b = make_sites(USERS, POSTS)
    a.run("INSERT INTO users VALUES(1, 'ann', 'first')")
    b.together(
        "INSERT INTO users VALUES(2, 'ann', 'second'), (3, 'bob', NULL)",
        "INSERT INTO posts VALUES(1, 2, NULL), (2, 3, 1), (3, 3, NULL)",
    )
    exchange(a, b)
    return a, b


def conflict_id(site, table, key):
    found = site.site.conflicts(table, only_withheld=True)
    return next(each.id for each in found if each.key == {"id": key})


@pytest.mark.parametrize(
    ("index", "first", "second", "collides"),
    [
        ("(v)", "1, 0", "1.0, 0", True),
        ("(v)", "1, 0", "'1', 0", False),
        ("(v)", "NULL, 0", "NULL, 0", False),
        ("(v, w DESC)", "1, 2", "1, 2", True),
        ("(v, w)", "1, NULL", "1, NULL", False),
        ("('v' COLLATE NOCASE)", "'a', 0", "'A', 0", True),
        ("(lower(v) ASC)", "'a', 0", "'A', 0", True),
        ("(v) WHERE w -- live rows", "1, 1", "1, 1", True),
        ("(v) WHERE w", "1, 1", "1, 0", False),
    ],
)
def test_older_row_wins_if_the_index_is_created_concurrently(
    make_sites, index, first, second, collides
):
    a, b, c = make_sites(PLAIN, names="abc")
    a.run(f"INSERT INTO t VALUES(9, {first})")
    b.run(f"INSERT INTO t VALUES(1, {second})")
    c.run(f"CREATE UNIQUE INDEX i ON t{index}")
    b.pull(a)
    exchange(a, b, c)
    assert a.execute("SELECT id FROM t ORDER BY 1") == ([(9,)] if collides else [(1,), (9,)])
    assert list(a.withheld()) == [("t", 1)] * collides


def test_loser_is_kept_whole_with_the_rows_that_refer_to_it(collided):
    for site in collided:
        assert site.execute(NAMES) == [(1, "ann"), (3, "bob")]
        assert site.execute("SELECT id FROM posts") == [(3,)]
        (user,) = site.site.conflicts("users")
        assert (user.kind, user.key, user.is_withheld) == ("unique", {"id": 2}, True)
        assert (user.losing_site, user.losing) == ("b", {"name": "ann", "mail": "second"})
        assert (user.winning_site, user.winning["id"]) == ("a", 1)
        assert [each.kind for each in site.site.conflicts("posts")] == ["withheld_parent"] * 2
        assert (site.site.clear_conflicts(99), site.site.state().conflicts) == (0, 3)


def test_restore_brings_back_the_children_and_leaves_no_record(collided):
    a, b = collided
    assert a.site.restore(conflict_id(a, "users", 2), {"NAME": 2}) == 3
    exchange(a, b)
    assert b.execute(NAMES) == [(1, "ann"), (2, "2"), (3, "bob")]
    assert b.execute("SELECT count(*) FROM posts") == [(3,)]
    assert a.losses() == b.losses() == []
    assert b.site.state().conflicts == 0


@pytest.mark.parametrize(
    ("table", "key", "values", "message"),
    [
        ("users", 2, {"name": "bob"}, "UNIQUE constraint failed: users.name"),
        ("users", 2, {"name": "new", "mail": ""}, "CHECK constraint failed"),
        ("posts", 1, {}, "refers to a withheld row of users"),
        ("posts", 1, {"author": 77}, "parent in users is missing"),
    ],
)
def test_refused_restore_changes_nothing(collided, table, key, values, message):
    a, b = collided
    before = a.withheld()
    with pytest.raises(NotRestorable, match=message):
        a.site.restore(conflict_id(a, table, key), values)
    exchange(a, b)
    assert a.withheld() == before


def test_children_of_a_discarded_row_can_be_given_to_the_winner(collided):
    a, b = collided
    b.site.discard(conflict_id(b, "users", 2))
    exchange(a, b)
    assert set(a.withheld()) == {("posts", 1), ("posts", 2)}
    assert a.site.restore(conflict_id(a, "posts", 1), {"author": 1}) == 2
    exchange(a, b)
    assert b.execute("SELECT author FROM posts") == [(1,), (3,), (3,)]


@pytest.mark.parametrize(
    "write", ["DELETE FROM users WHERE id = 1", "UPDATE users SET name = 'old' WHERE id = 1"]
)
def test_value_that_a_client_frees_stays_free(collided, write):
    a, b = collided
    a.run(write)
    exchange(a, b)
    assert b.execute("SELECT id FROM users WHERE name = 'ann'") == []
    b.run("INSERT INTO users VALUES(4, 'ann', NULL)")
    exchange(a, b)
    assert a.execute("SELECT id FROM users WHERE name = 'ann'") == [(4,)]
    assert len(a.withheld()) == 3


def test_collision_that_the_winner_ends_unknowingly_leaves_no_trace(make_sites):
    a, b = make_sites(USERS)
    a.run("INSERT INTO users VALUES(1, 'ann', NULL)")
    b.run("INSERT INTO users VALUES(2, 'ann', NULL)")
    b.pull(a)
    a.run("UPDATE users SET name = 'anna'")
    exchange(a, b)
    assert (b.execute(NAMES), b.losses()) == ([(1, "anna"), (2, "ann")], [])


def test_withheld_row_does_not_keep_out_a_third(make_sites):
    a, b, c = sites = make_sites(USERS, names="abc")
    for site, row in zip(sites, ("1, 'x', 'p'", "2, 'x', 'q'", "3, 'y', 'q'"), strict=True):
        site.run(f"INSERT INTO users VALUES({row})")
    c.pull(b)
    assert c.execute(NAMES) == [(2, "x")]
    exchange(a, b, c)
    assert c.execute(NAMES) == [(1, "x"), (3, "y")]


def test_concurrent_swaps_withhold_nothing(make_sites):
    a, b = make_sites(USERS, "INSERT INTO users VALUES(1, 'x', NULL), (2, 'y', NULL)")
    for site, spare in ((a, "'s'"), (b, "'t'")):
        steps = ((spare, 1), ("'x'", 2), ("'y'", 1))
        site.together(*(f"UPDATE users SET name = {name} WHERE id = {key}" for name, key in steps))
    exchange(a, b)
    assert (a.execute(NAMES), a.withheld()) == ([(1, "y"), (2, "x")], {})


def test_withheld_row_still_merges_writes_and_follows_the_schema(make_sites):
    a, b = make_sites(USERS, "ALTER TABLE users ADD visits DEFAULT 0")
    a.site.set_rule("users", "visits", "counter")
    b.pull(a)
    a.run("INSERT INTO users VALUES(1, 'ann', NULL, 0)")
    b.run("INSERT INTO users VALUES(2, 'ann', NULL, 1)")
    a.pull(b)
    a.together(
        "ALTER TABLE users RENAME visits TO Seen",
        "ALTER TABLE users ADD city DEFAULT 'Oslo'",
        "ALTER TABLE users RENAME TO people",
    )
    b.run("UPDATE users SET visits = visits + 5")
    exchange(a, b)
    assert b.withheld() == {("people", 2): {"name": "ann", "mail": None, "Seen": 6, "city": "Oslo"}}


def test_rebuild_keeps_withheld_rows(collided):
    a, b = collided
    before = a.site.withheld_ids(), b.site.withheld_ids()
    a.together(
        "PRAGMA foreign_keys = OFF",
        "CREATE TABLE new(id INTEGER PRIMARY KEY, name TEXT UNIQUE, age NOT NULL)",
        "INSERT INTO new SELECT id, name, 0 FROM users",
        "DROP TABLE users",
        "ALTER TABLE new RENAME TO users",
    )
    exchange(a, b)
    assert (a.site.withheld_ids(), b.site.withheld_ids()) == before
    assert ("schema", {"mail": "second"}) in a.losses()
    assert b.site.restore(conflict_id(b, "users", 2), {"name": "ann2"}) == 3
    exchange(a, b)
    assert a.withheld() == {}


@pytest.mark.parametrize("write", ["DROP TABLE t", "INSERT INTO t VALUES(2, 'other', 0)"])
def test_record_remains_if_the_withheld_row_is_dropped_or_replaced(make_sites, write):
    a, b = make_sites(PLAIN, "CREATE UNIQUE INDEX i ON t(v)")
    a.run("INSERT INTO t VALUES(1, 1, 1)")
    b.run("INSERT INTO t VALUES(2, 1, 2)")
    exchange(a, b)
    a.run(write)
    exchange(a, b)
    assert (a.withheld(), a.losses()) == ({}, [("unique", {"v": 1, "w": 2})])
    assert a.site.clear_conflicts(99) == 1
    a.site.disable()


def test_child_that_refers_to_a_unique_column_is_reported_as_an_orphan(make_sites):
    a, b = make_sites(USERS, "CREATE TABLE alias(id INTEGER PRIMARY KEY, m REFERENCES users(mail))")
    a.run("INSERT INTO users VALUES(1, 'ann', 'first')")
    b.together(
        "INSERT INTO users VALUES(2, 'ann', 'second')", "INSERT INTO alias VALUES(1, 'second')"
    )
    exchange(a, b)
    a.run("UPDATE users SET mail = 'changed'")
    b.run("INSERT INTO alias VALUES(2, 'first')")
    exchange(a, b)
    for site in (a, b):
        orphans = [lost for kind, lost in site.losses() if kind == "foreign_key"]
        assert orphans == [{"m": "first"}, {"m": "second"}]


def test_copy_of_a_site_has_its_withheld_rows(collided, make_sites, tmp_path):
    a, b = collided
    (directory := tmp_path / "c").mkdir()
    with closing(apsw.Connection(str(a.paths[0]))) as source:
        source.execute("VACUUM INTO ?", (str(tmp_path / "copy.db"),))
    make_plain(tmp_path / "copy.db", keep_site=True)
    for name in ("primary.db", "replica.db"):
        import_file(tmp_path / "copy.db", directory / name, a.settings, lambda _: None)
    (c,) = make_sites(names="c")
    assert c.site.restore(conflict_id(c, "users", 2), {"name": "ann2"}) == 3
    exchange(a, b, c)
    assert len(b.execute(NAMES)) == 3


@pytest.mark.parametrize(
    ("copy", "expected"),
    [
        ("new(status, id, writer, reply) SELECT 'new', id, author, reply FROM posts", (2, "new")),
        ("new SELECT *, upper('new') FROM posts AS p", (2, "NEW")),
        ("new SELECT *, 'new' FROM posts WHERE id > 2", None),
    ],
)
def test_withheld_rows_are_converted_as_the_rebuild_converts_the_others(collided, copy, expected):
    a, b = collided
    a.together(
        "PRAGMA foreign_keys = OFF",
        "CREATE TABLE new(id INTEGER PRIMARY KEY, writer REFERENCES users, reply, status NOT NULL)",
        f"INSERT INTO {copy}",
        "DROP TABLE posts",
        "ALTER TABLE new RENAME TO posts",
    )
    exchange(a, b)
    b.site.restore(conflict_id(b, "users", 2), {"name": "ann2"})
    exchange(a, b)
    for site in (a, b):
        found = [it for it in site.site.conflicts("posts") if it.key == {"id": 1}]
        if expected:
            assert site.execute("SELECT writer, status FROM posts WHERE id = 1") == [expected]
            assert found == []
        else:
            lost, row = found
            assert (row.reason, row.losing_site) == (
                "NOT NULL constraint failed: posts.status",
                "b",
            )
            assert lost.losing == {"author": 2}


def test_child_whose_value_was_taken_meanwhile_names_the_winner(make_sites):
    a, b = make_sites(USERS, "CREATE TABLE p(id INTEGER PRIMARY KEY, u REFERENCES users, v UNIQUE)")
    a.run("INSERT INTO users VALUES(1, 'ann', NULL)")
    b.together("INSERT INTO users VALUES(2, 'ann', NULL)", "INSERT INTO p VALUES(1, 2, 'phone')")
    exchange(a, b)
    a.run("INSERT INTO p VALUES(2, 1, 'phone')")
    assert a.site.restore(conflict_id(a, "users", 2), {"name": "ann2"}) == 1
    exchange(a, b)
    (record,) = b.site.conflicts()
    assert (record.kind, record.key, record.winning["id"]) == ("unique", {"id": 1}, 2)
