"""A major upgrade pauses the cluster, and mixed versions decide who follows and who is copied."""

from dataclasses import replace

import pytest
from msgspec import structs
from tests.unit.cluster.situations import (
    AHEAD,
    AT,
    BOTH_SEALED,
    E1,
    E2,
    POLICY,
    A,
    B,
    C,
    primary,
    record,
    replica,
    seal,
    seen,
    status,
    store,
    vacant,
)

from primacy.cluster import actions as do
from primacy.cluster.planner.plan import plan
from primacy.cluster.upgrade import replica_to_hold
from primacy.engines.api import ServerState
from primacy.model import Epoch
from primacy.replication.records import SwitchoverRequest
from primacy.replication.upgrade import ARCHIVE, UpgradeRecord
from primacy.routing.view import RouterView

OLD, NEW = "10.11.9", "11.8.2"
ROLLING = UpgradeRecord(id="u", phase="rolling", bin_dir="/new", version=NEW)
STOPPED = structs.replace(
    ROLLING, phase="stopped", node=A, epoch=E1, replicas=(B, C), held=C, stopped_at=AT
)
SHUT_DOWN = seen(A, state=ServerState.STOPPED, has_handed_over=True)


def during(primary_record=None, **changes):
    return store(primary=primary_record or record(), upgrade=structs.replace(STOPPED, **changes))


def action(view):
    return type(plan(view, POLICY).action)


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, do.Convert),
        ({"phase": "converted"}, do.SwitchToUpgrade),
        ({"phase": "converted", "awaited": (B,)}, type(None)),
        ({"phase": "converted", "awaited": (ARCHIVE,)}, type(None)),
        ({"phase": "converted", "failure": "cancelled"}, do.GiveUp),
    ],
)
def test_primary_switches_only_after_every_report(changes, expected):
    assert action(primary(store=during(**changes), engine=SHUT_DOWN)) is expected


def test_stopped_replica_stays_down_until_the_attempt_is_void():
    down = seen(B, state=ServerState.STOPPED)
    assert action(replica(store=during(), engine=down)) is type(None)
    assert action(replica(store=replace(during(), primary=None), engine=down)) is do.Seal


@pytest.mark.parametrize("phase", ["requested", "stopped", "converted"])
def test_replica_with_replaced_data_ends_an_attempt_that_would_wait_for_it(phase):
    first = Epoch(3)
    attempt = during(record(A, first), phase=phase, epoch=first, awaited=(B,))
    down = seen(B, state=ServerState.STOPPED)
    assert action(replica(store=replace(attempt, first_epoch=first), engine=down)) is do.FailUpgrade


def test_held_replica_waits_while_the_other_reuses_its_files():
    first = Epoch(3)
    after = replace(
        during(record(A, first), phase="switched", first_epoch=first),
        first_epoch=first,
        nodes={A: status(A, sealed_epoch=first)},
    )
    actions = {
        n: action(replica(n, store=after, engine=seen(n, state=ServerState.STOPPED)))
        for n in (B, C)
    }
    assert actions == {B: do.Relink, C: type(None)}


@pytest.mark.parametrize(
    ("changes", "held"),
    [({}, C), ({"acks": 2}, None), ({"never_promote": frozenset({C})}, None)],
)
def test_replica_is_held_only_if_it_is_spare_and_promotable(changes, held):
    assert replica_to_hold(replace(POLICY, **changes), A) == held


@pytest.mark.parametrize(("is_rolled_back", "is_kept"), [(False, True), (True, False)])
def test_router_counts_only_a_rollback_as_a_loss(is_rolled_back, is_kept):
    upgrade = structs.replace(STOPPED, first_epoch=Epoch(3), is_rolled_back=is_rolled_back)
    assert RouterView(first_epoch=Epoch(3), upgrade=upgrade).has_writes_of(E1) is is_kept


MIXED = {B: status(B, version=NEW), C: status(C, version=OLD)}


def test_old_version_wins_a_tie():
    actions = {node: action(vacant(node, nodes=MIXED, **BOTH_SEALED)) for node in (B, C)}
    assert actions == {B: type(None), C: do.Claim}


def test_new_version_wins_if_only_it_has_every_write():
    sealed = BOTH_SEALED | {"seals": {B: seal(B, E2, AHEAD), C: seal(C)}}
    actions = {node: action(vacant(node, nodes=MIXED, **sealed)) for node in (B, C)}
    assert actions == {B: do.Claim, C: type(None)}


def test_switchover_to_a_version_that_others_cannot_follow_is_refused():
    request = SwitchoverRequest(request_id="s", target=B)
    step = plan(primary(store=store(primary=record(), nodes=MIXED, switchover=request)), POLICY)
    assert isinstance(step.action, do.EndRequest)
    assert "cannot follow" in step.reason


def test_replica_upgrades_itself_before_it_follows_a_newer_primary():
    mixed = store(primary=record(), nodes={A: status(A, version=NEW)}, upgrade=ROLLING)
    assert action(replica(store=mixed, engine=seen(B, version=OLD))) is do.SwitchPrograms
    assert action(replica(store=mixed, engine=seen(B, version=NEW))) is do.Follow


def test_old_node_is_not_copied_from_an_upgraded_replica():
    nodes = {A: status(A, version=OLD), C: status(C, installed_version=OLD), B: MIXED[B]}
    spare = structs.replace(store().durability, acks=0, members=())
    view = replica(
        C,
        store=store(primary=record(), nodes=nodes, durability=spare),
        engine=seen(C, state=ServerState.ABSENT),
    )
    assert plan(view, POLICY).donor == A
