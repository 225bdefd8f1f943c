"""Transactions that read before they write are isolated as on a file in WAL mode."""

import sqlite3
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest
from tests import servers
from tests.integration.apps.support import lost_request
from tests.integration.manual import wheels
from tests.integration.sqlite.parity import interleaving
from tests.integration.sqlite.parity.interleaving import READ, SCHEMA, outcome, without_autocommit
from tests.integration.sqlite.serving import Served

import primacy
import primacy.driver as db
from primacy.driver import deferred, read_set

pytestmark = pytest.mark.integration

WITHDRAW = "UPDATE account SET balance = balance - 10"
UNRELATED = "INSERT INTO log VALUES (0)"
LONG_READ = "SELECT n FROM log ORDER BY rowid"
LOG = """; DROP TABLE IF EXISTS log; CREATE TABLE log AS
    WITH s(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM s LIMIT 2500) SELECT n FROM s"""
LOCKED = "SQLITE_BUSY_SNAPSHOT"
LIMIT_S = 0.3
OPENINGS = ["", "BEGIN", "SAVEPOINT outermost"]
"""The empty one stands for `autocommit=False`."""


@pytest.fixture(scope="module")
def hasty(tmp_path_factory):
    """A server that soon takes the write lock from an idle transaction."""
    with Served(tmp_path_factory.mktemp("hasty"), limits={"transaction_idle_s": LIMIT_S}) as served:
        yield served


@pytest.fixture
def pair(tmp_path):
    """Opens a connection in a transaction and one that autocommits, to a URL or else a file."""

    def open_pair(url, opening=""):
        path = tmp_path / ("app.db" if url else "plain.db")
        if url:
            stack.enter_context(primacy.redirect(path, url))
        other = stack.enter_context(closing(sqlite3.connect(path, isolation_level=None)))
        other.executescript(SCHEMA + LOG)
        own = sqlite3.connect(path) if opening else without_autocommit(path)
        stack.enter_context(closing(own)).execute(opening)
        return own, other

    with ExitStack() as stack:
        yield open_pair


@pytest.mark.parametrize("seed", range(2))
def test_interleaved_transactions_give_the_results_of_a_file(url, tmp_path, seed):
    interleaving.compare(tmp_path, url, seed)


@pytest.mark.soak
@pytest.mark.servers
def test_interleaved_transactions_on_the_newest_python(url, tmp_path):
    python = servers.program("conda-python", "python")
    venv = wheels.install(tmp_path, *wheels.PINNED, python=python)
    command = [venv / "bin/python", interleaving.__file__, tmp_path, url]
    assert subprocess.run(command, timeout=600, check=False).returncode == 0


@pytest.mark.parametrize("opening", OPENINGS)
def test_reader_keeps_its_snapshot_when_another_connection_writes(pair, hasty, opening):
    def results(url):
        own, other = pair(url, opening)
        seen = [outcome(own, READ)]
        unfinished = own.execute(LONG_READ)
        other.executescript(f"{WITHDRAW}; DELETE FROM log")
        seen.append(len(unfinished.fetchall()))
        steps = (READ, WITHDRAW, "SELECT sum(n) FROM log", UNRELATED, READ, "commit", READ)
        return seen + [outcome(own, step) for step in steps]

    assert results(hasty.url) == results(None)


@pytest.mark.parametrize("opening", OPENINGS)
def test_write_succeeds_after_a_commit_that_changed_nothing_it_has_read(pair, hasty, opening):
    own, other = pair(hasty.url, opening)
    own.execute(READ)
    own.execute(LONG_READ).close()
    other.execute(UNRELATED)
    for step in ("PRAGMA time_limit_s = 60", WITHDRAW, "COMMIT"):
        own.execute(step)
    assert outcome(other, READ) == [(90, 0)]


@pytest.mark.parametrize(
    ("read", "change"),
    [
        (LONG_READ, UNRELATED),
        (LONG_READ, "UPDATE log SET n = 2400.0 WHERE n = 2400"),
        ("SELECT * FROM log WHERE n = 0", UNRELATED),
        ("SELECT 0 IN log", UNRELATED),
        ("SELECT * FROM later", "CREATE TABLE later (a)"),
        ("PRAGMA table_info(log)", "ALTER TABLE log ADD b"),
        ("PRAGMA user_version", "PRAGMA user_version = 7"),
        ("PRAGMA data_version", UNRELATED),
        ("CREATE TABLE IF NOT EXISTS log (n)", "DROP TABLE log"),
    ],
)
def test_write_after_an_outdated_read_fails(pair, url, read, change):
    for place in (None, url):
        own, other = pair(place)
        own.execute(READ.replace(", user_version", "")).fetchall()
        outcome(own, read)
        other.execute(change)
        with pytest.raises(sqlite3.OperationalError, match=r"^database is locked$"):
            own.execute(WITHDRAW)


