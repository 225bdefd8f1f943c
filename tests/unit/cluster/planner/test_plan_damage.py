"""What the planner does about mismatched, damaged and older copies."""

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
    replica,
    seal,
    seen,
    status,
    store,
)

from primacy.cluster import actions as do
from primacy.cluster.control.health import health_problems
from primacy.cluster.planner.plan import plan
from primacy.cluster.view import DamageView, View
from primacy.engines.api import Replication, ServerState
from primacy.model import ORIGIN, Position
from primacy.replication.records import BranchRecord, DivergedRecord, NodeTask
from primacy.replication.suspicion import CopyRecord, Reached, SuspectRecord

ROW = "row 1 differs"
NODES = {A: status(A, upstream=None, received=AHEAD, applied=AHEAD), B: status(B), C: status(C)}
C_IS_DOWN = {"silent_for_s": {C: 60.0}}


def upgraded(nodes=None, **more):
    return store(**{"primary": record(), "nodes": NODES | (nodes or {}), **more})


def marks(cause="outvoted", *nodes):
    return {
        node: SuspectRecord(node=node, incarnation=INC[node], cause=cause, detail=ROW)
        for node in nodes
    }


def stopped(error_for_s=2.0, **more):
    """Replica b, which cannot apply the record after `AT`."""
    replication = Replication(upstream=A, error=ROW, mismatch=ROW)
    return replica(
        store=upgraded(**more),
        engine=seen(B, following_epoch=E1, received=AHEAD, replication=replication),
        damage=DamageView(mismatch_by=AHEAD),
        error_for_s=error_for_s,
    )


def election(node, *seals, **more):
    """A view of a vacancy in which the former primary has waited for the others long enough."""
    sealed = {each.node: each for each in seals}
    fields = {"primary": None, "vacant_for_s": 4.0, "silent_for_s": {A: 0.0, B: 0.0, C: 0.0}}
    engine = seen(node, state=ServerState.STOPPED)
    return View(node=node, store=upgraded(seals=sealed, **fields | more), engine=engine)


def restarted(note):
    return msgspec.structs.replace(note, is_restarted=True)


WITHOUT_B = durability(E1, A, C)
C_PASSED = {C: status(C, received=AHEAD, applied=AHEAD)}
REINIT = {B: NodeTask(request_id="r", node=B, kind="reinit", of=INC[B])}
KEPT = CopyRecord(node=B, donor=A, epoch=E1, replaces="before", why_kept=ROW)
ENTRY = DivergedRecord(ident=KEPT.kept_ident, node=B, epoch=E1, count=0, why_replaced=ROW)
DISMISSED = msgspec.structs.replace(ENTRY, dismissed_wall_s=1.0)
KEEPING = DamageView(kept=frozenset({ENTRY.ident}))

AWAITS_MARK = CopyRecord(node=B, donor=A, epoch=E1, replaces="before", awaits_mark=True)


def sides(seen_on, *origins):
    """A dispute in which `origins` have the data that clients have seen."""
    return {
        node: msgspec.structs.replace(mark, seen_on=seen_on, has_seen_data=node in origins)
        for node, mark in marks("disputed", A, B, C).items()
    }


def asked_to_copy(suspects):
    return replica(
        store=upgraded(suspects=suspects, tasks=REINIT, task_mods={B: 9}, durability=WITHOUT_B)
    )


