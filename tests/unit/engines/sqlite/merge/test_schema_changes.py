"""Schema changes reach all sites, and a schema that cannot converge is refused."""

import pytest
from tests.unit.engines.sqlite.merge.sites import exchange

from primacy.errors import PrimacyError, Rejected
from primacy.multiprimary.site import MergeStopped

TABLE = "CREATE TABLE t(id INTEGER PRIMARY KEY, v)"
OBJECTS = "SELECT name, sql FROM sqlite_schema ORDER BY 1"


@pytest.mark.parametrize(
    ("sql", "remedy"),
    [
        ("CREATE TABLE u(v)", "no primary key: add one"),
        ("CREATE TABLE u AS SELECT 1", "no primary key: add one"),
        ("CREATE TABLE u(k TEXT PRIMARY KEY COLLATE NOCASE)", "remove COLLATE"),
        ("ALTER TABLE t ADD p REFERENCES t ON DELETE CASCADE", "remove the action"),
        ("ALTER TABLE t ADD g AS (v)", "make the column STORED"),
        ("CREATE VIRTUAL TABLE u USING fts5(v)", "use an ordinary table"),
        (
            "CREATE TRIGGER u AFTER DELETE ON t BEGIN INSERT INTO t(v) VALUES(1); "
            "UPDATE t SET v = last_insert_rowid(); END",
            "use NEW",
        ),
        (
            "CREATE TRIGGER u AFTER DELETE ON t BEGIN INSERT INTO t(v) VALUES(1); "
            "SELECT RAISE(ABORT, 'none') WHERE changes() = 0; END",
            "calls changes",
        ),
        ('ALTER TABLE t RENAME v TO ""', "empty name"),
    ],
)
def test_schema_is_refused_before_and_after_linking(make_sites, sql, remedy):
    a, b = make_sites(TABLE, is_linked=False)
    a.run(sql)
    with pytest.raises(Rejected, match=remedy):
        a.site.enable("a")
    assert a.site.state() is None
    b.site.enable("b")
    with pytest.raises(Rejected, match=remedy):
        b.run(sql)
    b.site.disable()
    b.run(sql)
    b.assert_equal()


@pytest.mark.parametrize("column", ["w NOT NULL", "w DEFAULT CURRENT_TIME", "w DEFAULT (random())"])
def test_column_that_only_fits_an_empty_table_is_refused(make_sites, column):
    (a,) = make_sites(TABLE, names="a")
    with pytest.raises(Rejected, match="constant default"):
        a.run(f"ALTER TABLE t ADD {column}")


def test_null_key_is_refused(make_sites):
    a, b = make_sites("CREATE TABLE t(k TEXT PRIMARY KEY)", is_linked=False)
    a.run("INSERT INTO t VALUES(NULL)")
    with pytest.raises(Rejected, match="cannot be NULL"):
        a.site.enable("a")
    b.site.enable("b")
    b.run("INSERT INTO t VALUES(?)", ("k",))
    with pytest.raises(PrimacyError, match="cannot be NULL"):
        b.run("INSERT INTO t VALUES(?)", (None,))
    assert b.execute("SELECT * FROM t") == [("k",)]


def test_concurrent_tables_and_columns_are_united(make_sites):
    a, b = make_sites()
    a.together(
        TABLE, "ALTER TABLE t ADD x TEXT NOT NULL DEFAULT 5", "INSERT INTO t VALUES(1, 1, 1)"
    )
    b.together('create table "T" (id integer primary key, v, y)', "INSERT INTO t VALUES(2, 2, 2)")
    exchange(a, b)
    assert b.execute("SELECT id, x, y FROM t") == [(1, "1", None), (2, "5", 2)]


def test_incompatible_tables_stop_the_link_until_renamed(make_sites):
    a, b = make_sites()
    a.together(TABLE, "INSERT INTO t VALUES(1, 1)")
    b.together("CREATE TABLE t(k TEXT PRIMARY KEY)", "INSERT INTO t VALUES('k')")
    with pytest.raises(MergeStopped, match="site b defined table t differently"):
        a.pull(b)
    a.run("ALTER TABLE t RENAME TO ta")
    b.run("ALTER TABLE t RENAME TO tb")
    exchange(a, b)
    assert a.execute("SELECT * FROM ta, tb") == [(1, 1, "k")]


