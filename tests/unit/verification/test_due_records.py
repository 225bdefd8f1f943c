"""What is recorded as due after schema changes, and the bounds of that backlog."""

from itertools import count

import pytest
from msgspec.structs import replace

from primacy.clock import SystemClock
from primacy.coordination.api import Put, Txn
from primacy.coordination.memory import MemoryStore
from primacy.coordination.records import read, read_prefix
from primacy.engines.mariadb.binlog.statements import LoggedStatement
from primacy.replication.records import (
    DIVERGED_PREFIX,
    PRIMARY_KEY,
    DivergedRecord,
    PrimaryRecord,
    encoded,
)
from primacy.sqlwire.lexer import syntax
from primacy.verification import migrations
from primacy.verification.migrations import REWRITE_BYTES_S, Due, record_changes, uncompared_tables
from primacy.verification.model import OBJECTS, values_of
from primacy.verification.records import DUE_PREFIX, MIGRATION_KEY, Migration

CONVERT = "ALTER TABLE {} MODIFY n bigint"
COMPUTE = "ALTER TABLE {} ADD w int DEFAULT (WEEK(day))"


class Recorder(SystemClock):
    """Each call of `record` happens one second later."""

    def __init__(self):
        super().__init__()
        self.store, self.events, self._seconds = MemoryStore(SystemClock()), [], count(1)

    def wall_s(self):
        return float(next(self._seconds))

    async def record(self, *statements, node="a", took_s=0):
        prefix = bytes(4) + took_s.to_bytes(4, "little")
        texts = (each.encode() for each in statements)
        logged = (LoggedStatement(prefix, it, it, syntax("mariadb"), "d", 45) for it in texts)
        changes = [change for each in logged for change in each.schema_changes()]
        await record_changes(self.store, self, self.events.append, node, changes, compares=True)

    async def dues(self):
        def name(target):
            if target.table != OBJECTS:
                return f"rows of {target.table.name}"
            return values_of(target.until)[2] if target.until else "all"

        recorded = await read_prefix(self.store, DUE_PREFIX, Due)
        return {name(each.target): each for each in recorded.values()}

    async def put(self, key, record):
        await self.store.txn(Txn(then=(Put(key, encoded(record)),)))

    async def elect(self, node, epoch):
        await self.put(PRIMARY_KEY, PrimaryRecord(node=node, incarnation="i", epoch=epoch))

    async def mark_compared(self, table, nodes):
        due = replace((await self.dues())[f"rows of {table}"], compared=frozenset(nodes))
        await self.put(migrations.due_key(due.target), due)

    async def reports(self):
        entries = (await read_prefix(self.store, DIVERGED_PREFIX, DivergedRecord)).values()
        return {each.ident: each for each in entries if not each.dismissed_wall_s}

    async def migration(self):
        return (await read(self.store, MIGRATION_KEY, Migration))[0]


@pytest.fixture
def recorder():
    return Recorder()


async def test_only_rows_that_were_changed_on_a_node_and_not_compared_count_against_it(recorder):
    await recorder.record(CONVERT.format("t"), COMPUTE.format("u"), "CREATE TABLE v (n int)")
    await recorder.record(CONVERT.format("w"), node="b")
    assert await uncompared_tables(recorder.store, "a") == ["d.t", "d.u"]
    await recorder.mark_compared("t", "ab")
    assert await uncompared_tables(recorder.store, "a") == ["d.u"]
    assert await uncompared_tables(recorder.store, "c") == []


@pytest.mark.parametrize("first", [(), (CONVERT.format("t"),), ("DROP TABLE t",)])
async def test_a_new_primary_reports_the_rows_that_it_has_not_been_compared_on(recorder, first):
    await recorder.elect("a", 1)
    await recorder.record(*map(COMPUTE.format, "tuv"), "CREATE TABLE w (n int)")
    await recorder.mark_compared("u", "ab")
    await recorder.mark_compared("v", "ac")
    await recorder.record()
    assert not await recorder.reports()
    await recorder.elect("b", 2)
    await recorder.record(*first, node="b")
    assert [(it.ident, it.tables) for it in (await recorder.reports()).values()] == [
        ("a-rows-2", ("d.t", "d.v"))
    ]


async def test_a_dismissed_report_returns_only_for_a_change_that_is_recorded_late(recorder):
    await recorder.record(COMPUTE.format("t"))
    await recorder.elect("b", 2)
    await recorder.record(node="b")
    entry = (await recorder.reports())["a-rows-2"]
    await recorder.put(DIVERGED_PREFIX + entry.ident, replace(entry, dismissed_wall_s=1.0))
    await recorder.record("CREATE TABLE other (n int)", node="b")
    assert not await recorder.reports()
    await recorder.record(COMPUTE.format("u"))
    assert (await recorder.reports())["a-rows-2"].tables == ("d.t", "d.u")


async def test_a_dropped_table_leaves_no_key_unless_it_is_created_again(recorder):
    await recorder.record(CONVERT.format("t"), "CREATE TABLE u (n int)", "DROP TABLE u")
    await recorder.record("DROP TABLE t, v", "CREATE TABLE v (n int)")
    assert set(await recorder.dues()) == {"v"}


async def test_a_former_primarys_late_drop_leaves_the_key_of_a_newer_table(recorder):
    await recorder.record(CONVERT.format("t"), node="b")
    await recorder.record("DROP TABLE t", node="a")
    assert set(await recorder.dues()) == {"t", "rows of t"}


async def test_a_rename_passes_on_only_rows_that_are_due(recorder):
    await recorder.record(CONVERT.format("t"))
    await recorder.record("RENAME TABLE t TO spare, u TO v, spare TO w")
    await recorder.record("ALTER TABLE p EXCHANGE PARTITION p0 WITH TABLE w")
    dues = await recorder.dues()
    assert {"rows of w", "rows of p"} <= set(dues)
    assert "rows of v" not in dues
    assert "MODIFY" in dues["rows of p"].cause


async def test_a_quick_conversion_concerns_only_a_table_that_it_could_have_rewritten(recorder):
    await recorder.record(CONVERT.format("slow"), took_s=9)
    await recorder.record(COMPUTE.format("filled"))
    await recorder.record(*map(CONVERT.format, ("quick", "slow", "filled")))
    dues = await recorder.dues()
    sizes = [dues[f"rows of {each}"].size_bytes_max for each in ("quick", "slow", "filled")]
    assert sizes == [REWRITE_BYTES_S, 10 * REWRITE_BYTES_S, None]


async def test_the_backlog_is_bounded_as_it_is_recorded(recorder, monkeypatch):
    monkeypatch.setattr(migrations, "DEFINITIONS_MAX", 3)
    monkeypatch.setattr(migrations, "WAITING_MAX", 6)
    await recorder.record(*(f"DROP VIEW v{number}" for number in range(4)))
    assert (set(await recorder.dues()), recorder.events) == ({"all"}, [])
    for number in range(20):
        await recorder.record(CONVERT.format(f"t{number}"))
        assert len(await recorder.dues()) <= 6
    assert {"all", "rows of t0"} <= set(await recorder.dues())
    assert {each.name for each in recorder.events} == {"comparison-failed"}


async def test_the_earliest_change_that_is_due_is_published(recorder):
    await recorder.record("CREATE TABLE t (n int)")
    await recorder.record("CREATE TABLE u (n int)", "ALTER TABLE t ADD m int")
    assert await recorder.migration() == Migration(2, is_due=True, due_since_s=1)
    await recorder.record("DROP TABLE t")
    assert await recorder.migration() == Migration(3, is_due=True, due_since_s=2)
