"""Time in which the store commits nothing is no evidence against a database."""

from dataclasses import replace

import pytest
from tests.unit.cluster.situations import A, B, C, primary, status

from primacy.cluster.failure_detector import STORE_PAUSE_MAX_S
from primacy.cluster.stalls import StoreStalls
from primacy.cluster.view_builder import Records
from primacy.coordination.api import Change, KeyValue
from primacy.replication.records import NODES_PREFIX, encoded

LEASE_S = 3.0


def hung_for_s(stalls, *, since_s, now_s):
    return stalls.discounted(replace(primary(), state_for_s=now_s - since_s), now_s).state_for_s


def test_stall_and_its_aftermath_do_not_count():
    stalls = StoreStalls(LEASE_S)
    stalls.note_write(10.25)
    stalls.note_write(15.5)
    assert hung_for_s(stalls, since_s=10, now_s=18) == 0.25
    stalls.note_commit(18.25)
    assert hung_for_s(stalls, since_s=10, now_s=20) == 0.25
    assert hung_for_s(stalls, since_s=10, now_s=21.25) == 1.25
    assert hung_for_s(stalls, since_s=30, now_s=32) == 2


@pytest.mark.parametrize("is_own", [False, True])
def test_slow_store_that_keeps_committing_only_delays_the_evidence(is_own):
    stalls = StoreStalls(LEASE_S)
    for number in range(8):
        stalls.note_write(0.75 * number)
        (stalls.note_commit if is_own else stalls.note_change)(0.75 * (number + 1))
    assert hung_for_s(stalls, since_s=0, now_s=6) == 6


def test_stall_makes_no_live_replica_silent_and_no_dead_one_live():
    stalls, view = StoreStalls(LEASE_S), primary()
    stalls.note_write(10)
    view = replace(view, store=replace(view.store, silent_for_s={B: 2.5, C: 10.0}))
    view = stalls.discounted(view, 30)
    assert view.store.silent_for_s == {B: 0, C: 5.75}


def test_empty_batches_do_not_make_a_node_silent():
    records = Records(A, 0.0)
    item = KeyValue(key=f"{NODES_PREFIX}{B}", value=encoded(status(B)), create=1, mod=1, version=1)
    records.apply([Change(item.key, item)], 1, 0.0)
    for now_s in range(1, 10):
        records.apply([], 1, now_s)
    assert records.view(10.0, 0.0).silent_for_s == {B: STORE_PAUSE_MAX_S}
