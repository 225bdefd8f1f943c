"""A switchover waits for, refuses or reports what it would leave behind."""

from dataclasses import replace

import pytest
from tests.unit.cluster.situations import (
    AHEAD,
    BOTH_SEALED,
    INC,
    POLICY,
    A,
    B,
    C,
    primary,
    record,
    seal,
    status,
    store,
    vacant,
)

from primacy.cluster import actions as do
from primacy.cluster.planner.plan import plan
from primacy.replication.records import (
    FAILOVER_SLOT,
    GLOBAL_VARIABLE,
    LOGICAL_SLOT,
    PHYSICAL_SLOT,
    SYSTEM_SETTING,
    UNLOGGED_CONTENTS,
    Collation,
    LocalObject,
    SwitchoverRequest,
)
from primacy.replication.suspicion import SuspectRecord

STRICT = replace(POLICY, refuses_stranding=True)
ORIGINAL = LocalObject(FAILOVER_SLOT, "feed")
COPY = LocalObject(FAILOVER_SLOT, "feed", is_copy=True)


def to(target, **fields):
    return SwitchoverRequest(request_id="x", target=target, **fields)


def planned(request, own=ORIGINAL, on_c=(), policy=POLICY, **records):
    nodes = {**store().nodes, C: status(C, local_objects=on_c)}
    view = primary(store=store(primary=record(), switchover=request, nodes=nodes, **records))
    return plan(replace(view, engine=replace(view.engine, local_objects=(own,))), policy)


@pytest.mark.parametrize("on_c", [(), (ORIGINAL,)])
def test_it_waits_for_a_copy_of_a_failover_slot_and_is_then_refused(on_c):
    waiting = planned(to(C), on_c=on_c, switchover_for_s=5.0)
    assert (waiting.action, waiting.look_again_s) == (None, 15.0)
    refusal = planned(to(C), on_c=on_c, switchover_for_s=20.0).action
    assert isinstance(refusal, do.EndRequest)
    assert not refusal.is_done
    assert "c has no ready copy of failover slot feed" in refusal.reason


def test_it_does_not_wait_while_routers_hold_their_clients():
    step = planned(to(C, is_begun=True), switchover_mod=9, switchover_for_s=0.0)
    assert isinstance(step.action, do.EndRequest)


def test_a_replica_with_a_ready_copy_outranks_a_higher_priority():
    action = planned(to(None), on_c=(COPY,), policy=replace(POLICY, priority={B: 9})).action
    assert (type(action), action.target) == (do.BeginHandover, C)


@pytest.mark.parametrize(
    ("kind", "policy", "expected"),
    [
        (LOGICAL_SLOT, POLICY, do.BeginHandover),
        (LOGICAL_SLOT, STRICT, do.EndRequest),
        (PHYSICAL_SLOT, STRICT, do.BeginHandover),
        ("kind of a later release", STRICT, do.BeginHandover),
    ],
)
def test_stranding_is_refused_only_if_configured(kind, policy, expected):
    assert isinstance(planned(to(C), LocalObject(kind, "feed"), policy=policy).action, expected)


def test_unlogged_contents_are_refused_at_once_whatever_is_configured():
    own = LocalObject(UNLOGGED_CONTENTS, "cache")
    refusal = planned(to(C), own, switchover_for_s=0.0).action
    assert all(each in refusal.reason for each in ("cache", "primacy:disposable", "--force"))
    assert isinstance(planned(to(C, is_forced=True), own).action, do.BeginHandover)
    policy = replace(POLICY, preferred=frozenset({C}), return_to_preferred=True, return_calm_s=0.0)
    assert planned(None, own, policy=policy).action is None


def test_a_forced_switchover_and_a_damaged_primary_do_not_wait():
    assert isinstance(planned(to(C, is_forced=True)).action, do.BeginHandover)
    mark = SuspectRecord(node=A, incarnation=INC[A], cause="damaged", detail="")
    assert isinstance(planned(to(C), suspects={A: mark}).action, do.BeginHandover)


