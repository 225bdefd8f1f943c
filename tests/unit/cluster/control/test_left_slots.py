"""What `status` says about the slots that a change of primary has left behind."""

import pytest
from tests.unit.cluster.control.statuses import NOW_S, A, B, C, primary, replica, well

from primacy.cluster.control.left_slots import LOSS_SHOWN_FOR_S, left_slot_findings
from primacy.cluster.left_behind import own_slots
from primacy.engines.postgresql.user_slots import drop_statement
from primacy.replication.records import (
    FAILOVER_SLOT,
    LOGICAL_SLOT,
    PHYSICAL_SLOT,
    HistoryRecord,
    LocalObject,
)

ORIGINAL = LocalObject(FAILOVER_SLOT, "feed")
COPY = LocalObject(FAILOVER_SLOT, "feed", is_copy=True)
UNMARKED = LocalObject(LOGICAL_SLOT, "feed")
PHYSICAL = LocalObject(PHYSICAL_SLOT, "feed")
MISSED = "may have missed changes"


def to(node, *, left=None, has_own=False, wall_s=NOW_S):
    left_behind = (str(left),) if left else ()
    return {
        "node": node,
        "left_behind": left_behind,
        "own_slots": ("feed",) * has_own,
        "wall_s": wall_s,
    }


def said(*changes, on_a=(), on_b=()):
    """The last change is to a, which is the primary."""
    history = tuple(
        HistoryRecord(epoch=epoch, kind="switchover", reason="", steps_s={}, **change)
        for epoch, change in enumerate(changes, 1)
    )
    nodes = {A: primary(local_objects=on_a), B: replica(B, local_objects=on_b), C: replica(C)}
    findings = left_slot_findings(well(nodes=nodes, history=history, epoch=len(history)))
    return " ".join(f"{each.message} {each.remedy}" for each in findings)


@pytest.mark.parametrize(
    ("on_b", "remedy"),
    [((ORIGINAL,), "switchover --to b"), ((COPY,), "is gone"), ((), "is gone")],
)
def test_switching_back_is_advised_only_if_the_former_primary_keeps_the_slot(on_b, remedy):
    assert remedy in said(to(B), to(A, left=ORIGINAL), on_b=on_b)


def test_a_new_slot_with_the_same_name_does_not_end_the_warning():
    assert MISSED in said(to(B), to(A, left=UNMARKED), on_a=(ORIGINAL,))
    assert MISSED in said(to(A), to(B, left=ORIGINAL), to(A), on_a=(COPY,))
    returns_to_the_new_slot = [to(A, left=UNMARKED), to(C, left=UNMARKED), to(A, has_own=True)]
    assert MISSED in said(to(B), *returns_to_the_new_slot, on_a=(UNMARKED,))


@pytest.mark.parametrize("on_a", [(UNMARKED,), ()])
@pytest.mark.parametrize("left_again", [None, UNMARKED])
def test_switching_back_ends_the_warning_even_if_the_slot_is_then_dropped(on_a, left_again):
    back = to(A, has_own=True, left=left_again)
    assert said(to(A), to(B, left=UNMARKED), back, on_a=on_a) == ""


def test_a_copy_that_became_ready_just_before_the_promotion_raises_no_alarm():
    assert said(to(B), to(A, left=ORIGINAL), on_a=(COPY,)) == ""


def test_a_physical_slot_only_has_to_be_created_again():
    assert "Create the physical slot again" in said(to(B), to(A, left=PHYSICAL))
    assert said(to(B), to(A, left=PHYSICAL), on_a=(PHYSICAL,)) == ""


def test_the_warning_ends_after_a_day():
    assert said(to(B), to(A, left=ORIGINAL, wall_s=NOW_S - LOSS_SHOWN_FOR_S)) == ""


@pytest.mark.parametrize(
    ("on_primary", "on_target", "own"),
    [((ORIGINAL,), COPY, ()), ((), COPY, ("feed",)), ((UNMARKED,), UNMARKED, ("feed",))],
)
def test_a_copy_of_the_primarys_slot_is_not_the_targets_own(on_primary, on_target, own):
    nodes = {A: primary(local_objects=on_primary), B: replica(B, local_objects=(on_target,))}
    assert own_slots(nodes, A, B) == own
    assert own_slots(nodes, B, B) == ()


def test_the_remedy_drops_every_slot_that_it_names():
    assert drop_statement(["warm", "late"]) == (
        "SELECT pg_drop_replication_slot('late'), pg_drop_replication_slot('warm')"
    )
