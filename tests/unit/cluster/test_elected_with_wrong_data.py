"""A node that is elected with wrong data lets no client write before it has handed over."""

from dataclasses import replace

import pytest
from tests.unit.cluster.situations import E1, INC, POLICY, A, B, C, primary, record, seen, store

from primacy.cluster.actions import AskSwitchover, BeginHandover, OfferHandover, Open
from primacy.cluster.planner.plan import plan
from primacy.cluster.planner.plan_primary import HAND_OVER_FIRST_S, HOLD_SEEN_S
from primacy.cluster.view import PageView
from primacy.engines.api import Sending
from primacy.replication.records import SwitchoverRequest
from primacy.replication.suspicion import SuspectRecord


def marks(*nodes):
    return {n: SuspectRecord(node=n, incarnation=INC[n], cause="damaged", detail="") for n in nodes}


def elected(excluded=(), **more):
    fields = {"primary": record(), "suspects": marks(A)} | more
    engine = seen(A, is_read_only=True, sending=Sending(acks=1, excluded=frozenset(excluded)))
    return primary(store=store(**fields), engine=engine, page=PageView(epoch=E1, state="armed"))


def requested(*, is_begun, for_s=0.0):
    request = SwitchoverRequest(request_id="r", target=B, is_begun=is_begun)
    return elected(switchover=request, switchover_mod=9, switchover_for_s=for_s)


def action(view):
    return plan(view, POLICY).action


def test_writes_are_enabled_only_once_the_routers_hold_their_clients():
    assert isinstance(action(elected()), AskSwitchover)
    assert isinstance(action(requested(is_begun=False)), BeginHandover)
    assert action(requested(is_begun=True)) is None
    held = requested(is_begun=True, for_s=HOLD_SEEN_S)
    assert isinstance(action(held), Open)
    opened = replace(held, engine=primary().engine, page=primary().page)
    assert isinstance(action(opened), OfferHandover)


@pytest.mark.parametrize(("excluded", "target"), [(B, C), (C, B)])
def test_a_member_that_the_promotion_has_just_disconnected_is_not_the_target(excluded, target):
    assert action(elected([excluded])).target == target


@pytest.mark.parametrize(
    "situation",
    [
        {"suspects": {}},
        {"suspects": marks(A, B, C)},
        {"nodes": {}},
        {"durability_for_s": HAND_OVER_FIRST_S},
    ],
    ids=["intact", "all wrong", "no replica", "attempts have failed"],
)
def test_writes_are_enabled_if_there_is_no_handover_to_wait_for(situation):
    assert isinstance(action(elected(**situation)), Open)
