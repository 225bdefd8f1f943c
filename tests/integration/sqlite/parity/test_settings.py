"""A connection's settings work as on a file, and affect no other connection."""

import sqlite3
from abc import ABC
from contextlib import ExitStack, closing

import pytest
from tests.integration.sqlite.parity.private_state import outcome
from tests.integration.sqlite.serving import Served

pytestmark = pytest.mark.integration

ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT {} FROM n"
ENABLE_FKEY, ENABLE_TRIGGER, RESET_DATABASE, DEFENSIVE = 1002, 1003, 1009, 1010
DQS_DML, DQS_DDL, ENABLE_VIEW = 1013, 1014, 1015


def test_case_sensitive_like_leaves_schemas_with_like_usable(tmp_path):
    with Served(tmp_path) as server, ExitStack() as stack:
        own, other = (stack.enter_context(closing(server.connect(autocommit=True))) for _ in "ab")
        own.executescript(
            "PRAGMA case_sensitive_like = ON; CREATE TABLE t (v); CREATE TABLE indexed_t (v);"
            " INSERT INTO t VALUES ('a' LIKE 'A')"
        )
        index = "CREATE INDEX i ON indexed_t (v) WHERE v LIKE 'a%'"
        assert "cannot be defined" in outcome(own, index)
        other.executescript(f"{index}; INSERT INTO indexed_t VALUES ('A')")
        for _ in range(2):
            own.execute("INSERT INTO t VALUES ('a' LIKE 'A')")
            assert "is defined with it" in outcome(own, "DELETE FROM indexed_t WHERE v = 'A'")
            assert "the schema uses" in outcome(own, "SELECT * FROM indexed_t WHERE v LIKE 'a%'")
            other.executescript("BEGIN; DROP INDEX i; ROLLBACK; VACUUM")
            other.execute("INSERT INTO t VALUES ('a' LIKE 'A')")
            server.stop()
            server.start()
        own.execute("PRAGMA case_sensitive_like = OFF")
        assert own.execute("SELECT group_concat(v) FROM t").fetchall() == [("0,0,1,0,1",)]
        assert own.execute("PRAGMA integrity_check").fetchall() == [("ok",)]


@pytest.mark.parametrize("name", ["plain.db", "app.db"])
@pytest.mark.parametrize(
    "sql",
    [ENDLESS.format("max(i)"), ENDLESS.format("i"), f"INSERT INTO t {ENDLESS.format('max(i)')}"],
)
def test_progress_handler_interrupts_a_statement(connect, name, sql):
    db, answers = connect(name), iter([False] * 3)
    db.execute("CREATE TABLE t (v)")
    db.set_progress_handler(lambda: next(answers, True), 1000)
    with pytest.raises(sqlite3.OperationalError) as raised:
        db.execute(sql).fetchall()
    assert (raised.value.args, raised.value.sqlite_errorcode) == (("interrupted",), 9)
    db.set_progress_handler(lambda: 1 / 0, 1)
    assert outcome(db, "INSERT INTO t VALUES (1)") == "interrupted"
    db.set_progress_handler(None, 1)
    assert db.execute("SELECT count(*) FROM t").fetchall() == [(0,)]


@pytest.mark.parametrize(
    ("option", "default", "sql", "message"),
    [
        (ENABLE_FKEY, False, "INSERT INTO child VALUES (7)", "FOREIGN KEY"),
        (DQS_DML, True, 'SELECT "word"', "no such column"),
        (DQS_DDL, True, 'CREATE TABLE q (v CHECK (v <> "word"))', "no such column"),
        (ENABLE_VIEW, True, "SELECT * FROM one", "prohibited"),
    ],
)
@pytest.mark.parametrize("begin", ["", "BEGIN IMMEDIATE"])
def test_setconfig_applies_to_one_connection(connect, option, default, sql, message, begin):
    own, other = connect(), connect()
    own.executescript(
        "CREATE TABLE parent (id PRIMARY KEY); CREATE TABLE child (id REFERENCES parent);"
        f" CREATE VIEW one AS SELECT 1; {begin}"
    )
    own.setconfig(option, not default)
    assert message in outcome(own, sql)
    own.commit()
    assert (own.getconfig(option), other.getconfig(option)) == (not default, default)
    other.execute(sql)


def test_other_options_are_remembered_or_refused(connect):
    db = connect()
    for option in (DEFENSIVE, ENABLE_TRIGGER):
        for value in (True, False):
            db.setconfig(option, value)
            assert db.getconfig(option) is value
    with pytest.raises(sqlite3.NotSupportedError, match="DROP TABLE"):
        db.setconfig(RESET_DATABASE)
    with pytest.raises(ValueError, match="unknown"):
        db.setconfig(-1)


