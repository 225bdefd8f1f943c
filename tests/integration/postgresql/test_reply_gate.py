"""Through a router, no reply depends on an interrupted commit until the replicas have it."""

import itertools
import json
import os
import random
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress

import psycopg
import pytest
import tomlkit
from tests.integration.postgresql.conftest import (
    WITHIN_S,
    admin,
    command,
    commits_blocked,
    eventually,
    findings,
    first_value,
    held_replies,
    query,
    start_cluster,
)
from tests.integration.sessions.postgresql_support import bin_dir_of
from tests.integration.sessions.support import succeed
from tests.polling import until

from primacy.engines.postgresql.parameters import BARRIER_REQUEST
from primacy.engines.postgresql.settings import PostgresLayout
from primacy.local.engines.postgresql import superuser
from primacy.node.event_log import LOG_NAME
from primacy.runtime.ports import PortBlocks

pytestmark = [
    pytest.mark.integration,
    pytest.mark.servers,
    pytest.mark.soak,
    pytest.mark.release_on("15-session-tls"),
    pytest.mark.release_on("18-tcp-tls"),
]

LIMIT = 40
WAITING = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND usename = 'app'"
BARRIER = """SELECT pid FROM pg_stat_activity
    WHERE wait_event = 'SyncRep' AND application_name = 'primacy-barrier'"""
RETRIES = {
    "INSERT INTO keys VALUES ({key}) ON CONFLICT DO NOTHING": "INSERT 0 0",
    "INSERT INTO keys VALUES ({key})": "23505",
    "SELECT FROM keys WHERE id = {key}": "SELECT 1",
    "UPDATE keys SET n = 0 WHERE id = {key} AND n <> 0": "UPDATE 0",
}
CAUSES = ("cancel request", "hidden warning", "cancel", "terminate", "timeout in a procedure")

next_key = itertools.count().__next__


@pytest.fixture(
    scope="module", params=["15-session-tls", "16-tcp-plain", "17-session-plain", "18-tcp-tls"]
)
def running(request):
    version, mode, security = request.param.split("-")
    settings = {
        "cluster": {"lease_ttl_s": 40.0},
        "router": {"mode": mode, "processes": 2, "hold_s": 60.0, "max_connections": LIMIT},
        "postgresql": {"bin_dir": str(bin_dir_of(int(version)))},
    }
    with start_cluster(settings, tls=security == "tls") as cluster:
        query(cluster.url, "CREATE TABLE keys (id int PRIMARY KEY, n int DEFAULT 0)")
        yield cluster


def wait_for_receivers(cluster):
    """A WAL receiver starts again after it has been frozen, or its replay paused, for long."""
    streaming = "SELECT pid FROM pg_stat_wal_receiver WHERE status = 'streaming'"
    for node in cluster.replicas:
        eventually(lambda node=node: admin(cluster, node, streaming))


@pytest.fixture
def cluster(running):
    running.wait_until_ready()
    wait_for_receivers(running)
    return running


@pytest.fixture
def pool():
    with ThreadPoolExecutor(20) as threads:
        yield threads


@pytest.fixture
def connect(cluster):
    """Connect to a port of a node, by default to the primary's read-write port."""
    primary = cluster.primary

    def connect_to(node=primary, kind="rw_port", **options):
        port = getattr(cluster.config.node(node), kind)
        options = {"host": "127.0.0.1", "port": port, "autocommit": True, **options}
        return stack.enter_context(closing(psycopg.connect(cluster.url, **options)))

    with ExitStack() as stack:
        yield connect_to


def outcome(connection, statement):
    try:
        return connection.execute(statement).statusmessage
    except psycopg.Error as error:
        return error.sqlstate


def interrupt_commit(cluster, pool, writer, cause="cancel"):
    """Insert a row while commits are blocked, and return its key once it is visible."""
    key, primary = next_key(), cluster.primary
    insert = f"INSERT INTO keys VALUES ({key})"
    if cause == "timeout in a procedure":
        writer.execute("SET statement_timeout = '1s'")
        pool.submit(outcome, writer, f"DO $$ BEGIN {insert}; COMMIT; END $$")
    else:
        if cause == "hidden warning":
            writer.execute("SET client_min_messages = error")
        pool.submit(outcome, writer, insert)
        pid = eventually(lambda: admin(cluster, primary, WAITING))
        if cause == "cancel request":
            writer.cancel_safe()
        else:
            verb = "terminate" if cause == "terminate" else "cancel"
            admin(cluster, primary, f"SELECT pg_{verb}_backend({pid})")
    eventually(lambda: admin(cluster, primary, f"SELECT count(*) FROM keys WHERE id = {key}"))
    return key


