"""PostgreSQL clients through the router, and a failover, on one shared cluster."""

import asyncio
import signal
from concurrent.futures import ThreadPoolExecutor

import asyncpg
import psycopg
import pytest
import tomlkit
from tests.integration.postgresql.conftest import (
    WITHIN_S,
    admin,
    command,
    commits_blocked,
    eventually,
    held_replies,
    query,
    start_cluster,
    tool,
)

from primacy.engines.postgresql.backends import find_backends
from primacy.node.adapters.postgresql import postgres_settings

pytestmark = [pytest.mark.integration, pytest.mark.servers]


@pytest.fixture(scope="module", params=["plain", pytest.param("tls", marks=pytest.mark.soak)])
def cluster(request):
    with start_cluster(tls=request.param == "tls") as running:
        yield running


def waits_for(cluster, node, pid, event):
    statement = f"SELECT wait_event = '{event}' FROM pg_stat_activity WHERE pid = {pid}"
    eventually(lambda: admin(cluster, node, statement))


def test_command_line_tools_work_through_the_router(cluster):
    tool("psql", "-Xc", "CREATE TABLE visits (n int)", cluster.url)
    script = cluster.config_path.with_name("script.sql")
    script.write_text("INSERT INTO visits VALUES (7);")
    assert "processed: 20/20" in tool("pgbench", "-n", "-c2", "-t10", "-f", script, cluster.url)
    assert "7\n" * 20 in tool("pg_dump", "--table=visits", cluster.url)


def test_sql_logs_in_as_the_superuser_on_the_primary(cluster):
    who = "SELECT concat_ws('/', user, current_database(), current_setting('primacy.node'))"
    shown = command(cluster, "sql", "--admin", "-c", who).stdout
    assert f"postgres/postgres/{cluster.primary}" in shown.split()


def test_copy_works_in_both_directions(cluster):
    rows = b"".join(b"%d\n" % number for number in range(50_000))
    with psycopg.connect(cluster.url) as connection, connection.cursor() as cursor:
        assert connection.pgconn.ssl_in_use == ("sslmode" in cluster.url)
        cursor.execute("CREATE TEMP TABLE copied (n int)")
        with cursor.copy("COPY copied FROM STDIN") as copy:
            copy.write(rows)
        with cursor.copy("COPY (SELECT n FROM copied ORDER BY n) TO STDOUT") as copy:
            assert b"".join(map(bytes, copy)) == rows


@pytest.mark.parametrize("port", ["rw_port", "ro_port"])
def test_every_router_cancels_a_query_exactly_once(cluster, port):
    cluster.wait_until_ready()
    for node in cluster.config.nodes.values():
        with (
            psycopg.connect(cluster.url, port=getattr(node, port), autocommit=True) as connection,
            ThreadPoolExecutor() as pool,
        ):
            (server,) = connection.execute("SHOW primacy.node").fetchone()
            sleeping = pool.submit(connection.execute, f"SELECT pg_sleep({WITHIN_S})")
            waits_for(cluster, server, connection.info.backend_pid, "PgSleep")
            connection.cancel_safe()
            assert isinstance(sleeping.exception(), psycopg.errors.QueryCanceled)
            connection.execute("SELECT pg_sleep(0.1)")


def test_asyncpg_copies_and_cancels(cluster):
    async def scenario():
        connection = await asyncpg.connect(cluster.url)
        await connection.execute("CREATE TEMP TABLE pairs (n int)")
        await connection.copy_records_to_table("pairs", records=[(1,), (2,)])
        sleeping = asyncio.create_task(connection.execute("SELECT pg_sleep(1000)"))
        pid = connection.get_server_pid()
        await asyncio.to_thread(waits_for, cluster, cluster.primary, pid, "PgSleep")
        sleeping.cancel()
        await asyncio.wait([sleeping])
        assert await connection.fetchval("SELECT sum(n) FROM pairs") == 3
        await connection.close()

    asyncio.run(asyncio.wait_for(scenario(), WITHIN_S))


def test_the_router_address_grants_no_trust(cluster):
    for user in ("postgres", "primacy_agent", "primacy_node_a"):
        with pytest.raises(psycopg.OperationalError, match=r"authentication failed|certificate"):
            query(cluster.url, "SELECT 1", user=user)


