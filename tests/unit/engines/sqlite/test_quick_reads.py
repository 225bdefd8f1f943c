"""Which queries are answered in the calling thread, and that their results are current."""

from contextlib import closing

import apsw
import pytest

from primacy.engines.sqlite.quick_reads import QuickReader

COUNTING = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n)"


@pytest.fixture
def writer(tmp_path):
    with closing(apsw.Connection(str(tmp_path / "db"))) as connection:
        connection.pragma("synchronous", 0)
        connection.execute("CREATE TABLE t (a INT); CREATE TABLE _primacy_x (a)")
        connection.execute("INSERT INTO t VALUES (1); CREATE VIEW v AS SELECT changes()")
        yield connection


@pytest.fixture
def reader(writer):
    connection = apsw.Connection(writer.filename)
    with closing(QuickReader(connection, budget_s=0.01, value_bytes_max=999, values_max=99)) as one:
        yield one


@pytest.mark.parametrize(
    "sql",
    [
        f"{COUNTING} SELECT max(i) FROM t, n",
        f"{COUNTING} SELECT i FROM t CROSS JOIN n",
        "SELECT count(*) FROM t",
        "SELECT zeroblob(5000)",
        "SELECT * FROM v",
        "SELECT * FROM _primacy_x",
        "SELECT * FROM pragma_foreign_keys",
        "SELECT 1; DELETE FROM t",
        "WITH x AS (SELECT 1) DELETE FROM t RETURNING a",
        "SELECT ?",
    ],
)
def test_other_statements_are_declined_and_leave_no_snapshot(reader, writer, sql):
    assert reader.rows(sql, []) is None
    writer.execute("INSERT INTO t VALUES (2)")
    assert reader.rows("SELECT a FROM t", []) == [(1,), (2,)]


@pytest.mark.parametrize("key", [0, 1])
def test_columns_follow_a_schema_change(reader, writer, key):
    query = "SELECT * FROM t WHERE rowid = ?"
    assert reader.rows(query, [key]) == [(1,)] * key
    writer.execute("ALTER TABLE t RENAME a TO b; ALTER TABLE t ADD c TEXT")
    assert reader.rows(query, [key]) == [(1, None)] * key
    assert (reader.query.columns, reader.query.types) == (["b", "c"], ["INT", "TEXT"])