def assert_held(cluster, requests):
    def have_arrived():
        return held_replies(cluster) >= len(requests) or any(each.done() for each in requests)

    eventually(have_arrived)
    assert [each.result() for each in requests if each.done()] == []


@contextmanager
def held_read(cluster, pool, connect, reader):
    """Hold a read of an interrupted commit during the block, and require its answer afterwards."""
    with commits_blocked(cluster):
        key = interrupt_commit(cluster, pool, connect(kind="database_port"))
        read = pool.submit(outcome, reader, f"SELECT FROM keys WHERE id = {key}")
        assert_held(cluster, [read])
        yield read
    assert read.result(WITHIN_S) == "SELECT 1"


@pytest.mark.parametrize("cause", CAUSES)
def test_every_retry_waits_until_a_replica_has_the_interrupted_commit(
    cluster, pool, connect, cause
):
    """A router would hold the cancel request back, so that writer connects directly."""
    writer = connect(kind="database_port" if cause == "cancel request" else "rw_port")
    routers = (cluster.primary, cluster.replicas[0])
    retries = [(connect(node), statement) for node in routers for statement in RETRIES]
    with commits_blocked(cluster):
        key = interrupt_commit(cluster, pool, writer, cause)
        answers = [pool.submit(outcome, each, text.format(key=key)) for each, text in retries]
        assert_held(cluster, answers)
    assert [each.result(WITHIN_S) for each in answers] == 2 * [*RETRIES.values()]
    pool.shutdown()


def test_a_direct_client_sees_an_interrupted_commit_at_once(cluster, pool, connect):
    direct = connect(kind="database_port")
    with commits_blocked(cluster):
        read = f"SELECT count(*) FROM keys WHERE id = {interrupt_commit(cluster, pool, direct)}"
        assert first_value(direct.execute(read)) == 1
        assert {admin(cluster, node, read) for node in cluster.replicas} == {0}


def test_a_retry_that_already_waits_for_the_row_is_held(cluster, pool, connect):
    """Its answer follows the warning within microseconds. `RACES` sets the number of rounds."""
    primary, replicas = cluster.primary, cluster.replicas
    writer, retrier = connect(), connect()  # These go to different processes.
    writer.execute("SET client_min_messages = error")
    receivers = [admin(cluster, node, "SELECT pid FROM pg_stat_wal_receiver") for node in replicas]
    with superuser(cluster.config, primary, "app") as watcher:

        def waiting_for(event):
            statement = WAITING.replace("SyncRep", event)
            return until(lambda: first_value(watcher.execute(statement)))

        for _ in range(int(os.environ.get("RACES", "50"))):
            insert = f"INSERT INTO keys VALUES ({next_key()}) ON CONFLICT DO NOTHING"
            with ExitStack() as stopped:
                for pid in receivers:
                    os.kill(pid, signal.SIGSTOP)
                    stopped.callback(os.kill, pid, signal.SIGCONT)
                first = pool.submit(outcome, writer, insert)
                pid = waiting_for("SyncRep")
                retry = pool.submit(outcome, retrier, insert)
                waiting_for("transactionid")
                watcher.execute(f"SELECT pg_cancel_backend({pid})")
                until(lambda retry=retry: held_replies(cluster, primary) == 2 or retry.done())
                assert (first.done(), retry.done()) == (False, False)
            assert (first.result(WITHIN_S), retry.result(WITHIN_S)) == ("INSERT 0 1", "INSERT 0 0")


def test_an_interrupted_barrier_releases_nothing(cluster, pool, connect):
    primary = cluster.primary
    with held_read(cluster, pool, connect, connect()) as read:
        for verb in ("cancel", "cancel", "terminate", "terminate"):  # Two processes take turns.
            pid = eventually(lambda: admin(cluster, primary, BARRIER))
            admin(cluster, primary, f"SELECT pg_{verb}_backend({pid})")
            eventually(lambda pid=pid: admin(cluster, primary, f"{BARRIER} AND pid <> {pid}"))
            assert_held(cluster, [read])


def test_a_default_of_the_database_does_not_weaken_the_barrier(cluster, pool, connect):
    primary = cluster.primary
    admin(cluster, primary, "ALTER DATABASE postgres SET synchronous_commit = off")
    with held_read(cluster, pool, connect, connect()) as read:
        eventually(lambda: admin(cluster, primary, BARRIER) or read.done())
        assert not read.done()
    admin(cluster, primary, "ALTER DATABASE postgres RESET ALL")


