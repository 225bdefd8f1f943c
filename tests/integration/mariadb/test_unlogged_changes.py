"""A primary that crashes within a statement has the data of its log, or is reported as damaged."""

import asyncio

import pytest
from tests.integration.mariadb.comparing import contents, in_one_session
from tests.integration.mariadb.conftest import A, B
from tests.integration.mariadb.schema_changes import CHANGES, SCHEMA, logged

from primacy.engines.mariadb.binlog import events
from primacy.engines.mariadb.binlog.transactions import last_logged
from primacy.engines.mariadb.connection import rows
from primacy.engines.mariadb.recovery.unlogged_changes import WAITING_GROUPS_MAX
from primacy.model import Epoch

UNLOGGED = {
    "truncate": ("TRUNCATE u", "a TRUNCATE of shop.u"),
    "truncate_new": ("TRUNCATE `Né w`", "a TRUNCATE of shop.Né w"),
    "truncate_partition": ("ALTER TABLE p TRUNCATE PARTITION p0", "partitions"),
    **{name: (CHANGES[name], "partitions") for name in CHANGES if name.endswith("_partition")},
    "create_database": (CHANGES["create_database"], "a database"),
    "create_event": ("CREATE EVENT n ON SCHEDULE EVERY 1 DAY DO SELECT 1", "an event"),
}
UNDONE = {
    "create_user": (CHANGES["create_user"], "an account"),
    "create_procedure": (CHANGES["create_procedure"], "a routine"),
    "grant": ("GRANT SELECT ON other.* TO app", "an account"),
}
CASES = UNLOGGED | UNDONE
STUCK = (
    "SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE INFO = %s"
    " AND (STATE IN ('Commit', 'Writing to binlog') OR STATE LIKE 'Waiting for semi-sync%%'"
    " OR (INFO LIKE 'CREATE DATABASE%%' AND 'n' IN (SELECT SCHEMA_NAME FROM"
    " information_schema.SCHEMATA)) OR (INFO LIKE 'ALTER DATABASE%%' AND 'utf8mb4_bin' IN"
    " (SELECT DEFAULT_COLLATION_NAME FROM information_schema.SCHEMATA WHERE SCHEMA_NAME = 'm')))"
)


async def prepare(pair):
    await pair.up()
    await in_one_session(pair[A], *SCHEMA, "CREATE TABLE filled (id INT) SELECT 1 AS id")
    await pair[A].engine.enable_writes()  # This records the catalog.


async def crash_during(pair, *statements):
    """No replica acknowledges, so the third statement does not even reach the log.

    Each of the first two is logged before the next begins. They could otherwise commit as one
    group, which would leave room for the third.
    """
    node, running = pair[A], []

    async def log_end():
        return (await asyncio.to_thread(last_logged, node.settings.layout.data)).gtid.sequence

    await pair.caught_up(A, B)
    await pair[B].engine.seal(Epoch(2))
    watcher = node.session()
    for statement in statements:
        end_before = await log_end()
        running.append(asyncio.create_task(in_one_session(node, statement)))
        while len(running) <= WAITING_GROUPS_MAX and await log_end() == end_before:
            assert not running[-1].done(), running[-1].result()
        while not await watcher.run(
            lambda it, text=statement: next(iter(rows(it, STUCK, text)[0].values())), within_s=60
        ):
            assert not running[-1].done(), running[-1].result()
    watcher.reset()
    await node.engine.catalog.renew()
    await node.engine.kill()
    await asyncio.gather(*running, return_exceptions=True)


async def lead_again(pair):
    pair[A].restart_agent()
    await pair[A].engine.start(as_primary=True)
    await pair.lead(A, 2, B, acks=0)
    await pair.caught_up(A, B)


@pytest.mark.soak_on(*CASES.keys() - {"truncate_new", "create_user"})
@pytest.mark.parametrize("case", CASES)
async def test_data_that_differs_from_the_log_is_reported(pair, case):
    statement, named = CASES[case]
    ahead = [f"INSERT INTO t VALUES ({key}, 0)" for key in (1, 2) if case in UNLOGGED]
    async with pair:
        await prepare(pair)
        await in_one_session(
            pair[A], "CREATE TABLE `Né w` (id INT)", "INSERT INTO `Né w` VALUES (1)"
        )
        await crash_during(pair, *ahead, statement)
        await lead_again(pair)
        assert await contents(pair[A]) != await contents(pair[B])
        assert named in pair[A].engine.damage.finding
        pair[A].restart_agent()
        await pair[A].engine.catalog.renew()
        await pair[A].engine.attach()
        await pair[A].engine.catalog.renew()
        assert named in pair[A].engine.catalog.finding, "it is kept until the store has it"
        assert named in pair[A].engine.damage.finding
        pair[A].engine.damage.finding = ""  # The agent does this once the store has the mark.
        await pair[A].engine.observe()
        await pair[A].engine.catalog.renew()
        pair[A].restart_agent()
        await pair[A].engine.attach()
        assert not pair[A].engine.damage.finding, "it would undo a dismissal of the mark"


