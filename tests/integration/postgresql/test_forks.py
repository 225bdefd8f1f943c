"""Standbys at the fork of a timeline, and repairs that lose their source, through the engine."""

import asyncio
import os
import signal
import struct
from contextlib import ExitStack, suppress
from dataclasses import replace

import psycopg
import pytest
from tests import servers
from tests.conformance.engine.cluster import EngineCluster
from tests.conformance.engine.harness import A, B, C, D
from tests.conformance.engine.postgresql import PostgresHarness
from tests.integration.mariadb.conftest import folder_for_all
from tests.integration.postgresql.torn_wal import ENDINGS, PAGE, SEGMENT, crash_at, signal_server

from primacy.engines.api import ServerState
from primacy.engines.postgresql import backends, diverged, provisioning, wal, wal_tail
from primacy.engines.postgresql.observer import NO_READS
from primacy.engines.postgresql.standby import Standby
from primacy.engines.postgresql.timelines import segment_name
from primacy.errors import Rejected, Unavailable
from primacy.runtime.files import replace_file

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]


@pytest.fixture(params=["postgresql", "postgresql-18"])
def cluster(request, shared_loop):
    place = servers.directory(request.param)

    async def make(root):
        harness = PostgresHarness(root, "" if request.param == "postgresql" else str(place / "bin"))
        await harness.make_template()
        return EngineCluster(harness)

    with folder_for_all() as root:
        made = shared_loop.run(make(root))
        try:
            shared_loop.run(made.ready())
            shared_loop.run(made.write(A))
            yield made
        finally:
            shared_loop.run(made.harness.close())


def connect(cluster, node):
    return psycopg.connect(**cluster.harness.settings[node].login(node), autocommit=True)


async def crash(cluster, ending="segments-torn-at-segment-end", standbys=(B, C)):
    with ExitStack() as stack:
        first, *others = (stack.enter_context(connect(cluster, node)) for node in (A, *standbys))
        fork = await asyncio.to_thread(crash_at, ENDINGS[ending], first, others)
    await cluster[A].kill()
    return fork


def kept_files(cluster, node):
    paths = cluster[node].server.layout.diverged.glob("wal-*/" + "[0-9A-F]" * 24)
    return {path.name: path.read_bytes() for path in paths}


async def check_follows(cluster, primary, *nodes):
    await cluster.write(primary)
    await cluster.equal(primary, *nodes)
    for node in nodes:
        assert "PANIC" not in cluster[node].server.layout.log.read_text()


async def add_spare(cluster, upstream):
    await cluster[D].clone(A, lambda _: None)
    await cluster.up(D)
    await cluster[D].follow(A, cluster.epoch, acknowledge=False, upstream=upstream)
    await cluster.until(D, lambda seen: seen.replication.is_receiving)


async def write_segments(cluster, node, count):
    for _ in range(count):
        await cluster.harness.sql(node, "SELECT pg_switch_wal()")
        await cluster.write(node)


@pytest.mark.parametrize("steps", range(7))
async def test_interrupted_erasure_is_completed_and_keeps_the_tail(cluster, monkeypatch, steps):
    """The steps write the history file, four copies and two pages."""
    fork, own = await crash(cluster), cluster[C].server.wal
    tail = own.segments(own.history().timeline, fork, SEGMENT)[:4]
    before = {path.name: path.read_bytes() for path in tail}
    await cluster.fail_over(B, acks=0)
    allowed = iter(range(steps))

    def limited(write):
        def step(*arguments, **options):
            if next(allowed, None) is None:
                raise OSError("interrupted")
            write(*arguments, **options)

        return step

    with monkeypatch.context() as patch:
        for module in (wal, wal_tail):
            patch.setattr(module, "replace_file", limited(module.replace_file))
        patch.setattr(wal_tail.WalTail, "_write", limited(wal_tail.WalTail._write))  # noqa: SLF001 - a fault.
        with suppress(OSError):
            await cluster.attach(B, C)
        await cluster.until(C, lambda seen: "interrupted" in str(seen.findings))
        await cluster.new_agent(C)
    await cluster.attach(B, C)
    await check_follows(cluster, B, C)
    assert before.items() <= kept_files(cluster, C).items()


