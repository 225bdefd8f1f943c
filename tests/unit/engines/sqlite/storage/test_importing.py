"""The checks on a SQLite file before a cluster starts from it."""

import re
import sqlite3
from contextlib import closing

import apsw
import pytest
from tests.unit.engines.sqlite.storage.pair import contents_of

from primacy.cli.main import exit_code_of
from primacy.config import load
from primacy.engines.layout import Layout
from primacy.engines.sqlite.directory import Directory
from primacy.errors import Rejected


def init(directory, script=None, *more):
    if script is not None:
        with closing(sqlite3.connect(directory / "app.db")) as db:
            db.create_collation("mine", lambda *_: 0)
            db.create_function("mine", 1, str, deterministic=True)
            # Stand-ins for built-in functions whose results have changed between versions.
            db.create_function("hex", 1, lambda value: f"old {value}", deterministic=True)
            db.executescript(f"PRAGMA synchronous = OFF; {script}")
    options = f"--from={directory}/app.db", f"--config={directory}/primacy.toml"
    return exit_code_of(["init", "--name=x", "--node=a=127.0.0.1", *options, *more])


def test_everything_unsupported_is_listed_and_nothing_is_written(tmp_path, capsys):
    tables = {
        "collated": "(a COLLATE mine UNIQUE)",
        "checked": "(a CHECK (mine(a)))",
        "rolling": "(a UNIQUE ON CONFLICT ROLLBACK)",
        "unnamed": "(rowid, _rowid_, oid)",
        "_primacy_x": "(a)",
        "huge": "AS SELECT zeroblob(9000000)",
        "latin": "AS SELECT CAST(x'e4' AS TEXT)",
    }
    script = "".join(f"CREATE TABLE {name} {rest};" for name, rest in tables.items())
    script += """CREATE TABLE fine(a); CREATE VIRTUAL TABLE merging USING fts4(a);
        INSERT INTO merging(merging) VALUES('automerge=2'); PRAGMA writable_schema = ON;
        INSERT INTO sqlite_master VALUES('table', 'v', 'v', 0, 'CREATE VIRTUAL TABLE v USING m')"""
    assert init(tmp_path, script) == 2
    lines = capsys.readouterr().err.splitlines()[1:]
    assert {line.split()[2].rstrip(":") for line in lines} == {*tables, "merging", "v"}
    assert [each.name for each in tmp_path.iterdir()] == ["app.db"]


@pytest.mark.parametrize("content", [None, b"CREATE TABLE t(a);" * 99, b"SQLite format 3\0" * 99])
def test_other_files_are_refused(tmp_path, content):
    if content:
        (tmp_path / "app.db").write_bytes(content)
    assert init(tmp_path) == 2
    assert not list(tmp_path.glob("primacy*"))


@pytest.mark.parametrize("pragma", ["page_size = 512", "encoding = 'UTF-16'", "auto_vacuum = FULL"])
def test_first_primary_starts_from_the_copy_and_never_without_it(tmp_path, capsys, pragma):
    script = f"""PRAGMA {pragma}; CREATE TABLE p(a UNIQUE); CREATE TABLE "1 'c"(a REFERENCES p(a));
        INSERT INTO "1 'c"(rowid, a) VALUES(9, 'é'); CREATE VIRTUAL TABLE f USING fts5(a)"""
    assert init(tmp_path, script) == 0
    assert "foreign key violations (1)" in capsys.readouterr().err
    seed = load(tmp_path / "primacy.toml").seed_path
    a, b = (Directory(Layout(tmp_path / n), cluster="x", node=n, database="db") for n in "ab")
    a.make_empty(seed)
    assert contents_of(tmp_path / "a/data/db.sqlite")["1 'c"] == ["(9, 'é')"]
    with pytest.raises(Rejected, match="does not exist on this host"):
        b.make_empty(seed)


def test_row_that_violates_a_check_is_kept_with_a_warning(tmp_path, capsys):
    script = """CREATE TABLE fine(a CHECK (a > 0)); CREATE TABLE old(a UNIQUE CHECK (a > 0));
        PRAGMA ignore_check_constraints = ON; INSERT INTO old VALUES (-1)"""
    assert init(tmp_path, script) == 0
    warnings = [each for each in capsys.readouterr().err.splitlines() if "CHECK" in each]
    assert ["table old has rows" in each for each in warnings] == [True]
    assert in_copy(tmp_path, "SELECT a FROM old") == -1


def in_copy(directory, sql):
    with closing(apsw.Connection(str(directory / "primacy.seed"))) as copy:
        return copy.execute(sql).get


def test_indexes_of_computed_values_are_rebuilt(tmp_path, capsys):
    script = """CREATE TABLE t(a); INSERT INTO t VALUES ('a'), ('b');
        CREATE INDEX computed ON t(hex(a)); CREATE INDEX partial ON t(a) WHERE hex(a) = '61';
        CREATE INDEX same ON t(lower(a))"""
    assert init(tmp_path, script) == 0
    notes = re.findall(r"index (\w+) was rebuilt", capsys.readouterr().err)
    assert sorted(notes) == ["computed", "partial"]
    assert in_copy(tmp_path, "PRAGMA integrity_check") == "ok"
    assert in_copy(tmp_path, "SELECT a FROM t INDEXED BY computed WHERE hex(a) = '62'") == "b"


