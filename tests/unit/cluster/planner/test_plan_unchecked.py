"""A copy on which a statement may have had another result is neither promoted nor copied."""

from dataclasses import replace

import msgspec
import pytest
from tests.unit.cluster.situations import (
    ACCEPTED,
    AHEAD,
    AT,
    E1,
    E2,
    INC,
    POLICY,
    A,
    B,
    C,
    durability,
    primary,
    record,
    replica,
    seal,
    seen,
    status,
    store,
)

from primacy.cluster import actions as do
from primacy.cluster.planner.plan import plan
from primacy.cluster.view import LeaseView, View
from primacy.engines.api import Checks, ServerState
from primacy.model import Epoch, Position
from primacy.replication.records import FailoverRequest, Handover, SwitchoverRequest
from primacy.replication.suspicion import SuspectRecord

WHY = "no check has confirmed the rows of app.t"
CHECKED = Checks(examined=AT)
UNCHECKED = Checks(examined=AT, unchecked=WHY)
AUTHOR = Checks(is_author=True)
LOSSY = msgspec.structs.replace(durability(), acks=0, members=())
NONE = type(None)


def known(unchecked=(), **more):
    nodes = {node: status(node, unchecked=WHY * (node in unchecked)) for node in (A, B, C)}
    return store(**{"nodes": nodes, "silent_for_s": dict.fromkeys(nodes, 0.0)} | more)


def marked(node, cause):
    return {node: SuspectRecord(node=node, incarnation=INC[node], cause=cause, detail=WHY)}


def election(node, checks, unchecked=(), at=None, engine=None, **more):
    """The nodes of `at` have sealed at those positions, and every wait for a tie is over."""
    at = at or {B: AT, C: AT}
    seals = {each: seal(each, received=position) for each, position in at.items()}
    fields = {"primary": None, "vacant_for_s": 30.0, "seals": seals} | more
    engine = seen(node, received=at[node], applied=at[node], checks=checks, **engine or {})
    return View(node=node, store=known(unchecked, **fields), engine=engine)


def offered(checks):
    offer = Handover(request_id="r", epoch=E1, target=B, last_sequence=AT.sequence)
    view = replica(
        store=known(primary=record(), handover=offer),
        lease=LeaseView(lease=8, left_s=2.0, epoch=Epoch(0)),
    )
    return replace(view, engine=replace(view.engine, checks=checks))


def asked(target, unchecked, for_s=0.0, *, is_begun=False):
    request = SwitchoverRequest(request_id="r", target=target, is_forced=True, is_begun=is_begun)
    fields = {"primary": record(), "switchover": request, "switchover_for_s": for_s}
    return primary(store=known(unchecked, **fields))