def test_a_cancelled_commit_is_not_reported_as_successful(cluster):
    """Neither is its retry, until a replica has the commit."""
    primary = cluster.wait_until_ready()
    create = "CREATE TABLE IF NOT EXISTS unreplicated (n int)"
    with (
        psycopg.connect(cluster.url, autocommit=True) as connection,
        psycopg.connect(cluster.url, autocommit=True) as other,
        ThreadPoolExecutor() as pool,
    ):
        with commits_blocked(cluster):
            pid = connection.info.backend_pid
            commit = pool.submit(connection.execute, create)
            waits_for(cluster, primary, pid, "SyncRep")
            admin(cluster, primary, f"SELECT pg_cancel_backend({pid})")
            waits_for(cluster, primary, pid, "ClientRead")
            retry = pool.submit(other.execute, create)
            eventually(lambda: held_replies(cluster, primary) == 2 or retry.done())
            assert not retry.done()
        assert isinstance(commit.exception(WITHIN_S), psycopg.OperationalError)
        assert retry.exception(WITHIN_S) is None


def test_planned_work_is_refused_before_it_would_empty_an_unlogged_table(cluster, tmp_path):
    def state():
        pids = [cluster.processes.pids(node) for node in cluster.nodes]
        return cluster.primary, pids, cluster.config_path.read_text()

    primary = cluster.wait_until_ready()
    changed = tomlkit.parse(cluster.config_path.read_text())
    changed.setdefault("postgresql", {}).setdefault("settings", {})["max_connections"] = 140
    (tmp_path / "new.toml").write_text(tomlkit.dumps(changed))
    before = state()
    query(cluster.url, "CREATE UNLOGGED TABLE staged AS SELECT generate_series(1, 1000) AS id")
    for words in (
        ["restart", "--rolling", "--databases"],
        ["switchover"],
        ["config", "apply", tmp_path / "new.toml"],
        ["stop", "--node", primary],
        ["node", "remove", primary],
        ["drill", "--yes"],
    ):
        done = command(cluster, *words)
        assert done.returncode == 1, words
        for phrase in ("app.public.staged", "primacy:disposable", "--force"):
            assert phrase in done.stderr, words
    assert state() == before
    assert query(cluster.url, "SELECT count(*) FROM staged") == 1000
    query(cluster.url, "COMMENT ON TABLE staged IS 'primacy:disposable'")
    assert cluster.switchover() != primary
    query(cluster.url, "DROP TABLE staged")


def test_failover_kills_busy_backends_and_keeps_commits_and_prepared_transactions(cluster):
    old = cluster.wait_until_ready()
    query(cluster.url, "CREATE TABLE kept AS SELECT 1 AS n")
    query(cluster.url, "BEGIN; INSERT INTO kept VALUES (2); PREPARE TRANSACTION 'two'")
    ports = {name: node.database_port for name, node in cluster.config.nodes.items()}
    settings = postgres_settings(cluster.config, old)
    with psycopg.connect(cluster.url, port=ports[old], autocommit=True) as direct:
        direct.execute(f"SET statement_timeout = '{2 * WITHIN_S}s'")
        # A backend that never waits does not notice that the postmaster has died.
        direct.pgconn.send_query(b"DO $$ BEGIN LOOP END LOOP; END $$")
        pid = direct.info.backend_pid
        is_busy = f"SELECT state = 'active' FROM pg_stat_activity WHERE pid = {pid}"
        eventually(lambda: admin(cluster, old, is_busy))
        (busy,) = (each for each in find_backends(settings) if each.pid == pid)
        cluster.processes.signal_part(old, "guard", signal.SIGKILL)
        eventually(lambda: cluster.primary != old)
        assert busy not in find_backends(settings)
        direct.close()
    new = cluster.wait_until_ready()
    query(cluster.url, "COMMIT PREPARED 'two'")
    eventually(lambda: admin(cluster, old, "SELECT sum(n) FROM kept") == 3)

    hosts = {"host": ",".join(["127.0.0.1"] * 3), "port": ",".join(map(str, ports.values()))}
    found = {
        wanted: query(cluster.url, "SHOW primacy.node", target_session_attrs=wanted, **hosts)
        for wanted in ("read-write", "standby")
    }
    assert found["read-write"] == new != found["standby"]
