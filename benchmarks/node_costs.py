"""Compares what starting, asking and idling cost with an earlier release, in one run.

    python benchmarks/node_costs.py [--release 4475ff49] [--rounds 5] [--idle-s 60] [--syncs]

Each version starts three SQLite nodes with TLS and backups, in alternating rounds. The last two
clusters then idle side by side. Lower is better.
"""

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack, suppress
from importlib import import_module
from pathlib import Path

REPOSITORY = Path(__file__).parents[1]
sys.path.append(str(REPOSITORY))
SETTLE_S = 45
"""By then, the first backup has been taken and proven, and the agents have loaded their API."""


class Version:
    def __init__(self, source: Path, directory: Path) -> None:
        self.environment = os.environ | {"PYTHONPATH": str(source), "PYTHONDONTWRITEBYTECODE": ""}
        self.directory = directory
        self.cluster = directory / "unused"

    def run(self, *arguments: str) -> float:
        began_s = time.perf_counter()
        command = [sys.executable, "-m", "primacy", *arguments, "--dir", str(self.cluster)]
        subprocess.run(command, env=self.environment, check=True, stdout=subprocess.DEVNULL)
        return time.perf_counter() - began_s

    def up(self, name: str) -> float:
        self.cluster = self.directory / name
        return self.run("up", "--tls", "--backup", str(self.directory / f"{name}-archive"))

    def down(self) -> None:
        if self.cluster.exists():
            self.run("down")

    def processes(self) -> list[Path]:
        found = []
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if f"{self.cluster}/".encode() in (process / "cmdline").read_bytes():
                    found.append(process)
        return found

    def processor_s(self) -> float:
        """Count all threads, and the children that have ended."""
        ticks = 0
        for process in self.processes():
            with suppress(OSError):
                fields = (process / "stat").read_text().rpartition(")")[2].split()
                ticks += sum(map(int, fields[11:15]))
        return ticks / os.sysconf("SC_CLK_TCK")

    def store_syncs(self, synced: Counter[Path]) -> int:
        own = ((path, n) for path, n in list(synced.items()) if path.is_relative_to(self.cluster))
        return sum(count for path, count in own if "store" in path.parts)

    def memory_mb(self) -> float:
        total_kb = 0
        for process in self.processes():
            with suppress(OSError, IndexError):
                total_kb += int((process / "smaps_rollup").read_text().split("Pss:")[1].split()[0])
        return total_kb / 1024


def count_syncs() -> Counter[Path]:
    """Count the syncs of all processes that are started from now on, by file."""
    syncs = import_module("tests.integration.partial.syncs").Syncs()
    syncs.intercept()
    return syncs.counts


def show(name: str, unit: str, rounds: list[list[float]]) -> None:
    now, then = (statistics.median(side) for side in zip(*rounds, strict=True))
    print(f"| {name} | {now:.2f} {unit} | {then:.2f} {unit} | {now / then:.2f} |", flush=True)


def compare(versions: list[Version], options: argparse.Namespace) -> None:
    print(f"| Work | Now | {options.release} | Ratio |")
    synced = count_syncs() if options.syncs else Counter()
    starts = []
    for number in range(options.rounds + 1):
        starts.append([])
        for version in versions:
            starts[-1].append(version.up(f"round-{number}"))
            version.down()
    show("`primacy up --tls --backup DIR`", "s", starts[1:])  # The first round compiles modules.
    for version in versions:
        version.up("idle")
    time.sleep(SETTLE_S)
    before_s = [each.processor_s() for each in versions]
    synced.clear()
    time.sleep(options.idle_s)
    used_s = [each.processor_s() - start for each, start in zip(versions, before_s, strict=True)]
    show("Processor time when idle", "%", [[100 * each / options.idle_s for each in used_s]])
    if options.syncs:
        counts = [each.store_syncs(synced) / options.idle_s for each in versions]
        show("Syncs of the store when idle", "a second", [counts])
    show("Memory", "MB", [[each.memory_mb() for each in versions]])
    show("`primacy status`", "s", [[each.run("status") for each in versions] for _ in range(11)])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--release", default="4475ff49", help="its commit; the default is 0.5.0")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--idle-s", type=float, default=60)
    parser.add_argument("--syncs", action="store_true", help="count them too, which needs root")
    options = parser.parse_args()
    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        command = ["git", "archive", options.release, "src"]
        archive = subprocess.check_output(command, cwd=REPOSITORY)
        subprocess.run(["tar", "-x"], input=archive, cwd=root, check=True)
        versions = [Version(REPOSITORY / "src", root / "now"), Version(root / "src", root / "then")]
        for version in versions:
            version.directory.mkdir()
            stack.callback(version.down)
        compare(versions, options)


if __name__ == "__main__":
    main()
