"""Temporary tables and views are private to a connection, and are never replicated."""

import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
import sqlalchemy
from tests.integration.apps.support import lost_request
from tests.integration.sqlite.parity.private_state import outcome
from tests.integration.sqlite.serving import Served

import primacy

pytestmark = pytest.mark.integration


def test_concurrent_connections_see_only_their_own_table(connect):
    connect().execute("CREATE TABLE t (v)")

    def work(number, db):
        for _ in range(10):
            if number:
                db.execute("CREATE TEMP TABLE t (v)")
            db.execute("INSERT INTO t VALUES (?)", [number])
            assert db.execute("SELECT DISTINCT v FROM t").fetchall() == [(number,)]
            db.execute("DROP TABLE IF EXISTS temp.t")

    with ThreadPoolExecutor(6) as pool:
        list(pool.map(work, [0, 0, 0, 1, 2, 3], [connect() for _ in range(6)]))
    assert connect().execute("SELECT count(*), sum(v) FROM t").fetchall() == [(30, 0)]


def test_schema_changes_give_the_results_of_a_file(connect):
    script = """CREATE TEMP TABLE t (own); CREATE TABLE t AS SELECT 1 AS shared;
        ALTER TABLE t ADD more DEFAULT 2; INSERT INTO t (own) VALUES (5) RETURNING *;
        CREATE TEMP VIEW v AS SELECT * FROM main.t; ALTER TABLE main.t RENAME TO u; SELECT * FROM v;
        PRAGMA temp.user_version = 7; PRAGMA temp.user_version; PRAGMA table_info(t);
        ALTER TABLE t RENAME TO u; VACUUM; ANALYZE temp; REINDEX; SELECT * FROM u;
        SELECT last_insert_rowid(); BEGIN; DROP TABLE u; SELECT * FROM u; ROLLBACK;
        SELECT * FROM u"""

    def results(db):
        with closing(sqlite3.connect(":memory:")) as copy:
            outcomes = [outcome(db, sql) for sql in script.split(";")]
            db.backup(copy)
            return [*outcomes, outcome(copy, "SELECT * FROM u")]

    assert results(connect()) == results(connect("plain.db"))


def test_limits_leave_the_tables_intact(connect):
    db = connect()
    db.execute("CREATE TEMP TABLE t (v UNIQUE, w)")
    for _ in range(4):
        db.execute("INSERT INTO t (w) VALUES (zeroblob(7 << 20))")
    for sql, message in {
        "INSERT INTO t (w) VALUES (zeroblob(7 << 20))": "limited to 32 MiB",
        "CREATE TEMP TABLE u AS SELECT * FROM t": "limited to 32 MiB",
        f"CREATE TEMP TABLE {'x' * 256} (v)": "255 characters",
        "ALTER TABLE t RENAME TO _primacy_position": "reserved",
        "CREATE TRIGGER r AFTER INSERT ON t BEGIN SELECT 1; END": "not supported",
        "INSERT OR ROLLBACK INTO t (v) VALUES (1)": "not supported",
    }.items():
        assert message in outcome(db, sql)
    assert db.execute("SELECT count(*) FROM t").fetchall() == [(4,)]


