"""A restore in place stops writes, and then keeps the discarded history out of the cluster."""

from dataclasses import replace
from typing import Any  # A table row overrides any field of the view.

import pytest
from tests.unit.cluster.situations import (
    AT,
    E1,
    POLICY,
    A,
    B,
    C,
    durability,
    primary,
    record,
    replica,
    seen,
    status,
    store,
)

from primacy.cluster import actions as do
from primacy.cluster.planner.plan import plan
from primacy.cluster.view import PageView, View
from primacy.engines.api import Sending, ServerState
from primacy.model import ORIGIN, Epoch, Position
from primacy.replication.records import FailoverRequest, Pause, SwitchoverRequest
from primacy.replication.restore import RestoreRecord

FIRST = Epoch(3)
NEW = Position(FIRST, 1)
CLOSED = seen(A, sending=Sending(acks=1))


def stopping(stopped_at: Position | None = None, **more: Any) -> Any:
    restore = RestoreRecord(attempt="x", node=A, stopped_at=stopped_at)
    return store(primary=record(), restore=restore, **more)


def switched(**more: Any) -> Any:
    restore = RestoreRecord(attempt="x", node=A, stopped_at=AT, first_epoch=FIRST)
    return store(**{"epoch": Epoch(2), "first_epoch": FIRST, "restore": restore} | more)


def running(**more: Any) -> Any:
    """A leads the new history, and the restore has ended."""
    nodes = {A: status(A, received=NEW, applied=NEW)}
    fields = {"primary": record(A, FIRST), "durability": durability(FIRST, A, C), "nodes": nodes}
    return switched(**fields | {"epoch": FIRST, "restore": None} | more)


def stopped(node: Any, known: Any, at: Position = AT, sealed: Epoch = E1, **more: Any) -> View:
    engine = seen(node, state=ServerState.STOPPED, received=at, applied=at, sealed_epoch=sealed)
    return View(node=node, store=known, engine=engine, data_epoch=at.epoch, **more)


def seeded(known: Any, **more: Any) -> View:
    return stopped(A, known, ORIGIN, FIRST, **more)


ACCEPTED = FailoverRequest(request_id="r", accept_loss=(A, C))

SITUATIONS: dict[str, tuple[View, type[do.Action] | None]] = {
    "the primary stops writes": (primary(store=stopping()), do.StopWrites),
    "and keeps them stopped": (primary(store=stopping(AT), engine=CLOSED), None),
    "and stops them again if they were enabled": (primary(store=stopping(AT)), do.StopWrites),
    "a switchover is ended first": (
        primary(store=stopping(switchover=SwitchoverRequest(request_id="s"))),
        do.EndRequest,
    ),
    "a new primary reports its own end instead of opening": (
        primary(
            store=stopping(Position(Epoch(0), 3)),
            engine=CLOSED,
            page=PageView(epoch=E1, state="armed"),
        ),
        do.StopWrites,
    ),
    "a cancelled restore enables writes": (primary(engine=CLOSED), do.Open),
    "the old primary steps down": (
        primary(store=switched(primary=record()), engine=CLOSED),
        do.GiveUp,
    ),
    "an old replica stops its server": (replica(store=switched(primary=record())), do.Kill),
    "the restoring node replaces its data": (stopped(A, switched()), do.Reseed),
    "and waits for the old lease": (seeded(switched(primary=record(B))), None),
    "and is elected": (seeded(switched()), do.Claim),
    "but not during a pause": (seeded(switched(pause=Pause())), None),
    "it never installs a seed twice": (stopped(A, switched(epoch=FIRST)), do.FailRestore),
    "it reports a server that cannot start": (
        seeded(switched(), failures={"Start": 10}),
        do.FailRestore,
    ),
    "a clone is not elected before the first durability record": (
        stopped(B, switched(epoch=FIRST), NEW, FIRST),
        None,
    ),
    "discarded data is not sealed even to accept a loss": (
        stopped(B, running(primary=None, failover=ACCEPTED)),
        None,
    ),
    "discarded data is cloned, not rewound": (stopped(B, running()), do.Clone),
    "so is data of an unknown epoch": (stopped(B, running(), Position(Epoch(0), 9)), do.Clone),
    "and old data that has received the new epoch row": (stopped(B, running(), NEW), do.Clone),
    "and old data that was put back under a newer seal": (
        stopped(B, running(), AT, FIRST),
        do.Clone,
    ),
    "a fresh clone is not cloned again": (
        stopped(B, running(), Position(Epoch(0), 1), copied_epoch=FIRST),
        None,
    ),
    "a member of the new history takes part in elections": (
        stopped(C, running(primary=None), NEW, FIRST),
        do.Seal,
    ),
}


@pytest.mark.parametrize("name", SITUATIONS)
def test_next_step(name: str) -> None:
    view, expected = SITUATIONS[name]
    step = plan(view, POLICY)
    assert (type(step.action) if step.action else None) is expected, step.reason


def test_delayed_replica_is_cloned_like_any_other() -> None:
    policy = replace(POLICY, delayed=frozenset({B}), passive=frozenset({B}))
    assert isinstance(plan(stopped(B, running()), policy).action, do.Clone)
