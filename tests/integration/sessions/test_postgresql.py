"""A moved PostgreSQL session behaves like a direct one, and the router leaves an idle one alone."""

import asyncio
import json
import os
import re
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial

import asyncpg
import psycopg
import pytest
from tests.integration.postgresql.conftest import admin, commits_blocked, held_replies
from tests.integration.sessions import postgresql_differential
from tests.integration.sessions.postgresql_habits import HABITS
from tests.integration.sessions.postgresql_support import (
    LAST_QUERY,
    bin_dir_of,
    connections,
    node_of,
    on_primary,
    postgresql_cluster,
    until_read,
    value,
    wait_for_probe,
)
from tests.integration.sessions.support import last_epoch, reader_on, succeed, url_at
from tests.polling import eventually, until

from primacy.routing.moving.postgresql import known
from primacy.routing.pgwire import sasl
from primacy.sqlwire.scram import parse_verifier, postgresql_saslprep, verifier_of

pytestmark = [pytest.mark.integration, pytest.mark.servers]

SLEEPING = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
UNMOVABLE = {
    "CREATE TEMP TABLE scratch (x int)": "temporary",
    "LISTEN news": "listens",
    "DO $$ BEGIN PERFORM pg_advisory_lock(7); END $$": "advisory lock",
    "SELECT set_config('app.' || 'tenant', '1', false)": "computed name",
    "DO $$ BEGIN EXECUTE 'SET app.' || user || ' = 1'; END $$": "computed name",
    "SELECT indirect()": "put may have set",
    "SELECT setseed(0.5)": "setseed",
    'SELECT "Shuffle it"()': "Shuffle it",
}
TAGS_BY_COMMAND = {
    "ABORT": "ROLLBACK",
    "CLOSE": "CLOSE CURSOR",
    "DECLARE": "DECLARE CURSOR",
    "DISCARD": "DISCARD ALL",
    "END": "COMMIT",
    "LOCK": "LOCK TABLE",
    "RELEASE SAVEPOINT": "RELEASE",
    "ROLLBACK TO SAVEPOINT": "ROLLBACK",
    "TRUNCATE": "TRUNCATE TABLE",
    **dict.fromkeys(("SET ROLE", "SET SESSION AUTHORIZATION", "SET TRANSACTION"), "SET"),
    **dict.fromkeys(("TABLE", "VALUES", "WITH"), "SELECT"),
}
SOAKED = ("15", "18-tls")


@pytest.fixture(
    scope="module",
    params=["15-tls", *(pytest.param(each, marks=pytest.mark.soak) for each in SOAKED)],
)
def cluster(request):
    with postgresql_cluster(request.param) as made:
        yield made


@pytest.fixture
def connect(cluster):
    with connections(cluster) as opened:
        yield opened


