"""The outcome of each kind of conflict between rows."""

import threading
from contextlib import closing

import apsw
import pytest
from tests.unit.engines.sqlite.merge.sites import CALLBACK_FILE, exchange
from tests.unit.engines.sqlite.storage.pair import OldClock

from primacy.engines.sqlite.backup.restorer import SqliteRestorer
from primacy.engines.sqlite.storage.connection import Logging, StorageSettings
from primacy.engines.sqlite.storage.importing import import_file
from primacy.errors import Rejected
from primacy.multiprimary import callbacks
from primacy.multiprimary.site import MergeStopped, Site
from primacy.sqlwire.feed import LINEAGE_FILE

TABLE = ("CREATE TABLE t(id INTEGER PRIMARY KEY, v, w)", "INSERT INTO t VALUES(1, 0, 0)")
ROWS = "SELECT * FROM t"


@pytest.mark.parametrize("logging", [Logging.ROW, Logging.STATEMENT])
def test_last_writer_wins_per_column_and_both_sites_keep_the_loser(make_sites, logging):
    a, b = make_sites(*TABLE, settings=StorageSettings(logging=logging))
    b.run("UPDATE t SET v = 'first', w = 'only'")
    a.run("UPDATE t SET v = 'second'")
    exchange(a, b)
    assert a.execute(ROWS) == [(1, "second", "only")]
    b.run("UPDATE t SET v = 'not concurrent'")
    exchange(a, b)
    assert a.losses() == b.losses() == [("update_update", {"v": "first"})]
    (record,) = a.site.conflicts("T")
    assert (record.key, record.losing_site, record.winning_site) == ({"id": 1}, "b", "a")
    assert (a.site.clear_conflicts(99), a.losses(), a.site.state().conflicts) == (1, [], 0)


@pytest.mark.parametrize("write", ["UPDATE t SET v = 5, w = 6", "REPLACE INTO t VALUES(1, 5, 6)"])
def test_delete_wins_and_leaves_no_metadata(make_sites, write):
    a, b = make_sites(*TABLE)
    a.run("DELETE FROM t")
    b.run(write)
    exchange(a, b)
    assert a.execute(ROWS) == b.execute("SELECT * FROM _primacy_site_versions") == []
    assert a.losses() == b.losses() == [("delete_update", {"v": 5, "w": 6})]


def test_lost_update_is_recorded_if_the_deleting_site_updated_the_row_later(make_sites):
    a, b = make_sites(*TABLE)
    b.run("UPDATE t SET v = 5")
    a.run("UPDATE t SET w = 6")
    a.run("DELETE FROM t")
    exchange(a, b)
    assert b.losses() == [("delete_update", {"v": 5, "w": 6})]


def test_reinserted_row_survives_changes_to_its_predecessor(make_sites):
    a, b = make_sites(*TABLE)
    a.run("DELETE FROM t")
    a.run("INSERT INTO t VALUES(1, 'new', 0)")
    b.run("UPDATE t SET v = 'old'")
    b.run("DELETE FROM t")
    exchange(a, b)
    assert a.execute(ROWS) == [(1, "new", 0)]


def test_later_insert_wins(make_sites):
    a, b = make_sites("CREATE TABLE t(k TEXT, r REAL, v, g AS (v * 2) STORED, PRIMARY KEY(r, k))")
    a.run("INSERT INTO t VALUES('k', 1, 1)")
    b.run("INSERT INTO t VALUES('k', 1.0, 2)")
    exchange(a, b)
    assert a.execute(ROWS) == [("k", 1.0, 2, 4)]
    assert a.losses() == b.losses() == [("insert_insert", {"v": 1})]


@pytest.mark.parametrize(
    ("rule", "start", "first", "second", "merged"),
    [
        ("counter", "10", "v + 5", "v - 2", 13),
        ("counter", "10", "0", "v + 1", 1),
        ("max", "5", "9", "7", 9),
        ("max", "5", "1", "NULL", 5),
        ("min", "5", "1", "3", 1),
        ("set", "'[1,2]'", "'[2,10]'", "json_insert(v, '$[#]', 'é')", '[2,10,"é"]'),
        ("set", "'[1,2]'", "json_insert(v, '$[#]', 1)", "'[]'", "[1]"),
        ("multi-value", "0", "'x'", "'y'", '["x","y"]'),
        ("callback:join", "0", "'x'", "'y'", "x+y"),
    ],
)
def test_rule_merges_concurrent_updates(make_sites, *, rule, start, first, second, merged):
    a, b = make_sites(*TABLE, f"UPDATE t SET v = {start}")
    a.site.set_rule("t", "v", rule)
    b.pull(a)
    a.run(f"UPDATE t SET v = {first}")
    b.run(f"UPDATE t SET v = {second}")
    exchange(a, b)
    assert a.execute("SELECT v FROM t") == [(merged,)]


