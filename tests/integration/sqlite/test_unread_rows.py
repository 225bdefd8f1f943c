"""A write beside a cursor with unread rows is refused exactly when a file refuses it."""

import asyncio
import random
import sqlite3
from contextlib import closing
from functools import partial

import pytest
from tests.integration.sqlite.serving import Served

import primacy
import primacy.driver as db

pytestmark = pytest.mark.integration

QUERY = "SELECT id, n FROM t"
DEPOSIT = "UPDATE t SET n = n + 100"
WRITE = "UPDATE t SET n = n + 1 WHERE id = 1"
STEPS = {
    "write": WRITE,
    "define": "PRAGMA user_version = 7",
    "temporary": "INSERT INTO notes VALUES (1)",
    "pragma": "PRAGMA recursive_triggers = 1",
    "idle": "CREATE TABLE IF NOT EXISTS t (id)",
    "with": "WITH one AS (SELECT 1) SELECT * FROM one",
}


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with Served(tmp_path_factory.mktemp("server"), limits={"transaction_idle_s": 1.0}) as served:
        yield served


@pytest.fixture
def other(server):
    with closing(server.connect(isolation_level=None)) as connection:
        fill(connection)
        yield connection


def fill(connection, row_count=5):
    connection.executescript("DROP TABLE IF EXISTS t; CREATE TABLE t (id INTEGER PRIMARY KEY, n)")
    connection.executemany("INSERT INTO t (n) VALUES (?)", [(0,)] * row_count)


def outcomes(connect, level, steps):
    with (
        closing(connect(isolation_level=level)) as looping,
        closing(connect(isolation_level=None)) as other,
    ):
        fill(other)
        looping.execute("CREATE TEMP TABLE notes (n)")
        cursor, found = looping.cursor(), []
        for step in steps:
            try:
                if step == "query":
                    cursor.execute(QUERY)
                elif step == "fetch":
                    cursor.fetchmany(2)
                elif step == "close":
                    cursor.close()
                    cursor = looping.cursor()
                elif step == "other":
                    other.execute(DEPOSIT)
                else:
                    looping.execute(STEPS[step]).fetchall()
                found.append((step, ""))
            except sqlite3.OperationalError as error:
                found.append((step, error.sqlite_errorname))
            looping.commit()
        return found, other.execute(QUERY).fetchall()


@pytest.mark.parametrize("level", [None, ""])
def test_random_steps_have_the_outcomes_of_a_file(server, tmp_path, level):
    on_file = partial(sqlite3.connect, tmp_path / "plain.db")
    with closing(on_file()) as connection:
        connection.execute("PRAGMA journal_mode = wal")
    kinds = [*STEPS, "write", "query", "query", "fetch", "fetch", "close", "other", "other"]
    steps = random.Random(1).choices(kinds, k=600)
    expected = outcomes(on_file, level, steps)
    assert expected[0].count(("write", "SQLITE_BUSY_SNAPSHOT")) > 5
    found = outcomes(server.connect, level, steps)
    assert found[0] == expected[0]
    assert found[1] == expected[1]


@pytest.mark.parametrize("options", [{}, {"autocommit": True}, {"autocommit": False}])
@pytest.mark.parametrize("row_count", [5, 2500])
def test_a_loop_writes_until_another_client_commits(server, other, options, row_count):
    fill(other, row_count)
    with closing(server.connect(**options)) as looping:
        cursor = looping.execute(QUERY)
        for _ in range(3):
            key, n = cursor.fetchone()
            looping.execute("UPDATE t SET n = ? WHERE id = ?", (n + 1, key))
            looping.commit()
        other.execute(DEPOSIT)
        for write in (
            partial(looping.execute, WRITE),
            partial(looping.executemany, WRITE, [(), ()]),
            partial(looping.batch, [("SELECT 1", ()), (WRITE, ())]),
            partial(looping.execute, WRITE, idempotency_key=db.idempotency_key("loop")),
        ):
            with pytest.raises(db.Conflict, match=r"database is locked.*unread rows"):
                write()
            looping.rollback()
        del cursor
        looping.execute(WRITE)
        looping.commit()
    assert [n for _, n in other.execute(f"{QUERY} LIMIT 4")] == [102, 101, 101, 100]


