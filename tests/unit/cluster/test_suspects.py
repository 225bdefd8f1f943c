"""Which side of a mismatch is marked, and when a clone gets its vote."""

import pytest

from primacy.clock import SystemClock
from primacy.cluster import features, suspects
from primacy.cluster.transactions import status_txn
from primacy.coordination.api import Put, Txn
from primacy.coordination.memory import MemoryStore
from primacy.coordination.records import read_prefix
from primacy.model import Member
from primacy.replication.records import (
    BRANCHES_PREFIX,
    DIVERGED_PREFIX,
    PRIMARY_KEY,
    BranchRecord,
    DivergedRecord,
    NodeStatus,
    PrimaryRecord,
    encoded,
    epoch_key,
)
from primacy.replication.suspicion import BY_OPERATOR, COPIES_PREFIX, CRASHED, CopyRecord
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


@pytest.mark.parametrize(("primary", "reported"), [(A, []), (B, ["a-dispute-2"])])
async def test_a_dispute_that_ends_under_the_other_sides_primary_leaves_a_report(primary, reported):
    store = await with_unreplicated_change()
    record = PrimaryRecord(node=primary.node, incarnation=primary.incarnation, epoch=2)
    await store.txn(Txn(then=(Put(PRIMARY_KEY, encoded(record)),)))
    await suspects.record_agreement(store, [A, B, C])
    assert await causes(store) == {}
    entries = (await read_prefix(store, DIVERGED_PREFIX, DivergedRecord)).values()
    assert [each.ident for each in entries] == reported
    assert all("t was written" in each.why_replaced for each in entries)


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


A2, B2, C2 = (Member(node, f"{node}2") for node in "abc")


async def cloned(store, member, donor):
    await clone(store, member, donor, awaits_mark=True)
    await report(store, member)
    await suspects.inherit_mark(store, member)


async def origins(store):
    return {node: each.is_origin for node, each in (await suspects.read_suspects(store)).items()}


async def with_vote_against_a():
    store = await with_primaries("a")
    await differ(store, [A], [B, C], protects_authors=True)
    return store


@pytest.fixture(params=[with_unreplicated_change, with_vote_against_a])
def with_dispute(request):
    return request.param


async def test_dispute_ends_when_all_nodes_are_copies_of_the_origin(with_dispute):
    store = await with_dispute()
    await cloned(store, B2, A)
    await differ(store, [A, B2], [C], protects_authors=True)
    assert await origins(store) == {"a": True, "b": True, "c": False}
    await cloned(store, C2, B2)
    assert await causes(store) == {}


async def test_decision_against_the_origin_applies_to_its_copies(with_dispute):
    store = await with_dispute()
    await cloned(store, B2, A)
    await suspects.mark_suspect(store, A, "damaged", BY_OPERATOR, wall_s=2.0)
    assert await causes(store) == {"a": "damaged", "b": "damaged"}
    await cloned(store, A2, B2)
    assert await causes(store) == {"a": "damaged", "b": "damaged"}


@pytest.mark.parametrize(
    ("detail", "marked"), [(f"{CRASHED} during TRUNCATE", {"a", "b"}), ("a page is torn", {"a"})]
)
async def test_clone_inherits_damage_that_its_own_check_cannot_find(detail, marked):
    store = await cluster()
    await suspects.mark_suspect(store, A, "damaged", detail, wall_s=2.0)
    await cloned(store, B2, A)
    assert await causes(store) == dict.fromkeys(marked, "damaged")


async def test_decision_against_a_copy_leaves_the_origin_alone(with_dispute):
    store = await with_dispute()
    await cloned(store, B2, A)
    await suspects.mark_suspect(store, B2, "damaged", BY_OPERATOR, wall_s=2.0)
    assert await causes(store) == DISPUTE | {"b": "damaged"}


@pytest.mark.parametrize(("donor", "is_origin"), [(B2, True), (C, False)])
async def test_dispute_outlives_its_origin_while_a_copy_has_that_data(
    with_dispute, donor, is_origin
):
    store = await with_dispute()
    await cloned(store, B2, A)
    await suspects.mark_suspect(store, A, "damaged", "a page", wall_s=2.0)
    assert await causes(store) == DISPUTE | {"a": "damaged"}
    await cloned(store, A2, donor)
    assert await origins(store) == {"a": is_origin, "b": True, "c": False}
    await report(store, C2)
    assert await causes(store) == ({} if is_origin else {"a": "disputed", "b": "disputed"})


async def test_copy_of_the_origin_lacks_a_later_unreplicated_change():
    store = await with_unreplicated_change()
    await cloned(store, B2, A)
    await suspects.record_unreplicated(store, SystemClock(), A.node, "u was written")
    assert await origins(store) == {"a": True, "b": False, "c": False}


async def test_unreplicated_change_on_a_second_node_keeps_the_first_in_dispute():
    store = await with_unreplicated_change()
    await suspects.record_unreplicated(store, SystemClock(), B.node, "u was written")
    await cloned(store, C2, B)
    assert await causes(store) == DISPUTE


async def test_clone_takes_its_donors_side_in_a_dispute_without_a_majority():
    store = await cluster()
    await differ(store, [A], [B])
    await cloned(store, C2, A)
    await suspects.mark_suspect(store, A, "damaged", BY_OPERATOR, wall_s=2.0)
    await cloned(store, A2, B)
    assert await causes(store) == DISPUTE
    await suspects.mark_suspect(store, C2, "damaged", BY_OPERATOR, wall_s=3.0)
    assert await causes(store) == {"c": "damaged"}
