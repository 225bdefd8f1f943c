"""Store clients that contend for the same keys, and detection of wrong responses to them."""

from collections.abc import Callable
from dataclasses import replace

import msgspec
import pytest
from tests.sim.mutants import MUTANTS

from primacy.coordination.api import Delete, Done, RangeResult, Txn
from primacy.coordination.embedded.commands import Answer, Commit, Committed, Write
from primacy.coordination.embedded.member import StoreMember
from primacy.coordination.embedded.requests import (
    ClientRequest,
    MemberEffect,
    MemberEvent,
    Read,
    Reply,
)
from primacy.sim.checks.invariants import Invariants
from primacy.sim.node import Parts
from primacy.sim.run import Assembly, genuine, run_seed
from primacy.sim.settings import Setup
from primacy.sim.store.contention import Contender

SEED = 4
SEEDS_MAX = 20
DURATION_S = 30.0


def lying(lie: Callable[[Txn | None, Answer], Answer]) -> Assembly:
    """Return an assembly whose members falsify responses to the contending clients only."""

    class Liar(StoreMember):
        def step(self, now_s: float, event: MemberEvent) -> list[MemberEffect]:
            if isinstance(event, ClientRequest):
                asked = contested(event)
                if asked is not None:
                    LIED[event.request_id, self.raft.node] = asked[0]
            return [self.lied(each) for each in super().step(now_s, event)]

        def lied(self, effect: MemberEffect) -> MemberEffect:
            key = (effect.request_id, self.raft.node) if isinstance(effect, Reply) else None
            if not isinstance(effect, Reply) or key not in LIED:
                return effect
            return Reply(effect.request_id, lie(LIED[key], effect.body))

    def assembly(setup: Setup) -> Parts:
        LIED.clear()
        parts = genuine(setup)
        return replace(parts, store=replace(parts.store, member=Liar))

    return assembly


LIED: dict[tuple[int, str], Txn | None] = {}
"""The requests whose responses are falsified, by request id and member."""


def contested(event: ClientRequest) -> tuple[Txn | None] | None:
    match event.body:
        case Read(query) if query.key.startswith("contest/"):
            return (None,)
        case Write(body=Commit(txn)) if txn.then and txn.then[0].key.startswith("contest/"):
            return (txn,)
        case _:
            return None


def sees_nothing(asked: Txn | None, answer: Answer) -> Answer:
    del asked
    return RangeResult((), answer.revision) if isinstance(answer, RangeResult) else answer


def says_that_swaps_failed(asked: Txn | None, answer: Answer) -> Answer:
    """Report a successful conditional transaction as failed."""
    if asked is None or not asked.compares or not isinstance(answer, Committed):
        return answer
    empty = tuple(RangeResult((), answer.result.revision) for _ in asked.otherwise)
    said = msgspec.structs.replace(answer.result, is_success=False, results=empty)
    return Committed(said) if answer.result.is_success else answer


def test_contending_operations_overlap() -> None:
    verdict = run_seed(SEED, 60.0)
    assert verdict.broken is None
    windows = verdict.counters["window of a store history"]
    overlapping = verdict.counters["window with operations at a time"]
    assert windows > overlapping > 20
    started = {each.name for each in verdict.choices.clients}
    assert {"store-a", "store-b", "store-c", "store-client"} <= started


def test_range_deletes_are_linearizable(monkeypatch: pytest.MonkeyPatch) -> None:
    """They replace each move, and delete the first key of a pair, both or none."""
    counts = set()

    def delete_range(self: Contender, keys: list[str]) -> Txn:
        end = self._rng.choice([keys[0], keys[1], keys[1] + "é"])
        return Txn(then=(Delete(keys[0], end=end.encode()),))

    def note(asked: Txn | None, answer: Answer) -> Answer:
        if asked and getattr(asked.then[0], "end", None) and isinstance(answer, Committed):
            counts.update(answer.result.results)
        return answer

    monkeypatch.setattr(Contender, "_move", delete_range)
    assert run_seed(SEED, 60.0, assembly=lying(note)).broken is None
    assert counts == {Done(0), Done(1), Done(2)}


@pytest.mark.parametrize("lie", [sees_nothing, says_that_swaps_failed])
def test_wrong_response_violates_linearizability(
    lie: Callable[[Txn | None, Answer], Answer],
) -> None:
    verdict = run_seed(SEED, DURATION_S, assembly=lying(lie))
    assert verdict.broken is not None
    assert verdict.broken.name == "linearizable-store"
    assert verdict.at_s < DURATION_S


@pytest.mark.soak
def test_history_check_detects_write_applied_twice(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The `exactly-once` check is disabled, because it would detect the mutant first."""
    monkeypatch.setattr(Invariants, "on_written", lambda *_: None)
    texts = []
    for seed in range(1, SEEDS_MAX):
        broken = run_seed(seed, 60.0, assembly=MUTANTS["retry-applied-twice"]).broken
        texts.append("" if broken is None else broken.text)
        if "no order explains" in texts[-1]:
            return
    raise AssertionError(texts)


def test_violation_report_lists_the_conflicting_operations() -> None:
    verdict = run_seed(SEED, DURATION_S, assembly=lying(says_that_swaps_failed))
    assert verdict.broken is not None
    assert "no order explains" in verdict.broken.text
    assert "the comparison failed at revision" in verdict.broken.text
