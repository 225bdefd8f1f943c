"""Whole runs with the model of the SQLite engine."""

import msgspec
import pytest
from tests.sim.mutants import SQLITE

from primacy.sim.run import ENGINES, replay, run_seed, run_seeds
from primacy.sim.settings import draw

FOUND = {
    91: "a former primary whose applier had stopped won each election at the end of the back-off",
    1861: "the simulator: a former replica's report to a node between two roles was mistaken for"
    " a session of another epoch",
    3156: "the simulator: a fault that waited for a settled cluster struck after all was repaired",
    3367: "the simulator: a frozen agent learned of its epoch row after its data was gone",
}
"""The bug that each seed originally exposed."""


@pytest.mark.parametrize("seed", [2, 5, 12, *FOUND])
@pytest.mark.soak_on(5, 12, *FOUND)
def test_invariants_hold(seed: int) -> None:
    verdict = run_seed(seed, 60.0, engine="sqlite")
    assert verdict.broken is None, str(verdict)
    assert verdict.commits_count > 0


def test_seed_is_deterministic_and_replays_from_choices() -> None:
    first, second = (run_seed(4, 20.0, engine="sqlite") for _ in range(2))
    assert (first.digest, first.counters) == (second.digest, second.counters)
    told = msgspec.json.decode(msgspec.json.encode(first.choices), type=type(first.choices))
    assert told.engine == "sqlite"
    assert replay(4, choices=told).digest == first.digest
    assert run_seed(4, 20.0).digest != first.digest


def test_mutant_is_reported_with_replay_command() -> None:
    planted = SQLITE["tail-committed-at-start"]
    runs = (run_seed(seed, 60.0, engine="sqlite", assembly=planted) for seed in range(1, 6))
    verdict = next(run for run in runs if run.broken is not None)
    assert verdict.broken is not None
    assert verdict.broken.name == "tail-waits-for-its-role"
    assert f"primacy sim replay {verdict.seed} --engine sqlite --trace" in str(verdict)


def test_batch_coverage_depends_on_engine() -> None:
    report = run_seeds(1, 2, 10.0, engine="sqlite", workers=1)
    assert (report.engine, report.verdicts_count, report.is_clean) == ("sqlite", 2, True)
    assert "relay log salvaged" not in report.never_seen


def test_setup_can_be_drawn_for_every_engine() -> None:
    for name in ENGINES:
        assert draw(1, name).engine == name