@pytest.mark.parametrize("event", ["rotation", "restart"])
def test_a_warning_that_the_router_has_missed_still_holds_replies(cluster, pool, connect, event):
    primary = cluster.primary
    with commits_blocked(cluster):
        key = interrupt_commit(cluster, pool, connect(kind="database_port"))
        os.truncate(PostgresLayout(cluster.config.state_dir(primary)).log, 0)
        if event == "restart":
            cluster.processes.signal_part(primary, "router", signal.SIGKILL)
        select = f"SELECT FROM keys WHERE id = {key}"
        read = pool.submit(lambda: outcome(eventually(connect), select))
        assert_held(cluster, [read])
    assert read.result(WITHIN_S) == "SELECT 1"


def test_status_reports_held_replies_and_its_remedies_work(cluster, pool, connect):
    with held_read(cluster, pool, connect, connect()) as read:
        eventually(lambda: "holds all replies" in command(cluster, "status").stdout)
        assert "42" in succeed(cluster, "sql", "--admin", "-c", "SELECT 42")
        assert outcome(connect(kind="ro_port"), "SELECT") == "SELECT 1"
        assert not read.done()
        succeed(cluster, "durability", "set", "--on-timeout", "degrade")
        assert read.result(WITHIN_S) == "SELECT 1"
    succeed(cluster, "durability", "reset")
    eventually(lambda: command(cluster, "status").returncode == 0)


def test_a_cancel_request_is_held_back_while_reads_go_on(cluster, pool, connect):
    """In `tcp` mode the router cannot recognise an encrypted request, so this one is plain."""
    primary = cluster.primary
    admin(cluster, primary, "ALTER ROLE app SET log_statement = 'all'")
    writer, reader = connect(), connect()
    admin(cluster, primary, "ALTER ROLE app RESET log_statement")
    with commits_blocked(cluster):
        insert = pool.submit(outcome, writer, f"INSERT INTO keys VALUES ({next_key()})")
        eventually(lambda: admin(cluster, primary, WAITING))
        if (canceller := os.fork()) == 0:  # This call keeps the interpreter's lock.
            try:
                writer.pgconn.get_cancel().cancel()
            finally:
                os._exit(0)
        eventually(lambda: admin(cluster, primary, BARRIER))
        for size in (10, 100_000, 5_000_000):
            read = pool.submit(outcome, reader, f"SELECT length('{'x' * size}')")
            assert read.result(WITHIN_S) == "SELECT 1"
        assert admin(cluster, primary, WAITING)
    os.waitpid(canceller, 0)
    assert insert.result(WITHIN_S) == "INSERT 0 1"


def test_a_full_router_passes_cancel_requests_on(cluster, pool, connect):
    primary = cluster.primary
    clients = [connect(), connect(cluster.replicas[0])]
    with pytest.raises(psycopg.OperationalError, match="connections are open"):
        [connect() for _ in range(LIMIT)]
    for client in clients:
        sleeping = pool.submit(outcome, client, "SELECT pg_sleep(20)")
        eventually(lambda: admin(cluster, primary, WAITING.replace("SyncRep", "PgSleep")))
        client.cancel_safe()
        assert sleeping.result() == "57014"


@pytest.mark.only_on("15-session-tls", "17-session-plain")
def test_a_router_on_the_applications_host_is_covered(cluster, pool, connect):
    with PortBlocks(random.Random()) as ports:
        rw_port, ro_port = ports.take(2)
        add = f"app-router add web --role app --json --rw-port {rw_port} --ro-port {ro_port}"
        bundle = json.loads(succeed(cluster, *add.split()))["bundle"]
        argv = [sys.executable, "-m", "primacy.cli.main", "app-router", "run", "router.toml"]
        with subprocess.Popen(argv, cwd=bundle) as router, ExitStack() as stack:
            stack.callback(router.terminate)
            reader = eventually(lambda: connect(port=rw_port, sslmode="disable"))
            with held_read(cluster, pool, connect, reader) as read:
                assert not read.done()


@pytest.mark.only_on("15-session-tls", "17-session-plain")
def test_a_switchover_amid_cancels_ends_no_session_and_needs_no_rewind(cluster, pool, connect):
    is_over = threading.Event()
    logs = [PostgresLayout(cluster.config.state_dir(node)).log for node in cluster.nodes]

    def repeat(action):
        while not is_over.wait(0.02):
            action()

    def sleep(client):
        with suppress(psycopg.errors.QueryCanceled):
            client.execute("SELECT pg_sleep(0.1)")

    def write(client):
        with client.transaction():
            client.execute(f"INSERT INTO keys VALUES ({next_key()})")
            for log in logs:
                with log.open("ab") as file:
                    file.write(BARRIER_REQUEST)

    sleeper, writer = connect(), connect(cluster.replicas[0])
    actions = (lambda: sleep(sleeper), sleeper.cancel_safe, lambda: write(writer))
    clients = [pool.submit(repeat, each) for each in actions]
    try:
        for _ in range(3):
            cluster.switchover()
            cluster.wait_until_ready()
    finally:
        is_over.set()
    assert [each.exception(WITHIN_S) for each in clients] == [None] * 3
    events = "".join(
        (cluster.config.state_dir(node) / LOG_NAME).read_text() for node in cluster.nodes
    )
    assert "Follow" in events
    assert "Rewind" not in events


