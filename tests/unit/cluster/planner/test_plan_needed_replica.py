"""A primary that has no usable replica gets one."""

from dataclasses import replace

import pytest
from tests.unit.cluster.planner.stopped_nodes import stopped
from tests.unit.cluster.situations import E1, E2, INC, POLICY, A, B, C, durability, status

from primacy.cluster import actions as do
from primacy.cluster.planner.plan import plan
from primacy.cluster.planner.plan_rejoin import (
    DEFERRING_FAILURES_MAX,
    FAILURES_PER_DONOR,
    HOPELESS_STARTS,
)
from primacy.cluster.view import HOPELESS_SALVAGES, DamageView
from primacy.engines.api import Replication, ServerState
from primacy.replication.records import DurabilityRecord, NodeTask, Pause

INHERITED = durability(E1, A, B, C)


def stranded(record=INHERITED, failed_starts=HOPELESS_STARTS, donor=None, **store):
    """The view of a, whose server does not start. Node b is elected, and c is stopped too."""
    view = stopped(A, record, failed_starts=failed_starts)
    nodes = {**view.store.nodes, C: status(C, state="stopped", donor=donor)}
    return replace(view, store=replace(view.store, nodes=nodes, **store))


def unsalvageable():
    view = stranded()
    engine = replace(view.engine, state=ServerState.RUNNING, needs_salvage=True)
    return replace(view, engine=engine, failures={"Salvage": HOPELESS_SALVAGES})


def refused(*, is_purged):
    view = stranded()
    replication = Replication(upstream=B, error="refused", is_purged=is_purged)
    engine = replace(
        view.engine, state=ServerState.RUNNING, following_epoch=E2, replication=replication
    )
    return replace(view, engine=engine, failures={}, error_for_s=1.0)


REINIT = {A: NodeTask(node=A, kind="reinit", of=INC[A], request_id="r")}


def asked_to_reinit():
    view = stranded(failed_starts=1, tasks=REINIT)
    return replace(view, store=replace(view.store, nodes={**view.store.nodes, A: status(A)}))


CASES = {
    "the primary is closed": (stranded(), do.Clone),
    "the sync set cannot shrink": (stranded(durability(E2, B, A)), do.Clone),
    "its relay log cannot be applied": (unsalvageable(), do.Clone),
    "a copy was requested": (asked_to_reinit(), do.Clone),
    "the primary has removed the log": (refused(is_purged=True), do.Clone),
    "another error has just appeared": (refused(is_purged=False), type(None)),
    "it may still start": (stranded(failed_starts=HOPELESS_STARTS - 1), do.Start),
    "another node is being copied": (stranded(donor=B), do.Start),
    "that copy does not end": (stranded(failed_starts=DEFERRING_FAILURES_MAX, donor=B), do.Clone),
    "the primary is suspected": (replace(stranded(), damage=DamageView(bad_donors={B})), do.Start),
    "the cluster is paused": (stranded(pause=Pause()), type(None)),
}


@pytest.mark.parametrize(("view", "expected"), CASES.values(), ids=CASES)
def test_next_step_of_a_node_that_cannot_follow(view, expected):
    step = plan(view, POLICY)
    assert type(step.action) is expected, step.reason


@pytest.mark.parametrize(("rounds", "donor"), [(0, C), (1, B), (2, C)])
def test_donors_take_turns_while_copies_fail(rounds, donor):
    lossy = DurabilityRecord(epoch=E2, primary=durability(E2, B).primary, acks=0, members=())
    view = stopped(A, lossy, failed_starts=HOPELESS_STARTS)
    view = replace(view, failures={**view.failures, "Clone": rounds * FAILURES_PER_DONOR})
    assert plan(view, POLICY).action.donor == donor