@pytest.mark.parametrize(("rule", "value"), [("counter", 1.5), ("counter", None), ("set", "{}")])
def test_rule_refuses_a_value_of_the_wrong_kind(make_sites, rule, value):
    a, b = make_sites(*TABLE)
    start = "[]" if rule == "set" else 0
    a.run("UPDATE t SET v = ?", (start,))
    a.site.set_rule("t", "v", rule)
    with pytest.raises(Rejected, match=f"t.v is a {rule}"):
        a.run("UPDATE t SET v = ?", (value,))
    a.run("UPDATE t SET w = 1")
    exchange(a, b)
    assert b.execute(ROWS) == [(1, start, 1)]


@pytest.mark.parametrize(("column", "rule"), [("", "counter"), ("w", "counter"), ("w", "set")])
def test_rule_is_refused_if_existing_values_do_not_fit(make_sites, column, rule):
    a, b = make_sites(*TABLE, "UPDATE t SET w = 'a,b'")
    with pytest.raises(Rejected, match=f"t.w holds 'a,b', so it cannot be a {rule}"):
        a.site.set_rule("t", column, rule)
    a.run("UPDATE t SET w = 'c'")
    exchange(a, b)
    assert a.site.rules() == b.site.rules() == []


def test_set_that_a_merge_made_too_large_can_shrink(make_sites, monkeypatch):
    monkeypatch.setattr("primacy.engines.sqlite.storage.merge.rules.SET_ELEMENTS_MAX", 2)
    a, b = make_sites(*TABLE, "UPDATE t SET v = NULL")
    for site, value in ((a, "[1,2]"), (b, "[3,4]")):
        site.site.set_rule("t", "v", "set")
        site.run("UPDATE t SET v = ?", (value,))
    exchange(a, b)
    a.run("UPDATE t SET v = json_remove(v, '$[0]')")
    with pytest.raises(Rejected, match="at most 2 elements"):
        a.run("UPDATE t SET v = json_insert(v, '$[#]', 5)")
    assert a.execute("SELECT v FROM t") == [("[2,3,4]",)]


@pytest.mark.parametrize("body", ["1 / 0", "[]", "sys.exit()", "any(n for n in iter(int, 1))", "("])
def test_failing_callback_skips_nothing(make_sites, monkeypatch, body):
    a, b = make_sites(*TABLE)
    a.site.set_rule("t", "", "callback:join")
    b.pull(a)
    a.run("UPDATE t SET v = 'x'")
    b.run("UPDATE t SET v = 'y'")
    b.callback_file.write_text(f"import sys\ndef join(conflict): return {body}")
    before = b.site.state()
    with monkeypatch.context() as patch:
        patch.setattr(callbacks, "TIMEOUT_S", 0.2)
        with pytest.raises(MergeStopped, match="callback join failed"):
            b.site.apply(a.messages(), ("a", "cursor"))
    for thread in threading.enumerate():
        if thread.name == "callback join":
            thread.join(60)
            assert not thread.is_alive()
    assert b.site.state() == before
    b.site = Site(b, callbacks={"join": "rules:join"}, directory=b.callback_file.parent)
    b.callback_file.write_text(CALLBACK_FILE)
    exchange(a, b)
    assert b.execute(ROWS) == [(1, "x+y", 0)]


def test_stamps_do_not_follow_a_sudden_step_of_the_clock(make_sites, monkeypatch):
    now_s = [1e9]
    monkeypatch.setattr(OldClock, "wall_s", lambda _: now_s[0])
    a, b = make_sites(*TABLE)
    now_s[0] += 86_400
    a.run("UPDATE t SET v = 1")
    now_s[0] -= 86_400 - 5
    b.run("UPDATE t SET v = 2")
    exchange(a, b)
    assert a.execute(ROWS) == [(1, 2, 0)]