@pytest.mark.soak
@pytest.mark.release
@pytest.mark.parametrize(
    ("earlier", "statement"),
    [
        ("DO 0", "ALTER EVENT e ON SCHEDULE EVERY 2 DAY"),
        ("DROP DATABASE other", "DROP EVENT e"),
        ("CREATE DATABASE m", "ALTER DATABASE m COLLATE utf8mb4_bin"),
        ("CREATE EVENT m ON SCHEDULE EVERY 1 DAY DO SELECT 1", "DROP EVENT m"),
    ],
)
async def test_an_unlogged_change_is_reported_whatever_was_logged_before(pair, earlier, statement):
    async with pair:
        await prepare(pair)
        await in_one_session(pair[A], earlier)
        inserts = (f"INSERT INTO t VALUES ({key}, 0)" for key in (1, 2))
        await crash_during(pair, *inserts, statement)
        await lead_again(pair)
        assert "an event" in pair[A].engine.damage.finding


@pytest.mark.soak
@pytest.mark.parametrize("moment", ["waiting", "acknowledged", "catalog_recorded"])
async def test_an_altered_sequence_is_kept_or_reported(pair, moment):
    """InnoDB syncs it within a second, or with the next commit."""
    a = pair[A]
    async with pair:
        await prepare(pair)
        await a.sql("SET GLOBAL innodb_flush_log_at_timeout = 2700")
        if moment == "waiting":
            await crash_during(pair, CHANGES["alter_sequence"])
        else:
            await in_one_session(a, "CREATE DATABASE n", CHANGES["alter_sequence"])
            if moment == "catalog_recorded":
                await a.engine.catalog.renew()
            await a.engine.kill()
        await lead_again(pair)
        assert await pair[B].number("SELECT next_not_cached_value FROM shop.s") == 5000
        if await contents(a) != await contents(pair[B]):
            assert "a sequence" in a.engine.damage.finding


async def test_changes_that_are_in_the_log_raise_no_doubt(pair):
    async with pair:
        await prepare(pair)
        await in_one_session(
            pair[A],
            "CREATE DATABASE n",
            "CREATE DATABASE IF NOT EXISTS shop COLLATE latin1_bin",
            "ALTER DATABASE n COLLATE = utf8mb4_bin",
            "DROP DATABASE other",
            "CREATE USER n",
            "GRANT SELECT ON n.* TO n",
            "CREATE TABLE IF NOT EXISTS n.Unused (id INT, user TEXT, FULLTEXT (user))",
            "ALTER TABLE n.Unused FORCE",
            "TRUNCATE TABLE u",
            "ALTER TABLE filled FORCE",
            "CREATE TABLE loaded (id INT)",
            "INSERT INTO loaded VALUES (1)",
            "DROP TABLE w",
        )
        await crash_during(pair, "TRUNCATE loaded", "INSERT INTO t VALUES (1, 0)")
        await lead_again(pair)
        assert await contents(pair[A]) == await contents(pair[B])
        assert not pair[A].engine.damage.finding


async def test_a_change_that_recovery_has_logged_is_applied_before_the_next_transaction(pair):
    a, b = pair[A], pair[B]
    async with pair:
        await prepare(pair)
        inserts = (f"INSERT INTO t VALUES ({key}, 0)" for key in (1, 2))
        await crash_during(pair, *inserts, CHANGES["create_index"])
        await a.engine.start(as_primary=True)
        recovered = last_logged(a.settings.layout.data)
        assert recovered.statement.text.decode() == CHANGES["create_index"]
        assert recovered.flags & events.DDL
        await pair.lead(A, 2, B, acks=0)
        await pair.caught_up(A, B)
        assert await logged(b) == await logged(a)
        assert await contents(b) == await contents(a)


@pytest.mark.soak
async def test_a_former_primary_is_examined_before_it_follows(pair):
    async with pair:
        await prepare(pair)
        await in_one_session(pair[A], "CREATE TABLE IF NOT EXISTS u (id INT)")
        inserts = (f"INSERT INTO t VALUES ({key}, 0)" for key in (1, 2))
        await crash_during(pair, *inserts, "TRUNCATE u")
        await pair[A].engine.start(as_primary=False)
        assert "a TRUNCATE of shop.u" in pair[A].engine.damage.finding


@pytest.mark.soak
@pytest.mark.parametrize("has_crashed_before", [False, True])
async def test_a_clean_stop_raises_no_doubt(pair, has_crashed_before):
    async with pair:
        await prepare(pair)
        if has_crashed_before:
            await pair[A].engine.kill()
            await pair[A].engine.start(as_primary=True)
            await pair.lead(A, 2, B)
        await in_one_session(pair[A], CHANGES["add_partition"])
        await pair[A].engine.stop()
        await pair[A].engine.start(as_primary=True)
        assert not pair[A].engine.damage.finding
