"""Operator requests against the in-memory store: accepted, rejected and withdrawn."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

import pytest
from tests.unit.cluster.control.compacted_store import Forgetful

from primacy.clock import SystemClock
from primacy.cluster.actions import Swap
from primacy.cluster.control.requests import (
    LEASE_MARGIN_S,
    ControlContext,
    failover,
    pause,
    resume,
    switchover,
)
from primacy.cluster.control.roster import Roster
from primacy.cluster.transactions import swap_txn
from primacy.cluster.view import StoreView
from primacy.coordination.api import Delete, Put, Txn, TxnResult
from primacy.coordination.memory import MemoryStore
from primacy.errors import (
    Conflict,
    NotFound,
    OutcomeUnknown,
    PrimacyError,
    Rejected,
    Unavailable,
    Withdrawn,
)
from primacy.model import Epoch, Incarnation, Member, NodeId, Revision
from primacy.replication.records import (
    DURABILITY_KEY,
    FAILOVER_KEY,
    OUTCOMES_PREFIX,
    PAUSE_KEY,
    PRIMARY_KEY,
    SWITCHOVER_KEY,
    DurabilityRecord,
    FailoverRequest,
    PrimaryRecord,
    RequestOutcome,
    SwitchoverRequest,
    decoded,
    encoded,
)

A, B, C, W = NodeId("a"), NodeId("b"), NodeId("c"), NodeId("w")
ROSTER = Roster(
    cluster="shop", members=(A, B, C, W), data_nodes=(A, B, C), never_promote=frozenset({C})
)
LONG_S, AT_ONCE_S = 30.0, 0.01


def context() -> ControlContext:
    clock = SystemClock()
    return ControlContext(MemoryStore(clock), ROSTER, clock)


async def value_of(at: ControlContext, key: str) -> bytes:
    """Wait until the key exists and return its value."""
    found = await at.store.range(key)
    if found.items:
        return found.items[0].value
    async with at.store.watch(key, from_revision=Revision(found.revision + 1)) as batches:
        async for batch in batches:
            for change in batch.changes:
                if change.after is not None:
                    return change.after.value
    raise AssertionError(key)


def told[T](
    ask: Callable[[ControlContext], Coroutine[Any, Any, T]],
    answer: Callable[[ControlContext], Awaitable[None]],
) -> T:
    """Run `ask` while `answer` simulates the cluster."""

    async def both() -> T:
        at = context()
        async with asyncio.timeout(LONG_S), asyncio.TaskGroup() as tasks:
            asking = tasks.create_task(ask(at))
            await answer(at)
            return await asking

    return asyncio.run(both())


async def end(at: ControlContext, key: str, outcome: RequestOutcome) -> None:
    told_under = f"{OUTCOMES_PREFIX}{outcome.request_id}"
    await at.store.txn(Txn(then=(Delete(key), Put(told_under, encoded(outcome)))))


def test_a_switchover_returns_how_it_ended() -> None:
    async def play(at: ControlContext) -> None:
        request = decoded(SwitchoverRequest, await value_of(at, SWITCHOVER_KEY))
        assert request.target == B
        done = RequestOutcome(request_id=request.request_id, is_done=True, detail="b leads")
        await end(at, SWITCHOVER_KEY, done)

    outcome = told(lambda at: switchover(at, to="b", timeout_s=LONG_S), play)
    assert outcome.detail == "b leads"


def test_switchover_outcome_is_seen_after_history_compaction() -> None:
    async def scenario() -> RequestOutcome:
        clock = SystemClock()
        at = ControlContext(Forgetful(clock), ROSTER, clock)
        async with asyncio.timeout(LONG_S), asyncio.TaskGroup() as tasks:
            asked = tasks.create_task(switchover(at, to="b", timeout_s=LONG_S))
            request = decoded(SwitchoverRequest, await value_of(at, SWITCHOVER_KEY))
            done = RequestOutcome(request_id=request.request_id, is_done=True, detail="b leads")
            await end(at, SWITCHOVER_KEY, done)
            return await asked

    assert asyncio.run(scenario()).detail == "b leads"


def test_planner_refusal_raises_conflict_with_reason() -> None:
    async def play(at: ControlContext) -> None:
        request = decoded(SwitchoverRequest, await value_of(at, SWITCHOVER_KEY))
        no = RequestOutcome(request_id=request.request_id, is_done=False, detail="b lags")
        await end(at, SWITCHOVER_KEY, no)

    with pytest.raises(ExceptionGroup) as refused:
        told(lambda at: switchover(at, to=None, timeout_s=LONG_S), play)
    assert refused.group_contains(Conflict, match="not done: b lags")


async def test_unaccepted_request_is_withdrawn() -> None:
    at = context()
    with pytest.raises(Withdrawn, match="withdrawn"):
        await switchover(at, to=None, timeout_s=AT_ONCE_S)
    assert (await at.store.range(SWITCHOVER_KEY)).items == ()


async def test_a_request_whose_waiter_is_interrupted_is_withdrawn() -> None:
    at = context()
    asking = asyncio.get_running_loop().create_task(switchover(at, to=None, timeout_s=LONG_S))
    await value_of(at, SWITCHOVER_KEY)
    asking.cancel()
    with pytest.raises(asyncio.CancelledError):
        await asking
    assert (await at.store.range(SWITCHOVER_KEY)).items == ()


async def test_failover_that_has_elected_a_node_is_not_called_withdrawn() -> None:
    at = context()
    asking = asyncio.create_task(failover(at, nodes=["a"], is_loss_accepted=True, timeout_s=0.2))
    await value_of(at, FAILOVER_KEY)
    elected = PrimaryRecord(node=B, incarnation=Incarnation("1"), epoch=Epoch(2))
    await at.store.txn(Txn(then=(Put(PRIMARY_KEY, encoded(elected)),)))
    with pytest.raises(OutcomeUnknown, match="b has been elected"):
        await asking


class Leaping(SystemClock):
    """A clock that the test can advance."""

    ahead_s = 0.0

    def now_s(self) -> float:
        return super().now_s() + self.ahead_s


class Unheard(MemoryStore):
    """Simulates a requester whose host loses power after it has made its request."""

    async def txn(self, txn: Txn) -> TxnResult:
        if any(isinstance(op, Delete) for op in txn.then):
            raise Unavailable("gone", hint="None.")
        return await super().txn(txn)


async def test_request_of_dead_client_expires_at_its_timeout() -> None:
    """Otherwise an accepted loss would apply to the next outage and lose other writes."""

    clock = Leaping()
    at = ControlContext(Unheard(clock), ROSTER, clock)
    asked = failover(at, nodes=["a"], is_loss_accepted=True, timeout_s=LONG_S)
    asking = asyncio.get_running_loop().create_task(asked)
    await value_of(at, FAILOVER_KEY)
    asking.cancel()
    with pytest.raises(asyncio.CancelledError):
        await asking
    clock.ahead_s = LONG_S
    assert (await at.store.range(FAILOVER_KEY)).items
    clock.ahead_s = LONG_S + 2 * LEASE_MARGIN_S
    assert (await at.store.range(FAILOVER_KEY)).items == ()


async def test_accepted_request_is_not_reported_as_withdrawn() -> None:
    at = context()
    asking = asyncio.get_running_loop().create_task(switchover(at, to=None, timeout_s=0.2))
    await value_of(at, SWITCHOVER_KEY)
    await at.store.txn(Txn(then=(Delete(SWITCHOVER_KEY),)))  # Accepted, but no outcome follows.
    with pytest.raises(OutcomeUnknown, match="was accepted"):
        await asking


async def test_one_request_of_a_kind_at_a_time() -> None:
    at = context()
    await at.store.txn(Txn(then=(Put(SWITCHOVER_KEY, b"another"),)))
    with pytest.raises(Conflict, match="under way"):
        await switchover(at, to=None, timeout_s=LONG_S)


WRONG: dict[str, tuple[Callable[[ControlContext], Coroutine[Any, Any, object]], str]] = {
    "an unknown target": (lambda at: switchover(at, to="z", timeout_s=1), "nodes are a, b, c"),
    "a witness": (lambda at: switchover(at, to="w", timeout_s=1), "w is a witness"),
    "one never to be promoted": (lambda at: switchover(at, to="c", timeout_s=1), "never_promote"),
    "a loss that is not accepted": (
        lambda at: failover(at, nodes=["a"], is_loss_accepted=False, timeout_s=1),
        "may exist only on a",
    ),
    "the loss of nobody": (
        lambda at: failover(at, nodes=[], is_loss_accepted=True, timeout_s=1),
        "no nodes were given",
    ),
    "the loss of a stranger": (
        lambda at: failover(at, nodes=["z"], is_loss_accepted=True, timeout_s=1),
        "no node 'z'",
    ),
}


@pytest.mark.parametrize(("ask", "why"), WRONG.values(), ids=WRONG)
async def test_invalid_request_writes_nothing(
    ask: Callable[[ControlContext], Coroutine[Any, Any, object]],
    why: str,
) -> None:
    at = context()
    with pytest.raises(Rejected, match=why):
        await ask(at)
    for key in (SWITCHOVER_KEY, FAILOVER_KEY):
        assert (await at.store.range(key)).items == ()


def test_failover_returns_when_its_accepted_loss_is_recorded() -> None:
    async def play(at: ControlContext) -> None:
        request = decoded(FailoverRequest, await value_of(at, FAILOVER_KEY))
        record = DurabilityRecord(
            epoch=Epoch(4), primary=Member(B, Incarnation("life")), acks=0, members=()
        )
        swap = Swap(record=record, base_mod=Revision(0), reason="the first of its epoch")
        made = await at.store.txn(swap_txn(StoreView(failover=request), swap))
        assert made.is_success

    outcome = told(
        lambda at: failover(at, nodes=["a"], is_loss_accepted=True, timeout_s=LONG_S), play
    )
    assert outcome.is_done
    assert outcome.detail == "b is primary of epoch 4"


async def test_loss_can_be_accepted_for_node_removed_from_config() -> None:
    at = context()
    gone = Member(NodeId("z"), Incarnation("life"))
    record = DurabilityRecord(epoch=Epoch(4), primary=gone, acks=0, members=())
    await at.store.txn(Txn(then=(Put(DURABILITY_KEY, encoded(record)),)))
    asked = failover(at, nodes=["z"], is_loss_accepted=True, timeout_s=LONG_S)
    asking = asyncio.get_running_loop().create_task(asked)
    request = decoded(FailoverRequest, await value_of(at, FAILOVER_KEY))
    asking.cancel()
    assert request.accept_loss == ("z",)


async def test_pause_lasts_until_resume_and_both_are_idempotent() -> None:
    at = context()
    for _ in range(2):
        await pause(at, reason="new disks")
    assert len((await at.store.range(PAUSE_KEY)).items) == 1
    for _ in range(2):
        await resume(at)
    assert (await at.store.range(PAUSE_KEY)).items == ()


async def test_a_failover_during_a_pause_is_refused_at_once() -> None:
    at = context()
    await pause(at, reason="new disks")
    with pytest.raises(Conflict, match="paused"):
        await failover(at, nodes=["a"], is_loss_accepted=True, timeout_s=LONG_S)


def test_unknown_node_and_unpromotable_node_give_different_errors() -> None:
    with pytest.raises(NotFound):
        ROSTER.candidate("z")
    with pytest.raises(Rejected) as refused:
        ROSTER.candidate("w")
    assert not isinstance(refused.value, NotFound)


def test_every_refusal_says_what_to_do() -> None:
    with pytest.raises(PrimacyError) as refused:
        ROSTER.candidate("w")
    assert refused.value.hint == "Name one of a, b, c."