def test_incompatible_columns_stop_the_link_until_renamed_or_dropped(make_sites):
    a, b = make_sites(TABLE)
    a.together("ALTER TABLE t ADD w TEXT", "INSERT INTO t VALUES(1, 1, 'a')")
    b.together("ALTER TABLE t ADD w INT", "INSERT INTO t VALUES(2, 2, 2)")
    with pytest.raises(MergeStopped, match=r"column t\.w differently"):
        a.pull(b)
    a.run("ALTER TABLE t RENAME w TO wa")
    b.run("ALTER TABLE t DROP w")
    exchange(a, b)
    assert a.execute("SELECT * FROM t") == [(1, 1, "a"), (2, 2, None)]


def test_same_rebuild_at_both_sites(make_sites):
    a, b = make_sites(TABLE, "INSERT INTO t VALUES(1, 1)")
    for site in (a, b):
        site.together(
            "CREATE TABLE new(id INTEGER PRIMARY KEY, v TEXT)",
            "INSERT INTO new SELECT * FROM t",
            "DROP TABLE t",
            "ALTER TABLE new RENAME TO t",
            f"INSERT INTO t(v) VALUES('{site.name}')",
        )
    exchange(a, b)
    assert a.execute("SELECT v FROM t") == [("1",), ("a",), ("b",)]


@pytest.mark.parametrize("rebuilders", [1, 2])
def test_counter_stays_exact_after_a_rebuild(make_sites, rebuilders):
    a, b = sites = make_sites(TABLE, "ALTER TABLE t ADD gone", "INSERT INTO t VALUES(1, 10, 0)")
    a.site.set_rule("t", "v", "counter")
    a.site.set_rule("t", "gone", "max")
    for expected in (12, 14):
        exchange(a, b)
        for site in sites[:rebuilders]:
            site.run("CREATE TABLE new(id INTEGER PRIMARY KEY, v INTEGER NOT NULL)")
            site.run("INSERT INTO new SELECT id, v FROM t")
            site.run("DROP TABLE t")
            site.run("ALTER TABLE new RENAME TO T")
        exchange(a, b)
        for site in sites:
            site.run("UPDATE t SET v = v + 1")
        exchange(a, b)
        assert a.execute("SELECT v FROM t") == [(expected,)]
    assert [each.column for each in b.site.rules()] == ["v"]


def test_batch_may_write_a_child_table_and_then_change_its_key(make_sites):
    child = "CREATE TABLE child(id, t REFERENCES t, PRIMARY KEY({}))"
    a, b = make_sites(TABLE, child.format("id"), "INSERT INTO t VALUES(1, 1)")
    insert = "INSERT INTO child VALUES(1, 1)"
    b.run("UPDATE t SET v = 2")
    a.together(insert, "DROP TABLE child", child.format("id, t"), insert)
    exchange(a, b)
    assert b.execute("SELECT * FROM child") == [(1, 1)]


def test_concurrent_row_gets_the_default_of_a_strict_table(make_sites):
    a, b = make_sites("CREATE TABLE t(id INTEGER PRIMARY KEY) STRICT")
    a.run("ALTER TABLE t ADD v ANY DEFAULT '5'")
    b.run("INSERT INTO t VALUES(1)")
    exchange(a, b)
    assert a.execute("SELECT v FROM t") == [("5",)]


def test_write_to_a_dropped_table_is_kept_as_a_conflict(make_sites):
    a, b = make_sites(TABLE, accepts_drops=True)
    a.together("DROP TABLE t", TABLE)
    b.run("INSERT INTO t VALUES(1, 'late')")
    exchange(a, b)
    assert (a.execute("SELECT * FROM t"), a.losses()) == ([], [("schema", {"v": "late"})])


def test_later_definition_of_an_index_or_view_wins(make_sites):
    a, b = make_sites(TABLE, "CREATE INDEX old ON t(v)")
    a.together("CREATE VIEW w AS SELECT 1", "CREATE INDEX i ON t(v)", "PRAGMA user_version = 3")
    b.together("CREATE VIEW w AS SELECT 2", "DROP INDEX old")
    exchange(a, b)
    assert a.execute(OBJECTS) == b.execute(OBJECTS)
    assert b.execute("SELECT * FROM w, pragma_user_version") == [(2, 3)]
