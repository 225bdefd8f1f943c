"""The server calls a program's own functions back over its connection."""

import math
import random
import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest
from tests.integration.sqlite.parity.private_state import outcome
from tests.integration.sqlite.serving import Raw, Served

import primacy
from primacy.sqlwire.protocol import Call, Failure, Function, Login, Return, Run, Statement

pytestmark = pytest.mark.integration

NUMBERS = """CREATE TABLE n AS
    WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s LIMIT 1200) SELECT i FROM s"""


class Sum:
    total = 0

    def step(self, value):
        self.total += value

    def inverse(self, value):
        self.total -= value

    def value(self):
        return self.total

    finalize = value


@pytest.mark.parametrize("begin", ["", "BEGIN", "BEGIN IMMEDIATE"])
def test_functions_give_the_results_of_a_file(connect, begin):
    def results(db):
        db.executescript(f"{NUMBERS}; CREATE VIRTUAL TABLE box USING rtree(id, a, b); {begin}")
        db.create_function("same", 1, lambda value: value, deterministic=True)
        db.create_function("Same", -1, lambda *values: len(values))
        db.create_function("evaluate", 1, lambda key: {"list": [], "bool": True}[key])
        db.create_function("lower", 1, str.lower)
        db.create_function("like", 2, lambda pattern, text: pattern.lower() == text.lower())
        db.create_function("rank", 1, abs)
        db.create_function("floor", 1, math.floor)
        db.create_function("length", 1, id)
        db.create_aggregate("total", 1, Sum)
        db.create_aggregate("unmade", 1, lambda: 1 / 0)
        db.create_window_function("moving", 1, Sum)
        statements = (
            "SELECT same(1), typeof(same(1.0)), same(x'00'), same('é'), SAME (NULL), same(1, 2)",
            "SELECT same(i % 7) FROM n",
            "SELECT evaluate('bool')",
            "SELECT evaluate('list')",
            "UPDATE n SET i = evaluate(iif(i < 3, 'bool', 'missing'))",
            "SELECT evaluate()",
            """SELECT lower('É'), "Lower"(lower('Ä')), 'lower(1)', 'É' LIKE 'é'""",
            "SELECT rank(-2), rank() OVER ()",
            "SELECT total(i), total(DISTINCT i % 3) FROM n",
            "SELECT total(i) FROM n WHERE 0",
            "SELECT total('text') FROM n",
            "SELECT unmade(i) FROM n",
            "SELECT moving(i) OVER (ORDER BY i ROWS 1 PRECEDING) FROM n LIMIT 5",
            "SELECT moving('text') OVER (ORDER BY i ROWS 1 PRECEDING) FROM n",
            "INSERT INTO box VALUES (same(1), 2, 3)",
            "SELECT same(id) FROM box",
            "CREATE TABLE copy AS SELECT lower('É') AS e, total(i) AS t FROM n WHERE 'É' LIKE 'é'",
            "ALTER TABLE copy ADD added",
            "SELECT floor(1.5), 1 + floor(floor(2.5)), CAST(floor(3.5) AS INTEGER)",
            "SELECT * FROM copy",
            "CREATE TABLE named AS SELECT lower('É'), lower('É'), n.i + 1, CAST(i AS TEXT) FROM n;",
            "SELECT name, type FROM pragma_table_info('named')",
            "CREATE TEMP TABLE nested AS SELECT * FROM (SELECT 1 + total(i) FROM n) -- ;",
            "SELECT * FROM nested",
            """SELECT "lower(i)" FROM (SELECT lower(i) AS "lower(i)" FROM n LIMIT 1)""",
        )
        return [outcome(db, sql) for sql in statements]

    assert results(connect()) == results(connect("plain.db"))


def test_column_that_is_named_after_a_replaced_function_is_not_taken_for_a_string(connect):
    db = connect()
    db.create_function("lower", 1, str.lower)
    with pytest.raises(sqlite3.OperationalError, match="with AS"):
        db.execute("""SELECT "lower('A')" FROM (SELECT lower('A'))""")


def test_unfinished_cursor_does_not_call_back(connect):
    db = connect()
    db.execute(NUMBERS)
    db.create_window_function("moving", 1, Sum)
    db.execute("SELECT moving(i) OVER (ORDER BY i / 700) FROM n").close()
    assert db.execute("SELECT moving(2)").fetchall() == [(2,)]


def test_error_of_a_function_is_the_cause(connect):
    db = connect()
    db.create_function("divide", 1, lambda value: 1 / value)
    db.create_function("nested", 0, lambda: db.execute("SELECT 1"))
    db.create_function("huge", 0, lambda: bytes(17 << 20))
    with pytest.raises(sqlite3.OperationalError) as raised:
        db.execute("SELECT divide(0)")
    assert isinstance(raised.value.__cause__, ZeroDivisionError)
    assert "cannot use the connection that calls it" in outcome(db, "SELECT nested()")
    assert "8 MiB" in outcome(db, "SELECT huge()")


@pytest.mark.parametrize(
    "sql",
    [
        "CREATE INDEX i ON t (own(v))",
        "CREATE INDEX i ON t (v) WHERE v REGEXP 'a'",
        "CREATE INDEX i ON t (lower(v))",
        "CREATE TABLE u (v CHECK (own(v)))",
        "CREATE TEMP TABLE u (v, w AS (own(v)))",
        "ALTER TABLE t ADD w AS (own(v))",
        "SELECT own(1) FROM through_view",
        "SELECT * FROM through_view",
        "INSERT INTO t VALUES (own(1))",
        "INSERT INTO with_default (v) VALUES (own(1))",
        "INSERT INTO checked VALUES ('a' REGEXP 'b')",
    ],
)
def test_schema_cannot_use_a_function_of_the_client(connect, sql):
    db = connect()
    db.executescript(
        "CREATE TABLE t (v); CREATE VIEW through_view AS SELECT own(1);"
        " CREATE TRIGGER r AFTER INSERT ON t BEGIN SELECT own(1); END;"
        " CREATE TABLE checked (v CHECK (v REGEXP 'a'))"
    )
    if "with_default" in sql:
        db.execute("CREATE TABLE with_default (v, w DEFAULT (own(1)))")
    for name in ("own", "regexp", "lower"):
        db.create_function(name, -1, lambda *_: 1, deterministic=True)
    with pytest.raises(sqlite3.OperationalError, match=r"sqlite\.functions"):
        db.execute(sql)