@pytest.mark.parametrize("opening", OPENINGS)
def test_savepoints_and_failed_statements_before_the_first_write(pair, url, opening):
    steps = ["SELECT random() FROM account", "SAVEPOINT a", 'SAVEPOINT "B b"', "DELETE FROM absent"]
    steps += ["SAVEPOINT c", "RELEASE c", WITHDRAW, "ROLLBACK TO c", 'ROLLBACK TO "b B"', READ]
    steps += [WITHDRAW, "RELEASE a", "commit", READ]

    def results(place):
        own, _ = pair(place, opening)
        return [outcome(own, step) for step in steps][1:]

    assert results(url) == results(None)


@pytest.mark.parametrize("opening", OPENINGS)
@pytest.mark.parametrize("step", [READ, WITHDRAW, "COMMIT", "ROLLBACK"])
def test_transaction_that_has_only_read_survives_its_connection(pair, url, opening, step):
    own, other = pair(url, opening)
    own.execute(READ)
    with lost_request(applied=True):
        own.execute(step)
    with own:
        own.execute(WITHDRAW)
    assert outcome(other, READ) == [(80 if step == WITHDRAW else 90, 0)]


@pytest.mark.parametrize("step", [READ, WITHDRAW])
def test_lost_snapshot_is_not_renewed_if_its_reads_have_changed(pair, url, step):
    own, other = pair(url)
    own.execute(READ)
    other.execute(WITHDRAW)
    with lost_request(), pytest.raises(db.Unavailable):
        own.execute(step)
    assert outcome(own, WITHDRAW) == LOCKED
    own.commit()
    assert outcome(own, READ) == [(90, 0)]


@pytest.mark.parametrize("opening", [*OPENINGS, "SELECT 'no transaction'"])
def test_cursor_continues_after_a_lost_connection_if_its_rows_hold(pair, hasty, opening):
    own, other = pair(hasty.url, opening)
    cursor = own.execute(LONG_READ)
    rows = cursor.fetchmany(1500)
    other.execute(UNRELATED)
    with lost_request():
        rows += cursor.fetchall()
    assert rows == other.execute(LONG_READ).fetchall()
    own.commit()
    own.execute(opening)
    cursor.execute(LONG_READ)
    other.execute("UPDATE log SET n = 0 WHERE n = 5")
    with lost_request(), pytest.raises(db.Unavailable, match="changed"):
        cursor.fetchall()
    own.commit()


@pytest.mark.parametrize("count", [999, 1000, 2000])
def test_row_after_the_end_of_a_result_outdates_it(pair, url, count):
    own, other = pair(url)
    other.execute("DELETE FROM log WHERE n > ?", [count])
    own.execute(LONG_READ).fetchall()
    other.execute(UNRELATED)
    assert outcome(own, WITHDRAW) == LOCKED


def test_idle_snapshot_is_renewed_after_its_time_limit(pair, tmp_path):
    with Served(tmp_path, limits={"read_idle_s": LIMIT_S}) as server:
        own, other = pair(server.url)
        for read, change in (("SELECT random() FROM account", ""), (READ, UNRELATED)):
            with own:
                own.execute(read)
                other.execute(change)
                time.sleep(2 * LIMIT_S)
                own.execute(WITHDRAW)
        assert outcome(other, READ) == [(80, 0)]
        cursor = own.execute(LONG_READ)
        time.sleep(2 * LIMIT_S)
        assert cursor.fetchall() == other.execute(LONG_READ).fetchall()


@pytest.mark.parametrize(("change", "expected"), [("", []), (UNRELATED, LOCKED)])
def test_beyond_the_limit_on_queries_any_commit_counts(pair, url, monkeypatch, change, expected):
    monkeypatch.setattr(read_set, "QUERIES_MAX", 2)
    own, other = pair(url)
    for number in range(3):
        own.execute("SELECT ? FROM account", [number])
    other.execute(change)
    assert outcome(own, WITHDRAW) == expected


@pytest.mark.parametrize("query", ["SELECT keep(n) FROM log", "SELECT 1 FROM empty WHERE keep(n)"])
def test_value_that_only_a_function_sees_counts_as_read(pair, url, query):
    for place in (None, url):
        own, other = pair(place)
        other.executescript("DROP TABLE IF EXISTS empty; CREATE TABLE empty (n)")
        own.create_function("keep", 1, [].append)
        own.execute(query).fetchall()
        other.executescript("UPDATE log SET n = n + 50; INSERT INTO empty VALUES (1)")
        assert outcome(own, WITHDRAW) == LOCKED


