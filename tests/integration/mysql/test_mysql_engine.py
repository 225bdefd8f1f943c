"""The behaviour in which MySQL differs from MariaDB. The conformance suite covers the rest."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest
from tests import servers
from tests.integration.mariadb import mistake_cases as shared
from tests.integration.mariadb.acknowledgement_cases import (
    late_acknowledgement_covers_what_was_received,
)
from tests.integration.mariadb.conftest import TIMING, A, B, C
from tests.integration.mariadb.reconfiguring import warns

from primacy.engines.api import Branch, ServerState
from primacy.engines.mariadb.binlog.files import relay_logs
from primacy.engines.mariadb.connection import rows
from primacy.engines.mariadb.installation import rejected_options
from primacy.errors import Conflict, OutcomeUnknown
from primacy.model import Epoch
from primacy.node.adapters.mysql import MySqlAdapter

pytestmark = [pytest.mark.integration, pytest.mark.servers]
FIRST = Branch(epoch=Epoch(1), node=A, first_sequence=1)


async def test_stopped_primary_confirms_no_waiting_commit_and_rejoins_by_clone(trio):
    async with trio:
        await trio.up(acks=2)
        await trio[A].sql("SET PERSIST rpl_semi_sync_source_timeout = 1000")
        await trio[A].until(warns("rpl_semi_sync_source_timeout"))
        await trio[B].sql("STOP REPLICA SQL_THREAD")
        await trio[A].app("INSERT INTO shop.t VALUES (1, 1)")
        await trio[B].engine.kill()  # It has row 1 only in its relay log.
        waiting = asyncio.create_task(trio[A].app("INSERT INTO shop.t VALUES (4711, 2)"))
        await trio[A].until(lambda seen: seen.sending.waiting_commits > 0)
        await trio.caught_up(A, C)
        await trio[A].engine.stop()
        with pytest.raises(OutcomeUnknown):
            await waiting

        second = Branch(epoch=Epoch(2), node=B, first_sequence=await trio.lead(B, 2, acks=0))
        with pytest.raises(Conflict, match="has diverged"):
            await trio[C].engine.follow(B, Epoch(2), acknowledge=False)
        found = await trio[A].engine.save_diverged([FIRST, second])
        assert (found.count, found.tables, found.is_reversible) == (1, ("`shop`.`t`",), False)
        assert "@1=4711" in Path(found.path).read_text()
        async with trio[B].engine.serve():
            await trio[A].engine.clone(B, lambda _: None)
        await trio[A].engine.start(as_primary=False)
        await trio[A].engine.follow(B, Epoch(2), acknowledge=False)
        await trio[B].app("INSERT INTO shop.t VALUES (3, 3)")
        await trio.caught_up(B, A)
        assert await trio[A].sql("SELECT id FROM shop.t") == [{"id": 1}, {"id": 3}]


@pytest.mark.soak
async def test_flush_on_a_replica_is_removed_and_a_write_is_saved(trio):
    async with trio:
        await trio.up()
        await shared.flush_on_every_node_costs_no_restart(trio)
        await shared.accounts_follow_the_nodes(trio)
        await trio[B].sql("INSERT INTO shop.t VALUES (50, 50)")
        await trio[A].app("INSERT INTO shop.t VALUES (5, 5)")
        await trio.caught_up(A, B)
        seen = await trio[B].until(lambda seen: seen.is_errant)
        assert seen.received == (await trio[A].engine.observe()).received
        await trio[B].engine.kill()
        found = await trio[B].engine.save_diverged([FIRST])
        assert (found.count, found.own_count, found.is_errant) == (1, 0, True)
        await trio[A].sql("SET GLOBAL gtid_purged = '+3e11fa47-71ca-11e1-9e33-c80aa9429562:1-9'")
        warned = await trio[A].until(warns("--set-gtid-purged=OFF"))
        assert warned.received == seen.received


@pytest.mark.soak
async def test_failover_ends_blocking_clients_and_keeps_event_states(trio):
    await shared.test_failover_ends_blocking_clients_and_keeps_event_states(trio)


@pytest.mark.soak
@pytest.mark.parametrize("binlog_format", ["MIXED", "STATEMENT"])
async def test_cascade_reattaches_in_every_log_format(trio, binlog_format):
    await shared.test_cascade_reattaches_in_every_log_format(trio, binlog_format)


def test_server_checks_variables():
    server, arguments = servers.program("mysql", "mysqld"), MySqlAdapter.check_arguments
    valid = {"innodb_io_capacity": "300", "performance_schema": "OFF"}
    assert rejected_options(server, valid, arguments) == []
    assert "max_conections" in rejected_options(server, {"max_conections": "8"}, arguments)[0]


@pytest.mark.soak
async def test_promotion_does_not_wait_for_a_partly_received_transaction(trio):
    def many_inserts(connection):
        connection.begin()
        for row in range(5000):
            rows(connection, "INSERT INTO shop.t VALUES (%s, 0)", row)
        connection.commit()

    async with trio:
        await trio.up()
        backup, writer = trio[C].session(), trio[A].session()
        await backup.run(lambda c: rows(c, "FLUSH TABLES WITH READ LOCK"), within_s=60)
        trio[C].settings = replace(trio[C].settings, timing=replace(TIMING, health_s=0.9))
        trio[C].restart_agent()
        await trio[C].engine.attach()
        await trio[C].until(lambda seen: seen.state is ServerState.RUNNING)  # Locked, not hung.
        backup.reset()

        relay = relay_logs(trio[B].settings.layout.data)[-1]
        size = relay.stat().st_size
        writer.begin(many_inserts).cancel()
        while relay.stat().st_size < size + 5000:
            await asyncio.sleep(0.001)
        await trio[B].engine.seal(Epoch(2))
        await trio[A].engine.kill()
        writer.reset()
        await trio.lead(B, 2, acks=0)
        assert await trio[B].number("SELECT COUNT(*) FROM shop.t") == 0


@pytest.mark.soak
async def test_joining_replica_acknowledges_only_what_it_has_received(trio):
    await late_acknowledgement_covers_what_was_received(trio)


@pytest.mark.soak
async def test_late_acknowledgement_does_not_count_a_replica_twice(trio):
    async with trio, asyncio.TaskGroup() as tasks:
        await trio.up(acks=2)
        for node in (B, C):
            await trio[node].engine.follow(A, Epoch(1), acknowledge=False)
        writes = [tasks.create_task(trio[A].app("INSERT INTO shop.t VALUES (1, 1)"))]
        await trio[A].until(lambda seen: seen.sending.waiting_commits > 0)
        await trio.caught_up(A, B, C)
        await trio[B].engine.follow(A, Epoch(1), acknowledge=True)
        writes.append(tasks.create_task(trio[A].app("INSERT INTO shop.t VALUES (2, 2)")))
        done, _ = await asyncio.wait(writes, timeout=2.0)
        assert not done
        await trio[C].engine.follow(A, Epoch(1), acknowledge=True)


@pytest.mark.soak
async def test_mismatch_is_reported_although_a_later_worker_fails_last(trio):
    async def run(session, *statements):
        await session.run(lambda c: [rows(c, each) for each in statements], within_s=60)

    async def until_error(code):
        async with asyncio.timeout(30):
            while (await trio[B].sql("SHOW REPLICA STATUS"))[0]["Last_SQL_Errno"] != code:
                await asyncio.sleep(0.05)

    async with trio:
        await trio.up()
        await trio[A].app("INSERT INTO shop.t VALUES (1, 1), (3, 3)")
        await trio.caught_up(A, B)
        writer, lockers = trio[A].session(), {1: trio[B].session(), 3: trio[B].session()}
        await run(writer, "SET sql_log_bin = 0", "INSERT INTO shop.t VALUES (2, 2)")
        writer.reset()
        for key, locker in lockers.items():
            await run(locker, "BEGIN", f"SELECT * FROM shop.t WHERE id = {key} FOR SHARE")
        await trio[A].app("UPDATE shop.t SET v = 0 WHERE id IN (1, 2)")
        await trio[A].app("UPDATE shop.t SET v = 0 WHERE id = 3")
        waiting = "SELECT COUNT(*) FROM information_schema.INNODB_TRX WHERE trx_state = 'LOCK WAIT'"
        async with asyncio.timeout(30):
            while await trio[B].number(waiting) < 2:
                await asyncio.sleep(0.2)  # The server renews that table only after a pause.
        lockers[1].reset()
        await until_error(1032)
        lockers[3].reset()
        await until_error(3030)
        assert (await trio[B].engine.observe()).replication.mismatch