def test_write_that_replicas_would_have_to_repeat_is_refused(connect):
    db = connect()
    db.executescript("CREATE TABLE t (v, w AS (v + 1)); CREATE TEMP TABLE s AS SELECT 1 AS v")
    db.create_function("abs", 1, lambda _: 1)
    db.execute("PRAGMA case_sensitive_like = ON")
    for query in ("abs(2)", "'a' LIKE 'A'", "1 FROM t JOIN s USING (v)"):
        assert "VIRTUAL" in outcome(db, f"INSERT INTO t SELECT {query}")
    assert db.execute("INSERT INTO t VALUES (1) RETURNING w").fetchall() == [(2,)]


async def test_asyncio_driver_answers_calls(url):
    db = await primacy.connect_async(url)
    db.create_function("twice", 1, lambda value: 2 * value)
    db.set_progress_handler(lambda: False, 1)
    assert await (await db.execute("SELECT twice(4)")).fetchall() == [(8,)]
    await db.close()


@pytest.fixture(scope="module")
def impatient(tmp_path_factory):
    limits = {"readers": 1, "transaction_idle_s": 1, "statement_s": 600}
    with Served(tmp_path_factory.mktemp("impatient"), limits=limits) as server:
        with closing(server.connect(autocommit=True)) as db:
            db.executescript(f"CREATE TABLE t (v); {NUMBERS}")
        yield server


@pytest.mark.parametrize(
    ("begin", "sql", "succeeds"),
    [
        ("", "SELECT stall()", True),
        ("BEGIN", "SELECT stall() FROM n LIMIT 1", True),
        ("", "INSERT INTO t VALUES (stall())", False),
        ("BEGIN", "INSERT INTO t VALUES (stall())", False),
        ("", "INSERT INTO t SELECT stall(0.1) FROM n", False),
    ],
)
def test_slow_function_does_not_hold_up_others(impatient, begin, sql, succeeds):
    entered, released = threading.Event(), threading.Event()
    with ExitStack() as stack:
        slow, other = (
            stack.enter_context(closing(impatient.connect(autocommit=True))) for _ in "ab"
        )
        slow.create_function("stall", -1, lambda wait_s=120: entered.set() or released.wait(wait_s))
        slow.execute(begin)
        result = stack.enter_context(ThreadPoolExecutor()).submit(outcome, slow, sql)
        stack.callback(released.set)
        assert entered.wait(60)
        other.execute("INSERT INTO t VALUES ('other')")
        assert outcome(other, "SELECT stall()") == "no such function: stall"
        released.set()
        assert ("[(1,)]" if succeeds else "kept the write lock for too long") in str(
            result.result()
        )
        assert other.execute("SELECT DISTINCT v FROM t").fetchall() == [("other",)]


def test_client_that_dies_during_a_call_frees_the_writer(connect, shared_server):
    db = connect()
    db.execute("CREATE TABLE t (v)")
    with Raw(shared_server.port) as raw:
        raw.send(Login(2, "", "", b"n" * 16))
        raw.receive(), raw.receive()
        for number, (name, kind) in enumerate([("abs", Failure), ("own", Call)], 1):
            insert = Statement(f"INSERT INTO t VALUES (1), ({name}(1))", [[]])
            function = Function(name, 1, "scalar", is_deterministic=False)
            raw.send(Run(number, [insert], functions=(function,)))
            assert isinstance(raw.receive(), kind)
        raw.send(Return(99, "answers no call"))
    db.execute("INSERT INTO t VALUES (abs(-2))")
    assert db.execute("SELECT v FROM t").fetchall() == [(2,)]


def test_schema_is_changed_without_the_functions_of_the_connection(connect):
    """Other nodes repeat the statement, and there the view is invalid."""
    db = connect()
    db.create_aggregate("spread", 1, object)
    db.executescript(
        """CREATE TABLE t (x); CREATE TABLE notes (x); CREATE TEMP TABLE scratch (x);
        CREATE VIEW alarm AS SELECT spread(x) FROM t HAVING spread(x) > 1"""
    )
    assert "error in view alarm" in outcome(db, "ALTER TABLE notes RENAME TO remarks")
    db.executescript("DROP VIEW alarm; ALTER TABLE notes RENAME TO remarks")
    assert db.execute("SELECT spread(x) FROM t").fetchall() == [(None,)]


def test_seeded_rand_is_called(connect):
    db = connect()
    db.create_function("rand", 0, random.Random(1).random)
    assert db.execute("SELECT rand()").fetchone() == (random.Random(1).random(),)


def test_index_does_not_hide_the_built_in_like_of_a_view(connect):
    db = connect()
    db.executescript(
        """CREATE TABLE t (v TEXT); CREATE INDEX i ON t (v COLLATE NOCASE);
        CREATE VIEW z AS SELECT v FROM t WHERE v LIKE 'zz%'"""
    )
    db.create_function("like", 2, lambda *_: 1)
    assert "cannot replace the built-in one" in outcome(db, "SELECT * FROM z")
