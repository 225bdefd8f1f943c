"""`primacy sim`: run, replay and shrink simulations. The simulator is imported lazily.

A *seed* determines a whole run. To *shrink* a failing one is to remove faults, clients and nodes
for as long as it still fails. The result is a file of *choices*, which `replay` repeats. A run's
`Verdict` names the invariant that was `broken`, if any.
"""

from pathlib import Path
from typing import Annotated, Literal

import typer

from primacy.cli.format import Json, complain, echo, echo_json
from primacy.cli.options import JsonOption
from primacy.clock import SystemClock
from primacy.errors import Rejected
lazy from primacy.cli.commands.shrink_progress import ShrinkProgress
lazy from primacy.sim import run as simulator
lazy from primacy.sim.core.choices import Choices, decoded
lazy from primacy.sim.report import Report, Verdict
lazy from primacy.sim.run import run_seeds

PROGRESS_EVERY = 25
"""Seeds per progress line, which gives a few lines per minute."""

EngineOption = Annotated[
    Literal["mariadb", "sqlite"], typer.Option("--engine", help="The database engine to model.")
]
ConsensusOption = Annotated[
    Literal["raft", "paxos"], typer.Option("--consensus", help="The algorithm of the store.")
]

app = typer.Typer(help="Test a cluster in the deterministic simulator.", no_args_is_help=True)


@app.command()
def run(
    *,
    seeds: Annotated[int, typer.Option(min=1, help="Number of seeds to run.")] = 10,
    first_seed: Annotated[int, typer.Option(min=0, help="The first seed to run.")] = 1,
    duration_s: Annotated[
        float, typer.Option("--seconds", help="Simulated seconds per seed.")
    ] = 60.0,
    engine: EngineOption = "mariadb",
    consensus: ConsensusOption = "raft",
    as_json: JsonOption = False,
) -> None:
    """Simulate a batch of seeds. Exits with code 1 if an invariant is violated."""
    done = 0

    def report_progress(verdict: Verdict) -> None:
        nonlocal done
        done += 1
        if verdict.broken is not None:
            complain(str(verdict))
        if done % PROGRESS_EVERY == 0:
            complain(f"{done} of {seeds} seeds")

    report = run_seeds(
        first_seed,
        seeds,
        duration_s,
        engine=engine,
        consensus=consensus,
        on_verdict=report_progress,
    )
    if as_json:
        echo_json(report_json(report))
    else:
        for line in report.lines():
            echo(line)
    raise typer.Exit(0 if report.is_clean else 1)


@app.command()
def replay(  # noqa: PLR0913 - one parameter per option.
    *,
    seed: Annotated[int, typer.Argument(help="The seed to replay.")],
    trace: Annotated[bool, typer.Option("--trace", help="Print one line per event.")] = False,
    duration_s: Annotated[float, typer.Option("--seconds", help="Simulated seconds.")] = 60.0,
    engine: EngineOption = "mariadb",
    consensus: ConsensusOption = "raft",
    choices: Annotated[
        Path | None, typer.Option("--choices", help="A file written by `sim shrink`.")
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Repeat the run of one seed exactly, or the run saved in a choices file."""
    saved_choices = None if choices is None else _choices_in(choices, seed)
    report_progress = complain if as_json else echo
    verdict = simulator.replay(
        seed,
        duration_s=duration_s,
        engine=engine,
        consensus=consensus,
        listener=report_progress if trace else None,
        choices=saved_choices,
    )
    command = verdict.replay_command if choices is None else _replay_command(seed, choices)
    broken_name = None if verdict.broken is None else verdict.broken.name
    if saved_choices is not None and saved_choices.broken != broken_name:
        complain(
            f"{choices} was saved with {saved_choices.broken or 'nothing'} broken; now it is"
            f" {broken_name or 'nothing'}: the code or the file has changed"
        )
    if as_json:
        echo_json(verdict_json(verdict) | {"replay": command})
    elif saved_choices is None:
        echo(str(verdict))
    else:
        ending = "no violation" if verdict.broken is None else str(verdict.broken)
        echo(f"seed {seed} with {choices} ({saved_choices}): at {verdict.at_s:.3f} s {ending}")
    raise typer.Exit(0 if verdict.broken is None else 1)


@app.command()
def shrink(  # noqa: PLR0913 - one parameter per option.
    *,
    seed: Annotated[int, typer.Argument(help="A seed that fails.")],
    duration_s: Annotated[float, typer.Option("--seconds", help="Simulated seconds.")] = 60.0,
    engine: EngineOption = "mariadb",
    consensus: ConsensusOption = "raft",
    within_s: Annotated[
        float, typer.Option("--timeout", "--within-s", min=0.0, help="Time limit in real seconds.")
    ] = 120.0,
    out: Annotated[
        Path | None, typer.Option("--out", help="Output file. Default: seed-SEED.choices.json.")
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Reduce a failing seed to the faults, clients and nodes that the failure needs."""
    path = out or Path(f"seed-{seed}.choices.json")
    shrinking = ShrinkProgress(
        seed, path, SystemClock(), within_s=within_s, replay=_replay_command(seed, path)
    )
    shrinking.run(duration_s, engine=engine, consensus=consensus)
    if as_json:
        echo_json(shrinking.as_json())
        return
    for line in shrinking.lines():
        echo(line)


def _choices_in(path: Path, seed: int) -> Choices:
    choices = decoded(path.read_bytes(), str(path))
    if choices.seed != seed:
        raise Rejected(
            f"{path} is for seed {choices.seed}, not {seed}",
            hint=f"Run: primacy sim replay {choices.seed} --choices {path}",
        )
    return choices


def _replay_command(seed: int, path: Path) -> str:
    return f"primacy sim replay {seed} --choices {path} --trace"


def report_json(report: Report) -> dict[str, Json]:
    return {
        "engine": report.engine,
        "seeds": report.verdicts_count,
        "is_clean": report.is_clean,
        "failures": [verdict_json(each) for each in report.failures],
        "simulated_s": report.simulated_s,
        "cpu_s": report.cpu_s,
        "simulated_per_cpu_s": report.simulated_per_cpu_s,
        "events": report.events_count,
        "commits": report.commits_count,
        # How often each rare situation was reached, and those that never were.
        "sometimes": dict(report.counters),
        "never_seen": report.never_seen,
    }


def verdict_json(verdict: Verdict) -> dict[str, Json]:
    return {
        "seed": verdict.seed,
        "engine": verdict.setup.engine,
        "is_clean": verdict.broken is None,
        "broken": None if verdict.broken is None else str(verdict.broken),
        "at_s": verdict.at_s,
        "replay": verdict.replay_command,
    }
