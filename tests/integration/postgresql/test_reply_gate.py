"""Through a router, no reply depends on an interrupted commit until the replicas have it."""

import itertools
import json
import os
import random
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress

import psycopg
import pytest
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


@pytest.fixture
def cluster(running):
    running.wait_until_ready()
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
    doubt = "DO $$ BEGIN RAISE WARNING 'wait for synchronous replication'; END $$"

    def repeat(action):
        while not is_over.wait(0.02):
            action()

    def sleep(client):
        with suppress(psycopg.errors.QueryCanceled):
            client.execute("SELECT pg_sleep(0.1)")

    def write(client):
        with client.transaction():
            client.execute(f"INSERT INTO keys VALUES ({next_key()})")
            client.execute(doubt)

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
    logs = "".join(
        (cluster.config.state_dir(node) / LOG_NAME).read_text() for node in cluster.nodes
    )
    assert "Follow" in logs
    assert "Rewind" not in logs


@pytest.mark.parametrize("obstacle", ["role", "system", "file"])
@pytest.mark.only_on("15-session-tls")
def test_status_says_when_the_gate_cannot_work(cluster, obstacle):
    primary, replica = cluster.primary, cluster.replicas[0]
    restart = f"restart --node {replica} --databases"
    if obstacle == "role":
        admin(cluster, primary, "ALTER ROLE app SET log_min_messages = error")
        eventually(lambda: "ALTER ROLE app RESET log_min_messages" in findings(cluster))
    elif obstacle == "system":
        admin(cluster, replica, "ALTER SYSTEM SET logging_collector = on")
        succeed(cluster, *restart.split())
        eventually(lambda: "ALTER SYSTEM RESET logging_collector" in findings(cluster))
    else:
        PostgresLayout(cluster.config.state_dir(replica)).log.unlink()
        eventually(lambda: restart in findings(cluster))
    assert "reply gate cannot work" in command(cluster, "status").stdout
    if obstacle == "role":
        admin(cluster, primary, "ALTER ROLE app RESET log_min_messages")
    else:
        admin(cluster, replica, "ALTER SYSTEM RESET logging_collector")
        succeed(cluster, *restart.split())
    eventually(lambda: "reply gate" not in findings(cluster))
