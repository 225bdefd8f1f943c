"""Cursors, connections, adapters and converters behave as in sqlite3 throughout their lives."""

import array
import datetime as dt
import decimal
import enum
import random
import sqlite3
from contextlib import closing, suppress
from unittest.mock import patch

import apsw
import pytest

import primacy.driver as db
from primacy.driver import session
from primacy.engines.sqlite.storage.connection import _LIMITS

pytestmark = pytest.mark.integration

SETUP = """CREATE TABLE t (id INTEGER PRIMARY KEY, a UNIQUE);
    INSERT INTO t (a) VALUES ('x'), ('y'), ('z')"""
COUNT_TO = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {})"
KINDS = [sqlite3.IntegrityError, sqlite3.OperationalError, sqlite3.ProgrammingError]
KINDS += [ValueError, OverflowError, StopIteration, ZeroDivisionError]


def outcome(call, *arguments):
    """The result, or the class by which a program written for sqlite3 would catch the error."""
    try:
        result = call(*arguments)
    except tuple(KINDS) as error:
        kind = next(each for each in KINDS if isinstance(error, each))
        return kind, str(error) if kind is sqlite3.IntegrityError else ""
    return "cursor" if isinstance(result, sqlite3.Cursor | db.Cursor) else result


def on_both(url, program, **options):
    # From its cache, sqlite3 answers a blank statement with the error of the one before it.
    with closing(sqlite3.connect(":memory:", cached_statements=0, **options)) as theirs:
        theirs.executescript(SETUP)
        expected = program(theirs)
    with closing(db.connect(url, **options)) as ours:
        ours.executescript(SETUP)
        return program(ours), expected


def in_block(connection, cursor, value):
    with connection:
        cursor.execute("INSERT INTO t (a) VALUES (?)", (value,))


CALLS = {
    # SQLite leaves it undefined whether an open query sees later writes, so these sort first.
    "query": lambda _, c, v: c.execute("SELECT * FROM t ORDER BY id + 0"),
    "long query": lambda _, c, v: c.execute(f"{COUNT_TO.format(1003)} SELECT i FROM n"),
    "empty query": lambda _, c, v: c.execute("SELECT a AS b FROM t WHERE 0"),
    "insert": lambda _, c, v: c.execute("INSERT INTO t (a) VALUES (?)", (v,)),
    "ignore": lambda _, c, v: c.execute("INSERT OR IGNORE INTO t (a) VALUES (:v)", {"v": v}),
    "returning": lambda _, c, v: c.execute("DELETE FROM t WHERE a = ? RETURNING a", [v]).fetchall(),
    "update": lambda _, c, v: c.execute("UPDATE t SET a = a WHERE id > ?", (v,)),
    "many": lambda _, c, v: c.executemany("INSERT OR IGNORE INTO t (a) VALUES (?)", [[v], [9]]),
    "define": lambda _, c, v: c.execute("CREATE TABLE IF NOT EXISTS u (a)"),
    "blank": lambda _, c, v: c.execute(" "),
    "wrong": lambda _, c, v: c.execute("SELECT * FROM missing"),
    "script": lambda _, c, v: c.executescript("UPDATE t SET a = a; SELECT 7"),
    "control": lambda _, c, v: c.execute(["BEGIN", "COMMIT", "ROLLBACK"][v % 3]),
    "savepoint": lambda _, c, v: c.execute(["SAVEPOINT s", "RELEASE s", "ROLLBACK TO s"][v % 3]),
    "fetchone": lambda _, c, v: c.fetchone(),
    "fetchmany": lambda _, c, v: c.fetchmany(v + 1),
    "fetchall": lambda _, c, v: c.fetchall(),
    "next": lambda _, c, v: (iter(c) is c, next(c)),
    "commit": lambda n, c, v: n.commit(),
    "rollback": lambda n, c, v: n.rollback(),
    "block": in_block,
    "level": lambda n, c, v: setattr(n, "isolation_level", [None, "", "immediate", "no"][v % 4]),
    "close": lambda _, c, v: c.close(),
}