async def test_standby_follows_with_an_earlier_timelines_tail_in_a_recycled_segment(cluster):
    """The server may give an abandoned segment its own number in the next timeline."""
    fork, own = await crash(cluster, "small-torn-at-segment-end"), cluster[C].server.wal
    timeline, start = own.history().timeline, fork + 200
    path = own.directory / segment_name(timeline, fork, SEGMENT)
    segment = bytearray(path.read_bytes())
    for offset in range(0, SEGMENT, PAGE):
        struct.pack_into("=IQ", segment, offset + 4, timeline - 1, start + offset)
    recycled = path.with_name(segment_name(timeline, start, SEGMENT))
    replace_file(recycled, [segment], owner=cluster.harness.settings[C].owner)
    await cluster.fail_over(B, acks=0)
    await cluster.attach(B, C)
    await check_follows(cluster, B, C)


async def test_standby_that_has_not_replayed_up_to_the_fork_follows(cluster):
    await cluster.harness.sql(C, "SELECT pg_wal_replay_pause()")
    await write_segments(cluster, A, 2)
    await crash(cluster)
    cluster.epoch += 3  # The new timeline is not the next one either.
    await cluster.fail_over(B, C)
    await check_follows(cluster, B, C)


async def test_standby_can_be_promoted_after_it_has_erased_its_tail(cluster):
    await crash(cluster)
    await cluster.fail_over(B, acks=0)
    await cluster[B].exclude(C)
    await cluster.attach(B, C)
    await cluster.until(C, lambda _: cluster[C].server.role.upstream)
    await cluster[B].kill()
    await cluster.fail_over(C, A)
    await check_follows(cluster, C, A)


@pytest.mark.parametrize("upstream", [B, C])
async def test_cascading_standby_crosses_the_fork(cluster, upstream):
    await add_spare(cluster, upstream)
    await crash(cluster, standbys=(B, C, D))
    await cluster[D].seal(cluster.epoch + 1)
    await cluster.fail_over(B, C)
    await cluster[D].follow(B, cluster.epoch, acknowledge=False, upstream=upstream)
    await check_follows(cluster, B, C, D)


async def test_delayed_standby_crosses_the_fork_without_a_restart(cluster):
    cluster.harness.settings[D] = replace(cluster.harness.settings[D], delays_s={D: 5})
    await cluster.new_agent(D)
    await add_spare(cluster, A)
    pid = cluster.harness.pid(D)
    await crash(cluster, "small-torn-at-segment-end", (B, C, D))
    await cluster.fail_over(B, C)
    await cluster.attach(B, D, acknowledge=False)
    await check_follows(cluster, B, C, D)
    assert cluster.harness.pid(D) == pid


async def test_wal_beyond_a_hole_is_not_reported_and_is_kept(cluster, monkeypatch):
    fork, server = await crash(cluster, "small-torn-at-segment-end"), cluster[C].server
    await cluster.fail_over(B, acks=0)
    await write_segments(cluster, B, 1)
    beyond = segment_name(cluster[B].server.wal.history().timeline, fork + SEGMENT, SEGMENT)
    with monkeypatch.context() as patch:  # It attaches without repairing its WAL.
        patch.setattr(server.wal, "tail", lambda *_: None)
        patch.setattr(Standby, "repair", lambda _: asyncio.sleep(0))
        await cluster[B].exclude(C)
        await cluster.attach(B, C)
        cluster.signal(B, signal.SIGSTOP)  # The receiver waits until recovery has been suspended.
        await cluster.until(C, lambda _: backends.child_titled(server.pid, b"walreceiver"))
        await asyncio.sleep(1)
        os.kill(backends.startup_process(server.pid), signal.SIGSTOP)
        admitting = asyncio.create_task(cluster[B].admit(C))
        await asyncio.sleep(1)
        cluster.signal(B, signal.SIGCONT)
        await admitting
        await server.until(lambda sample: sample.flushed > fork + 200, "skip a segment")
        assert (await cluster.end(C)).sequence == fork
    await cluster.until(C, lambda seen: seen.state is ServerState.STOPPED)
    await cluster.up(C)
    assert beyond in kept_files(cluster, C)
    assert "beyond a hole" in str((await cluster.seen(C)).findings)
    await cluster.attach(B, C)
    await check_follows(cluster, B, C)


async def test_position_that_the_primary_keeps_refusing_becomes_an_error(cluster, monkeypatch):
    await crash(cluster)
    await cluster.fail_over(B, acks=0)
    monkeypatch.setattr(cluster[C].server.wal, "tail", lambda *_: None)
    await cluster.attach(B, C)
    seen = await cluster.until(C, lambda seen: seen.replication.error, within_s=90)
    assert "ahead of the WAL flush position" in seen.replication.error


