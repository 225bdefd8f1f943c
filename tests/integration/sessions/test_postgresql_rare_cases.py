"""PostgreSQL sessions in restarts, crashes and drains that run out, and with rarer features."""

import asyncio
import json
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack

import asyncpg
import psycopg
import pytest
from tests.integration.postgresql.conftest import admin, start_cluster
from tests.integration.sessions.postgresql_habits import ends
from tests.integration.sessions.postgresql_support import (
    connections,
    node_of,
    on_primary,
    postgresql_cluster,
    until_read,
    value,
    wait_for_probe,
)
from tests.integration.sessions.support import last_epoch, reader_on, succeed, url_at
from tests.polling import until

from primacy.routing.moving.mode import IDLE_S
from primacy.routing.route import DRAIN_HOLD_S, DRAIN_RESUME_S, SWITCHOVER_HOLD_S

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]


@pytest.fixture(scope="module", params=["15", "18-tls"])
def cluster(request):
    with postgresql_cluster(request.param) as made:
        yield made


@pytest.fixture
def connect(cluster):
    with connections(cluster) as opened:
        yield opened


async def test_asyncpg_keeps_a_statement_that_it_has_only_prepared(cluster):
    connection = await asyncpg.connect(cluster.url)
    await connection.execute("CREATE TABLE copied (n int)")
    await connection.copy_records_to_table("copied", records=[(1,), (2,)])
    statement = await connection.prepare("SELECT sum(n) + $1 FROM copied")
    await asyncio.to_thread(cluster.switchover)
    assert await statement.fetchval(1) == 4
    await connection.close()


def test_copy_and_pipelines_leave_a_session_movable(cluster, connect):
    connection = connect()
    connection.execute("CREATE TABLE big (n int, body text)")
    for rows in (["x\ty\n"], ["1\t" + "x" * 3_000_000 + "\n"] * 5):
        try:
            with connection.cursor().copy("COPY big FROM STDIN") as copy:
                for row in rows:
                    copy.write(row)
        except psycopg.DataError:
            assert len(rows) == 1
    connection.pgconn.exec_params(b"COPY big FROM STDIN", [])
    connection.pgconn.put_copy_end()
    while connection.pgconn.get_result():
        pass
    with connection.pipeline():
        connection.cursor().executemany("INSERT INTO big VALUES (%s)", [[n] for n in range(50)])
    connection.execute(f"SELECT '{'x' * 3_000_000}'; SET far.away = 'yes'")
    target = cluster.switchover()
    assert node_of(connection) == target
    assert value(connection, "SHOW far.away") == "yes"
    assert sum(len(row[0] or "") for row in connection.execute("SELECT body FROM big")) == 15e6


def test_a_transaction_that_outlasts_the_deadline_is_ended(cluster, connect):
    stuck, patient, holding = connect(), connect(), connect()
    holding.execute("DECLARE c CURSOR WITH HOLD FOR SELECT 1")
    stuck.execute("BEGIN; INSERT INTO notes (body) VALUES ('never')")
    began_s = time.monotonic()
    with ThreadPoolExecutor() as pool:
        switched = pool.submit(cluster.switchover)
        while (reading := pool.submit(node_of, patient)) in wait([reading], timeout=3).done:
            assert not switched.done(), "no request was held"
        patient.cancel_safe()
        with pytest.raises(psycopg.errors.QueryCanceled):
            reading.result()
        switched.result()
    assert time.monotonic() - began_s > cluster.config.router.drain_s
    with pytest.raises(psycopg.errors.AdminShutdown, match="during a transaction"):
        stuck.execute("COMMIT")
    with pytest.raises(psycopg.errors.AdminShutdown, match="WITH HOLD"):
        holding.execute("FETCH c")
    assert value(patient, "SELECT count(*) FROM notes WHERE body = 'never'") == 0


def test_an_idle_session_does_not_return_to_a_server_that_is_being_drained(cluster, connect):
    slow, resting = connect(), connect(application_name="resting")
    resting.execute("SET far.away = 'yes'")
    slow.execute("BEGIN")

    def is_connected():
        slow.execute("SELECT pg_stat_clear_snapshot()")
        return value(slow, "SELECT bool_or(application_name = 'resting') FROM pg_stat_activity")

    assert is_connected()
    with ThreadPoolExecutor() as pool:
        switched = pool.submit(cluster.switchover)
        try:
            until(lambda: not is_connected(), "the idle session leaves")
            end_s = time.monotonic() + 5 * (DRAIN_HOLD_S + DRAIN_RESUME_S)
            while time.monotonic() < end_s:
                assert not is_connected()
                time.sleep(0.02)
        finally:
            slow.execute("COMMIT")
    assert node_of(resting) == switched.result()
    assert value(resting, "SHOW far.away") == "yes"


def test_sessions_outlast_a_handover_that_a_stopped_process_delays(cluster, connect):
    """The primary refuses all logins meanwhile, for longer than the routers hold their clients."""
    resting, asking, backend = connect(), connect(), value(connect(), "SELECT pg_backend_pid()")
    for session in (resting, asking):
        session.execute("SET far.away = 'yes'")
    with ThreadPoolExecutor() as pool:
        os.kill(backend, signal.SIGSTOP)
        try:
            switched = pool.submit(cluster.switchover)
            wait([switched], timeout=cluster.config.router.drain_s + SWITCHOVER_HOLD_S + 3)
            asked = pool.submit(value, asking, "SHOW far.away")
            arrived = pool.submit(connect)
            wait([switched], timeout=5)
        finally:
            os.kill(backend, signal.SIGCONT)
    assert asked.result() == value(resting, "SHOW far.away") == "yes"
    assert node_of(resting) == node_of(arrived.result()) == switched.result()