@pytest.mark.parametrize("seed", range(20))
def test_random_calls_leave_the_same_attributes(url, seed):
    def program(connection):
        chance, cursors, trace = random.Random(seed), [connection.cursor() for _ in "abc"], []
        for step in range(100):
            if step == 85:
                connection.close()
            name, index = chance.choice(list(CALLS)), chance.randrange(3)
            cursor = cursors[index]
            result = outcome(CALLS[name], connection, cursor, chance.randrange(6))
            attributes = ("in_transaction", "isolation_level", "total_changes")
            state = [outcome(getattr, connection, each) for each in attributes]
            trace.append((name, result, state, cursor.description, cursor.lastrowid))
            if step < 85 and isinstance(result, tuple) and result[0] in KINDS:
                cursors[index] = connection.cursor()
            elif step < 85:
                trace.append((name, cursor.rowcount))
        return trace

    ours, theirs = on_both(url, program)
    for step, expected in enumerate(theirs):
        assert ours[step] == expected, f"after {[each[:2] for each in theirs[:step]][-30:]}"


class Size(enum.IntEnum):
    LARGE = 3


class Tag(str):
    __slots__ = ()

    def __conform__(self, _protocol):
        return f"#{self}"


ADAPTED = [
    (dt.datetime(2026, 3, 1, 12), dt.datetime.isoformat),  # noqa: DTZ001 - as applications do.
    (dt.date(2026, 3, 1), dt.date.toordinal),
    (dt.time(1, 2), lambda value: value.strftime("%H:%M:%S.%f")),
    (decimal.Decimal("1.50"), float),
    (Size.LARGE, lambda value: value.name),
    (True, lambda _: "yes"),
    (None, lambda _: "nothing"),
    (b"ab", bytes.hex),
    (7, hex),
    (0.5, float.hex),
    ("a", str.upper),
    ([1], lambda _: 1 / 0),
    ([1], lambda value: value),
]


@pytest.mark.parametrize(("value", "adapter"), ADAPTED)
def test_adapters_registered_with_sqlite3_apply(url, value, adapter):
    def program(connection):
        def rows(sql, parameters):
            return connection.execute(sql, parameters).fetchall()

        outcome(connection.executemany, "INSERT INTO t VALUES (1000, ?)", [(value,)])
        calls = [("SELECT ?", (value,)), ("SELECT ?", [value]), ("SELECT :a", {"a": value})]
        found = [outcome(rows, *each) for each in calls]
        return [each if isinstance(each, list) else "error" for each in found], rows(
            "SELECT * FROM t", ()
        )

    with patch.dict(sqlite3.adapters):
        sqlite3.register_adapter(type(value), adapter)
        ours, theirs = on_both(url, program)
    assert ours == theirs


def test_values_that_need_no_registration(url):
    values = (Tag("a"), Size.LARGE, array.array("f", [1.5]), float("nan"), -0.0, bytearray(b"a"))
    ours, theirs = on_both(url, lambda c: c.execute("SELECT ?, ?, ?, ?, ?, ?", values).fetchall())
    assert repr(ours) == repr(theirs)


@pytest.mark.parametrize("detect_types", [0, 1, 2, 3])
@pytest.mark.parametrize("text_factory", [str, bytes])
def test_converters_and_factories_get_the_same_input(url, detect_types, text_factory):
    class Record(sqlite3.Row):
        pass

    def program(connection):
        connection.text_factory, connection.row_factory = text_factory, Record
        connection.execute("CREATE TABLE c (a RAW(3), b raw NOT NULL, c other)")
        values = [0.1 + 0.2, 1e20, 1e-7, 100.0, float("inf"), -5, "é", "", b"", b"\0"]
        connection.executemany("INSERT INTO c VALUES (?1, ?1, ?1)", [[each] for each in values])
        rows = connection.execute('SELECT *, c AS "d [raw]", NULL AS """e[raw]", +a FROM c')
        return [(type(row), row.keys(), tuple(row), row["B"]) for row in rows]

    with patch.dict(sqlite3.converters):
        sqlite3.register_converter("raw", lambda data: ("raw", data))
        ours, theirs = on_both(url, program, detect_types=detect_types)
    assert ours == theirs


