"""No value of a sequence that a committed row holds is given out again."""

import asyncio
import time
from contextlib import closing

import psycopg
import pytest
from tests import servers
from tests.conformance.engine.cluster import EngineCluster
from tests.conformance.engine.harness import A, B, C, D
from tests.conformance.engine.postgresql import PostgresHarness
from tests.integration.backup.server_clusters import cli
from tests.integration.mariadb.conftest import folder_for_all
from tests.integration.postgresql.conftest import query, start_cluster

from primacy.engines.postgresql.connection import peer_pool
from primacy.engines.postgresql.primary import Primary
from primacy.errors import Unavailable

pytestmark = [
    pytest.mark.integration,
    pytest.mark.servers,
    pytest.mark.soak,
    pytest.mark.release,
    pytest.mark.filterwarnings("ignore:.*not taken over"),
]

SEQUENCES = {
    "plain": ("", 34),
    "cached": ("CACHE 5", 38),
    "descending": ("INCREMENT -2", -67),
    "cycling": ("MAXVALUE 15 CYCLE", 1),
    "huge": (f"INCREMENT {2**59} MINVALUE {-(2**63)} CYCLE", -(2**63)),
    '"odd ""%s{} name"': ("", 34),
}
"""The options of each, and its first value after those that its first use has reserved."""
USE = "CREATE TABLE IF NOT EXISTS used (n int8); INSERT INTO used SELECT nextval('{}') FROM {}"


@pytest.fixture(params=["postgresql", "postgresql-18"])
def nodes(request, shared_loop):
    place = servers.directory(request.param)

    async def make(root):
        harness = PostgresHarness(root, "" if request.param == "postgresql" else str(place / "bin"))
        await harness.make_template()
        return EngineCluster(harness)

    with folder_for_all() as root:
        made = shared_loop.run(make(root))
        try:
            shared_loop.run(made.ready())
            yield made
        finally:
            shared_loop.run(made.harness.close())


async def run(nodes, node, database, *statements):
    with peer_pool(nodes.harness.settings[node], node, database) as sql:
        await sql.value("SET search_path = public")
        return [await sql.value(each, within_s=60) for each in statements][-1]


def use(name, count):
    return USE.format(name, f"generate_series(1, {count})")


async def make_tenant(nodes, count=10):
    await run(nodes, A, "postgres", "CREATE DATABASE model", "CHECKPOINT")
    await run(nodes, A, "model", "CREATE SEQUENCE plain", use("plain", 3))
    await run(nodes, A, "postgres", "CREATE DATABASE tenant TEMPLATE model")
    await run(nodes, A, "tenant", use("plain", count))


async def crash_and_promote(nodes, node):
    await nodes.write(A)
    await nodes.caught_up(A, B, C)
    await nodes[A].kill()
    await nodes.fail_over(node, acks=0)


@pytest.mark.parametrize("is_on_disk", [False, True])
async def test_failover_skips_the_values_that_a_copy_of_a_template_has_used(nodes, is_on_disk):
    await run(nodes, A, "postgres", "CREATE DATABASE model")
    for name, (options, _) in SEQUENCES.items():
        await run(nodes, A, "model", f"CREATE SEQUENCE {name} {options}", use(name, 3))
    others = "CREATE SEQUENCE unused; CREATE SEQUENCE short MAXVALUE 13"
    await run(nodes, A, "model", others, use("short", 3))
    await run(nodes, A, "postgres", "CREATE DATABASE tenant TEMPLATE model")
    await run(nodes, A, "tenant", *(use(name, 10) for name in (*SEQUENCES, "short")))
    if is_on_disk:
        await run(nodes, A, "postgres", "CHECKPOINT")
        await nodes.caught_up(A, B)
        await run(nodes, B, "postgres", "CHECKPOINT")
        await nodes.new_agent(B)
    await crash_and_promote(nodes, B)
    for name, (_, expected) in SEQUENCES.items():
        assert await run(nodes, B, "tenant", f"SELECT nextval('{name}')") == expected, name
    assert await run(nodes, B, "tenant", "SELECT nextval('unused')") == 1
    with pytest.raises(Unavailable, match="reached maximum value"):
        await run(nodes, B, "tenant", "SELECT nextval('short')")
    assert "sequences" not in str((await nodes.seen(B)).findings)