@pytest.mark.parametrize("name", ["plain.db", "app.db"])
def test_methods_can_be_called_through_their_class(connect, name):
    class Formatting(sqlite3.Cursor, ABC):
        def execute(self, sql, parameters=()):
            return sqlite3.Cursor.execute(self, sql.replace("%s", "?"), parameters)

    class Eager(Formatting):
        def __init__(self, connection, label=""):
            Formatting.__init__(self, connection)
            self.label = label

        def fetchall(self):
            return self.label, Formatting.fetchall(self)

    class Own(sqlite3.Connection):
        def __init__(self, *arguments, **options):
            sqlite3.Connection.__init__(self, *arguments, **options)
            sqlite3.Connection.execute(self, "CREATE TABLE t (v)")

        def cursor(self):
            return sqlite3.Connection.cursor(self, Eager)

    db = connect(name, factory=Own, isolation_level="")
    db.cursor().execute("INSERT INTO t VALUES (%s)", [1])
    sqlite3.Connection.commit(db)
    other = connect(name)
    assert Eager(other, "x").execute("SELECT v FROM t").fetchall() == ("x", [(1,)])
    assert sqlite3.Cursor.__next__(sqlite3.Cursor(other).execute("SELECT v FROM t")) == (1,)
    assert isinstance(other.cursor(), sqlite3.Cursor)
    assert not isinstance(other, Own)
    assert type(connect("plain.db")) is sqlite3.Connection


@pytest.mark.parametrize("name", ["plain.db", "app.db"])
def test_connection_can_be_opened_by_calling_its_class(connect, tmp_path, name):
    class Store(sqlite3.Connection):
        def __init__(self, label):
            self.label = label
            super().__init__(tmp_path / name, isolation_level=None)
            self.row_factory = sqlite3.Row

    class ByName(sqlite3.Connection):
        def __init__(self, path, label=""):
            sqlite3.Connection.__init__(self, path)
            self.label = label

    connect(name).execute("CREATE TABLE t (v)")
    with closing(Store("own")) as store:
        added = store.execute("INSERT INTO t VALUES (1) RETURNING v").fetchall()
        assert (isinstance(store, Store), store.label, added[0]["v"]) == (True, "own", 1)
    for factory in (sqlite3.Connection, ByName):
        with closing(factory(tmp_path / name)) as db:
            assert db.execute("SELECT v FROM t").fetchall() == [(1,)]
        with pytest.raises(
            sqlite3.ProgrammingError, match=r"Cannot operate on a closed database\."
        ):
            db.execute("SELECT 1")


@pytest.mark.parametrize("level", ["", None])
def test_failed_executemany_keeps_the_earlier_rows_as_on_a_file(connect, level):
    for name in ("plain.db", "app.db"):
        db = connect(name, isolation_level=level)
        db.execute("CREATE TABLE t (v UNIQUE)")
        with pytest.raises(sqlite3.IntegrityError):
            db.executemany("INSERT INTO t VALUES (?)", [(v,) for v in (1, 2, 3, 4, 5, 1, 6)])
        db.commit()
        assert db.execute("SELECT sum(v) FROM t").fetchall() == [(15,)]


def test_obsolete_pragmas_accept_their_defaults(connect):
    db = connect()
    for setting in ("legacy_file_format = 0", "short_column_names = 1", "full_column_names = 0"):
        assert outcome(db, f"PRAGMA {setting}") == ([], None, -1)
    assert "cannot be turned off" in outcome(db, "PRAGMA short_column_names = 0")


def test_backup_into_the_cluster_is_refused_with_the_reason(connect):
    with pytest.raises(sqlite3.NotSupportedError, match="cannot replace the database of a cluster"):
        connect("plain.db").backup(connect())


def test_reads_are_checked_with_the_state_that_they_had(connect):
    db, other = connect(), connect()
    db.executescript(
        "CREATE TABLE t (v); CREATE TABLE log (v); INSERT INTO t VALUES ('a'), ('A');"
        " CREATE TEMP TABLE pattern AS SELECT 'a' AS p"
    )
    db.autocommit = False
    for change, expected in (("log", []), ("t", "database is locked")):
        db.execute("PRAGMA case_sensitive_like = ON")
        db.create_function("f", 1, str.upper)
        assert db.execute("SELECT f(v) FROM t, pattern WHERE v LIKE p").fetchall() == [("A",)]
        db.execute("PRAGMA case_sensitive_like = OFF")
        db.create_function("f", 1, len)
        other.execute(f"INSERT INTO {change} VALUES ('a')")
        result = outcome(db, "INSERT INTO log VALUES (f('xy') + ('a' LIKE 'A'))")
        assert expected in (result, result[0])
        db.commit()
    assert other.execute("SELECT v FROM log").fetchall() == [("a",), (3,)]


@pytest.mark.parametrize(
    ("sql", "parameters", "message"),
    [
        ("ATTACH 'other.db' AS other", (), "ATTACH and DETACH are not supported"),
        ("SELECT 'a' < 'b' COLLATE own", (), "collations are not supported"),
        ("UPDATE sqlite_master SET sql = ''", (), "writable_schema is not supported"),
        ("SELECT length(?)", (9 << 20,), "8 MiB"),
        ("SELECT length(?)", (17 << 20,), "8 MiB"),
    ],
)
def test_unsupported_feature_is_named(connect, sql, parameters, message):
    db = connect()
    db.create_collation("own", lambda _a, _b: 0)
    db.execute("PRAGMA writable_schema = ON")
    with pytest.raises(sqlite3.Error, match=message):
        db.execute(sql, [bytes(size) for size in parameters])
