"""The result of one simulated run, and the summary of a batch of runs."""

from collections import Counter
from dataclasses import dataclass, field

from primacy.sim.core.choices import Choices
from primacy.sim.coverage import EXPECTED
from primacy.sim.parameters import EngineName, Setup

DURATION_S = 60.0
"""The default duration of a run."""


@dataclass(frozen=True, slots=True)
class Break:
    """The first invariant that did not hold."""

    name: str
    text: str

    def __str__(self) -> str:
        return self.text


@dataclass(frozen=True, slots=True, kw_only=True)
class Verdict:
    """The result of one run."""

    seed: int
    setup: Setup
    broken: Break | None
    at_s: float
    """The simulated time at which the run ended."""
    digest: int
    """A hash of all events, which is the same in every run of the seed."""
    events_count: int
    commits_count: int
    checked_count: int
    """The number of the store's responses that were checked."""
    lost_count: int
    """The number of acknowledged writes that were lost while the policy allowed it."""
    counters: Counter[str]
    """How often each situation of interest was reached."""
    choices: Choices
    """The run's random choices, with which it can be replayed exactly."""

    @property
    def replay_command(self) -> str:
        duration_s = self.choices.duration_s
        seconds = "" if duration_s == DURATION_S else f" --seconds {duration_s:g}"
        engine = "" if self.setup.engine == "mariadb" else f" --engine {self.setup.engine}"
        store = "" if self.setup.consensus == "raft" else f" --consensus {self.setup.consensus}"
        return f"primacy sim replay {self.seed}{engine}{store}{seconds} --trace"

    def __str__(self) -> str:
        if self.broken is None:
            return f"seed {self.seed}: no violation in {self.at_s:.0f} s ({self.setup})"
        return f"seed {self.seed}: at {self.at_s:.3f} s {self.broken}. {self.replay_command}"


@dataclass(slots=True)
class Report:
    """The totals and failures of a batch of seeds."""

    engine: EngineName = "mariadb"
    verdicts_count: int = 0
    failures: list[Verdict] = field(default_factory=list)
    counters: Counter[str] = field(default_factory=Counter)
    simulated_s: float = 0.0
    cpu_s: float = 0.0
    events_count: int = 0
    commits_count: int = 0
    checked_count: int = 0
    lost_count: int = 0

    @property
    def is_clean(self) -> bool:
        return not self.failures

    @property
    def never_seen(self) -> list[str]:
        return [name for name in EXPECTED[self.engine] if not self.counters[name]]

    @property
    def simulated_per_cpu_s(self) -> float:
        return self.simulated_s / self.cpu_s if self.cpu_s else 0.0

    def add(self, verdict: Verdict) -> None:
        self.verdicts_count += 1
        self.counters.update(verdict.counters)
        self.simulated_s += verdict.at_s
        self.events_count += verdict.events_count
        self.commits_count += verdict.commits_count
        self.checked_count += verdict.checked_count
        self.lost_count += verdict.lost_count
        if verdict.broken is not None:
            self.failures.append(verdict)

    def lines(self) -> list[str]:
        """Format the counters, the speed, and each failure with its replay command."""
        seen = [f"  {count:8d}  {name}" for name, count in sorted(self.counters.items())]
        return [
            f"{self.verdicts_count} seeds, {len(self.failures)} failed;"
            f" {self.simulated_s:.0f} simulated s in {self.cpu_s:.1f} CPU s"
            f" ({self.simulated_per_cpu_s:.0f} per CPU second), {self.events_count} events",
            f"{self.commits_count} commits, {self.checked_count} store responses checked,"
            f" {self.lost_count} unprotected writes lost (acks = 0)",
            "situations reached:",
            *seen,
            *(f"never reached: {name}" for name in self.never_seen),
            *(f"FAILED {verdict}" for verdict in self.failures),
        ]
