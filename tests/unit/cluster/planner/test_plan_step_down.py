"""Stepping down when the primary's writes fail or do not reach its healthy replicas."""

from dataclasses import replace
from typing import Any  # A table row overrides any field.

import pytest
from tests.unit.cluster.situations import (
    AHEAD,
    POLICY,
    A,
    B,
    C,
    primary,
    record,
    seen,
    status,
    store,
)

from primacy.cluster import actions as do
from primacy.cluster.planner.plan import plan
from primacy.cluster.view import DiskView, HostView, LinkView, ProgressView, View
from primacy.engines.api import Sending
from primacy.model import NodeId
from primacy.replication.records import Pause

FOR_S = POLICY.unreached_after_s


def out_of_reach(
    *, b: dict[str, Any] | None = None, blocked_for_s: float = FOR_S, **more: object
) -> View:
    """`b` overrides fields of that replica's status, and `more` those of the store view."""
    lost = {"is_receiving": False}
    nodes = {B: status(B, **(lost | (b or {}))), C: status(C, **lost)}
    return primary(
        store=store(primary=record(), **({"nodes": nodes, "unfit_for_s": {B: 6.0, C: 6.0}} | more)),
        engine=seen(A, is_read_only=False, sending=Sending(acks=1, waiting_commits=1)),
        blocked_for_s=blocked_for_s,
    )


def test_primary_steps_down_and_names_disconnected_replicas() -> None:
    step = plan(out_of_reach(), POLICY)
    assert isinstance(step.action, do.GiveUp)
    assert "b, c cannot reach this server" in step.reason


STAYS = {
    "a short cut heals by itself": out_of_reach(blocked_for_s=FOR_S - 0.1),
    "one that receives may have a reason not to acknowledge": out_of_reach(
        b={"is_receiving": True, "acknowledges": False}, unfit_for_s={C: 6.0}
    ),
    "one alone could not go on": out_of_reach(b={"state": "stopped"}),
    "a replica that broke would not help": out_of_reach(b={"error": "1062: duplicate entry"}),
    "nor one without space": out_of_reach(b={"is_disk_full": True}),
    "nor one that is gone": out_of_reach(silent_for_s={B: 60.0}),
    "paused, nobody would take over": out_of_reach(pause=Pause(reason="a test", wall_s=0.0)),
    "after some turns it is as bad everywhere": out_of_reach(
        recent_failover_count=POLICY.failovers_before_back_off
    ),
}


@pytest.mark.parametrize("view", STAYS.values(), ids=STAYS)
def test_primary_does_not_step_down(view: View) -> None:
    assert not isinstance(plan(view, POLICY).action, do.GiveUp)


def test_excluded_replicas_do_not_cause_step_down() -> None:
    view = out_of_reach()
    sending = replace(view.engine.sending, excluded=frozenset({NodeId("b")}))
    kept_out = replace(view, engine=replace(view.engine, sending=sending))
    assert not isinstance(plan(kept_out, POLICY).action, do.GiveUp)


def copying(*, blocked_for_s: float = FOR_S, c: dict[str, Any] | None = None) -> View:
    """Replica b is cloning the primary, and so is c unless `c` overrides its status."""
    broken = {"error": "1032: no such row", "acknowledges": False, "is_applying": False, "donor": A}
    nodes = {B: status(B, **broken), C: status(C, **(broken if c is None else c))}
    return out_of_reach(nodes=nodes, unfit_for_s={}, blocked_for_s=blocked_for_s)


@pytest.mark.parametrize("c", [None, {"state": "stopped", "acknowledges": False}])
def test_primary_steps_down_when_clone_and_commits_deadlock(
    c: dict[str, Any] | None,
) -> None:
    step = plan(copying(c=c), POLICY)
    assert isinstance(step.action, do.GiveUp)
    assert "without a new copy" in step.reason


def test_clone_causes_no_step_down_if_another_replica_can_acknowledge() -> None:
    slow = copying(c={})
    repeating = copying()
    sending = replace(repeating.engine.sending, repeats_acks=True)
    repeating = replace(repeating, engine=replace(repeating.engine, sending=sending))
    for view in (slow, repeating):
        assert "without a new copy" not in plan(view, POLICY).reason