def test_the_return_to_the_preferred_site_waits_for_the_copy():
    policy = replace(POLICY, preferred=frozenset({C}), return_to_preferred=True, return_calm_s=0.0)
    waiting = planned(None, policy=policy)
    assert waiting.action is None
    assert "failover slot feed" in waiting.reason
    assert isinstance(planned(None, on_c=(COPY,), policy=policy).action, do.AskSwitchover)


@pytest.mark.parametrize("kind", [LOGICAL_SLOT, PHYSICAL_SLOT, SYSTEM_SETTING])
def test_an_unattended_switchover_leaves_nothing_behind(kind):
    own = LocalObject(kind, "feed")
    assert isinstance(planned(to(C), own).action, do.BeginHandover)
    assert isinstance(planned(to(C, is_unattended=True), own).action, do.EndRequest)


def test_an_unattended_switchover_ignores_what_a_restart_would_discard_too():
    own = LocalObject(GLOBAL_VARIABLE, "long_query_time")
    assert isinstance(planned(to(C, is_unattended=True), own).action, do.BeginHandover)


@pytest.mark.parametrize(("checksum", "expected"), [(1, do.BeginHandover), (2, do.EndRequest)])
def test_a_setting_is_left_behind_if_the_target_has_another_value(checksum, expected):
    own = LocalObject(SYSTEM_SETTING, "work_mem", is_copy=True, checksum=1)
    other = LocalObject(SYSTEM_SETTING, "work_mem", is_copy=True, checksum=checksum)
    assert isinstance(planned(to(C, is_unattended=True), own, (other,)).action, expected)


def winners(vacant_for_s=0.1, **records):
    """Return the nodes that claim after the loss of a, if only c has a copy of its slot."""
    nodes = {A: status(A, local_objects=(ORIGINAL,)), B: status(B)}
    nodes[C] = status(C, local_objects=(COPY,))
    views = [vacant(node, **BOTH_SEALED | {"nodes": nodes} | records) for node in (B, C)]
    views = [replace(it, store=replace(it.store, vacant_for_s=vacant_for_s)) for it in views]
    return [view.node for view in views if isinstance(plan(view, POLICY).action, do.Claim)]


def test_a_failover_prefers_an_equally_advanced_replica_that_has_the_slot():
    assert winners() == winners(POLICY.tie_wait_s + 0.1) == [C]
    assert winners(3 * POLICY.lease_ttl_s) == [B, C]


def test_replicas_wait_for_a_primary_with_unlogged_data_only_after_a_stop_of_all_nodes():
    nodes = {**store().nodes, A: status(A, local_objects=(LocalObject(UNLOGGED_CONTENTS, "t"),))}
    stopped = {"stopped_epoch": store().epoch}
    assert winners(2.0, nodes=nodes) == winners(2.0, nodes=store().nodes, **stopped) == [B, C]
    assert winners(2.0, nodes=nodes, **stopped) == []
    assert winners(60.0, nodes=nodes, **stopped) == [B, C]


def test_a_slot_never_outranks_a_longer_log_or_sound_data():
    assert winners(seals={B: seal(B, received=AHEAD), C: seal(C)}) == [B]
    mark = SuspectRecord(node=C, incarnation=INC[C], cause="damaged", detail="")
    assert winners(suspects={C: mark}) == [B]


@pytest.mark.parametrize(
    ("own", "on_c", "is_forced", "expected"),
    [
        ("2.36", "2.41", False, do.EndRequest),
        ("2.36", "2.41", True, do.BeginHandover),
        ("2.36", "2.36", False, do.BeginHandover),
        ("2.41", "2.41", False, do.BeginHandover),
    ],
)
def test_a_node_that_sorts_text_differently_does_not_take_over(own, on_c, is_forced, expected):
    ours, theirs = ((Collation("app", "default", "2.36", each),) for each in (own, on_c))
    nodes = {**store().nodes, C: status(C, collations=theirs)}
    request = to(C, is_forced=is_forced)
    view = primary(store=store(primary=record(), switchover=request, nodes=nodes))
    step = plan(replace(view, engine=replace(view.engine, collations=ours)), POLICY)
    assert type(step.action) is expected
