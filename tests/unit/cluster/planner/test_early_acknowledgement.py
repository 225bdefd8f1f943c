"""A member of the inherited sync set attaches to a new primary in acknowledging mode."""

import math
from dataclasses import replace

import pytest
from tests.unit.cluster.situations import (
    E1,
    E2,
    POLICY,
    A,
    B,
    C,
    durability,
    record,
    replica,
    seen,
    status,
    store,
)

from primacy.cluster import actions as do
from primacy.cluster.members import EARLY_FOR_S, may_acknowledge_early
from primacy.cluster.planner.plan import plan
from primacy.cluster.publisher import Activity, status_of
from primacy.cluster.view import LeaseView, PageView, View
from primacy.cluster.view_builder import Records
from primacy.coordination.api import Change, KeyValue
from primacy.engines.api import Replication, Sending
from primacy.model import Position
from primacy.replication.records import EPOCH_KEY, BranchRecord, encoded

ROW = Position(E2, 11)


def claimed(for_s, **more):
    """C has claimed epoch 2, and the record of epoch 1 is still in effect."""
    return store(epoch=E2, primary=record(C, E2), claimed_for_s=for_s, **more)


def attached(**replication):
    replication = Replication(upstream=C, is_applying=True, **replication)
    return seen(B, following_epoch=E2, replication=replication)


@pytest.mark.parametrize(
    ("records", "acknowledges"),
    [
        (claimed(0.1), True),
        (claimed(EARLY_FOR_S), False),
        (claimed(math.inf), False),
        (claimed(0.1, durability=durability(E1, A, C)), False),
        (claimed(0.1, durability=durability(E2, C, A)), False),
    ],
)
def test_only_an_inherited_member_that_has_just_seen_the_claim_is_early(records, acknowledges):
    view = replica(store=records)
    follow = plan(view, POLICY).action
    assert (type(follow), follow.acknowledge) == (do.Follow, acknowledges)
    assert may_acknowledge_early(view) == acknowledges


def test_its_status_says_so_before_its_server_does():
    view = replica(store=claimed(0.1), engine=attached(acknowledges=False))
    assert status_of(view, Activity(may_acknowledge=True)).acknowledges
    assert not status_of(view, Activity()).acknowledges


def test_it_goes_on_while_it_receives_and_stops_if_it_is_locked_out():
    def action(*, is_receiving):
        engine = attached(acknowledges=True, is_receiving=is_receiving)
        return plan(replica(store=claimed(EARLY_FOR_S), engine=engine), POLICY).action

    assert action(is_receiving=True) is None
    assert action(is_receiving=False).acknowledge is False


def test_a_holder_that_the_new_record_will_not_name_is_excluded():
    holder = status(B, following_epoch=E2, upstream=C, received=ROW)
    branch = BranchRecord(epoch=E2, node=C, first_sequence=ROW.sequence)
    view = View(
        node=C,
        store=claimed(0.1, nodes={B: holder}, branches={E2: branch}),
        engine=seen(C, received=ROW, applied=ROW, sending=Sending(excluded=frozenset({A}))),
        lease=LeaseView(lease=7, left_s=2.0, epoch=E2),
        page=PageView(epoch=E2, state="armed"),
    )
    action = plan(view, replace(POLICY, acks=0)).action
    assert (type(action), action.node) == (do.Exclude, B)


def test_a_claim_counts_only_if_it_was_watched():
    def item(key, value):
        return KeyValue(key=key, value=encoded(value), create=1, mod=1, version=1)

    records = Records(B, 0.0)
    records.load([item(EPOCH_KEY, 1)], 1, 0.0)
    assert records.view(0.0, 0.0).claimed_for_s == math.inf
    records.apply([Change(EPOCH_KEY, item(EPOCH_KEY, 2))], 2, 5.0)
    assert records.view(6.0, 0.0).claimed_for_s == 1.0
