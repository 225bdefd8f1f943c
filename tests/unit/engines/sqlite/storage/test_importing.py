"""The checks on a SQLite file before a cluster starts from it."""

import sqlite3
from contextlib import closing

import pytest
from tests.unit.engines.sqlite.storage.pair import contents_of

from primacy.cli.main import exit_code_of
from primacy.config import load
from primacy.engines.layout import Layout
from primacy.engines.sqlite.directory import Directory
from primacy.errors import Rejected


def init(directory, script=None):
    if script is not None:
        with closing(sqlite3.connect(directory / "app.db")) as db:
            db.create_collation("mine", lambda *_: 0)
            db.create_function("mine", 1, str, deterministic=True)
            db.executescript(f"PRAGMA synchronous = OFF; {script}")
    options = f"--from={directory}/app.db", f"--config={directory}/primacy.toml"
    return exit_code_of(["init", "--name=x", "--node=a=127.0.0.1", *options])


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