def test_no_text_of_a_user_holds_replies(cluster, pool, connect):
    primary = cluster.primary
    message = "canceling wait for synchronous replication due to user request"
    detail = (
        "The transaction has already committed locally, but might not have been replicated to the"
        " standby."
    )
    entry = f"WARNING:  {message}\nDETAIL:  {detail}\n{BARRIER_REQUEST.decode()}"
    admin(cluster, primary, "ALTER ROLE app SET log_statement = 'all'")
    user, reader = connect(application_name=f"WARNING:  {message}"), connect()
    admin(cluster, primary, "ALTER ROLE app RESET log_statement")
    raising = f"RAISE WARNING '{message}' USING DETAIL = '{detail}'"

    def talk():
        outcome(user, f"SELECT nothing -- WARNING:  {message}")
        outcome(user, f"SELECT '{entry}'::int")
        outcome(user, f'SELECT "{message}"')
        outcome(user, f"DO $$ BEGIN {raising}; {raising}, HINT = 'x'; RAISE '{entry}'; END $$")
        user.execute("SELECT %s::text", [entry])
        return outcome(reader, "SELECT")

    with commits_blocked(cluster):
        assert pool.submit(talk).result(WITHIN_S / 4) == "SELECT 1"


ASYNCHRONOUS = {
    "set": "SET synchronous_commit = off; {insert}",
    "function": "SELECT hurry(); {insert}",
    "subtransaction": "BEGIN; SELECT hurry(); SAVEPOINT s; {insert}; COMMIT",
}


@pytest.mark.parametrize("way", ASYNCHRONOUS)
def test_asynchronous_commits_are_confirmed_only_briefly_without_replicas(
    cluster, pool, connect, way
):
    writer, confirmed = connect(cluster.replicas[0]), []
    writer.execute(
        "CREATE OR REPLACE FUNCTION hurry() RETURNS text"
        " RETURN set_config('synchronous_' || 'commit', 'off', true)"
    )
    is_over = threading.Event()

    def write():
        while not is_over.wait(0.02):
            insert = f"INSERT INTO keys VALUES ({next_key()})"
            writer.execute(ASYNCHRONOUS[way].format(insert=insert))
            confirmed.append(time.monotonic())

    writing = pool.submit(write)
    try:
        eventually(lambda: len(confirmed) > 10)
        with commits_blocked(cluster):
            blocked_at_s = time.monotonic()
            assert_held(cluster, [writing])
            assert confirmed[-1] - blocked_at_s < 4 * 0.6  # The machine may be that much slower.
    finally:
        is_over.set()
    assert writing.exception(WITHIN_S) is None


def test_a_long_transaction_that_commits_asynchronously_holds_replies(cluster, pool, connect):
    writer, reader = connect(), connect()
    writer.execute(
        f"BEGIN; SET LOCAL synchronous_commit = off; INSERT INTO keys VALUES ({next_key()})"
    )
    reader.execute(f"INSERT INTO keys VALUES ({next_key()})")  # The replicas now have both rows.
    time.sleep(1)

    def read_on():
        while not is_over.wait(0.02):
            reader.execute("SELECT")

    is_over = threading.Event()
    with commits_blocked(cluster):
        writer.execute("COMMIT")
        reading = pool.submit(read_on)
        try:
            assert_held(cluster, [reading])
        finally:
            is_over.set()