ALL_SEALED = {A: AT, B: AT, C: AT}
IN_LATER_EPOCH = Position(E2, 11)
STEPS = {
    "a checked replica is elected": (election(B, CHECKED), do.Claim),
    "it first looks at all that it has received": (election(B, Checks()), do.Drain),
    "for which its server must run": (
        election(B, Checks(), engine={"state": ServerState.STOPPED}),
        do.Seal,
    ),
    "and have applied its relay log": (
        election(B, Checks(), engine={"needs_salvage": True}),
        do.Salvage,
    ),
    "a node that has led needs no check": (election(B, AUTHOR), do.Claim),
    "an unchecked one waits, whatever its status says": (election(B, UNCHECKED), NONE),
    "a checked one does not defer to it": (election(C, CHECKED, [B], vacant_for_s=0.0), do.Claim),
    "unless that has more": (election(C, CHECKED, [B], {B: AHEAD, C: AT}), NONE),
    "an operator gives the former primary up": (
        election(B, UNCHECKED, [B, C], failover=ACCEPTED),
        do.Claim,
    ),
    "giving up another node does not help": (
        election(B, UNCHECKED, [B], failover=FailoverRequest(request_id="r", accept_loss=(C,))),
        NONE,
    ),
    "nor do asynchronous commits": (election(B, UNCHECKED, [B, C], durability=LOSSY), NONE),
    "an accepted loss is the smallest one": (
        election(B, UNCHECKED, [B, C], {B: AT, C: AHEAD}, durability=LOSSY, failover=ACCEPTED),
        NONE,
    ),
    "the former primary returns at once": (
        election(A, AUTHOR, [B, C], ALL_SEALED, vacant_for_s=0.0),
        do.Claim,
    ),
    "also if its data is wrong": (
        election(A, AUTHOR, [B, C], ALL_SEALED, suspects=marked(A, "damaged")),
        do.Claim,
    ),
    "or an unchecked node has a later epoch's row": (
        election(A, AUTHOR, [B], ALL_SEALED | {B: IN_LATER_EPOCH}),
        do.Claim,
    ),
    "which does not hold back a checked successor either": (
        election(C, CHECKED, [B], ALL_SEALED | {B: IN_LATER_EPOCH}, suspects=marked(A, "damaged")),
        do.Claim,
    ),
    "it does not return if it has lost writes that such a node has": (
        election(A, AUTHOR, [B], ALL_SEALED | {B: AHEAD}),
        NONE,
    ),
    "without a record, a checked equal goes first": (
        election(B, UNCHECKED, [B, C], ALL_SEALED, durability=None),
        NONE,
    ),
    "but nothing is gained by waiting for another unchecked one": (
        election(B, UNCHECKED, [A, B, C], ALL_SEALED, durability=None),
        do.Claim,
    ),
    "a checked target takes over": (offered(CHECKED), do.Claim),
    "a target first looks at all that it has received": (offered(Checks()), do.Drain),
    "an unchecked target declines": (offered(UNCHECKED), NONE),
    "even a forced switchover waits for the check": (asked(B, [B]), NONE),
    "and is then refused": (asked(B, [B], POLICY.handover_catch_up_s), do.EndRequest),
    "a statement during the drain is awaited too": (asked(B, [B], 1.0, is_begun=True), NONE),
    "but only briefly": (asked(B, [B], POLICY.drain_s + 2.0, is_begun=True), do.EndRequest),
    "a wrong primary keeps its role while no replica is checked": (
        primary(store=known([B, C], primary=record(), suspects=marked(A, "damaged"))),
        NONE,
    ),
}


@pytest.mark.parametrize(("view", "expected"), STEPS.values(), ids=STEPS)
def test_next_step(view, expected):
    step = plan(view, POLICY)
    assert type(step.action) is expected, step.reason


def test_waiting_replica_names_the_statement_and_the_remedy():
    reason = plan(election(B, UNCHECKED, [B, C]), POLICY).reason
    assert WHY in reason
    assert "`primacy failover --accept-loss a`" in reason


@pytest.mark.parametrize(("unchecked", "target"), [(B, C), (C, B)])
def test_switchover_chooses_a_checked_replica(unchecked, target):
    assert plan(asked(None, [unchecked]), POLICY).action.target == target


def test_lasting_difference_is_reported():
    view = replica(store=known([B], primary=record()))
    engine = replace(view.engine, checks=replace(UNCHECKED, is_lasting=True))
    assert plan(replace(view, engine=engine), POLICY).action.cause == "differing"


@pytest.mark.parametrize(("cause", "expected"), [("differing", do.Clone), ("damaged", NONE)])
def test_only_replica_of_a_pair_is_cloned_if_it_differs(cause, expected):
    """Statements have no answer until then, whereas other damage can wait for an operator."""
    fields = {"durability": durability(E1, A, B), "suspects": marked(B, cause)}
    view = replica(store=known([B], primary=record(), **fields))
    step = plan(view, replace(POLICY, data_nodes=(A, B)))
    assert type(step.action) is expected, step.reason


@pytest.mark.parametrize(("unchecked", "donor"), [((), C), ((C,), A)])
def test_donor_is_checked(unchecked, donor):
    engine = seen(B, state=ServerState.ABSENT, incarnation=None)
    view = replica(store=known(unchecked, primary=record(), durability=LOSSY), engine=engine)
    assert plan(view, POLICY).action.donor == donor


@pytest.mark.parametrize(("needs_primary", "upstream"), [(False, C), (True, None)])
def test_cascading_replica_gets_a_repeated_check_from_the_primary(needs_primary, upstream):
    view = replica(store=known([B], primary=record(), durability=durability(E1, A, C)))
    engine = seen(B, checks=replace(UNCHECKED, needs_primary=needs_primary))
    action = plan(replace(view, engine=engine), replace(POLICY, upstreams={B: C})).action
    assert (type(action), action.upstream) == (do.Follow, upstream)