async def test_failover_skips_the_values_that_a_rewritten_sequence_has_used(nodes):
    changes = {"started": "START 2", "logged": "SET LOGGED"}
    await run(nodes, A, "postgres", "CREATE SEQUENCE started; CREATE UNLOGGED SEQUENCE logged")
    for name, change in changes.items():
        alter = f"ALTER SEQUENCE {name} {change}"
        await run(nodes, A, "postgres", use(name, 3), alter, use(name, 10))
    await crash_and_promote(nodes, B)
    for name in changes:
        assert await run(nodes, B, "postgres", f"SELECT nextval('{name}')") > 13, name


async def test_crashed_primary_skips_only_what_its_own_recovery_has_set_back(nodes):
    await run(nodes, A, "postgres", "CREATE SEQUENCE idle", use("idle", 3))
    await make_tenant(nodes, count=30)
    # This evicts the page, so that the file is newer than the page that recovery puts in its place.
    filler = "CREATE TABLE filler (n int); INSERT INTO filler SELECT generate_series(1, 600000)"
    await run(nodes, A, "tenant", filler)
    await crash_and_promote(nodes, A)
    assert await run(nodes, A, "tenant", "SELECT nextval('plain')") == 34
    assert await run(nodes, A, "postgres", "SELECT nextval('idle')") == 4


async def test_promotion_that_crashes_before_the_repair_makes_up_for_it(nodes, monkeypatch):
    async def crash(_):
        await run(nodes, B, "postgres", "CHECKPOINT")
        await nodes[B].kill()
        raise Unavailable("crashed", hint="")

    await make_tenant(nodes)
    monkeypatch.setattr(Primary, "advance_sequences", crash)
    with pytest.raises(Unavailable, match="crashed"):
        await crash_and_promote(nodes, B)
    monkeypatch.undo()
    await nodes.fail_over(B, acks=0)
    assert await run(nodes, B, "tenant", "SELECT nextval('plain')") == 34


async def close_and_lock_copies(nodes):
    """Use a sequence in three copies of a template, of which two close and one locks it."""
    await make_tenant(nodes)
    for name, is_template in (("closed", False), ('"closed 100% {}"', True)):
        await run(nodes, A, "postgres", f"CREATE DATABASE {name} TEMPLATE model")
        await run(nodes, A, name.strip('"'), use("plain", 10))
        change = f"ALTER DATABASE {name} ALLOW_CONNECTIONS false IS_TEMPLATE {is_template}"
        await run(nodes, A, "postgres", change)
    await run(nodes, A, "tenant", "BEGIN; DROP SEQUENCE plain; PREPARE TRANSACTION 'p'")


async def assert_copies_have_advanced(nodes, node):
    closed = "SELECT count(*) FROM pg_database WHERE NOT datallowconn AND datname ~ '^closed'"
    assert await run(nodes, node, "postgres", closed) == 2
    marks = "SELECT count(*) FROM pg_db_role_setting WHERE setconfig::text ~ 'opened'"
    assert await run(nodes, node, "postgres", marks) == 0
    for name in ("closed", "closed 100% {}"):
        await run(nodes, node, "postgres", f'ALTER DATABASE "{name}" ALLOW_CONNECTIONS true')
        assert await run(nodes, node, name, "SELECT nextval('plain')") == 34, name
    assert (
        await run(nodes, node, "tenant", "ROLLBACK PREPARED 'p'", "SELECT nextval('plain')") == 34
    )
    assert not await run(
        nodes, node, "tenant", "SELECT count(*) FROM pg_class WHERE relname = 'alias'"
    )