def test_what_cannot_be_repaired_is_refused_by_name(tmp_path, capsys):
    script = """CREATE TABLE t(a); INSERT INTO t VALUES (1), (x'31');
        CREATE UNIQUE INDEX colliding ON t(hex(a))"""
    assert init(tmp_path, script, "--accept-differences") == 2
    assert "index colliding is not unique" in capsys.readouterr().err


needs_older_sqlite = pytest.mark.skipif(
    sqlite3.sqlite_version_info >= (3, 43), reason="Python's SQLite computes as the server's does"
)


@needs_older_sqlite
def test_a_full_text_index_that_differs_from_its_text_is_rebuilt(tmp_path, capsys):
    script = """CREATE VIRTUAL TABLE f USING fts5(a); INSERT INTO f VALUES ('old');
        UPDATE f_content SET c0 = 'new'; CREATE VIRTUAL TABLE fine USING fts4(a);
        CREATE TABLE t(a); CREATE VIRTUAL TABLE outside USING fts5(a, content=t);
        CREATE VIRTUAL TABLE four USING fts4(a, content=t);
        INSERT INTO four(docid, a) VALUES (1, 'x');
        INSERT INTO outside VALUES ('only here'); CREATE VIRTUAL TABLE r USING rtree(i, a, b)"""
    assert init(tmp_path, script) == 0
    assert capsys.readouterr().err.count("rebuilt") == 1
    assert in_copy(tmp_path, "SELECT a FROM f('new')") == "new"


@needs_older_sqlite
def test_indexes_agree_with_their_tables_under_the_servers_arithmetic(tmp_path):
    script = """CREATE TABLE t(id TEXT PRIMARY KEY, a REAL) WITHOUT ROWID;
        INSERT INTO t VALUES ('x', 2.675), ('y', 0.1 + 0.2), ('z', 1000);
        CREATE INDEX "by cents" ON t(round(a, 2)); CREATE UNIQUE INDEX by_text ON t(a || '');
        CREATE INDEX by_magnitude ON t(log10(a))"""
    assert init(tmp_path, script) == 0
    for index, key in (
        ('"by cents"', "round({}, 2)"),
        ("by_text", "{} || ''"),
        ("by_magnitude", "log10({})"),
    ):
        found = f"SELECT 1 FROM t INDEXED BY {index} WHERE {key.format('a')} = {key.format('o.a')}"
        assert (
            in_copy(tmp_path, f"SELECT count(*) FROM t o NOT INDEXED WHERE EXISTS ({found})") == 3
        )


@needs_older_sqlite
def test_results_that_change_with_the_version_need_consent(tmp_path, capsys):
    script = """CREATE TABLE t(a REAL, virtual AS (round(a, 2)), stored TEXT AS (a + 0.2) STORED,
            same AS (a * 2), kept TEXT AS (round(a)) STORED);
        INSERT INTO t VALUES (2.675), (0.1);
        CREATE VIEW prices AS SELECT printf('%.2f', a) FROM t;
        CREATE VIEW total AS SELECT sum(value) FROM json_each('[0.1, 0.2, 0.3]');
        CREATE VIEW clock AS SELECT julianday('now'), random();
        CREATE VIEW above AS SELECT * FROM clock; CREATE VIEW own AS SELECT mine(a) FROM t"""
    assert init(tmp_path, script) == 2
    refused = [line.split()[2] for line in capsys.readouterr().err.splitlines() if " - " in line]
    assert sorted(refused) == ["prices:", "t.stored:", "t.virtual:"]
    assert [each.name for each in tmp_path.iterdir()] == ["app.db"]
    assert init(tmp_path, None, "--accept-differences") == 0
    notes = capsys.readouterr().err
    assert "view total: the last digits" in notes
    assert "column t.virtual" in notes
    assert in_copy(tmp_path, "SELECT stored FROM t WHERE a = 0.1") == "0.3"


@pytest.mark.parametrize("action", ["", "ON DELETE CASCADE", "ON UPDATE SET NULL"])
def test_cascading_foreign_keys_are_pointed_out(tmp_path, capsys, action):
    script = f"CREATE TABLE p(a PRIMARY KEY); CREATE TABLE child(a REFERENCES p {action})"
    assert init(tmp_path, script) == 0
    notes = capsys.readouterr().err
    assert ("of child are now enforced" in notes and "foreign_keys=off" in notes) == bool(action)


def test_definition_that_is_not_utf8_is_quoted(tmp_path, capsys):
    script = """CREATE TABLE t(a DEFAULT 'e'); PRAGMA writable_schema = ON;
        UPDATE sqlite_schema SET sql = replace(sql, 'e', CAST(x'e9' AS TEXT))"""
    assert init(tmp_path, script) == 2
    assert "not UTF-8: CREATE TABLE t(a DEFAULT '\\xe9')" in capsys.readouterr().err
