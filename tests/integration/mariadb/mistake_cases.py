"""Cases of operators' and clients' mistakes, which run on MariaDB and on MySQL."""

import asyncio
from dataclasses import replace

from tests.integration.mariadb.conftest import TIMING, A, B, C, Trio
from tests.integration.mariadb.reconfiguring import configure, warns

from primacy.engines.api import Branch
from primacy.engines.mariadb.accounts import Login
from primacy.engines.mariadb.connection import rows
from primacy.model import Epoch, NodeId


async def observed(trio, work):
    """Await `work` while every node is observed, as by its agent."""
    task = asyncio.ensure_future(work)
    while not task.done():
        for node in trio.nodes.values():
            await node.engine.observe()
        await asyncio.wait([task], timeout=0.1)
    return task.result()


async def flush_on_every_node_costs_no_restart(trio):
    pids = [node.pid for node in trio.nodes.values()]
    for row in (1, 2):
        for node in trio.nodes.values():
            await node.sql("FLUSH PRIVILEGES")
        await trio[A].app(f"INSERT INTO shop.t VALUES ({row}, 0)")
        await trio.caught_up(A, B, C)
        for node in (B, C):
            end = (await trio[A].engine.observe()).position_text
            await trio[node].until(lambda seen, end=end: seen.position_text == end)
            assert not (await trio[node].until(warns("FLUSH LOCAL"))).is_errant
            assert await trio[node].number("SELECT COUNT(*) FROM shop.t") == row
    assert [node.pid for node in trio.nodes.values()] == pids


async def accounts_follow_the_nodes(trio):
    peers, added = trio[A].settings.peers, NodeId("d")
    peers[added] = peers[C]
    while not await trio[A].sql("SELECT 1 FROM mysql.user WHERE User = 'primacy_repl_d'"):
        await trio[A].engine.observe()
    del peers[added]
    await trio[A].until(lambda seen: added in seen.sending.excluded)
    await trio[A].engine.exclude(added)


async def test_failover_ends_blocking_clients_and_keeps_event_states(trio: Trio):
    async with trio:
        configure(trio, timing=replace(TIMING, lock_wait_s=0.2))
        await trio.up()
        await trio[A].sql("GRANT RELOAD ON *.* TO app@'%'")
        create = "CREATE EVENT shop.{} ON SCHEDULE EVERY 1 DAY {} DO DELETE FROM t".format
        for name, state in (("kept", ""), ("never", "DISABLE"), ("late_off", "")):
            await trio[A].sql(create(name, state))
        await trio[A].engine.beat()
        await trio[A].sql("ALTER EVENT shop.late_off DISABLE")
        await trio[A].sql(create("late_on", ""))
        await trio.caught_up(A, B, C)
        reader, backup = (trio[node].session(Login("app", "app")) for node in (B, C))
        await reader.run(lambda c: (c.begin(), rows(c, "SELECT * FROM shop.t")), within_s=60)
        await backup.run(lambda c: rows(c, "FLUSH TABLES WITH READ LOCK"), within_s=60)
        await trio[A].sql("ALTER TABLE shop.t ADD COLUMN w INT")
        end = (await trio[A].engine.observe()).received
        await trio[B].until(lambda seen: seen.received >= end)
        await trio[A].engine.kill()
        await observed(trio, trio.lead(B, 2, C))
        await trio.caught_up(B, C)
        for node, session in ((B, reader), (C, backup)):
            await trio[node].until(warns("disconnected app@"))
            session.reset()
        found = await trio[B].sql("SHOW EVENTS FROM shop WHERE status = 'ENABLED'")
        assert {row["Name"] for row in found} == {"kept", "late_on"}


async def test_cascade_reattaches_in_every_log_format(trio: Trio, binlog_format):
    async with trio:
        configure(trio, binlog_format=binlog_format)
        await trio.up(acks=0)
        await trio[C].engine.follow(A, Epoch(1), acknowledge=False, upstream=B)
        await trio[A].app("INSERT INTO shop.t VALUES (1, 1)")
        await trio[A].engine.beat()
        await trio.caught_up(A, C)
        assert (await trio[C].engine.observe()).replication.upstream == B
        await trio[B].engine.kill()
        await trio[A].app("INSERT INTO shop.t VALUES (2, 2)")
        await trio[C].engine.follow(A, Epoch(1), acknowledge=False)
        await trio.caught_up(A, C)
        await trio[A].engine.exclude(C)
        await trio[A].app("INSERT INTO shop.t VALUES (3, 3)")
        await trio[A].engine.kill()
        first = await trio.lead(C, 2, acks=0)
        assert await trio[C].number("SELECT SUM(id) FROM shop.t") == 3
        branch = Branch(epoch=Epoch(2), node=C, first_sequence=first)
        found = await trio[A].engine.save_diverged([branch])
        assert (found.count, found.own_count, found.is_reversible) == (1, 0, False)
