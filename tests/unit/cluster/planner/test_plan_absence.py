"""With `acks = 0`, a replica that was away when the primary failed is not promoted by itself."""

import math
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
    seal,
    seen,
    status,
    store,
    vacant,
)

from primacy.cluster import actions as do
from primacy.cluster.following import FollowingWatch
from primacy.cluster.planner.plan import plan
from primacy.engines.api import Replication
from primacy.model import ORIGIN, Member, Position
from primacy.replication.records import DurabilityPolicy, DurabilityRecord

LOSSY = DurabilityRecord(epoch=E1, primary=Member(A, INC[A]), acks=0, members=(), is_lossy=True)
EARLIER = replace(POLICY, acks=0)
NEW = replace(EARLIER, absent_failover="refuse")
OVERRIDE = DurabilityPolicy(
    request_id="r", acks=0, on_timeout="block", timeout_s=10.0, degrade_failover="refuse"
)


def election(missed_s=math.inf, reported=AHEAD, **more):
    nodes = {A: status(A, received=reported), B: status(B), C: status(C)}
    view = vacant(B, **{"durability": LOSSY, "nodes": nodes, "seals": {B: seal(B)}} | more)
    return replace(view, missed_s=missed_s, store=replace(view.store, vacant_for_s=60.0))


@pytest.mark.parametrize(
    ("view", "policy"),
    [
        (election(), NEW),
        (election(missed_s=60.0), NEW),
        (election(reported=ORIGIN), NEW),
        (election(policy=OVERRIDE), EARLIER),
        (election(), POLICY),
    ],
    ids=["rebooted", "cut off", "no report", "override", "override was reset"],
)
def test_node_that_was_away_waits_for_the_primary(view, policy):
    step = plan(view, policy)
    assert step.action is None
    assert "`primacy failover --accept-loss a`" in step.reason


FOLLOWER = msgspec.structs.replace(seal(C, received=Position(E1, 9)), has_followed=True)


@pytest.mark.parametrize(
    ("view", "policy"),
    [
        (election(missed_s=0.5), NEW),
        (election(reported=AT), NEW),
        (election(seals={B: seal(B), C: FOLLOWER}), NEW),
        (election(failover=ACCEPTED), NEW),
        (election(), EARLIER),
    ],
    ids=["following", "has all", "ahead of a follower", "loss accepted", "earlier cluster"],
)
def test_node_is_promoted(view, policy):
    assert isinstance(plan(view, policy).action, do.Claim)


def missed_s(*moments, epoch=E1):
    """A moment has the time, the primary's report, the own position, and whether it receives."""
    watch = FollowingWatch()
    for now_s, reported, own, is_receiving in moments:
        nodes = {A: status(A, received=Position(E1, reported))}
        replication = Replication(upstream=A, is_receiving=is_receiving)
        engine = seen(B, received=Position(E1, own), following_epoch=epoch, replication=replication)
        result = watch.missed_s(store(durability=LOSSY, nodes=nodes), engine, now_s)
    return result


def test_time_counts_only_while_the_primary_goes_on_without_the_node():
    caught_up = (0, 10, 10, True)
    assert missed_s(caught_up, (1, 12, 10, False), (500, 12, 10, False)) == 1
    assert missed_s(caught_up, (20, 30, 20, True), (40, 50, 30, True)) == 0, "it only lags"
    assert missed_s(caught_up, (20, 30, 10, True)) == 20, "its link has gone silent"
    assert missed_s(caught_up, (20, 30, 10, False), (21, 31, 15, True)) == 20, "it is still behind"
    assert missed_s(caught_up, (20, 30, 10, False), (21, 31, 31, True)) == 0


def test_nothing_is_known_until_the_node_has_caught_up_in_this_epoch():
    assert missed_s((0, 10, 10, False)) == math.inf
    assert missed_s((0, 50, 10, True), (1, 51, 20, True)) == math.inf
    assert missed_s((0, 10, 10, True), epoch=E2) == math.inf
