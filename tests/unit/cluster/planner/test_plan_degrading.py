"""A primary degrades to the replicas that remain, and before a member is stopped on request."""

from dataclasses import replace

import msgspec
import pytest
from tests.unit.cluster.situations import (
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
    seen,
    status,
    store,
)

from primacy.cluster import actions as do
from primacy.cluster.planner.plan import plan
from primacy.cluster.view import LeaseView, PageView, ProgressView
from primacy.engines.api import Sending
from primacy.model import Member, Position, Revision
from primacy.replication.records import BranchRecord, NodeTask

DEGRADING = replace(POLICY, acks=2, on_timeout="degrade", timeout_s=10.0)


def waiting_for(acks, *nodes):
    members = tuple(Member(node, INC[node]) for node in nodes)
    return msgspec.structs.replace(durability(), acks=acks, members=members, is_degraded=not acks)


def leading(stands, *, connected, acks=None, blocked_for_s=0.0, **more):
    """The nodes that are not `connected` have been locked out."""
    sending = Sending(
        acks=stands.acks if acks is None else acks,
        receivers=frozenset(connected),
        excluded=frozenset({B, C} - set(connected)),
    )
    nodes = {
        node: status(node, state="running" if node in connected else "stopped") for node in (B, C)
    }
    return primary(
        engine=seen(A, is_read_only=False, sending=sending),
        store=store(**{"primary": record(), "durability": stands, "nodes": nodes} | more),
        blocked_for_s=blocked_for_s,
    )


def test_one_replica_that_remains_is_still_waited_for():
    view = leading(waiting_for(2, B, C), connected=[B], blocked_for_s=10.0)
    assert plan(view, DEGRADING).action.record == waiting_for(1, B)
    assert plan(replace(view, blocked_for_s=0.1), DEGRADING).action is None


def test_a_member_that_receives_nothing_is_the_one_that_leaves():
    nodes = {B: status(B, received=AHEAD), C: status(C, received=AT)}
    view = leading(waiting_for(2, B, C), connected=[B, C], blocked_for_s=10.0, nodes=nodes)
    view = replace(
        view,
        engine=replace(view.engine, received=AHEAD),
        progress=ProgressView(unmoved_for_s={B: 10.0, C: 10.0}),
    )
    action = plan(view, DEGRADING).action
    assert (type(action), action.node) == (do.Exclude, C)


def test_the_first_step_releases_the_commits_before_a_second_is_taken():
    view = leading(waiting_for(1, B), connected=[B], acks=2, blocked_for_s=11.0)
    action = plan(view, DEGRADING).action
    assert (type(action), action.acks) == (do.SetAcks, 1)
    later = leading(waiting_for(1, B), connected=[], blocked_for_s=10.0, durability_for_s=10.0)
    assert plan(later, DEGRADING).action.record == waiting_for(0)


def test_the_first_replica_that_returns_is_waited_for_again():
    view = leading(waiting_for(0, B), connected=[B], acks=1)
    assert plan(view, DEGRADING).action.record == waiting_for(1, B)


@pytest.mark.parametrize(("kind", "of"), [("restart-database", "0"), ("reinit", INC[B])])
def test_the_only_replica_is_let_go_without_blocking_writes(kind, of):
    task = NodeTask(request_id="r", node=B, kind=kind, of=of)
    asked = {"tasks": {B: task}, "task_mods": {B: Revision(9)}}
    policy = replace(DEGRADING, acks=1)
    view = leading(waiting_for(1, B), connected=[B], **asked)
    action = plan(view, policy).action
    assert (type(action), action.node) == (do.Exclude, B)
    assert plan(view, replace(policy, on_timeout="block")).action is None
    cut_off = leading(waiting_for(1, B), connected=[], **asked)
    assert plan(cut_off, policy).action.record == waiting_for(0)
    let_go = leading(
        waiting_for(0), connected=[B], nodes={B: status(B, acknowledges=False)}, **asked
    )
    assert plan(let_go, policy).action is None, "it does not join again before it has stopped"


def opening(waited_for_row_s):
    row = Position(E2, 11)
    follower = status(B, following_epoch=E2, received=row, applied=row, acknowledges=False)
    branches = {
        E1: BranchRecord(epoch=E1, node=A, first_sequence=1),
        E2: BranchRecord(epoch=E2, node=A, first_sequence=11),
    }
    sending = Sending(acks=2, receivers=frozenset({B}), excluded=frozenset({C}))
    return primary(
        engine=seen(A, received=row, applied=row, sending=sending),
        store=store(epoch=E2, primary=record(A, E2), branches=branches, nodes={B: follower}),
        lease=LeaseView(lease=7, left_s=2.0, epoch=E2),
        page=PageView(epoch=E2, state="armed"),
        blocked_for_s=30.0,
        waited_for_row_s=waited_for_row_s,
    )


def test_a_slow_promotion_gives_the_replicas_their_time_and_keeps_those_that_come():
    assert plan(opening(2.0), DEGRADING).action is None
    recorded = plan(opening(10.0), DEGRADING).action.record
    assert recorded == msgspec.structs.replace(waiting_for(1, B), epoch=E2)