def test_a_switchover_moves_state_and_ends_only_the_sessions_that_would_lose_some(cluster, connect):
    rich = connect(url_at(cluster, cluster.replicas[0]), options="-c start.up=given")
    rich.execute("SET work_mem = '7MB'; SET app.tenant = 'é'; SET search_path = a, \"B c\", public")
    rich.execute("SELECT set_config(%s, %s, false), enter('t9')", ["bound.name", "b"])
    rich.execute("PREPARE twice (int) AS SELECT 2 * $1; INSERT INTO notes (body) VALUES ('a;b')")
    rich.execute("SELECT %s::int + 1", [1], prepare=True)
    rich.execute("SET client_encoding = LATIN1; SET statement_timeout = '900s'; SET ROLE reader")
    names = "work_mem app.tenant search_path bound.name client_encoding statement_timeout role"
    read = "SELECT array_agg(current_setting(n)) FROM unnest(%s::text[]) n"
    shown = [*names.split(), "hidden.tenant", "start.up", "TimeZone"]
    before = value(rich, read, shown)
    rich.pgconn.prepare(b"", b"SELECT 'unnamed'")

    logins = [connect(user="clear", password="one"), connect(user="old", password="two")]
    changed = connect(user="changing", password="first")
    admin(cluster, cluster.primary, "ALTER ROLE changing PASSWORD 'second'")
    admin(cluster, cluster.primary, "ALTER ROLE app SET timezone = 'America/Lima'")
    discarded = connect()
    discarded.execute("SELECT indirect()")
    discarded.execute("DISCARD ALL")
    counting = connect()
    counting.execute("SELECT nextval('notes_id_seq')")
    doomed = {statement: connect() for statement in UNMOVABLE}
    for statement, connection in doomed.items():
        connection.execute(statement)
    target = cluster.replicas[1]
    reader = reader_on(cluster, target, connect, lambda each: node_of(each) == target)
    reader.execute("SET app.tenant = 'r'")

    busy = connect(url_at(cluster, cluster.primary))
    with ThreadPoolExecutor() as pool:
        with busy.transaction():
            switched = pool.submit(cluster.switchover, target)
            until(lambda: node_of(reader) != target, "the switchover has begun")
            assert node_of(logins[0]) == node_of(busy) != target  # It is let through in time.
            busy.execute("INSERT INTO notes (body) VALUES ('late')")
        assert switched.result() == target

    assert rich.pgconn.exec_prepared(b"", []).get_value(0, 0) == b"unnamed"
    assert value(rich, read, shown) == before
    assert value(rich, "EXECUTE twice(4)") == 8
    assert rich.execute("SELECT %s::int + 1", [2], prepare=True).fetchone() == (3,)
    assert value(busy, "SELECT array_agg(body ORDER BY id) FROM notes") == ["a;b", "late"]
    assert {node_of(each) for each in (rich, busy, discarded, *logins)} == {target}
    assert value(reader, "SHOW app.tenant") == "r"
    for connection, reason in [
        (changed, "refuses its login"),
        (counting, "only its former server"),
        *((doomed[statement], reason) for statement, reason in UNMOVABLE.items()),
    ]:
        with pytest.raises(psycopg.errors.AdminShutdown, match=reason):
            connection.execute("SELECT lastval()")
    until(lambda: sum(last_epoch(cluster)["sessions_ended"].values()) == len(UNMOVABLE) + 2)
    assert last_epoch(cluster)["sessions_ended"]["unknown-setting"] == 3
    until(lambda: last_epoch(cluster)["sessions_moved"].get("switchover", 0) >= 4)

    with ThreadPoolExecutor() as pool:
        sleeping = pool.submit(rich.execute, "SELECT pg_sleep(200)")
        until(lambda: admin(cluster, target, SLEEPING))
        rich.cancel_safe()
        with pytest.raises(psycopg.errors.QueryCanceled, match="user request"):
            sleeping.result()


def test_the_server_decides_every_login(cluster, connect):
    for user, password in [("app", "x"), ("nobody", "x"), ("expired", "three"), ("old", "x")]:
        with pytest.raises(psycopg.OperationalError, match="password authentication failed"):
            connect(user=user, password=password)
    with pytest.raises(psycopg.OperationalError, match='database "none" does not exist'):
        connect(dbname="none")
    for password in ("4", "5"):
        admin(cluster, cluster.primary, f"ALTER ROLE changing PASSWORD '{password}'")
        connect(user="changing", password=password, max_protocol_version="latest")
    with pytest.raises(psycopg.OperationalError, match="password authentication failed"):
        connect(user="changing", password="4")
    if cluster.config.tls.mode == "require":
        connect(channel_binding="require", sslnegotiation="direct")
        with pytest.raises(psycopg.OperationalError, match=r"no encryption\s+HINT.*router"):
            connect(sslmode="disable")


@pytest.mark.parametrize("statement", ["SELECT 1", "BEGIN"])
def test_an_administrator_can_end_an_idle_session(cluster, connect, statement):
    victim = connect()
    victim.execute(statement)
    admin(
        cluster, cluster.primary, f"SELECT pg_terminate_backend({victim.info.backend_pid}, 120000)"
    )
    with pytest.raises(psycopg.errors.AdminShutdown, match="administrator command"):
        victim.execute("SELECT 1")


def test_a_prepared_fetch_whose_cursor_is_closed_does_not_crash_the_server(cluster, connect):
    primary, reader = cluster.primary, connect()
    with reader.transaction():
        reader.execute("SET app.step = 1; DECLARE batch CURSOR FOR SELECT generate_series(1, 5)")
        reader.execute("FETCH 3 FROM batch", prepare=True)
    wait_for_probe(cluster, primary, reader)
    assert value(reader, "SELECT pg_backend_pid()") == reader.info.backend_pid