SITUATIONS = {
    "a finished clone inherits a mark": (
        replica(store=upgraded(copies={B: AWAITS_MARK})),
        do.InheritMark,
    ),
    "an unfinished one does not": (
        replica(store=upgraded(copies={B: msgspec.structs.replace(AWAITS_MARK, replaces=INC[B])})),
        None,
    ),
    "naming the origin decides against it": (asked_to_copy(sides(B, A, B)), do.ReportDamage),
    "naming a copy of it decides nothing": (asked_to_copy(sides(A, A, B)), do.Clone),
    "unless the origin is gone": (asked_to_copy(sides(A, B)), do.ReportDamage),
    "a mismatch alone replaces nothing": (stopped(), None),
    "it is reported as a dispute after a while": (stopped(6.0), do.ReportMismatch),
    "a dispute replaces nothing": (stopped(60.0, suspects=marks("disputed", A, B)), None),
    "a node that has applied the record decides": (stopped(nodes=C_PASSED), do.ReportMismatch),
    "not while the end of this node's log is unknown": (
        replace(
            stopped(),
            engine=replace(stopped().engine, state=ServerState.STOPPED, applied=ORIGIN),
            damage=DamageView(mismatch_by=AT),
        ),
        do.SaveDiverged,
    ),
    "a fresh clone does not": (
        stopped(nodes=C_PASSED, copies={C: CopyRecord(node=C, donor=A, epoch=E1)}),
        None,
    ),
    "so does one that has stopped at it": (
        stopped(nodes={C: status(C, error=ROW, mismatch=ROW)}),
        do.ReportMismatch,
    ),
    "the records of an outvoted primary are applied": (
        stopped(suspects=marks("outvoted", A)),
        do.Overrule,
    ),
    "an outvoted replica that has stopped is cloned": (
        stopped(suspects=marks("outvoted", B), durability=WITHOUT_B),
        do.Clone,
    ),
    "an operator decides a dispute": (
        stopped(suspects=marks("disputed", A, B), tasks=REINIT, task_mods={B: 9}),
        do.ReportDamage,
    ),
    "a wrong replica that works stays while it is in the sync set": (
        replica(store=upgraded(suspects=marks("damaged", B))),
        None,
    ),
    "it leaves the sync set if the other acknowledges": (
        primary(store=upgraded(suspects=marks("damaged", B))),
        do.Exclude,
    ),
    "it stays if the other is not there": (
        primary(
            store=upgraded(
                suspects=marks("damaged", B), durability=durability(E1, A, B), **C_IS_DOWN
            )
        ),
        None,
    ),
    "a wrong primary hands over": (
        primary(store=upgraded(suspects=marks("damaged", A), switchover_for_s=9.0)),
        do.AskSwitchover,
    ),
    "but not to another wrong node": (
        primary(store=upgraded(suspects=marks("damaged", A, B, C), switchover_for_s=9.0)),
        None,
    ),
    "a failed check is reported": (
        replica(store=upgraded(), damage=DamageView(finding="page 7")),
        do.ReportDamage,
    ),
    "so is a log that has gone back": (
        replica(
            store=upgraded(reached={B: Reached(INC[B], AHEAD)}),
            damage=DamageView(is_restarted=True),
        ),
        do.ReportDamage,
    ),
    "replaced data is kept": (replica(store=upgraded(copies={B: KEPT})), do.KeepOldData),
    "until it is dismissed": (
        replica(store=upgraded(diverged={ENTRY.ident: ENTRY}), damage=KEEPING),
        None,
    ),
    "and then deleted": (
        replica(store=upgraded(diverged={ENTRY.ident: DISMISSED}), damage=KEEPING),
        do.DiscardKeptData,
    ),
    "a former primary seals before it returns": (election(A), do.Seal),
    "it waits for a node that is up": (election(A, seal(A), seal(B)), None),
    "but not for ever": (election(A, seal(A), seal(B), vacant_for_s=30.0), do.Claim),
    "and not for one that is down": (election(A, seal(A), seal(B), **C_IS_DOWN), do.Claim),
    "it does not return ahead of a node that has more": (
        election(A, seal(A), seal(B, received=AHEAD), **C_IS_DOWN),
        None,
    ),
    "that node is promoted instead": (
        election(B, seal(A), seal(B, received=AHEAD), **C_IS_DOWN),
        do.Claim,
    ),
    "unless the former primary is known to be an older copy": (
        election(
            B,
            restarted(seal(A)),
            seal(B, received=AHEAD),
            reached={A: Reached(INC[A], AHEAD)},
            **C_IS_DOWN,
        ),
        None,
    ),
    "members that kept running do not wait for the former primary": (
        election(B, seal(B), seal(C)),
        do.Claim,
    ),
    "restarted ones do": (election(B, seal(B), restarted(seal(C))), None),
    "and let it go first if it has more": (
        election(B, seal(A, received=AHEAD), seal(B), restarted(seal(C))),
        None,
    ),
    "a wrong node defers to an equally advanced one": (
        election(B, seal(B), seal(C), suspects=marks("damaged", B)),
        None,
    ),
    "but is promoted if it alone has the last write": (
        election(B, seal(B, received=AHEAD), seal(C, received=AT), suspects=marks("damaged", B)),
        do.Claim,
    ),
}


