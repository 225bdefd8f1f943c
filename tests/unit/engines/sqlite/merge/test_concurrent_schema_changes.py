"""Concurrent schema changes have one result at all sites, and what they discard is recorded."""

from contextlib import suppress

import pytest
from tests.unit.engines.sqlite.merge.sites import exchange

from primacy.engines.sqlite.storage.images import encode
from primacy.engines.sqlite.storage.merge.checksums import object_definitions
from primacy.engines.sqlite.storage.merge.messages import Define, Message
from primacy.errors import NotFound, Rejected
from primacy.multiprimary.site import MergeStopped

SCHEMA = (
    "CREATE TABLE t(id INTEGER PRIMARY KEY, v, w)",
    "CREATE TABLE u(id INTEGER PRIMARY KEY, v, t)",
    "INSERT INTO t VALUES(1, 1, 1), (2, 2, 2)",
)
REBUILD = """CREATE TABLE new(id INTEGER PRIMARY KEY, v, w); INSERT INTO new SELECT * FROM t;
DROP TABLE t; ALTER TABLE new RENAME TO t"""
TRIGGER = "CREATE TRIGGER x AFTER INSERT ON u BEGIN UPDATE t SET v = NEW.v; END"


@pytest.fixture
def merge(make_sites):
    """Run statements at one site and one more at another. Returns a site, and all records."""

    def run(first, second):
        a, b = make_sites(*SCHEMA, accepts_drops=True)
        a.together(*first.split(";"))
        b.run(second)
        exchange(a, b)
        assert object_definitions(a.execute) == object_definitions(b.execute)
        return a, a.site.conflicts() + b.site.conflicts()

    return run


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("ALTER TABLE t DROP v", "CREATE INDEX x ON t(v)"),
        ("ALTER TABLE t DROP v", 'CREATE UNIQUE INDEX x ON t(w) WHERE "v" > 0'),
        ("ALTER TABLE t DROP v; ALTER TABLE t ADD v", "CREATE INDEX x ON t(v)"),
        ("ALTER TABLE t DROP v", "CREATE VIEW x AS SELECT v FROM t"),
        ("ALTER TABLE t DROP v", TRIGGER),
        ("DROP TABLE t", "CREATE VIEW x AS SELECT 1 FROM u, t"),
        (REBUILD, "CREATE INDEX x ON t(v)"),
        (REBUILD, TRIGGER),
        ("CREATE TABLE x(id INTEGER PRIMARY KEY)", "CREATE INDEX x ON t(v)"),
        ("ALTER TABLE u RENAME TO x", "CREATE VIEW x AS SELECT 1"),
    ],
)
def test_object_is_discarded_and_recorded(merge, first, second):
    site, records = merge(first, second)
    assert not [name for name in object_definitions(site.execute) if name.endswith(" x")]
    assert [each.losing for each in records] == [{"sql": second}] * 2


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ("ALTER TABLE t RENAME v TO z", "CREATE VIEW x AS SELECT md5(v) FROM t", "md5 ( z )"),
        ("ALTER TABLE t RENAME TO v", "CREATE INDEX x ON t(v)", "on v ( v )"),
        ("ALTER TABLE t RENAME TO z", "CREATE INDEX x ON t(v) WHERE t.w", "z ( v ) where z . w"),
        ("ALTER TABLE t RENAME v TO z", TRIGGER, "set z = new . v"),
        (
            "ALTER TABLE t RENAME v TO z; ALTER TABLE t RENAME w TO v; ALTER TABLE t RENAME z TO w",
            "CREATE VIEW x AS SELECT t.v, u.v FROM t, u",
            "select t . w , u . v",
        ),
        ("ALTER TABLE t DROP v", "CREATE INDEX x ON u(v)", "on u ( v )"),
        ("DROP TABLE t", "CREATE VIEW x AS SELECT id, t FROM u", "t from u"),
        ("ALTER TABLE t RENAME v TO z", "CREATE VIEW x AS SELECT * FROM absent", "from absent"),
        ("CREATE INDEX x ON t(v)", "CREATE VIEW x AS SELECT 1", "select 1"),
        (
            "CREATE VIEW x AS SELECT 1; ALTER TABLE t RENAME v TO z",
            "CREATE UNIQUE INDEX x ON t(v)",
            "on t ( z )",
        ),
    ],
)
def test_object_follows_a_rename_or_is_unaffected(merge, first, second, expected):
    site, _ = merge(first, second)
    (sql,) = (sql for name, sql in object_definitions(site.execute).items() if name.endswith(" x"))
    assert expected in sql


@pytest.mark.parametrize(
    "second",
    [
        "CREATE TABLE c(id INTEGER PRIMARY KEY, p REFERENCES t(id))",
        "ALTER TABLE u ADD p REFERENCES t(id)",
    ],
)
def test_foreign_key_follows_a_rename(merge, second):
    site, _ = merge("ALTER TABLE t RENAME TO z; ALTER TABLE z RENAME id TO k", second)
    keys = """SELECT "table", "to" FROM sqlite_schema, pragma_foreign_key_list(name)"""
    assert site.execute(keys) == [("z", "k")]


@pytest.mark.parametrize("is_index_first", [True, False])
def test_row_that_an_index_cannot_hold_is_withheld(merge, is_index_first):
    changes = ["CREATE INDEX x ON t(v ->> 'a')", "UPDATE t SET v = '' WHERE id = 2"]
    site, records = merge(*(changes if is_index_first else changes[::-1]))
    assert [(each.kind, each.reason) for each in records] == [("schema", "malformed JSON")] * 2
    assert site.site.restore(site.site.withheld_ids()[0], {"v": "{}"}) == 1
    assert site.execute("SELECT v FROM t") == [(1,), ("{}",)]


