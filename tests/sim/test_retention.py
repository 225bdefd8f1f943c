"""Clusters that keep the records of only two epochs."""

# ruff: noqa: SLF001 - the scenarios drive the phases of a run themselves.

from collections import Counter
from dataclasses import replace

import pytest
from tests.sim.calm import calm_cluster, recover, wait

from primacy.cluster.view_builder import Records
from primacy.coordination.api import Range
from primacy.engines.api import Branch
from primacy.sim import run as simulator
from primacy.sim import settings
from primacy.sim.engines.engine_log import Files

KEPT = 2
FAMILIES = (
    range(100),
    settings.SHUTDOWN_SEEDS,
    settings.DAMAGE_SEEDS,
    settings.FORK_SEEDS,
    settings.RESTORE_SEEDS,
    settings.UPGRADE_SEEDS,
    settings.REGION_SEEDS,
)
SOAK = [pytest.param(seed, marks=pytest.mark.soak) for each in FAMILIES for seed in each[1:11]]

pytestmark = pytest.mark.parametrize("engine", ["mariadb", "sqlite"])


@pytest.fixture(autouse=True)
def short_memory(monkeypatch):
    def draw(*arguments):
        setup = settings.draw(*arguments)
        return replace(setup, policy=replace(setup.policy, epochs_kept=KEPT))

    monkeypatch.setattr(simulator, "draw", draw)


@pytest.fixture(autouse=True)
def no_forgotten_branch_is_missed(monkeypatch):
    """Each comparison of a log must give the result that it would give with all branches."""
    seen, diverged, apply = {}, Files.diverged, Records.apply

    def remembering(records, *arguments):
        unreadable = apply(records, *arguments)
        seen.update(records._branches)
        return unreadable

    def checked(files, branches):
        newest = max(each.epoch for each in branches)
        complete = [
            Branch(epoch=epoch, node=each.node, first_sequence=each.first_sequence)
            for epoch, each in seen.items()
            if files.history <= epoch <= newest
        ]
        found = diverged(files, branches)
        assert found == diverged(files, [*complete, *branches])
        return found

    monkeypatch.setattr(Records, "apply", remembering)
    monkeypatch.setattr(Files, "diverged", checked)


def switch_over(run, times):
    for _ in range(times):
        epoch = run.invariants.primary.epoch
        running = [name for name, node in run.nodes.items() if node.is_up]
        run._ask_switchover(running[running.index(run._primary()) - 1])
        wait(run, 3)
        assert run.invariants.primary.epoch == epoch + 1


def key_counts(run):
    items = (
        run.nodes[run._primary()].member.member.kv.range(Range("cluster/", is_prefix=True)).items
    )
    counts = Counter(each.key.split("/")[1] for each in items)
    del counts["decisions"]  # Their rings take longer to fill.
    return counts


def test_store_has_the_same_keys_after_twice_as_many_changes(engine):
    lines = []
    with calm_cluster(engine, listener=lines.append) as run:
        switch_over(run, 4)
        before = key_counts(run)
        switch_over(run, 4)
        assert key_counts(run) == before
        assert before["history"] == before["outcomes"] == KEPT
        shown = run.nodes[run._primary()]._agent._snapshot()
    totals = shown.view.store.forgotten.totals.including(shown.history)
    assert totals.changes == {"bootstrap": 1, "switchover": 8}
    assert any("record-expired" in line and "bootstrap" in line for line in lines)


def test_primary_that_returns_from_before_the_horizon_is_cloned_and_keeps_its_data(engine):
    with calm_cluster(engine) as run:
        former = run.nodes[run._primary()]
        former.crash()
        wait(run, 10)
        switch_over(run, 4)
        counts = key_counts(run)
        former.boot()
        recover(run)
        assert counts["history"] == KEPT
        assert (counts["branches"], len(former.engine.damage.kept)) == (3, 1)


@pytest.mark.parametrize("seed", [settings.SHUTDOWN_SEEDS[0], *SOAK])
def test_invariants_hold_under_faults(engine, seed):
    assert simulator.run_seed(seed, 60, engine=engine).broken is None
