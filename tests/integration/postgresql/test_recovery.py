"""Recovery cases that are specific to PostgreSQL, driven through the engine interface."""

import asyncio
import subprocess

import psycopg
import pytest
from tests import servers
from tests.conformance.engine.harness import A, B, C, D
from tests.conformance.engine.postgresql import PostgresHarness
from tests.conformance.engine.stage import Stage
from tests.integration.mariadb.conftest import folder_for_all

from primacy.cluster.lineage import EPOCH_GAP
from primacy.model import ORIGIN

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]


@pytest.fixture(scope="module", params=["postgresql", "postgresql-18"])
def run(request):
    place = servers.directory(request.param)

    async def make(root):
        harness = PostgresHarness(root, "" if request.param == "postgresql" else str(place / "bin"))
        await harness.make_template()
        return Stage(harness)

    async def play(scene):
        async with asyncio.timeout(120):
            await stage.ready()
            await scene(stage)

    with folder_for_all() as root, asyncio.Runner() as runner:
        stage = runner.run(make(root))
        yield lambda scene: runner.run(play(scene))
        runner.run(stage.harness.close())


def test_standbys_that_were_promoted_independently_get_different_timelines(run):
    async def scene(stage):
        await stage[A].kill()
        await stage.fail_over(B, acks=0)
        lost = await stage.write(B, is_promised=False)
        await stage[B].kill()
        await stage.fail_over(C, acks=0)
        found = await stage.save_diverged(B)
        assert (found.count - found.own_count, found.tables) == (1, ("postgres.public.t",))
        await stage.rejoin(B, found)
        assert lost not in await stage.equal(C, B)

    run(scene)


def test_a_jump_in_epochs_is_a_small_step_in_timelines(run):
    async def scene(stage):
        stage.epoch += EPOCH_GAP
        await stage.hand_over(A, B, C)
        await stage.write(B)
        await stage.equal(B, A, C)
        assert (await stage.end(C)).epoch == stage.epoch
        assert stage[C].server.wal.history().timeline < 300

    run(scene)


def test_a_server_that_cannot_open_as_a_standby_can_be_promoted(run):
    async def scene(stage):
        async with await psycopg.AsyncConnection.connect(**stage.harness.login(A)) as client:
            for _ in range(100):
                await client.execute(f"SAVEPOINT s; INSERT INTO t VALUES ({stage.row()})")
            await stage.harness.sql(A, "CHECKPOINT")
            await stage[A].kill()
            await client.close()
        await stage.up(A)
        assert stage[A].server.lacks_snapshot
        await stage.fail_over(A, B, C)
        await stage.write(A)
        await stage.equal(A, B, C)

    run(scene)


def test_a_first_primary_can_start_from_a_given_data_directory(run):
    async def scene(stage):
        row = await stage.write(A)
        await stage[A].kill()
        source = f"{stage[A].server.layout.pgdata}/."
        await stage[D].initialise(
            lambda pgdata: asyncio.to_thread(subprocess.check_call, ["cp", "-a", source, pgdata])
        )
        await stage.up(D)
        assert await stage.end(D) == ORIGIN
        await stage[D].begin_epoch(1, D)
        assert (await stage.end(D)).epoch == 1
        assert row in await stage.harness.read(D)

    run(scene)


def test_a_replica_whose_wal_was_removed_says_so_and_is_copied(run):
    async def scene(stage):
        await stage[C].kill()
        for name in ("wal_keep_size", "max_slot_wal_keep_size"):
            stage.harness.settings[A].parameters[name] = "1MB"
        await stage[A].server.configure()
        for _ in range(6):
            await stage.write(A)
            await stage.harness.sql(A, "SELECT pg_switch_wal()")
        await stage.write(A)
        await stage.harness.sql(A, "CHECKPOINT")
        await stage.up(C)
        await stage.attach(A, C)
        await stage.until(C, lambda seen: seen.replication.is_purged and seen.replication.error)
        await stage[C].clone(A, lambda _: None)
        await stage.up(C)
        await stage.attach(A, C)
        await stage.equal(A, B, C)

    run(scene)