@pytest.mark.soak
def test_notifications_arrive_while_the_state_is_being_read(cluster, connect):
    listener, sender = connect(), connect()
    listener.execute("LISTEN news")
    wait_for_probe(cluster, cluster.primary, listener)
    sender.execute("NOTIFY news, 'hello'")
    assert [each.payload for each in listener.notifies(timeout=60, stop_after=1)] == ["hello"]


async def test_a_cancel_request_finds_its_session_from_another_router(cluster):
    ports = [cluster.config.nodes[node].ro_port for node in cluster.replicas]

    async def copy(reader, writer):
        with closing(writer), suppress(OSError):
            while data := await reader.read(65536):
                writer.write(data)

    async def balance(reader, writer):
        replies, requests = await asyncio.open_connection("127.0.0.1", ports.pop())
        await asyncio.gather(copy(reader, requests), copy(replies, writer))

    async with await asyncio.start_server(balance, "127.0.0.1", 0) as balancer:
        connection = await asyncpg.connect(
            cluster.url, port=balancer.sockets[0].getsockname()[1], host="127.0.0.1"
        )
        sleeping = asyncio.create_task(connection.execute("SELECT pg_sleep(600)"))
        await eventually(lambda: any(admin(cluster, node, SLEEPING) for node in cluster.nodes))
        sleeping.cancel()
        await asyncio.wait([sleeping])
        assert await asyncio.wait_for(connection.fetchval("SELECT 1"), 60) == 1
        await connection.close()
        await eventually(lambda: len(asyncio.all_tasks()) == 1)
    assert ports == []


def test_a_cancelled_commit_resets_the_connection(cluster, connect):
    connection = connect()
    waiting = "SELECT count(pg_cancel_backend(pid)) FROM pg_stat_activity"
    waiting += " WHERE wait_event = 'SyncRep' AND usename = 'app'"
    with ThreadPoolExecutor() as pool, commits_blocked(cluster):
        commit = pool.submit(connection.execute, "CREATE TABLE uncertain ()")
        until(lambda: admin(cluster, cluster.primary, waiting))
        until(lambda: held_replies(cluster))
    with pytest.raises(psycopg.OperationalError) as caught:
        commit.result()
    assert caught.value.sqlstate is None


