"""Progress and output for `primacy sim shrink`.

To *shrink* a failing simulation is to remove faults, clients and nodes for as long as it still
fails. An outcome's `record` describes its run, and the `strikes` in it are the injected faults.
"""

from pathlib import Path

from primacy.cli.format import Json, complain
from primacy.clock import Clock
from primacy.consensus.interface import Algorithm
from primacy.sim.core.choices import encoded
from primacy.sim.parameters import EngineName
from primacy.sim.run import Assembly, genuine
from primacy.sim.shrink import Effort, Outcome, shrink_seed

PROGRESS_EVERY_S = 10.0
"""The interval between progress lines while no smaller run is found."""


class ShrinkProgress:
    """Shrinks one seed and saves every improvement, so that an interruption loses nothing."""

    def __init__(
        self, seed: int, path: Path, clock: Clock, *, within_s: float, replay: str
    ) -> None:
        """`replay` is the command that replays the file at `path`."""
        self._seed = seed
        self._path = path
        self._clock = clock
        self._within_s = within_s
        self._replay = replay
        self._reported_at_s = clock.now_s()

    def run(
        self,
        duration_s: float,
        *,
        engine: EngineName = "mariadb",
        consensus: Algorithm = "raft",
        assembly: Assembly = genuine,
    ) -> None:
        """Shrink the run, and set `first`, `smallest` and `effort` for `lines` and `as_json`.

        Raises `Rejected` if the seed violates no invariant.
        """
        deadline_s = self._clock.now_s() + self._within_s
        self.first, self.smallest, self.effort = shrink_seed(
            self._seed,
            duration_s,
            engine=engine,
            consensus=consensus,
            is_time_left=lambda: self._clock.now_s() < deadline_s,
            assembly=assembly,
            on_run=self._report,
        )
        self._path.write_bytes(encoded(self.smallest.record))

    def _report(self, name: str, outcome: Outcome | None, effort: Effort) -> None:
        """Take the result of one attempt. `outcome` is None unless it is a smaller failing run."""
        now_s = self._clock.now_s()
        if outcome is not None:
            self._path.write_bytes(encoded(outcome.record))
            message = f"{outcome.record}, fails at {outcome.at_s:.1f} s"
        elif now_s - self._reported_at_s > PROGRESS_EVERY_S:
            message = "nothing smaller yet"
        else:
            return
        self._reported_at_s = now_s
        complain(f"{effort.runs_count:4} runs, {name}: {message}")

    def lines(self) -> list[str]:
        """Describe the reduction, the remaining faults and how to replay them."""
        smallest = self.smallest
        effort = self.effort
        ended = "time is up" if effort.is_out_of_time else "nothing more can be removed"
        return [
            f"from {self.first.record}",
            f"to   {smallest.record}; {effort.runs_count} runs, {ended}",
            *(
                f"  {strike.at_s:8.3f} s  {strike.fault:<18} {strike.node or 'no node'}"
                for strike in smallest.record.strikes
            ),
            f"at {smallest.at_s:.3f} s {smallest.text}",
            f"saved in {self._path}; {self._replay}",
        ]

    def as_json(self) -> dict[str, Json]:
        smallest = self.smallest
        effort = self.effort
        return {
            "seed": self._seed,
            "broken": smallest.text,
            "at_s": smallest.at_s,
            "faults_before": len(self.first.record.strikes),
            "faults": [
                {"at_s": strike.at_s, "fault": strike.fault, "node": strike.node}
                for strike in smallest.record.strikes
            ],
            "clients": [client.name for client in smallest.record.clients],
            "nodes": list(smallest.record.nodes),
            "runs": effort.runs_count,
            "is_out_of_time": effort.is_out_of_time,
            "file": str(self._path),
            "replay": self._replay,
        }
