"""Whole simulations: regression seeds, determinism and detection of mutants."""

from dataclasses import replace

import msgspec
import pytest
from tests.sim.found_at import FOUND_AT
from tests.sim.mutants import MUTANTS

from primacy.cli.main import exit_code_of
from primacy.cluster.actions import Claim, Plan
from primacy.cluster.agent import Agent
from primacy.cluster.view import View
from primacy.consensus.raft.node import Timing
from primacy.model import Revision
from primacy.sim.node import Parts
from primacy.sim.run import genuine, replay, run_seed, run_seeds
from primacy.sim.settings import Setup

FOUND = {
    2: "bootstrap: the first primary died before its first record, and none followed; also:"
    " a replica whose applier had stopped neither replicated nor was cloned",
    5: "two data nodes: the winner waited for a holder, the holder for the winner's record",
    17: "the simulator: a message to a dead agent restarted it",
    65: "a replica that was cut off acknowledged to a primary that had returned",
    69: "acks = 2: every possible holder of the epoch row stayed down",
    77: "a winner that died before its record left its bare epoch row on the others",
    90: "a replica whose agent was down acknowledged to a primary that had returned",
    95: "the simulator: a founder that missed its own removal was invited with its old disk",
    113: "the same, on a partition",
    133: "a winner waited forever for a replica whose relay log could not be applied",
    195: "the simulator: an abandoned connection counted after its node was readmitted",
    1106: "a member whose relay log could not be applied never published its position",
    1124: "a winner whose epoch row was written but not reported could not be promoted again",
    1201: "the simulator: a lease was counted from an entry of a later term, which was replaced",
    1472: "the simulator: network delays still exceeded the election timeout after healing",
    2096: "the simulator: a server that had lost more than its own tail sealed all the same",
    2643: "the first server of a new cluster could not start five times, and was not started again",
    4565: "the simulator: a request to the store was refused, and a late copy of it carried out",
    5067: "no durability record: equally advanced nodes waited for a never_promote node",
    20819033: "the checker: a leader that committed and stepped down in one step was a follower",
    20820011: "the simulator: it wiped one of the two voters of an uncommitted configuration",
}
"""The bug that each seed originally exposed."""


@pytest.mark.parametrize("seed", FOUND)
@pytest.mark.soak_on(*FOUND.keys() - {2, 5, 65, 77})
@pytest.mark.release_on
def test_regression_seed_passes(seed: int) -> None:
    verdict = run_seed(seed, 60.0)
    assert verdict.broken is None, f"{verdict} (it once found: {FOUND[seed]})"
    assert verdict.commits_count > 0


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(6))
def test_prompt_first_election_passes(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    usual = Timing.for_lease
    monkeypatch.setattr(Timing, "for_lease", lambda ttl_s: replace(usual(ttl_s), founding_s=0.01))
    verdict = run_seed(seed, 60.0)
    assert verdict.broken is None, verdict
    assert verdict.commits_count > 0


def test_seal_with_lower_position_loses_acknowledged_write() -> None:
    name = "says-less-than-before"
    verdict = run_seed(FOUND_AT[name], 60.0, assembly=MUTANTS[name])
    assert verdict.broken is not None
    assert verdict.broken.name == "no-acknowledged-write-lost"


def test_the_command_runs_a_seed(capsys) -> None:
    assert exit_code_of(["sim", "run", "--seeds", "1", "--seconds", "10"]) == 0
    assert "1 seeds, 0 failed" in capsys.readouterr().out


def test_seed_is_deterministic() -> None:
    first, second = run_seed(4, 25.0), run_seed(4, 25.0)
    assert (first.digest, first.events_count) == (second.digest, second.events_count)
    assert first.counters == second.counters


@pytest.mark.soak
def test_tracing_does_not_change_the_run() -> None:
    lines: list[str] = []
    watched = replay(4, duration_s=25.0, listener=lines.append)
    assert watched.digest == run_seed(4, 25.0).digest
    assert any("doors-open" in line for line in lines)


def test_run_stops_at_given_time() -> None:
    verdict = replay(4, duration_s=60.0, until_s=5.0)
    assert verdict.at_s == 5.0


def test_batch_reports_seeds_in_order() -> None:
    seen: list[int] = []
    report = run_seeds(1, 3, 12.0, on_verdict=lambda verdict: seen.append(verdict.seed), workers=2)
    assert seen == [1, 2, 3]
    assert report.verdicts_count == 3
    assert report.simulated_s >= 36.0
    assert any("per CPU second" in line for line in report.lines())


def test_mutant_is_reported_with_replay_command() -> None:
    planted = MUTANTS["opened-before-row"]
    runs = (run_seed(seed, 60.0, assembly=planted) for seed in range(1, 11))
    verdict = next(run for run in runs if run.broken is not None)
    assert verdict.broken is not None
    assert verdict.broken.name == "acks-come-from-the-recorded-set"
    assert f"primacy sim replay {verdict.seed} --trace" in str(verdict)


class IsOvertaken(Agent):
    """Makes every switchover claim fail, as if the handover offer had changed."""

    async def _act(self, step: Plan, view: View) -> None:
        if isinstance(step.action, Claim) and step.action.kind == "switchover":
            late = msgspec.structs.replace(step.action, handover_mod=Revision(1))
            step = Plan(action=late, reason=step.reason)
        await super()._act(step, view)


@pytest.mark.soak
def test_target_keeps_replicating_after_failed_switchover_claim() -> None:
    """A target sealed for an unclaimed epoch could not replicate, which would block writes."""

    def assembly(setup: Setup) -> Parts:
        return replace(genuine(setup), agent=IsOvertaken)

    verdict = run_seed(2, 60.0, assembly=assembly)
    assert verdict.broken is None, str(verdict)
    assert "switchover" not in verdict.counters


@pytest.mark.soak
def test_replica_is_repaired_soon_after_a_burst_of_copies() -> None:
    verdict = run_seed(20818060, 60.0)
    assert verdict.broken is None, str(verdict)
