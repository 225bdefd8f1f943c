"""Recovery cases that are specific to PostgreSQL, driven through the engine interface."""

import asyncio
import subprocess

import psycopg
import pytest
from tests import servers
from tests.conformance.engine.cluster import EngineCluster
from tests.conformance.engine.harness import A, B, C, D
from tests.conformance.engine.postgresql import PostgresHarness
from tests.integration.mariadb.conftest import folder_for_all

from primacy.cluster.lineage import EPOCH_GAP
from primacy.engines.postgresql.timelines import history_name
from primacy.errors import Corrupt, PrimacyError
from primacy.model import ORIGIN

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]


@pytest.fixture(scope="module", params=["postgresql", *(f"postgresql-{n}" for n in (16, 17, 18))])
def engine_cluster(request, shared_loop):
    place = servers.directory(request.param)

    async def make(root):
        harness = PostgresHarness(root, "" if request.param == "postgresql" else str(place / "bin"))
        await harness.make_template()
        return EngineCluster(harness)

    with folder_for_all() as root:
        cluster = shared_loop.run(make(root))
        yield cluster
        shared_loop.run(cluster.harness.close())


@pytest.fixture
def cluster(engine_cluster, shared_loop):
    shared_loop.run(engine_cluster.ready())
    return engine_cluster


async def test_standbys_that_were_promoted_independently_get_different_timelines(cluster):
    await cluster[A].kill()
    await cluster.fail_over(B, acks=0)
    lost = await cluster.write(B, is_promised=False)
    await cluster[B].kill()
    await cluster.fail_over(C, acks=0)
    found = await cluster.save_diverged(B)
    assert (found.count - found.own_count, found.tables) == (1, ("postgres.public.t",))
    await cluster.rejoin(B, found)
    assert lost not in await cluster.equal(C, B)


async def test_the_end_of_a_shutdown_checkpoint_is_where_pg_waldump_finds_it(cluster, monkeypatch):
    wal = cluster[A].server.wal
    await cluster[A].prepare_handover()
    assert wal.end_after_shutdown() == 0
    offered = await cluster[A].stop_for_handover(B)
    is_near_a_page_boundary = offered % 8192 < 160
    assert wal.end_after_shutdown() == offered or is_near_a_page_boundary
    monkeypatch.setattr(wal, "end_after_shutdown", lambda: 0)
    assert await wal.end() == offered


async def test_a_new_agent_does_not_count_the_part_of_a_record_as_received(cluster):
    before = await cluster.end(A)
    async with await psycopg.AsyncConnection.connect(**cluster.harness.login(A)) as client:
        # Until the commit, the WAL writer flushes only the record's whole pages.
        await client.execute("SELECT pg_logical_emit_message(true, 'x', repeat('x', 30000))")
        await cluster.until(B, lambda seen: seen.received.sequence > before.sequence + 16384)
        sealed = await cluster[B].seal(cluster.next_epoch())
        await client.rollback()
    assert await cluster.new_agent(B)
    assert (await cluster.seen(B)).received == sealed.received


async def test_a_jump_in_epochs_is_a_small_step_in_timelines(cluster):
    cluster.epoch += EPOCH_GAP
    await cluster.hand_over(A, B, C)
    await cluster.write(B)
    await cluster.equal(B, A, C)
    assert (await cluster.end(C)).epoch == cluster.epoch
    assert cluster[C].server.wal.history().timeline < 300


async def test_a_server_that_cannot_open_as_a_standby_can_be_promoted(cluster):
    async with await psycopg.AsyncConnection.connect(**cluster.harness.login(A)) as client:
        for _ in range(100):
            await client.execute(f"SAVEPOINT s; INSERT INTO t VALUES ({cluster.row()})")
        await cluster.harness.sql(A, "CHECKPOINT")
        await cluster[A].kill()
        await client.close()
    await cluster.up(A)
    assert cluster[A].server.lacks_sql
    await cluster.fail_over(A, B, C)
    await cluster.write(A)
    await cluster.equal(A, B, C)