async def test_replay_that_cannot_reach_the_end_of_the_wal_fails(cluster):
    server = cluster[C].server
    await cluster[C].seal(cluster.next_epoch())
    server.wal_end += SEGMENT  # As if a segment had been lost after the files were read.
    with pytest.raises(Rejected, match="recovery stops at"):
        await cluster[C].drain()


async def prepare_savepoints(cluster):
    """After this, a standby that starts refuses SQL until the transaction has ended."""
    inserts = "".join(f"SAVEPOINT s; INSERT INTO public.t VALUES (-{n});" for n in range(1, 100))
    await cluster.harness.sql(A, f"BEGIN; {inserts} PREPARE TRANSACTION 'p'")
    await cluster.write(A)
    for node in (A, B, C):
        await cluster.caught_up(A, node)
        await cluster.harness.sql(node, "CHECKPOINT")


async def check_replicates_without_sql(cluster, node):
    await cluster.write(B)
    await cluster.caught_up(B, node)
    assert NO_READS in (await cluster.seen(node)).findings
    await cluster.harness.sql(B, "COMMIT PREPARED 'p'")
    await cluster.harness.sql(B, "CHECKPOINT")
    await cluster.until(node, lambda _: not cluster[node].server.lacks_sql)
    await check_follows(cluster, B, node)


async def test_standby_without_sql_crosses_the_fork_and_reports_its_position(cluster):
    await prepare_savepoints(cluster)
    await crash(cluster, "segments-torn-after-segment-end")
    await cluster[C].kill()
    await cluster.fail_over(B, acks=0)
    async with asyncio.timeout(60):
        await cluster.up(C)
    with suppress(Unavailable):
        await cluster.attach(B, C)
    await cluster.until(C, lambda seen: seen.state is ServerState.STOPPED)
    await cluster.up(C)
    await cluster.attach(B, C)
    await check_replicates_without_sql(cluster, C)


async def diverge(cluster):
    """Fail over to b, and leave a stopped with a commit that only it has."""
    await cluster.seal_replicas(B, C)
    await cluster.harness.sql(A, "INSERT INTO public.t VALUES (0)")
    await cluster[A].kill()
    await cluster.fail_over(B, C)


async def remove_wal(cluster, node):
    for name in ("wal_keep_size", "max_slot_wal_keep_size"):
        cluster.harness.settings[node].parameters[name] = "1MB"
    await cluster[node].server.configure()
    await write_segments(cluster, node, 6)
    await cluster.harness.sql(node, "CHECKPOINT")


async def test_rewind_ends_although_the_server_refuses_sql(cluster):
    await prepare_savepoints(cluster)
    await diverge(cluster)
    async with asyncio.timeout(120):
        await cluster.rejoin(A, await cluster.save_diverged(A))
    await check_replicates_without_sql(cluster, A)


async def test_rewind_ends_if_the_primary_has_removed_the_wal(cluster):
    await diverge(cluster)
    found = await cluster.save_diverged(A)
    await remove_wal(cluster, B)
    assert "b no longer has the WAL" in (await cluster.save_diverged(A)).obstacle
    with pytest.raises(Unavailable, match="has already been removed"):
        await asyncio.wait_for(cluster.rejoin(A, found), 120)
    assert (await cluster.seen(A)).is_torn


async def test_rewind_ends_if_the_primary_is_gone(cluster, monkeypatch):
    await diverge(cluster)
    start = cluster[A].server.start

    async def start_without_source(role=None):
        if role is not None:
            own = cluster[A].server.wal
            newest = own.history().segment((await cluster.end(B)).sequence, SEGMENT)
            (own.directory / newest).unlink()  # The primary wrote it during the rewind.
            await cluster[B].kill()
        await start(role)

    await write_segments(cluster, B, 1)
    monkeypatch.setattr(cluster[A].server, "start", start_without_source)
    monkeypatch.setattr(diverged, "SOURCE_SILENT_S", 2.0)
    with pytest.raises(Unavailable, match="could not connect to the primary"):
        await asyncio.wait_for(cluster.rejoin(A, await cluster.save_diverged(A)), 120)


async def test_copy_ends_if_its_donor_freezes(cluster, monkeypatch):
    monkeypatch.setattr(provisioning, "SOURCE_SILENT_S", 2.0)
    cluster.harness.settings[D] = replace(cluster.harness.settings[D], clone_mb_s=1)
    await cluster.new_agent(D)
    donor = cluster.harness.pid(C)
    copying = cluster[D].clone(C, lambda _: signal_server(donor, signal.SIGSTOP))
    with pytest.raises(Unavailable, match="c has stopped sending"):
        await asyncio.wait_for(copying, 120)
