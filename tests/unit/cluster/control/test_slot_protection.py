"""When `status` shows a logical slot as protected."""

import pytest
from msgspec.structs import replace
from tests.unit.cluster.control.statuses import A, B, C, primary, replica, store, well

from primacy.cluster.control.left_behind import slot_answers
from primacy.cluster.control.roster import Placement
from primacy.replication.records import FAILOVER_SLOT, LocalObject


def with_copies_on(*holders):
    copy = LocalObject(FAILOVER_SLOT, "feed", is_copy=True)
    replicas = {node: replica(node, local_objects=(copy,) * (node in holders)) for node in (B, C)}
    return {A: primary(local_objects=(LocalObject(FAILOVER_SLOT, "feed"),)), **replicas}


def answering(*nodes):
    return {node: store(node) for node in nodes}


@pytest.mark.parametrize(
    ("situation", "reason"),
    [
        ({"nodes": with_copies_on(B, C)}, ""),
        ({"nodes": with_copies_on(B)}, "no ready copy on c"),
        ({"nodes": with_copies_on(B), "placements": {C: Placement(purpose="analytics")}}, ""),
        ({"nodes": with_copies_on(B), "placements": {C: Placement(is_cascading=True)}}, ""),
        ({"nodes": with_copies_on(B), "witnesses": frozenset({C})}, ""),
        ({"nodes": with_copies_on(B), "stores": answering(A, B)}, ""),
        ({"nodes": with_copies_on(C), "stores": answering(A, C)}, "no ready copy on b"),
        ({"nodes": with_copies_on(), "members": (A,)}, "no replica could take over"),
        (
            {"nodes": with_copies_on(B, C), "durability": replace(well().durability, acks=0)},
            "replication is asynchronous",
        ),
    ],
)
def test_every_possible_successor_needs_a_copy(situation, reason):
    """Only b is in the sync set, so it counts even while it is down."""
    (answer,) = slot_answers(well(**situation))
    assert (answer.name, answer.is_protected, answer.reason) == ("feed", not reason, reason)