def test_the_table_has_all_that_the_server_has(cluster, connect):
    def names(statement):
        return {each.encode() for each in on_primary(cluster, f"SELECT ARRAY({statement})")}

    functions = names("SELECT lower(proname) FROM pg_proc WHERE provolatile = 'v' AND oid < 16384")
    assert functions - known.FUNCTIONS.keys() == set()
    settable = "context IN ('user', 'superuser') AND name !~ '[.]'"
    assert names(f"SELECT lower(name) FROM pg_settings WHERE {settable}") <= known.SETTINGS.keys()
    bin_dir = bin_dir_of(connect().info.server_version // 10_000)
    listed = subprocess.check_output([bin_dir / "psql", "-Xc", r"\h", cluster.url], text=True)
    commands = set(re.split(r"\s{2,}", listed.partition("\n")[2].strip()))
    tags = {re.sub("(GROUP|USER)$", "ROLE", TAGS_BY_COMMAND.get(each, each)) for each in commands}
    assert len(tags) > 150
    assert {each.encode() for each in tags} - known.COMMANDS.keys() == set()


def test_habits_survive_a_switchover_or_end_with_their_reason(cluster, connect):
    running = [habit(connect, partial(on_primary, cluster)) for habit in HABITS]
    failures = []
    for is_first in (True, False):
        for habit in running:
            try:
                next(habit, None)
            except (Exception, pytest.fail.Exception) as error:  # noqa: BLE001 - raised below.
                failures.append(error)
        if is_first:
            cluster.switchover(force=True)  # Some habits leave rows in unlogged tables.
    if failures:
        raise BaseExceptionGroup("some habits have failed", failures)


@pytest.mark.parametrize(
    "seed", [1, *(pytest.param(n, marks=pytest.mark.soak) for n in range(2, 8))]
)
def test_drawn_programs_answer_as_they_do_directly(cluster, seed):
    count = 8 if seed == 1 else 40
    moved, _ = postgresql_differential.compare(cluster, seed, session_count=count, length=30)
    assert moved > count / 2


def test_nothing_is_sent_on_a_session_that_cannot_have_changed(cluster, connect):
    statements = (
        "SELECT 1",
        "INSERT INTO keyed (n) VALUES (2)",
        "SELECT page(), random() FROM front",
    )
    sessions = {statement: connect() for statement in statements}
    for statement, session in sessions.items():
        session.execute(statement, prepare=True)
    changing = connect()
    for statement in ("SET app.step = 1", "SET app.step = 2"):  # Each takes a round of the upkeep.
        changing.execute(statement)
        until_read(cluster, changing, statement)
    for statement, session in sessions.items():
        assert on_primary(cluster, LAST_QUERY.format(session.info.backend_pid)) == statement


def test_a_cursor_an_inserted_key_and_a_lock_have_the_time_of_the_drain(cluster, connect):
    old, (reading, inserting, locking, bystander) = cluster.primary, (connect() for _ in range(4))
    reading.execute("DECLARE held CURSOR WITH HOLD FOR SELECT generate_series(1, 3)")
    locking.execute("CREATE TABLE accounts (tenant text)")
    locking.execute("CREATE POLICY own ON accounts USING (tenant = current_setting('app.tenant'))")
    locking.execute("BEGIN; TRUNCATE accounts")
    bystander.execute("SET app.kept = 'yes'")
    inserting.execute("INSERT INTO keyed (n) VALUES (3)")
    with ThreadPoolExecutor() as pool:
        switched = pool.submit(cluster.switchover)
        until(lambda: "may finish" in succeed(cluster, "why"), "the drain has begun", within_s=50)
        locking.execute("COMMIT")
        assert [value(reading, "FETCH held") for _ in range(3)] == [1, 2, 3]
        reading.execute("CLOSE held")
        assert value(inserting, "SELECT lastval()") == admin(
            cluster, old, "SELECT max(id) FROM keyed"
        )
        new = switched.result()
    for session in (reading, inserting, locking, bystander):
        assert value(session, "SHOW primacy.node") == new
    assert value(bystander, "SHOW app.kept") == "yes"


def test_passwords_are_prepared_and_checked_as_the_server_does(cluster, connect):
    for password in (
        "a²🔑",
        "a²\u00a0b\u00ad",
        "\u05d0²",
        "\u05d0²\u05d1",
        "\u00ad",
        "é\u0340",
        "\ufb01",
    ):
        on_primary(cluster, f"ALTER ROLE plain PASSWORD '{password}'")
        stored = on_primary(cluster, "SELECT rolpassword FROM pg_authid WHERE rolname = 'plain'")
        salt = sasl.Salt(parse_verifier(stored).salt, 4096)
        keys = sasl.keys_of(postgresql_saslprep(password).encode(), salt)
        assert keys.server == parse_verifier(stored).server_key, ascii(password)
    slow = verifier_of("plain", salt=b"salt", iterations=100_001)
    on_primary(cluster, f"ALTER ROLE plain PASSWORD '{slow}'")
    assert value(connect(user="plain", password="plain"), "SELECT current_user") == "plain"


@pytest.mark.soak
@pytest.mark.release_on("15-tls")
def test_idle_sessions_survive_a_crash_of_the_target_during_its_promotion(cluster, connect):
    session = connect()
    session.execute("SET app.kept = 'yes'")
    target = cluster.replicas[0]
    epoch = int(value(session, "SELECT current_setting('primacy.role')::json ->> 'epoch'"))
    promoting = cluster.config.state_dir(target) / "run" / "promoting"
    status = json.loads((cluster.config.state_dir(target) / "guard" / "guard.json").read_text())
    command = ["switchover", "--to", target, "--config", cluster.config_path]
    with subprocess.Popen([sys.executable, "-m", "primacy", *command]):
        deadline_s = time.monotonic() + 120
        while not promoting.exists() and time.monotonic() < deadline_s:
            time.sleep(0.001)
        os.kill(status["database"][0], signal.SIGKILL)
    assert value(session, "SHOW app.kept") == "yes"
    assert (
        int(value(session, "SELECT current_setting('primacy.role')::json ->> 'epoch'")) > epoch + 1
    )
    cluster.wait_until_ready()