@pytest.mark.parametrize(("added", "expected"), [("A", LOCKED), ("b", [])])
def test_read_is_checked_with_the_settings_that_it_had(pair, url, added, expected):
    own, other = pair(url)
    other.execute("INSERT INTO log VALUES ('A')")
    assert outcome(own, "SELECT count(*) FROM log WHERE n LIKE 'a'") == [(1,)]
    own.execute("PRAGMA case_sensitive_like = 1")
    other.execute("UPDATE log SET n = 'a' WHERE n = 'A'")
    other.execute("INSERT INTO log VALUES (?)", [added])
    assert outcome(own, WITHDRAW) == expected


def test_every_result_of_a_repeated_query_is_checked(pair, url):
    """The check alone would give the first result again, although the second no longer holds."""
    own, other = pair(url)
    wanted = [0]
    own.create_function("wanted", 0, lambda: wanted[0])
    unclaimed = "SELECT n FROM log WHERE rowid = wanted()"
    assert own.execute(unclaimed).fetchall() == []
    wanted[0] = 1
    assert own.execute(unclaimed).fetchall() == [(1,)]
    other.execute("DELETE FROM log WHERE rowid = 1")
    assert outcome(own, WITHDRAW) == LOCKED


def test_repetitions_with_one_result_count_as_one_query(pair, url, monkeypatch):
    monkeypatch.setattr(read_set, "QUERIES_MAX", 2)
    own, other = pair(url)
    for number in (0, 1, 0, 1, 1):
        own.execute("SELECT ? FROM account", [number]).fetchall()
    other.execute(UNRELATED)
    assert outcome(own, WITHDRAW) == []


@pytest.mark.parametrize(
    ("opening", "read"),
    [
        ("", lambda own: list(own.iterdump())),
        ("", lambda own: own.execute("PRAGMA table_info(user_versions)")),
        ("", lambda own: own.execute("DROP TABLE IF EXISTS absent")),
        ("BEGIN", lambda own: own.execute("PRAGMA table_list")),
        ("BEGIN", lambda own: own.execute("CREATE TABLE IF NOT EXISTS log (n)")),
    ],
)
def test_statement_that_changes_nothing_is_a_read(pair, hasty, opening, read):
    own, other = pair(hasty.url, opening)
    for _ in range(2):
        read(own)
        assert outcome(own, READ) == [(100, 0)]
        other.execute(WITHDRAW)


def test_table_of_query_only_shows_the_connections_own_value(pair, url):
    _, own = pair(url)
    for value in (0, 1, 0):
        own.execute(f"PRAGMA query_only = {value}")
        assert outcome(own, "SELECT * FROM pragma_query_only") == [(value,)]


def test_dump_is_part_of_the_transaction(pair, url):
    own, other = pair(url)
    list(own.iterdump())
    other.execute(UNRELATED)
    assert outcome(own, WITHDRAW) == LOCKED
    with pytest.raises(db.NotSupportedError):
        own.serialize(name="temp")


def test_check_that_would_hold_the_lock_for_long_is_given_up(pair, url, monkeypatch):
    """After the other connection's commit, the first query would never end."""
    monkeypatch.setattr(deferred, "CHECK_S", 0.1)
    endless = """WITH s(i) AS (SELECT 1 UNION ALL SELECT 1 FROM s WHERE 0 IN log)
        SELECT count(*) FROM s"""
    calls = []
    for query in (endless, "SELECT slow() FROM account"):
        own, other = pair(url)
        own.create_function("slow", 0, lambda: calls.append(time.sleep(0.2)))
        before = own.execute(query).fetchall()
        other.execute(UNRELATED)
        assert outcome(own, WITHDRAW) == LOCKED
        other.execute(WITHDRAW)
        assert len(calls) == (query != endless)
        assert own.execute(query).fetchall() == before
        own.rollback()


def test_concurrent_withdrawals_all_count_and_those_after_begin_never_fail(pair, url):
    _, other = pair(url)

    def withdraw(opening):
        results = []
        with closing(db.connect(url, autocommit=False)) as own:
            while results.count([]) < 20:
                own.execute(opening)
                balance = own.execute(READ).fetchone()[0]
                results.append(outcome(own, f"UPDATE account SET balance = {balance - 1}"))
                own.commit()
        return len(results)

    with ThreadPoolExecutor(5) as pool:
        attempts = list(pool.map(withdraw, ["", "", "", "BEGIN", "BEGIN"]))
    assert (attempts[3:], outcome(other, READ)) == ([20, 20], [(0, 0)])


def test_transactional_commits_although_a_query_came_before_it(pair, url):
    own, other = pair(url)
    own.execute(READ)
    other.execute(WITHDRAW)
    db.transactional(lambda connection: connection.execute(WITHDRAW))(own)
    assert outcome(other, READ) == [(80, 0)]


async def test_asyncio_connection_is_isolated_too(pair, url):
    _, other = pair(url)
    own = await primacy.connect_async(url, autocommit=False)
    await own.execute(READ)
    other.execute(WITHDRAW)
    with pytest.raises(db.Conflict, match="database is locked"):
        await own.execute(WITHDRAW)
    await own.close()
