"""Preparing a transaction and committing it later equals committing it at once."""

from contextlib import closing
from types import SimpleNamespace

import apsw
import pytest
from tests.unit.engines.sqlite.storage.pair import Pair, contents_of

from primacy.engines.sqlite.server import participant
from primacy.engines.sqlite.storage.connection import Logging, StorageSettings
from primacy.errors import Rejected
from primacy.sqlwire import shards
from primacy.sqlwire.protocol import ConnectionState

SCHEMA = [
    "CREATE TABLE parent (id INTEGER PRIMARY KEY AUTOINCREMENT, v UNIQUE CHECK (v <> 'bad'))",
    "CREATE TABLE child (p REFERENCES parent ON DELETE CASCADE DEFERRABLE INITIALLY DEFERRED)",
    "CREATE TABLE audit (v PRIMARY KEY) WITHOUT ROWID",
    "CREATE TRIGGER t AFTER INSERT ON parent BEGIN INSERT INTO audit VALUES (random()); END",
    "CREATE TABLE computed (a, b AS (a % 7) VIRTUAL)",
    "CREATE VIRTUAL TABLE words USING fts5(body)",
    "INSERT INTO parent (v) VALUES (1), (2)",
    "INSERT INTO child VALUES (1), (2)",
]
WORK = [
    "INSERT INTO parent (v) VALUES (random()), (randomblob(1500000))",
    "INSERT OR IGNORE INTO parent (v) VALUES (1)",
    "REPLACE INTO parent (v) VALUES (1)",
    "UPDATE parent SET v = 'two' WHERE id = 2",
    "INSERT INTO computed (a) VALUES (random())",
    "INSERT INTO words VALUES ('hello world')",
]


def opened(directory, logging=Logging.ROW):
    directory.mkdir(exist_ok=True)
    pair = Pair(directory, StorageSettings(logging=logging))
    pair.together("PRAGMA foreign_keys = ON", *SCHEMA)
    return closing(pair)


def prepare(pair, statements, bytes_max=1 << 30):
    pair.begin()
    pair.writer.transaction().__enter__()
    for sql in statements:
        pair.writer.execute(sql)
    try:
        participant.prepare(pair.writer, "x", bytes_max)
    finally:
        pair.note_change()
        pair.end_group()


def resolve(pair, directive):
    pair.begin()
    state = ConnectionState(pragmas={"foreign_keys": 1})
    job = SimpleNamespace(directive=directive, transaction="x", state=state)
    participant.resolve(pair.writer, job, 0)
    pair.note_change()
    pair.end_group()


def visible(pair):
    pair.assert_equal()
    hidden = (shards.PREPARED_TABLE, "sqlite_schema")
    return {name: rows for name, rows in contents_of(pair.paths[0]).items() if name not in hidden}


@pytest.mark.parametrize("logging", [Logging.ROW, Logging.STATEMENT])
def test_result_equals_an_ordinary_commit(tmp_path, logging):
    with opened(tmp_path / "a", logging) as plain, opened(tmp_path / "b", logging) as pair:
        prepare(plain, ["DELETE FROM child"])
        resolve(plain, shards.ROLLBACK)
        prepare(pair, ["DELETE FROM audit"])
        resolve(pair, shards.ROLLBACK)
        for work in (WORK, WORK[-2:]):
            prepare(pair, work)
            assert visible(pair) == visible(plain)
            resolve(pair, shards.COMMIT)
            resolve(pair, shards.COMMIT)
            plain.together(*work)
            assert visible(pair) == visible(plain)
        for each in (plain, pair):  # Triggers, cascades and checks are in force again.
            each.together("REPLACE INTO parent (v) VALUES ('two')", WORK[-1])
            with pytest.raises(apsw.ConstraintError):
                each.run("UPDATE parent SET v = 'bad' WHERE v = 1")
        assert visible(pair) == visible(plain)


@pytest.mark.parametrize(
    ("sql", "reason"),
    [
        ("INSERT INTO child VALUES (9)", "FOREIGN KEY"),
        ("DROP TABLE child", "schema"),
        (WORK[0], "MiB"),
    ],
)
def test_transaction_that_could_not_commit_is_not_prepared(tmp_path, sql, reason):
    with opened(tmp_path) as pair:
        before = visible(pair)
        with pytest.raises(Rejected, match=reason):
            prepare(pair, [sql], bytes_max=1 << 20)
        assert not participant.has_prepared(pair.writer)
        assert visible(pair) == before
