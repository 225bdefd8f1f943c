"""The router confirms no commit that the replicas lack, and no statement before its check."""

import asyncio

import pytest
from tests.integration.mariadb.conftest import A, B
from tests.integration.mariadb.gates import gated, is_held, statements_wait_for_the_agent
from tests.polling import eventually

from primacy.errors import OutcomeUnknown
from primacy.routing.reply_gate import mariadb_barrier

WAITING = "SELECT ID FROM information_schema.PROCESSLIST WHERE STATE LIKE '%semi-sync ACK%'"


async def waiting_thread(node):
    while not (waiting := await node.sql(WAITING)):
        await asyncio.sleep(0.01)
    return waiting[0]["ID"]


async def markers(node):
    return await node.number("SELECT n FROM primacy.marker")


async def hard_kill_confirms_nothing(node, router, key, *, is_hidden=False):
    writer, killer, reader = [await router.connect() for _ in range(3)]
    await node.engine.exclude(B)
    replies = [writer.start(f"INSERT INTO shop.t VALUES ({key}, 0)")]
    assert await waiting_thread(node) == writer.id
    await killer.run(f"KILL SOFT QUERY {writer.id}")
    assert not await reader.run(f"SELECT * FROM shop.t WHERE id = {key}"), "reads go on"
    if is_hidden:
        await node.sql(f"CALL shop.cancel_and_hide({writer.id})")
    else:
        await node.app(f"CALL shop.cancel({writer.id})")
    while not await node.sql(f"SELECT * FROM shop.t WHERE id = {key}"):
        await asyncio.sleep(0.01)
    replies.append(reader.start(f"SELECT * FROM shop.t WHERE id = {key}"))
    assert await is_held(*replies)
    await node.sql(f"KILL QUERY {await waiting_thread(node)}")
    assert await is_held(*replies), "a barrier that was killed proves nothing"
    await node.engine.admit(B)
    assert await asyncio.gather(*replies) == [[], [{"id": key, "v": 0}]]


async def prepare(pair):
    await pair.up()
    await pair[A].sql("CREATE PROCEDURE shop.cancel(thread BIGINT) KILL QUERY thread")
    return pair[A]


async def test_replies_wait_after_a_hard_kill_and_after_a_statement(pair):
    async with pair:
        node = await prepare(pair)
        async with gated(node) as router:
            await hard_kill_confirms_nothing(node, router, 1)
            await statements_wait_for_the_agent(node, router)


@pytest.mark.soak
@pytest.mark.release
async def test_a_reset_of_the_counters_hides_no_hard_kill(pair):
    async with pair:
        node = await prepare(pair)
        await node.sql(
            "CREATE PROCEDURE shop.cancel_and_hide(thread BIGINT) BEGIN"
            " KILL QUERY thread; DO SLEEP(0.001); FLUSH LOCAL /*M!110500 GLOBAL */ STATUS; END"
        )
        async with gated(node) as router:
            for key in range(3):
                await hard_kill_confirms_nothing(node, router, key, is_hidden=key > 0)


@pytest.mark.soak
@pytest.mark.release
async def test_a_kill_that_takes_effect_later_confirms_nothing(pair):
    """The second commit skips its wait when its turn comes, long after the line in the log."""
    async with pair:
        node = await prepare(pair)
        async with gated(node) as router:
            first, second, other = [await router.connect() for _ in range(3)]
            await node.engine.exclude(B)
            replies = [first.start("INSERT INTO shop.t VALUES (1, 0)")]
            await waiting_thread(node)
            replies.append(second.start("INSERT INTO shop.t VALUES (2, 0)"))
            queued = f"SELECT 1 FROM information_schema.PROCESSLIST WHERE ID = {second.id}"
            while not await node.sql(f"{queued} AND STATE = 'Commit'"):
                await asyncio.sleep(0.01)
            await other.run(f"CALL shop.cancel({second.id})")
            assert not await other.run("SELECT * FROM shop.t")
            await node.sql("SET GLOBAL log_warnings = 2")  # The next kill stands for a lone ack.
            await node.sql(f"KILL QUERY {first.id}")
            assert await is_held(*replies)
            await node.engine.admit(B)
            await asyncio.gather(*replies)


@pytest.mark.soak
@pytest.mark.release
async def test_schema_change_that_fills_a_log_file_waits_for_a_replica(pair):
    async with pair:
        node = await prepare(pair)
        async with gated(node) as router:
            client = await router.connect()
            await node.sql("SET GLOBAL max_binlog_size = 65536")
            await node.sql("FLUSH LOCAL BINARY LOGS")
            await node.sql("CREATE TABLE shop.filler SELECT REPEAT('x', 50000) AS body")
            await node.engine.exclude(B)
            change = client.start(f"CREATE TABLE shop.u (x TEXT DEFAULT '{'x' * 20000}')")
            assert await waiting_thread(node)
            assert await is_held(change)
            await node.engine.admit(B)
            await change


@pytest.mark.soak
async def test_barriers_write_only_to_an_open_primary_that_waits_for_replicas(pair):
    async with pair:
        node = await prepare(pair)
        async with gated(node) as router:
            client, victim = await router.connect(), await router.connect()
            await node.engine.exclude(B)
            commit = client.start("INSERT INTO shop.t VALUES (1, 0)")
            await waiting_thread(node)
            await node.engine.set_acks(0, may_release=True)
            await commit
            for key in range(2, 5):
                await client.run(f"KILL QUERY {victim.id}")
                await client.run(f"INSERT INTO shop.t VALUES ({key}, 0)")
            assert await markers(node) == 0

            await node.engine.admit(B)
            await node.engine.set_acks(1)
            await node.sql("SET GLOBAL read_only = 1")
            await node.sql("FLUSH LOCAL /*M!110500 GLOBAL */ STATUS")
            reply = client.start(f"KILL QUERY {victim.id}")
            await eventually(router.gate.problem)
            assert (reply.done(), await markers(node)) == (False, 0)
            await node.sql("SET GLOBAL read_only = 0")
            await reply


@pytest.mark.soak
@pytest.mark.release
async def test_a_held_client_cannot_block_the_barrier_with_the_global_read_lock(pair, monkeypatch):
    monkeypatch.setattr(mariadb_barrier, "LOCKED_S", 1)
    async with pair:
        node = await prepare(pair)
        await node.sql("GRANT RELOAD ON *.* TO app@'%'")
        async with gated(node) as router:
            holder, other = await router.connect(), await router.connect()
            await holder.run("FLUSH LOCAL TABLES WITH READ LOCK")
            await node.sql("FLUSH LOCAL /*M!110500 GLOBAL */ STATUS")
            with pytest.raises(OutcomeUnknown):
                await holder.run(f"KILL QUERY {other.id}")
            await eventually(lambda: not router.gate.problem())
            await other.run("INSERT INTO shop.t VALUES (1, 0)")


@pytest.mark.soak
@pytest.mark.release
async def test_hard_kill_confirms_a_commit_to_a_direct_client(pair):
    async with pair:
        node = await prepare(pair)
        await node.engine.exclude(B)
        commit = asyncio.create_task(node.app("INSERT INTO shop.t VALUES (1, 0)"))
        await node.sql(f"KILL QUERY {await waiting_thread(node)}")
        await commit
        assert await pair[B].number("SELECT COUNT(*) FROM shop.t") == 0