@pytest.mark.parametrize("row_count", [5, 2500])
def test_executemany_cannot_write_rows_from_an_outdated_cursor(server, other, row_count):
    def rows(*, deposits):
        for key, n in looping.execute(QUERY):
            if deposits and key == 3:
                other.execute(DEPOSIT)
            yield n + 1, key

    fill(other, row_count)
    update = "UPDATE t SET n = ? WHERE id = ?"
    with closing(server.connect()) as looping:
        cursor = looping.execute("SELECT n + 1, id FROM t")
        other.execute(DEPOSIT)
        for outdated in (cursor, rows(deposits=True)):
            with pytest.raises(db.Conflict):
                looping.executemany(update, outdated)
        assert looping.executemany(update, rows(deposits=False)).rowcount == row_count
        looping.commit()
    assert other.execute("SELECT DISTINCT n FROM t").fetchall() == [(201,)]


@pytest.mark.parametrize("between", ["BEGIN IMMEDIATE; COMMIT", "VACUUM"])
def test_a_commit_that_changes_no_data_does_not_renew_the_snapshot(server, other, between):
    with closing(server.connect(isolation_level=None)) as looping:
        cursor = looping.execute(QUERY)
        other.execute(DEPOSIT)
        looping.executescript(between)
        with pytest.raises(db.Conflict):
            looping.executescript(f"BEGIN; SELECT count(*) FROM t; {WRITE}")
        assert cursor.fetchone() == (1, 0)


def test_a_cursor_outlives_the_transaction_that_gave_it_an_older_snapshot(server, other):
    with closing(server.connect(isolation_level=None)) as looping:
        looping.executescript("BEGIN; SELECT count(*) FROM t")
        other.execute(DEPOSIT)
        cursor = looping.execute(QUERY)
        looping.commit()
        assert cursor.fetchone() == (1, 0)
        with pytest.raises(db.Conflict):
            looping.execute(WRITE)


def test_the_cursor_of_an_outdated_transaction_does_not_hinder_its_next_attempt(server, other):
    with closing(server.connect(autocommit=False)) as looping:
        cursor = looping.execute(QUERY)
        other.execute(DEPOSIT)
        with pytest.raises(db.Conflict):
            looping.execute(WRITE)
        looping.rollback()
        assert looping.execute(WRITE).rowcount == 1
        assert cursor.fetchone() == (1, 0)


def test_a_repeated_key_gets_its_answer_although_others_have_committed(server, other):
    key = db.idempotency_key("once")
    with closing(server.connect()) as looping:
        cursor = looping.execute(QUERY)
        looping.execute(WRITE, idempotency_key=key)
        other.execute(DEPOSIT)
        assert looping.execute(WRITE, idempotency_key=key).rowcount == 1
        assert cursor.fetchone() == (1, 0)
    assert other.execute(QUERY).fetchone() == (1, 101)


def test_concurrent_loops_of_the_asyncio_driver_lose_no_update(server, other):
    async def increment(connection):
        cursor = await connection.execute(QUERY)
        _, n = await cursor.fetchone()
        try:
            await connection.execute("UPDATE t SET n = ? WHERE id = 1", (n + 1,))
            await connection.commit()
        except db.Conflict:
            await connection.rollback()
            return 0
        finally:
            await cursor.close()
        return 1

    async def client(level):
        connection = await primacy.connect_async(server.url, isolation_level=level)
        count = sum([await increment(connection) for _ in range(60)])
        await connection.close()
        return count

    async def run_all():
        return sum(await asyncio.gather(*map(client, [None, None, "", ""])))

    count = asyncio.run(run_all())
    assert 60 <= count < 240
    assert other.execute(QUERY).fetchone() == (1, count)