@pytest.mark.parametrize(("count", "width"), [(250, 1), (20, 1 << 20)])
def test_executemany_may_exceed_one_request(url, count, width):
    def program(connection):
        insert = "INSERT INTO t (id, a) VALUES (?1, ?1 || ' ' || length(?2))"
        cursor = connection.executemany(insert, ((n + 10, b"a" * width) for n in range(count)))
        return cursor.rowcount, connection.in_transaction, list(cursor.execute("SELECT * FROM t"))

    with (
        patch("primacy.sqlwire.protocol.EXECUTIONS_MAX", 100),
        patch.object(session, "EXECUTIONS_MAX", 100),
    ):
        ours, theirs = on_both(url, program)
        assert ours == theirs
        with closing(db.connect(url)) as connection:
            with suppress(db.IntegrityError):
                connection.executemany("INSERT INTO t (a) VALUES (?)", [*zip(range(300)), ("x",)])
            connection.commit()
            assert connection.execute("SELECT * FROM t WHERE a = 0").fetchall() == []


@pytest.mark.parametrize("level", ["", None])
@pytest.mark.parametrize(
    "use",
    [
        lambda c: c.execute("SELECT count(*) FROM t").fetchall(),
        lambda c: c.executemany("UPDATE t SET a = a || ?", [["!"]]).rowcount,
        lambda c: c.executescript("DELETE FROM t WHERE id % 2"),
        lambda c: c.commit(),
        lambda c: c.rollback(),
    ],
)
def test_the_iterator_of_executemany_sees_its_earlier_rows(url, use, level):
    def program(connection):
        seen = []

        def rows():
            for number in range(5):
                yield (number,)
                if number % 2:
                    seen.append(outcome(use, connection))

        cursor = connection.executemany("INSERT INTO t (a) VALUES (?)", rows())
        return seen, cursor.rowcount, connection.execute("SELECT * FROM t").fetchall()

    ours, theirs = on_both(url, program, isolation_level=level)
    assert ours == theirs


def test_the_iterator_of_executemany_cannot_hide_a_failed_row(url):
    def program(connection):
        def rows():
            yield ("x",)
            with suppress(sqlite3.Error):
                connection.execute("SELECT 1")

        return outcome(connection.executemany, "INSERT INTO t (a) VALUES (?)", rows())

    ours, theirs = on_both(url, program)
    assert ours == theirs


def test_missing_times_and_numpy_booleans_are_refused_by_name(url):
    pd, np = pytest.importorskip("pandas"), pytest.importorskip("numpy")
    with closing(db.connect(url)) as connection, patch.dict(sqlite3.adapters):
        sqlite3.register_adapter(dt.datetime, str)
        for value, name in (pd.NaT, "pandas.NaTType"), (np.True_, "numpy.bool"):
            with pytest.raises(sqlite3.ProgrammingError, match=name):
                connection.execute("SELECT ?", [value])


def test_getlimit_returns_the_limits_of_the_server(url):
    with closing(db.connect(url)) as connection, closing(apsw.Connection("")) as default:
        for category in range(12):
            assert connection.getlimit(category) == _LIMITS.get(category, default.limit(category))
        with pytest.raises(sqlite3.ProgrammingError):
            connection.getlimit(-1)
        with pytest.raises(sqlite3.NotSupportedError):
            connection.setlimit(0, 1)
        assert connection.setlimit(sqlite3.SQLITE_LIMIT_ATTACHED, 0) == 0
        assert connection.setlimit(0, -1) == connection.getlimit(0)


def test_the_url_can_turn_foreign_keys_off(url):
    def program(connection):
        connection.executescript("""
            CREATE TABLE child (t REFERENCES t (id) ON DELETE CASCADE);
            INSERT INTO child VALUES (1); REPLACE INTO t VALUES (1, 'new')""")
        return connection.execute("SELECT * FROM child").fetchall()

    assert on_both(f"{url}?foreign_keys=off", program) == ([(1,)], [(1,)])


def test_a_query_that_names_an_internal_table_finds_it(url):
    with closing(db.connect(url)) as connection:
        listing = "SELECT count(*) FROM sqlite_schema WHERE name = "
        assert connection.execute(listing + "'_primacy_position'").fetchone() == (1,)
        assert connection.execute(listing + "?", ["_primacy_position"]).fetchone() == (1,)
