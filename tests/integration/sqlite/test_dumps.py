"""A dump loads into a cluster and into plain SQLite, and gives an equal database."""

import sqlite3
import subprocess
from contextlib import closing

import pytest
from tests.integration.sqlite.serving import Served, drop_everything

pytestmark = pytest.mark.integration

SCHEMA = """
    CREATE TABLE a (id INTEGER PRIMARY KEY AUTOINCREMENT, b REFERENCES b, twice AS (id * 2));
    CREATE TABLE b (id INTEGER PRIMARY KEY, a REFERENCES a);
    INSERT INTO a VALUES (1, NULL); INSERT INTO b VALUES (1, 1); UPDATE a SET b = 1;
    CREATE TABLE _primacyish (body TEXT PRIMARY KEY);
    INSERT INTO _primacyish VALUES ('tea'), ('a' || char(13, 10) || '.quit');
    CREATE INDEX i ON B (a) -- comment
    ;
    CREATE VIEW v AS SELECT 1 AS id, 'tea' AS body -- comment
    ;
    CREATE TRIGGER t INSTEAD OF DELETE ON V BEGIN SELECT 1; END;
    CREATE VIRTUAL TABLE bare USING fts5(body, content='');
    INSERT INTO bare (rowid, body) VALUES (7, 'tea');
    CREATE VIRTUAL TABLE outer_ USING fts5(body, content=v, content_rowid=id);
    INSERT INTO outer_ (outer_) VALUES ('rebuild');
    CREATE VIRTUAL TABLE words USING fts5vocab(bare, row);
    CREATE VIRTUAL TABLE "old's" USING fts4(body); INSERT INTO "old's" VALUES ('tea');
    CREATE VIRTUAL TABLE box USING rtree(id, x, y); INSERT INTO box VALUES (3, 1, 2);
    ANALYZE b;
"""
QUERIES = [
    *(f"SELECT * FROM {name}" for name in ("a", "b", "v", "words", "box", "sqlite_sequence")),
    "SELECT rowid, * FROM _primacyish ORDER BY 1",
    "SELECT rowid FROM bare('tea')",
    "SELECT * FROM outer_('tea')",
    "SELECT * FROM [old's] WHERE body MATCH 'tea'",
    "SELECT * FROM sqlite_stat1",
    "SELECT type, name FROM sqlite_schema WHERE name NOT GLOB '_primacy_*' "
    "AND name NOT GLOB 'sqlite_*' ORDER BY 1, 2",
    "PRAGMA user_version",
]


def contents(connection):
    return [connection.execute(query).fetchall() for query in QUERIES]


@pytest.fixture
def ours(tmp_path):
    with Served(tmp_path) as server, closing(server.connect(isolation_level=None)) as connection:
        yield connection


def test_a_dump_round_trips_whatever_the_factories(ours):
    ours.executescript(f"{SCHEMA} UPDATE _primacyish SET rowid = -rowid; PRAGMA user_version = 7")
    expected = contents(ours)
    ours.row_factory, ours.text_factory = lambda *_: None, bytes
    script = "\n".join(ours.iterdump())
    ours.row_factory, ours.text_factory = None, str
    with closing(sqlite3.connect(":memory:")) as plain:
        plain.executescript(f"PRAGMA foreign_keys = ON; {script}")
        assert contents(plain) == expected
    drop_everything(ours)
    ours.executescript(script)
    assert contents(ours) == expected


@pytest.mark.servers
@pytest.mark.parametrize("last", ["", "VACUUM"])
def test_a_dump_of_the_sqlite3_shell_loads(ours, tmp_path, last):
    with closing(sqlite3.connect(tmp_path / "plain.db")) as plain:
        plain.executescript(SCHEMA.replace("-- comment", "") + last)
        expected = contents(plain)
    ours.executescript(
        subprocess.check_output(["sqlite3", tmp_path / "plain.db", ".dump"]).decode()
    )
    assert contents(ours) == expected
    ours.execute("INSERT INTO bare (rowid, body) VALUES (8, 'tea')")
    assert ours.execute("SELECT rowid FROM bare('tea')").fetchall() == [(7,), (8,)]