@pytest.mark.parametrize(("view", "expected"), SITUATIONS.values(), ids=SITUATIONS)
def test_plan(view, expected):
    step = plan(view, POLICY)
    assert (type(step.action) if step.action else None) is expected, step.reason


@pytest.mark.parametrize(("suspected", "donor"), [(A, C), (C, A)])
def test_suspected_node_is_not_the_donor(suspected, donor):
    view = replica(store=upgraded(suspects=marks("damaged", suspected)))
    view = replace(view, engine=replace(view.engine, state=ServerState.ABSENT, incarnation=None))
    assert plan(view, POLICY).action.donor == donor


def test_wait_for_a_stopped_replica_refers_to_the_status():
    leading = status(A, upstream=None, is_read_only=False)
    view = upgraded({A: leading, B: status(B, error="ERROR 1032", mismatch=ROW)})
    expected = f"b: it has stopped, because {ROW}; see `primacy status`"
    assert health_problems(view, (A, B), ()) == [expected]


IN_E2 = Position(E2, 30)
PURGED = Replication(upstream=A, error="purged", is_purged=True)


def refused_by_primary(wrong=(A, C), lacking=(A,), replication=PURGED, applied=AT, **more):
    """Replica b, which needs log from before a became the primary of epoch 2. c follows a."""
    nodes = {node: status(node, applied=IN_E2, following_epoch=E2) for node in (A, C)}
    fields = {"epoch": E2, "primary": record(A, E2), "durability": durability(E2, A, C)} | more
    return replica(
        store=upgraded(nodes, suspects=marks("damaged", *wrong), **fields),
        engine=seen(B, following_epoch=E2, applied=applied, replication=replication),
        lacking_log=frozenset(lacking),
        error_for_s=0.1 if replication.is_diverged else 2.0,
    )


@pytest.mark.parametrize("refusal", [PURGED, replace(PURGED, is_purged=False, is_diverged=True)])
def test_log_that_a_wrong_primary_lacks_is_fetched_from_a_replica(refusal):
    action = plan(refused_by_primary(replication=refusal), POLICY).action
    assert (type(action), action.upstream, action.acknowledge) == (do.Follow, C, False)


def test_node_returns_to_the_wrong_primary_once_it_is_in_its_epoch():
    through_c = Replication(upstream=C, is_receiving=True, is_applying=True)
    assert plan(refused_by_primary(replication=through_c), POLICY).action is None
    action = plan(refused_by_primary(replication=through_c, applied=IN_E2), POLICY).action
    assert (type(action), action.upstream) == (do.Follow, None)


@pytest.mark.parametrize(
    "situation",
    [{"wrong": ()}, {"wrong": (A, B, C)}, {"lacking": (A, C)}, C_IS_DOWN],
    ids=["the primary is intact", "it is wrong too", "no node has the log", "the replica is down"],
)
def test_node_that_the_primary_refuses_is_otherwise_cloned(situation):
    assert isinstance(plan(refused_by_primary(**situation), POLICY).action, do.Clone)


def test_member_of_the_sync_set_never_follows_a_replica():
    action = plan(refused_by_primary(durability=durability(E2, A, B, C)), POLICY).action
    assert not isinstance(action, do.Follow)


@pytest.mark.parametrize(
    ("first_sequence", "wrong", "overruled"),
    [(12, C, None), (12, A, E1), (11, C, E2), (11, A, None)],
)
def test_only_a_record_of_a_wrong_primary_is_overruled(first_sequence, wrong, overruled):
    """Replica b has stopped at record 11. Node a wrote epoch 1, and c wrote epoch 2."""
    branches = {
        E1: BranchRecord(epoch=E1, node=A, first_sequence=1),
        E2: BranchRecord(epoch=E2, node=C, first_sequence=first_sequence),
    }
    view = stopped(suspects=marks("outvoted", wrong), branches=branches)
    action = plan(replace(view, damage=DamageView(mismatch_by=IN_E2)), POLICY).action
    assert (action.epoch if isinstance(action, do.Overrule) else None) == overruled