def test_lost_name_never_reaches_a_permanent_table(tmp_path):
    with Served(tmp_path) as server, closing(server.connect(autocommit=True)) as db:
        db.executescript(
            """CREATE TABLE t AS SELECT 'permanent' AS v; CREATE TEMP TABLE T (v);
            CREATE TEMP VIEW "a b" AS SELECT 1; CREATE TEMP TABLE kept (v);
            BEGIN; DROP TABLE t"""
        )
        for _ in range(2):
            server.kill()
            server.start()
            db.execute("ROLLBACK" if db.in_transaction else "")
            db.executescript("BEGIN; DROP TABLE t; ROLLBACK")
            for name in ("main.other", "temp.other"):
                db.executescript(
                    f"""CREATE TABLE {name} (a, b); ALTER TABLE other DROP b;
                    ALTER TABLE other RENAME TO renamed; BEGIN"""
                )
                assert "no other columns" in outcome(db, "ALTER TABLE renamed DROP a")
                db.executescript("DROP TABLE renamed; COMMIT")
            for sql in (
                "SELECT * FROM t",
                "SELECT count(*) FROM main.t AS m JOIN 't' USING (v)",
                "SELECT * FROM pragma_table_info('t')",
                "INSERT INTO t VALUES (1)",
                "DELETE FROM t",
                "ALTER TABLE t RENAME TO u",
                "ALTER TABLE t ADD w",
                "CREATE INDEX i ON t (v)",
                "SELECT * FROM [a b]",
            ):
                assert "was lost" in outcome(db, sql), sql
        db.execute("CREATE TEMP TABLE IF NOT EXISTS kept (v)")
        assert "was lost" in outcome(db, "SELECT * FROM kept")
        db.executescript(
            """CREATE TEMP TABLE IF NOT EXISTS kept (v); INSERT INTO kept VALUES (1);
            CREATE TEMP VIEW "a b" AS SELECT 2; DROP TABLE IF EXISTS t;"""
        )
        assert db.execute('SELECT * FROM t, kept, "a b"').fetchall() == [("permanent", 1, 2)]


def test_table_that_is_created_if_it_is_missing_recovers_after_one_error(url, tmp_path):
    column = sqlalchemy.Column("a", sqlalchemy.Integer)
    stage = sqlalchemy.Table("stage", sqlalchemy.MetaData(), column, prefixes=["TEMPORARY"])

    def fill():
        with engine.begin() as connection:
            stage.create(connection, checkfirst=True)
            connection.execute(stage.insert(), [{"a": 1}])
            return connection.execute(stage.select()).all()

    with primacy.redirect(tmp_path / "app.db", url):
        engine = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/app.db")
        assert [fill(), fill()] == [[(1,)], [(1,), (1,)]]
        with lost_request(), pytest.raises(sqlalchemy.exc.OperationalError, match="was lost"):
            fill()
        assert fill() == [(1,)]
        engine.dispose()


def test_lost_index_and_counters_are_not_taken_for_permanent_ones(connect):
    db = connect()
    for schema in ("main", "temp"):
        db.executescript(
            f"""CREATE TABLE {schema}.t (id INTEGER PRIMARY KEY AUTOINCREMENT, v);
            CREATE INDEX {schema}.i ON t (v); CREATE INDEX {schema}.j ON t (v);
            INSERT INTO t (v) VALUES (1)"""
        )
    db.execute("PRAGMA temp.user_version = 3")
    with lost_request():
        db.execute("SELECT 1")
    db.executescript("DROP INDEX i; DROP TABLE t; DELETE FROM sqlite_sequence; DROP INDEX j")
    assert db.execute("SELECT name FROM pragma_index_list('t')").fetchall() == [("i",)]
    assert db.execute("SELECT * FROM main.sqlite_sequence").fetchall() == [("t", 1)]
    assert db.execute("PRAGMA temp.user_version").fetchall() == [(3,)]


@pytest.mark.parametrize("is_redirected", [True, False])
def test_pool_replaces_a_connection_that_has_lost_a_view(url, tmp_path, is_redirected):
    def read():
        with engine.connect() as connection:
            return connection.exec_driver_sql("SELECT * FROM live").all()

    with primacy.redirect(tmp_path / "app.db", url):
        engine = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/app.db" if is_redirected else url)
        define = "CREATE TEMP VIEW live AS SELECT 1"
        sqlalchemy.event.listen(engine, "connect", lambda db, _: db.executescript(define))
        read()
        with lost_request(), pytest.raises(sqlalchemy.exc.OperationalError, match="was lost"):
            read()
        assert read() == [(1,)]
        engine.dispose()