async def test_a_first_primary_can_start_from_a_given_data_directory(cluster):
    row = await cluster.write(A)
    await cluster[A].kill()
    source = f"{cluster[A].server.layout.pgdata}/."
    await cluster[D].initialise(
        lambda pgdata: asyncio.to_thread(subprocess.check_call, ["cp", "-a", source, pgdata])
    )
    await cluster.up(D)
    assert await cluster.end(D) == ORIGIN
    await cluster[D].begin_epoch(1, D)
    assert (await cluster.end(D)).epoch == 1
    assert row in await cluster.harness.read(D)


async def test_a_replica_whose_wal_was_removed_says_so_and_is_copied(cluster):
    await cluster[C].kill()
    for name in ("wal_keep_size", "max_slot_wal_keep_size"):
        cluster.harness.settings[A].parameters[name] = "1MB"
    await cluster[A].server.configure()
    for _ in range(6):
        await cluster.write(A)
        await cluster.harness.sql(A, "SELECT pg_switch_wal()")
    await cluster.write(A)
    await cluster.harness.sql(A, "CHECKPOINT")
    await cluster.up(C)
    await cluster.attach(A, C)
    await cluster.until(C, lambda seen: seen.replication.is_purged and seen.replication.error)
    await cluster[C].clone(A, lambda _: None)
    await cluster.up(C)
    await cluster.attach(A, C)
    await cluster.equal(A, B, C)


async def promote_until_the_history_file(cluster, node, name):
    """Promote a server, and kill it when it is about to give that file its name."""
    startup = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'startup'"
    pid = await cluster.harness.sql(node, startup)
    argv = [servers.program("strace", "strace"), f"-p{pid}", f"-Ppg_wal/xlogtemp.{pid}"]
    # The segment and then the history file are written under that temporary name.
    argv += ["--trace=rename", "--inject=rename:error=EIO:signal=KILL:when=2"]
    tracer = await asyncio.create_subprocess_exec(*argv, stderr=subprocess.PIPE)
    assert b"attached" in await tracer.stderr.readline()
    await cluster.harness.sql(node, "SELECT pg_promote(false)")
    assert name.encode() in (await tracer.communicate())[1]
    await cluster[node].kill()


@pytest.mark.release
async def test_a_node_that_has_crashed_inside_its_promotion_is_promoted_again(cluster):
    """The server copies its last segment to the new timeline before it writes the history file."""
    row = await cluster.write(A)
    await cluster.equal(A, B, C)
    await cluster[A].kill()
    wal = cluster[B].server.wal
    before = wal.history()
    await promote_until_the_history_file(cluster, B, history_name(before.timeline + 1))
    (copy,) = wal.directory.glob(f"{before.timeline + 1:08X}*")
    assert wal.history() == before
    content, end = copy.read_bytes(), await wal.end() % wal.segment_bytes
    copy.write_bytes((content[:end] + b"own WAL").ljust(len(content), b"\0"))
    with pytest.raises(Corrupt):
        wal.history()
    copy.write_bytes(content)
    await cluster.up(B)
    await cluster.fail_over(B, C)
    assert row in await cluster.equal(B, C)


@pytest.mark.release
async def test_reading_a_damaged_page_again_gives_the_same_finding(cluster):
    """Another finding would bring the node's mark back after an operator has dismissed it."""
    await cluster.harness.sql(A, "CREATE TABLE public.flipped AS SELECT 1 AS n")
    file = await cluster.harness.sql(A, "SELECT pg_relation_filepath('public.flipped')")
    await cluster.harness.sql(A, "CHECKPOINT")
    await cluster.equal(A, B, C)
    await cluster[B].stop()
    with (cluster[B].server.layout.pgdata / file).open("r+b") as pages:
        pages.seek(4000)
        pages.write(b"damage")
    await cluster.up(B)
    damage = cluster[B].damage
    for _ in range(2):
        damage.finding = ""
        with pytest.raises(PrimacyError, match="invalid page"):
            await cluster.harness.sql(B, "SELECT n FROM public.flipped")
        while not damage.finding:
            await asyncio.sleep(0.1)
            await damage.look()
        assert damage.finding == "a page has failed its checksum in the database postgres"
    await cluster.harness.sql(A, "DROP TABLE public.flipped")
