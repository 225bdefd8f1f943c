"""Commands refuse, from the nodes' reports, what would lose the only copy of something."""

import pytest
from tests.unit.cluster.situations import A, B, C, record, status

from primacy.cli.main import exit_code_of
from primacy.clock import SystemClock
from primacy.cluster import surveyor
from primacy.cluster.control import switchover_check
from primacy.cluster.control.last_copies import last_copy_warnings, refuse_last_copies
from primacy.cluster.control.roster import Roster
from primacy.cluster.control.switchover_check import WouldLeaveBehind, check_switchover
from primacy.coordination.api import Put, Txn
from primacy.coordination.memory import MemoryStore
from primacy.errors import Conflict
from primacy.replication.records import (
    FAILOVER_SLOT,
    LOGICAL_SLOT,
    NODES_PREFIX,
    PRIMARY_KEY,
    UNARCHIVED_WAL,
    UNLOGGED_CONTENTS,
    LocalObject,
    encoded,
)

SLOT, COPY = (LocalObject(FAILOVER_SLOT, "feed", is_copy=each) for each in (False, True))


async def store_with(**objects):
    store = MemoryStore(SystemClock())
    statuses = (status(node, local_objects=tuple(objects.get(node, ()))) for node in (A, B, C))
    puts = [Put(NODES_PREFIX + each.node, encoded(each)) for each in statuses]
    await store.txn(Txn(then=(Put(PRIMARY_KEY, encoded(record())), *puts)))
    return store


async def check(store, targets=(), **fields):
    roster = Roster(cluster="x", members=(A, B, C), data_nodes=(A, B, C), **fields)
    await check_switchover(store, roster, SystemClock(), targets)


async def test_the_status_decides_if_the_primary_answers_no_survey(monkeypatch):
    monkeypatch.setattr(surveyor, "ANSWER_WITHIN_S", 0.1)
    store = await store_with(a=[LocalObject(UNLOGGED_CONTENTS, "cache")])
    with pytest.raises(WouldLeaveBehind, match="unlogged cache"):
        await check(store, has_surveys=True)


async def test_one_possible_successor_with_a_copy_of_a_slot_is_enough(monkeypatch):
    monkeypatch.setattr(switchover_check, "COPIES_WITHIN_S", 0.0)
    store = await store_with(a=[SLOT], c=[COPY])
    await check(store)
    for fields in ({"targets": [B]}, {"never_promote": frozenset({C})}):
        with pytest.raises(WouldLeaveBehind, match="failover slot feed"):
            await check(store, **fields)


async def test_a_stranded_slot_is_refused_as_the_primary_would():
    store = await store_with(a=[LocalObject(LOGICAL_SLOT, "feed")])
    await check(store, refuses_stranding=False)
    with pytest.raises(WouldLeaveBehind, match="logical slot feed"):
        await check(store, refuses_stranding=True)


async def test_unarchived_wal_prevents_only_the_removal_of_its_node():
    wal = LocalObject(UNARCHIVED_WAL, "/var/lib/primacy/unarchived")
    store = await store_with(a=[wal], b=[wal])
    await check(store)
    assert await last_copy_warnings(store, [B]) == []
    await refuse_last_copies(store, [C], [UNARCHIVED_WAL])
    with pytest.raises(Conflict, match="no other node has the unarchived WAL"):
        await refuse_last_copies(store, [B], [UNARCHIVED_WAL])


@pytest.mark.parametrize(
    "command",
    [
        *("switchover", "restart", "stop", "down", "drill", "promote", "upgrade", "deploy"),
        *("config apply", "node remove", "node replace", "node address"),
    ],
)
def test_each_command_that_can_be_refused_has_the_flag_that_the_refusal_names(command, capsys):
    assert exit_code_of([*command.split(), "--help"]) == 0
    assert "--force" in capsys.readouterr().out