@pytest.mark.parametrize(("stopped_s", "verdict"), [(5, False), (60, None)])
def test_the_listing_waits_a_while_for_a_state_that_is_being_read(
    cluster, connect, stopped_s, verdict
):
    session = connect()
    backend = value(session, "SELECT pg_backend_pid()")
    session.execute("LISTEN news")
    with ThreadPoolExecutor() as pool:
        os.kill(backend, signal.SIGSTOP)
        try:
            time.sleep(3 * IDLE_S)
            listing = pool.submit(succeed, cluster, "sessions", "--json")
            wait([listing], timeout=stopped_s)
        finally:
            os.kill(backend, signal.SIGCONT)
    assert [each["would_move"] for each in json.loads(listing.result())["sessions"]] == [verdict]


def test_a_reader_moves_when_its_replica_restarts(cluster, connect):
    node = cluster.replicas[0]
    reader = reader_on(cluster, node, connect, lambda each: node_of(each) == node)
    with ThreadPoolExecutor() as pool:
        with reader.transaction():
            reader.execute("SET app.tenant = 'kept'")
            restart = pool.submit(succeed, cluster, "restart", "--node", node, "--databases")
            until(lambda: "may finish" in succeed(cluster, "why"), "the restart waits", within_s=60)
            assert node_of(reader) == node
        restart.result()
    assert value(reader, "SHOW app.tenant") == "kept"


def test_a_replication_connection_works(cluster, connect):
    admin(cluster, cluster.primary, "CREATE ROLE feed LOGIN REPLICATION PASSWORD 'f'")
    feed = connect(user="feed", password="f", replication="database")
    assert feed.pgconn.exec_(b"IDENTIFY_SYSTEM").ntuples == 1
    cluster.switchover()
    assert feed.pgconn.exec_(b"IDENTIFY_SYSTEM").status == psycopg.pq.ExecStatus.FATAL_ERROR


@pytest.mark.parametrize("acks", [1, 0])
def test_idle_sessions_survive_a_failover_unless_it_may_have_lost_writes(acks):
    settings = {"cluster": {"lease_ttl_s": 5.0}, "durability": {"acks": acks}}
    with start_cluster(settings) as cluster, ExitStack() as stack:
        old, url = cluster.primary, url_at(cluster, cluster.replicas[0])
        idle, busy = (stack.enter_context(psycopg.connect(url, autocommit=True)) for _ in "ab")
        idle.execute("SET app.tenant = 'idle'")
        wait_for_probe(cluster, old, idle)
        busy.execute("BEGIN")
        cluster.kill(old)
        with pytest.raises(psycopg.OperationalError):
            busy.execute("COMMIT")
        if acks:
            assert value(idle, "SHOW app.tenant") == "idle"
            assert node_of(idle) != old
            until(lambda: last_epoch(cluster)["sessions_moved"] == {"failover": 1})
        else:
            with pytest.raises(psycopg.errors.AdminShutdown, match="may have been lost"):
                idle.execute("SELECT 1")


@pytest.mark.not_on("15")
def test_a_login_trigger_does_not_override_what_the_session_chose(cluster, connect):
    on_primary(
        cluster,
        """CREATE FUNCTION welcome() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN
          IF session_user = 'gate' THEN SET work_mem = '6MB'; SET app.greeting = 'hello'; END IF;
        END $$; CREATE EVENT TRIGGER welcome ON login EXECUTE FUNCTION welcome()""",
    )
    resetting, passive = (connect(user="gate", password="gate") for _ in range(2))
    resetting.execute("RESET work_mem; RESET app.greeting")
    cluster.switchover()
    shown = "SELECT current_setting('work_mem') || current_setting('app.greeting')"
    assert [value(each, shown) for each in (resetting, passive)] == ["4MB", "6MBhello"]
    on_primary(cluster, "DROP EVENT TRIGGER welcome")


def test_a_custom_setting_follows_the_configuration_unless_the_session_chose_it(cluster, connect):
    following, choosing = connect(), connect()
    assert value(following, "SELECT current_setting('app.rate')") == "19"
    choosing.execute("SET app.rate = 19")
    changed = cluster.config_path.with_name("changed.toml")
    changed.write_text(cluster.config_path.read_text().replace('"19"', '"21"'))
    succeed(cluster, "config", "apply", str(changed))
    assert [value(each, "SHOW app.rate") for each in (following, choosing)] == ["21", "19"]


def test_a_crash_ends_the_sessions_whose_commits_did_not_wait(cluster, connect):
    old, url = cluster.primary, url_at(cluster, cluster.replicas[0])
    insert = "INSERT INTO keyed (n) VALUES (4)"
    hasty = [connect(url), connect(url), connect(url, options="-c synchronous_commit=local")]
    hasty[0].execute(f"SET synchronous_commit = off; {insert}")
    hasty[1].execute(f"BEGIN; SET LOCAL synchronous_commit = off; {insert}; COMMIT")
    hasty[2].execute(insert)
    careful, reading, last = connect(url), connect(url), connect(url)
    careful.execute(insert, prepare=True)
    reading.execute("SET synchronous_commit = off; TABLE keyed")
    for statement in ("SET app.step = 1", "SET app.step = 2"):
        last.execute(statement)
        until_read(cluster, last, statement)
    cluster.kill(old)
    for session in hasty:
        ends(session, "without synchronous_commit")
    careful.execute(insert, prepare=True)
    assert value(reading, "SHOW synchronous_commit") == "off"