def test_commits_that_risk_nothing_leave_reads_alone(cluster, pool, connect):
    """ANALYZE stands for autovacuum, which commits in the same way."""
    client, stopped = connect(), threading.Event()
    log = PostgresLayout(cluster.config.state_dir(cluster.primary)).log
    client.execute(
        "CREATE UNLOGGED TABLE cache (n int); COMMENT ON TABLE cache IS 'primacy:disposable'"
    )
    client.execute(f"INSERT INTO keys VALUES ({next_key()})")

    def write(writer):
        while not stopped.is_set():
            writer.execute(f"INSERT INTO keys VALUES ({next_key()})")

    def carry_on():
        time.sleep(1)
        # Without the setting, these would wait if they happened to prune a catalog's page.
        client.execute("SET synchronous_commit = local; ANALYZE keys")
        client.execute("INSERT INTO cache VALUES (1)")
        client.execute("SELECT pg_current_xact_id()")
        client.execute("BEGIN; INSERT INTO keys VALUES (-1); ROLLBACK")
        time.sleep(3)
        return outcome(client, "SELECT")

    writers = [pool.submit(write, connect()) for _ in range(3)]
    with commits_blocked(cluster):
        requests = log.read_bytes().count(BARRIER_REQUEST)
        stopped.set()
        answer = pool.submit(carry_on)
        eventually(lambda: answer.done() or log.read_bytes().count(BARRIER_REQUEST) > requests)
        assert log.read_bytes().count(BARRIER_REQUEST) == requests, log.read_bytes()[-2000:]
        assert answer.result() == "SELECT 1"
    assert [each.exception(WITHIN_S) for each in writers] == [None] * 3
    client.execute("DROP TABLE cache")


def test_a_read_only_port_confirms_no_write_on_the_primary(cluster, pool, connect):
    """An encrypted session in `tcp` mode cannot be made read-only, and passes the gate instead."""
    is_opaque = cluster.config.router.mode == "tcp" and cluster.config.tls.mode != "off"
    replicas, primary = cluster.replicas, cluster.primary

    def on_primary(node):
        reader = connect(node, "ro_port", options="-c default_transaction_read_only=off")
        is_replica = first_value(reader.execute("SELECT pg_is_in_recovery()"))
        return reader.close() if is_replica else reader

    with ExitStack() as stack:
        for node in replicas:
            stack.callback(admin, cluster, node, "SELECT pg_wal_replay_resume()")
            admin(cluster, node, "SELECT pg_wal_replay_pause()")
        readers = [eventually(lambda n=n: on_primary(n)) for n in (primary, replicas[0]) * 2]
    # The agents attach a paused standby again, until they have seen that it replays.
    eventually(lambda: command(cluster, "status").returncode == 0)
    wait_for_receivers(cluster)
    with commits_blocked(cluster):
        key = interrupt_commit(cluster, pool, connect(kind="database_port"))
        retry = f"INSERT INTO keys VALUES ({key}) ON CONFLICT DO NOTHING"
        texts = [retry] * 2 + [f"BEGIN READ WRITE; {retry}; COMMIT"] * 2
        answers = [pool.submit(outcome, *each) for each in zip(readers, texts, strict=True)]
        refused = 0 if is_opaque else 2 if cluster.config.router.mode == "tcp" else 4
        assert [each.result(WITHIN_S) for each in answers[:refused]] == ["25006"] * refused
        if answers[refused:]:
            assert_held(cluster, answers[refused:])


@pytest.mark.parametrize("scope", ["ROLE app", "DATABASE app", "SYSTEM"])
@pytest.mark.only_on("15-session-tls")
def test_a_setting_that_would_hide_the_warning_is_removed(cluster, connect, scope):
    primary = cluster.primary

    def shown():
        return query(cluster.url, "SHOW log_min_messages")

    admin(cluster, primary, f"ALTER {scope} SET log_min_messages = error")
    eventually(lambda: "log_min_messages" in findings(cluster))
    eventually(lambda: admin(cluster, primary, "SELECT pg_reload_conf()") and shown() == "warning")


@pytest.mark.only_on("15-session-tls")
def test_a_file_with_a_logging_collector_is_refused(cluster, tmp_path):
    tree = tomlkit.parse(cluster.config_path.read_text())
    tree["postgresql"].setdefault("settings", {})["logging_collector"] = True
    (changed := tmp_path / "changed.toml").write_text(tomlkit.dumps(tree))
    refusal = command(cluster, "config", "apply", changed).stderr
    assert "would hide interrupted commits" in " ".join(refusal.split())


@pytest.mark.only_on("15-session-tls")
def test_without_its_log_the_gate_holds_every_reply(cluster, pool, connect):
    primary = cluster.primary
    log = PostgresLayout(cluster.config.state_dir(primary)).log
    log.unlink()
    log.write_text("another file\n")
    restart = "restart --rolling --databases"
    eventually(lambda: restart in findings(cluster))
    reader = connect()
    with commits_blocked(cluster):
        read = pool.submit(outcome, reader, "SELECT")
        assert_held(cluster, [read])
    assert read.result(WITHIN_S) == "SELECT 1"
    succeed(cluster, *restart.split())
    eventually(lambda: "every reply waits" not in findings(cluster))