@pytest.mark.parametrize(
    ("c", "on_timeout", "steps_down"),
    [
        (None, "block", True),
        ({"state": "absent", "acknowledges": False}, "block", True),
        ({"state": "stopped", "acknowledges": False}, "block", False),
        (None, "degrade", False),
    ],
)
def test_primary_waits_only_if_commits_may_end_without_a_copy(c, on_timeout, steps_down) -> None:
    step = plan(copying(blocked_for_s=1.0, c=c), replace(POLICY, on_timeout=on_timeout))
    assert isinstance(step.action, do.GiveUp) == steps_down


def starving(link: LinkView, *, c_for_s: float = FOR_S) -> View:
    """Both replicas report that they are connected, and their positions stand still."""
    sending = Sending(acks=1, waiting_commits=1)
    return primary(
        engine=seen(A, is_read_only=False, received=AHEAD, sending=sending),
        blocked_for_s=FOR_S,
        host=HostView(links={B: link, C: link}),
        progress=ProgressView(unmoved_for_s={B: FOR_S, C: c_for_s}),
    )


@pytest.mark.parametrize(
    ("view", "unit", "steps_down"),
    [
        (starving(LinkView(is_stalled=True)), "transactions", True),
        (starving(LinkView(is_stalled=True), c_for_s=1.0), "transactions", False),
        (starving(LinkView()), "transactions", False),
        (starving(LinkView()), "bytes", True),
        (starving(LinkView(is_busy=True)), "bytes", False),
    ],
)
def test_connected_replicas_that_receive_nothing(view, unit, steps_down) -> None:
    step = plan(view, replace(POLICY, position_unit=unit))
    assert isinstance(step.action, do.GiveUp) == steps_down


def test_large_transaction_that_has_just_arrived_has_not_lost_its_acknowledgement() -> None:
    arrived = store(primary=record(), nodes={B: status(B), C: status(C, received=AHEAD)})
    assert plan(replace(starving(LinkView(), c_for_s=0.1), store=arrived), POLICY).action is None
    assert "was lost" in plan(replace(starving(LinkView()), store=arrived), POLICY).reason


STALLED_DISK = HostView(disk=DiskView(stalled_s=FOR_S))
WRITE_FAILURES = {
    "Read-only file system": primary(host=HostView(disk=DiskView(error="Read-only file system"))),
    "not completed a write": primary(
        host=STALLED_DISK, progress=ProgressView(heartbeat_age_s=FOR_S)
    ),
    "no space": primary(progress=ProgressView(write_error="no space", write_error_for_s=FOR_S)),
}


@pytest.mark.parametrize("evidence", WRITE_FAILURES)
def test_primary_that_cannot_write_steps_down_only_if_that_helps(evidence: str) -> None:
    view = WRITE_FAILURES[evidence]
    step = plan(view, POLICY)
    assert isinstance(step.action, do.GiveUp)
    assert evidence in step.reason
    for obstacle in (
        {"pause": Pause(reason="a test", wall_s=0.0)},
        {"recent_failover_count": POLICY.failovers_before_back_off},
        {"silent_for_s": {B: 60.0}},
        {"nodes": {B: status(B, is_disk_full=True), C: status(C)}},
    ):
        hindered = replace(view, store=replace(view.store, **obstacle))
        assert not isinstance(plan(hindered, POLICY).action, do.GiveUp), obstacle
    assert plan(view, replace(POLICY, never_promote=frozenset({B, C}))).action is None


@pytest.mark.parametrize(
    "view",
    [
        primary(host=STALLED_DISK),
        primary(progress=ProgressView(heartbeat_age_s=600.0)),
        primary(host=HostView(disk=DiskView(slowness="2 s"), links={B: LinkView(is_lossy=True)})),
    ],
    ids=["heartbeats still commit", "a lock", "a slow disk and a lossy link"],
)
def test_load_moves_no_primary(view: View) -> None:
    assert plan(view, POLICY).action is None
