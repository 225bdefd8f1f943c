"""Which records of past epochs may go, and which nodes are too old to rejoin."""

from dataclasses import replace

import pytest
from tests.unit.cluster.situations import INC, POLICY, A, B, C, durability, record, replica, store

from primacy.backup.claims import Claims, claim_epoch, forget_claims, read_claims
from primacy.clock import SystemClock
from primacy.cluster.planner.plan import plan
from primacy.cluster.pruner import BATCH_RECORDS
from primacy.cluster.retention import BEFORE_HORIZON, expired_records, forget_txn
from primacy.cluster.view import DamageView
from primacy.cluster.view_builder import Records
from primacy.coordination.api import KeyValue, Put, Txn
from primacy.coordination.memory import MemoryStore
from primacy.engines.api import ServerState
from primacy.model import Position
from primacy.replication.records import BranchRecord, DivergedRecord, Forgotten, encoded, epoch_key
from primacy.replication.suspicion import Reached

SHORT = replace(POLICY, epochs_kept=2)


def items(kind, epochs=range(1, 10), value=b""):
    return [KeyValue(epoch_key(f"cluster/{kind}/", each), value, each, each, 1) for each in epochs]


def with_c_behind(node=B, **more):
    """Node c stopped in epoch 3 and has left the sync set. The others are in epoch 9."""
    fields = {
        "epoch": 9,
        "primary": record(A, 9),
        "durability": durability(9, A, B),
        "reached": {B: Reached(INC[B], Position(9, 90)), C: Reached(INC[C], Position(3, 30))},
        "silent_for_s": {A: 0, B: 0, C: 1000},
    }
    return replica(node, store=store(**fields | more))


def test_absent_node_is_passed_and_the_last_branch_of_a_node_stays():
    expired, horizon = expired_records(items("history") + items("branches"), with_c_behind(), SHORT)
    assert horizon == 8
    assert expired == items("history", range(1, 8)) + items("branches", range(2, 8))


@pytest.mark.parametrize(
    ("view", "policy"),
    [
        pytest.param(with_c_behind(silent_for_s={C: 0}), SHORT, id="up"),
        pytest.param(with_c_behind(durability=durability(9)), SHORT, id="in the sync set"),
        pytest.param(with_c_behind(), replace(SHORT, delayed=frozenset({C})), id="delayed"),
        pytest.param(with_c_behind(reached={}), SHORT, id="position unknown"),
    ],
)
def test_branches_stay_for_a_node_that_needs_them(view, policy):
    found = expired_records(items("history") + items("branches"), view, policy)
    assert found == (items("history", range(1, 8)), 0)


def test_causes_are_bounded_although_no_epoch_opens():
    expired, _ = expired_records(items("causes"), with_c_behind(primary=None), SHORT)
    assert expired == items("causes", range(1, 6))


@pytest.mark.parametrize(
    ("fields", "is_expired"),
    [
        ({}, True),
        ({"dismissed_wall_s": 0}, False),
        ({"epoch": 8}, False),
        ({"why_replaced": "damage"}, True),
        ({"why_replaced": "damage", "node": C}, False),
        ({"why_replaced": "damage", "ident": "on-disk"}, False),
    ],
)
def test_only_settled_reports_of_diverged_data_expire(fields, is_expired):
    settled = {"ident": "x", "node": B, "epoch": 2, "count": 1, "dismissed_wall_s": 1}
    report = DivergedRecord(**settled | fields)
    view = with_c_behind(diverged={report.ident: report})
    view = replace(view, damage=DamageView(kept=frozenset({"on-disk"})))
    item = KeyValue(f"cluster/diverged/{report.ident}", b"", 1, 1, 1)
    assert (item in expired_records([*items("history"), item], view, SHORT)[0]) == is_expired


@pytest.mark.parametrize(
    ("fields", "data_epoch", "is_replaced"),
    [
        ({}, 0, True),
        ({"reached": {}}, 3, True),
        ({"forgotten": Forgotten(horizon=3)}, 3, False),
        ({"reached": {C: Reached("before the clone", Position(3, 30))}}, 0, False),
        ({"durability": durability(9)}, 3, False),
    ],
)
def test_only_spare_data_from_before_the_horizon_is_replaced(fields, data_epoch, is_replaced):
    view = with_c_behind(C, **{"forgotten": Forgotten(horizon=8)} | fields)
    engine = replace(view.engine, received=Position(data_epoch, 30))
    step = plan(replace(view, engine=engine, data_epoch=data_epoch), SHORT)
    assert (BEFORE_HORIZON.text in step.reason) == is_replaced


@pytest.mark.parametrize("state", [ServerState.STOPPED, ServerState.RUNNING])
def test_old_position_of_a_current_node_counts_only_once_its_server_runs(state):
    reached = {C: Reached(INC[C], Position(9, 90))}
    view = with_c_behind(C, forgotten=Forgotten(horizon=8), reached=reached)
    engine = replace(view.engine, state=state, received=Position(1, 5))
    step = plan(replace(view, engine=engine, data_epoch=1), SHORT)
    assert (BEFORE_HORIZON.text in step.reason) == (state is ServerState.RUNNING)


def test_reload_drops_the_records_that_were_removed_meanwhile():
    branches = items("branches", value=encoded(BranchRecord(epoch=1, node=A, first_sequence=1)))
    records = Records(A, 0)
    records.load(branches, 9, 0)
    records.load(branches[-2:], 10, 0)
    assert list(records.view(0, 0).branches) == [8, 9]


async def test_full_batch_is_one_transaction_that_only_one_node_commits():
    keys = MemoryStore(SystemClock())
    await keys.txn(Txn(then=tuple(Put(each.key, b"") for each in items("causes", range(100)))))
    batch = (await keys.range("cluster/", is_prefix=True)).items[:BATCH_RECORDS]
    txn = forget_txn(store(), batch, 0)
    assert [(await keys.txn(txn)).is_success for _ in range(2)] == [True, False]


async def test_claims_are_kept_from_shortly_before_the_head_of_the_archive():
    keys = MemoryStore(SystemClock())
    for epoch in range(1, 201):
        by_epoch = await claim_epoch(keys, "id", epoch)
    await forget_claims(keys, Claims(by_epoch, 0), head_epoch=199, kept=2)
    assert sorted(await read_claims(keys)) == [197, 198, 199, 200]
