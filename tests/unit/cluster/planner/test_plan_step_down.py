"""Stepping down when healthy replicas cannot reach the primary and its commits are blocked."""

from dataclasses import replace
from typing import Any  # A table row overrides any field.

import pytest
from tests.unit.cluster.situations import POLICY, A, B, C, primary, record, seen, status, store

from primacy.cluster import actions as do
from primacy.cluster.planner.plan import plan
from primacy.cluster.view import View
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
    for view in (copying(blocked_for_s=FOR_S - 0.1), slow, repeating):
        step = plan(view, POLICY)
        assert "without a copy" not in step.reason