def test_change_from_the_future_waits(make_sites, monkeypatch):
    monkeypatch.setattr("primacy.runtime.timeofday.TRUSTED_AFTER_S", 0)
    now_s = [1e9]
    monkeypatch.setattr(OldClock, "wall_s", lambda _: now_s[0])
    a, b = make_sites(*TABLE)
    now_s[0] += 100
    a.run("UPDATE t SET v = 1")
    now_s[0] -= 100
    with pytest.raises(MergeStopped, match="100 s ahead"):
        b.pull(a)
    now_s[0] += 80
    b.pull(a)
    b.run("UPDATE t SET v = 2")
    exchange(a, b)
    assert a.execute(ROWS) == [(1, 2, 0)]


def test_orphan_is_kept_and_reported(make_sites):
    a, b = make_sites(*TABLE, "CREATE TABLE child(id INTEGER PRIMARY KEY, t REFERENCES t)")
    a.run("DELETE FROM t")
    b.run("INSERT INTO child VALUES(7, 1), (8, NULL)")
    exchange(a, b)
    assert a.losses() == b.losses() == [("foreign_key", {"t": 1})]
    with pytest.raises(Exception, match="FOREIGN KEY"):
        a.run("INSERT INTO child VALUES(9, 1)")


def test_check_constraint_binds_local_writes_only(make_sites, tmp_path):
    a, b = make_sites("CREATE TABLE t(id INTEGER PRIMARY KEY, v, w, CHECK(v + w < 2))", TABLE[1])
    a.run("UPDATE t SET v = 1")
    b.run("UPDATE t SET w = 1")
    a.pull(b)
    assert a.execute(ROWS) == [(1, 1, 1)]
    with pytest.raises(Exception, match="CHECK"):
        a.run("UPDATE t SET v = 2")
    warnings = import_file(a.paths[0], tmp_path / "copy.db", a.settings, lambda _: None)
    assert warnings == ["table t has rows that violate a CHECK constraint; they are kept"]
    assert (
        "passed" in SqliteRestorer(a.settings).check(tmp_path / "copy.db", lambda _: None).summary
    )


def test_shared_origin_is_detected(make_sites):
    a, b = make_sites(*TABLE, is_linked=False)
    assert a.site.enable("a", 5).baseline == b.site.enable("b", 5).baseline
    with pytest.raises(MergeStopped, match="two sites use origin 5"):
        a.pull(b)


@pytest.mark.parametrize("is_import", [True, False])
def test_site_that_lost_writes_takes_a_new_origin_and_gets_them_back(
    make_sites, tmp_path, is_import
):
    a, b = make_sites(*TABLE)
    (directory := tmp_path / "c").mkdir()
    for name in ("primary.db", "replica.db"):
        if is_import:
            import_file(a.paths[0], directory / name, a.settings, lambda _: None)
        else:
            with closing(apsw.Connection(str(a.paths[0]))) as source:
                source.execute("VACUUM INTO ?", (str(directory / name),))
            (directory / LINEAGE_FILE).write_text("after a loss")
    a.run("INSERT INTO t(v) VALUES('lost')")
    b.pull(a)
    (c,) = make_sites(names="c", is_linked=False, settings=StorageSettings(state_dir=directory))
    c.point = c.writer.position
    c.site.apply(b.messages()[:1])
    c.run("INSERT INTO t(v) VALUES('new')")
    exchange(b, c)
    assert c.execute("SELECT v FROM t") == [(0,), ("lost",), ("new",)]


def test_group_with_a_spooled_and_an_undone_transaction(make_sites, monkeypatch):
    monkeypatch.setattr("primacy.multiprimary.site.REQUEST_BYTES", 8 << 20)
    a, b = make_sites(*TABLE)
    grow = "INSERT INTO t(v) SELECT zeroblob(400000) FROM json_each('[1,2,3,4]')"
    a.begin()
    for sql in [*["UPDATE t SET w = w + 1"] * 3, grow]:
        a.writer.run(sql)
        a.note_change()
    a.writer.transaction().__enter__()
    a.writer.execute("DELETE FROM t WHERE id = 1")
    a.writer.withdraw()
    a.end_group()
    a.run("UPDATE t SET w = w + 1")
    exchange(a, b)
    assert b.execute("SELECT count(*), sum(w) FROM t") == [(5, 4)]