@pytest.mark.parametrize(
    ("second", "key", "lost"),
    [
        ("DELETE FROM t WHERE id = 2", {"id": 2}, {}),
        ("UPDATE t SET v = 5 WHERE id = 2", {"id": 2}, {"v": 5}),
        ("ALTER TABLE t ADD z", {"column": "z"}, {"sql": "z"}),
    ],
)
def test_write_that_an_accepted_rebuild_discards_is_recorded(merge, second, key, lost):
    _, (record, *others) = merge(REBUILD, second)
    assert [each.losing for each in others] == [{"v": 5, "w": 2}] * second.startswith("UPDATE")
    assert (record.kind, record.key, record.losing, record.losing_site) == (
        "schema",
        key,
        lost,
        "b",
    )


@pytest.mark.parametrize(
    "write", ["INSERT INTO t VALUES(3, 3, 3)", "UPDATE t SET v = 5", "DELETE FROM t WHERE id = 2"]
)
@pytest.mark.parametrize(
    "rebuild",
    [
        REBUILD,
        f"ALTER TABLE t RENAME TO old; {SCHEMA[0]}; INSERT INTO t SELECT * FROM old;DROP TABLE old",
    ],
)
def test_rebuild_that_meets_a_write_stops_the_link_until_it_is_accepted(make_sites, rebuild, write):
    a, b = make_sites(*SCHEMA)
    for _ in range(2):  # An acceptance does not cover later rebuilds.
        a.together(*rebuild.split(";"))
        b.run(write)
        a.site.accept_drops("b", [b.site.state()])
        with pytest.raises(MergeStopped, match=r"site a dropped or rebuilt .* while site b wrote"):
            a.pull(b)
        if not write.startswith("DELETE"):  # A deleted row leaves no trace at its own site.
            written = b.checksums()
            with pytest.raises(MergeStopped, match="site a dropped or rebuilt"):
                b.pull(a)
            assert b.checksums() == written
        for site in (a, b):
            site.site.accept_drops("a", [a.site.state()])
        exchange(a, b)
        assert a.site.conflicts()[0].losing_site == "b"


def test_rebuild_does_not_stop_writes_to_other_tables_or_earlier_ones(make_sites):
    a, b = make_sites(*SCHEMA)
    b.run("UPDATE t SET v = 5")
    a.pull(b)
    a.together(*REBUILD.split(";"))
    b.run("INSERT INTO u VALUES(1, 1, 1)")
    exchange(a, b)
    assert (b.execute("SELECT v FROM t"), a.losses()) == ([(5,), (5,)], [])
    with pytest.raises(NotFound, match="no site 'c'"):
        a.site.accept_drops("c")


@pytest.mark.parametrize(
    ("first", "columns", "check"),
    [("RENAME v TO y", ["id", "y", "w", "z"], 'z > "y"'), ("DROP v", ["id", "w"], "")],
)
def test_new_column_whose_check_uses_a_changed_column(make_sites, first, columns, check):
    a, b = make_sites(*SCHEMA)
    a.run(f"ALTER TABLE t {first}")
    b.together("ALTER TABLE t ADD z CHECK(z > v)", "UPDATE t SET z = 9 WHERE id = 1")
    exchange(a, b)
    for site in (a, b):
        assert list(site.run("SELECT * FROM t").columns) == columns
        assert check in site.execute("SELECT sql FROM sqlite_schema WHERE name = 't'")[0][0]
    assert (("schema", {"z": 9}) in a.losses()) == (not check)


@pytest.mark.parametrize(
    ("rename", "write", "query"),
    [
        ("RENAME TO {}", "INSERT INTO {}(v) VALUES(7)", "SELECT count(*) FROM b WHERE v = 7"),
        ("RENAME v TO {}", "INSERT INTO t({}) VALUES(7)", "SELECT count(*) FROM t WHERE b = 7"),
    ],
)
def test_later_of_two_renames_wins(make_sites, rename, write, query):
    a, b, c = make_sites(*SCHEMA, names="abc")
    for site in (a, b):
        site.together(f"ALTER TABLE t {rename.format(site.name)}", write.format(site.name))
    c.together("INSERT INTO t(v) VALUES(7)", "CREATE INDEX i ON t(v)")
    exchange(a, b, c)
    for site in (a, b, c):
        assert site.execute(query) == [(3,)]
        assert site.losses() == [("schema", {"name": "a"})]
        assert object_definitions(site.execute) == object_definitions(a.execute)


def test_record_names_the_key_of_a_dropped_table(make_sites):
    a, b = make_sites(
        "CREATE TABLE t(v, w, x, CONSTRAINT k PRIMARY KEY(w DESC, v))", accepts_drops=True
    )
    a.run("DROP TABLE t")
    b.run("INSERT INTO t VALUES(1, 2, 3)")
    exchange(a, b)
    assert a.site.conflicts()[0].key == {"w": 2, "v": 1}


@pytest.mark.parametrize("start", ["", "CREATE UNIQUE INDEX x ON t(w) WHERE 1;"])
def test_definition_from_another_site_cannot_run_other_statements(make_sites, tmp_path, start):
    a, b = make_sites(*SCHEMA, "UPDATE t SET w = 0")
    exchange(a, b)
    a.run("ALTER TABLE t RENAME v TO z")
    seen, file = b.site.state().positions, tmp_path / "attached"
    sql = f"{start} ATTACH '{file}' AS other; CREATE TABLE other.t(v)"
    message = Message(seen[2] + (1 << 30), seen, [Define("index", "x", "t", sql)])
    with suppress(Rejected):
        a.site.apply([encode(message)])
    assert not file.exists()
    assert a.withheld() == {}