async def test_locked_sequences_and_closed_databases_are_advanced_too(nodes):
    await close_and_lock_copies(nodes)
    await crash_and_promote(nodes, B)
    await assert_copies_have_advanced(nodes, B)
    assert "sequences" not in str((await nodes.seen(B)).findings)


async def test_database_that_an_interrupted_promotion_has_opened_is_closed_again(
    nodes, monkeypatch
):
    await close_and_lock_copies(nodes)
    advance = Primary.advance_sequences

    async def crash(self):
        await advance(self)
        await run(nodes, B, "postgres", "CHECKPOINT")
        await nodes[B].kill()
        raise Unavailable("crashed", hint="")

    monkeypatch.setattr("primacy.engines.postgresql.primary._FORBID", "SELECT 1 / 0")
    monkeypatch.setattr(Primary, "advance_sequences", crash)
    with pytest.raises(Unavailable, match="crashed"):
        await crash_and_promote(nodes, B)
    monkeypatch.undo()
    await nodes.fail_over(B, acks=0)
    await assert_copies_have_advanced(nodes, B)


async def test_import_of_a_standbys_base_backup_skips_the_used_values(nodes):
    async def fill(pgdata):
        options = ("--checkpoint=fast", "-D", pgdata)
        await nodes[D].server.programs.run("pg_basebackup", *options, server=("--dbname", B))
        (pgdata / "standby.signal").unlink(missing_ok=True)

    await make_tenant(nodes)
    await nodes.caught_up(A, B)
    await nodes[D].initialise(fill)
    await nodes.fail_over(D, acks=0)
    assert await run(nodes, D, "tenant", "SELECT nextval('plain')") == 34


async def test_nextval_waits_for_a_replica_if_its_transaction_logs_a_message(nodes):
    await run(nodes, A, "postgres", "CREATE SEQUENCE numbers; GRANT ALL ON numbers TO app")
    await nodes.caught_up(A, B, C)
    for node in (B, C):
        await nodes[node].kill()
    await run(nodes, A, "postgres", "SELECT nextval('numbers')")  # No replica gets this record.
    with closing(psycopg.connect(**nodes.harness.login(A), autocommit=True)) as session:
        assert session.execute("SELECT nextval('numbers')").fetchone() == (2,)
        careful = "SELECT nextval('numbers'), pg_logical_emit_message(true, '', '')"
        answer = asyncio.create_task(asyncio.to_thread(session.execute, careful))
        await nodes.until(A, lambda seen: seen.sending.waiting_commits == 1)
        await nodes.up(B)
        await nodes.attach(A, B)
        assert (await answer).fetchone()[0] == 3
    await nodes[A].kill()
    await nodes.fail_over(B, acks=0)
    assert await run(nodes, B, "postgres", "SELECT nextval('numbers')") > 3


def test_restore_to_a_point_in_time_skips_the_values_that_its_rows_hold(tmp_path):
    archive, output = tmp_path / "archive", tmp_path / "restored"
    table = "CREATE TABLE account (id serial PRIMARY KEY)"
    insert = "INSERT INTO account SELECT FROM generate_series(1, {}) RETURNING id".format
    with start_cluster(backup=archive, nodes=1) as cluster:
        query(cluster.url, "CREATE DATABASE model")
        query(cluster.url, f"{table}; {insert(3)}", dbname="model")
        query(cluster.url, "CREATE DATABASE tenant TEMPLATE model")
        assert query(cluster.url, insert(10), dbname="tenant") == 4
        query(cluster.url, "BEGIN; DROP TABLE account; PREPARE TRANSACTION 'p'", dbname="tenant")
        query(cluster.url, "CREATE TABLE last_commit ()")
        target = f"@{time.time()}"
        query(cluster.url, "COMMIT PREPARED 'p'", dbname="tenant")
        cluster.wait_until_archived()
    cli("restore", archive, "--to-time", target, "--output", output)
    with start_cluster(nodes=1, source=output) as cluster:
        query(cluster.url, "ROLLBACK PREPARED 'p'", dbname="tenant")
        assert query(cluster.url, insert(1), dbname="tenant") == 34
