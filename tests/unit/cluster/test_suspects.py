"""Which side of a mismatch is marked, and when a clone gets its vote."""

import pytest

from primacy.clock import SystemClock
from primacy.cluster import features, suspects
from primacy.cluster.transactions import status_txn
from primacy.coordination.api import Put, Txn
from primacy.coordination.memory import MemoryStore
from primacy.model import Member
from primacy.replication.records import (
    BRANCHES_PREFIX,
    BranchRecord,
    NodeStatus,
    encoded,
    epoch_key,
)
from primacy.replication.suspicion import COPIES_PREFIX, CopyRecord
from primacy.verification.records import SUMMARY_KEY, Summary

A, B, C = (Member(node, f"{node}1") for node in "abc")


async def cluster(*, is_upgraded=True):
    store = MemoryStore(SystemClock())
    if is_upgraded:
        await features.start_at_newest(store)
    for each in (A, B, C):
        await report(store, each)
    return store


async def report(store, member):
    await store.txn(status_txn(NodeStatus(node=member.node, incarnation=member.incarnation)))


async def clone(store, member, donor, epoch=1, **fields):
    record = CopyRecord(node=member.node, donor=donor.node, epoch=epoch, **fields)
    await store.txn(Txn(then=(Put(COPIES_PREFIX + member.node, encoded(record)),)))


async def differ(store, *groups, **options):
    return await suspects.record_mismatch(
        store, groups, "table t", data_node_count=3, wall_s=1.0, **options
    )


async def causes(store):
    return {node: each.cause for node, each in (await suspects.read_suspects(store)).items()}


@pytest.mark.parametrize(
    ("groups", "expected"),
    [
        ([[A], [B, C]], {"a": "outvoted"}),
        ([[A, B], [C]], {"c": "outvoted"}),
        ([[A], [B]], {"a": "disputed", "b": "disputed"}),
        ([[A], [B], [C]], {"a": "disputed", "b": "disputed", "c": "disputed"}),
        ([[A, B, C]], {}),
    ],
)
async def test_majority_decides(groups, expected):
    store = await cluster()
    await differ(store, *groups)
    assert await causes(store) == expected


async def test_clone_votes_only_after_it_equals_a_node_other_than_its_donor():
    store = await cluster()
    await clone(store, B, donor=A)
    await suspects.record_agreement(store, [A, B])
    assert (await differ(store, [A, B], [C])).outvoted == ()
    assert set((await causes(store)).values()) == {"disputed"}

    await suspects.record_agreement(store, [A, B, C])
    assert await causes(store) == {}
    assert (await differ(store, [A, B], [C])).outvoted == (C,)


async def test_damaged_copy_accuses_no_other_and_its_mark_ends_with_its_data():
    store = await cluster()
    await suspects.mark_suspect(store, A, "damaged", "page 7", wall_s=1.0)
    await differ(store, [A], [B])
    await suspects.record_agreement(store, [A, B, C])
    assert await causes(store) == {"a": "damaged"}

    await report(store, Member("a", "a2"))
    assert await causes(store) == {}


async def test_comparison_of_replaced_data_marks_nothing():
    store = await cluster()
    await report(store, Member("c", "c2"))
    await differ(store, [A, B], [C])
    assert await causes(store) == {}


async def test_nothing_is_stored_until_all_nodes_are_upgraded():
    store = await cluster(is_upgraded=False)
    await suspects.mark_suspect(store, A, "damaged", "page 7", wall_s=1.0)
    assert (await differ(store, [A, B], [C])).outvoted == (C,)
    assert await causes(store) == {}


async def with_unreplicated_change():
    store = await cluster()
    await suspects.record_unreplicated(store, SystemClock(), A.node, "t was written")
    return store


async def test_no_majority_outvotes_an_unreplicated_change():
    store = await with_unreplicated_change()
    assert (await differ(store, [A], [B, C])).outvoted == ()
    await report(store, Member(B.node, "b2"))
    assert await causes(store) == {"a": "disputed", "c": "disputed"}
    await report(store, Member(C.node, "c2"))
    assert await causes(store) == {}


async def test_only_a_later_comparison_of_all_copies_settles_an_unreplicated_change():
    store = await with_unreplicated_change()
    await suspects.record_agreement(store, [A, B, C], started_at_s=0.0)
    await suspects.record_agreement(store, [B, C])
    assert len(await causes(store)) == 3
    await suspects.record_agreement(store, [A, B, C], started_at_s=SystemClock().wall_s())
    assert await causes(store) == {}


async def with_primaries(nodes, equal_epoch=0):
    """A cluster whose epochs, counted from 1, had these primaries."""
    store = await cluster()
    records = {SUMMARY_KEY: Summary(started_at_s=0, finished_at_s=0, equal_epoch=equal_epoch)}
    for epoch, node in enumerate(nodes, 1):
        branch = BranchRecord(epoch=epoch, node=node, first_sequence=epoch)
        records[epoch_key(BRANCHES_PREFIX, epoch)] = branch
    await store.txn(Txn(then=tuple(Put(key, encoded(each)) for key, each in records.items())))
    return store


DISPUTE = dict.fromkeys("abc", "disputed")
OUTVOTED = {"a": "outvoted"}


@pytest.mark.parametrize(
    ("primaries", "equal_epoch", "expected"),
    [
        ("a", 1, DISPUTE),
        ("abc", 0, DISPUTE),
        ("ab", 1, DISPUTE),
        ("abab", 2, DISPUTE),
        ("ab", 2, OUTVOTED),
        ("bc", 0, OUTVOTED),
    ],
)
async def test_primary_since_the_last_equal_comparison_is_not_outvoted(
    primaries, equal_epoch, expected
):
    store = await with_primaries(primaries, equal_epoch)
    await differ(store, [A], [B, C], protects_authors=True)
    assert await causes(store) == expected


@pytest.mark.parametrize(
    ("primaries", "replaces", "expected"),
    [("ab", "a0", OUTVOTED), ("ab", A.incarnation, DISPUTE), ("aba", "a0", DISPUTE)],
)
async def test_only_a_finished_clone_ends_the_protection(primaries, replaces, expected):
    store = await with_primaries(primaries)
    await clone(store, A, B, epoch=2, replaces=replaces)
    await differ(store, [A], [B, C], protects_authors=True)
    assert await causes(store) == expected


async def test_primary_that_fails_its_own_check_loses_the_dispute():
    store = await with_primaries("a")
    await differ(store, [A], [B], protects_authors=True)
    await differ(store, [A], [B, C], protects_authors=True)
    marks = (await suspects.read_suspects(store)).values()
    assert [(each.seen_on, each.is_vote) for each in marks] == [("a", True)] * 3
    await suspects.mark_suspect(store, A, "damaged", "a page", wall_s=2.0)
    assert await causes(store) == {"a": "damaged"}
