"""Compares what starting, asking and idling cost with an earlier release, in one run.

    python benchmarks/node_costs.py [--engine sqlite] [--release 356b42d6] [--rounds 5] [--syncs]
    python benchmarks/node_costs.py --engine postgresql --peer patroni [--idle-s 60]

Each version starts three nodes in alternating rounds, on SQLite with TLS and backups. The last two
clusters then idle side by side. With `--peer`, the second cluster is Patroni's with three members
of etcd, and only idling is compared. All processes count, including the database servers.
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

from failover_patroni import Patroni, tree

from primacy.config import ENGINES

REPOSITORY = Path(__file__).parents[1]
sys.path.append(str(REPOSITORY))
SETTLE_S = 75
"""By then, the first backup has been taken and proven, the agents have loaded their API, and the
processes that compare a new cluster's copies have exited."""


class Version:
    def __init__(self, source: Path, directory: Path, engine: str) -> None:
        self.environment = os.environ | {"PYTHONPATH": str(source), "PYTHONDONTWRITEBYTECODE": ""}
        self.directory = directory
        self.engine = engine
        self.cluster = directory / "unused"

    def run(self, *arguments: str) -> float:
        began_s = time.perf_counter()
        command = [sys.executable, "-m", "primacy", *arguments, "--dir", str(self.cluster)]
        subprocess.run(command, env=self.environment, check=True, stdout=subprocess.DEVNULL)
        return time.perf_counter() - began_s

    def up(self, name: str) -> float:
        self.cluster = self.directory / name
        if self.engine != "sqlite":
            return self.run("up", "--engine", self.engine)
        return self.run("up", "--tls", "--backup", str(self.directory / f"{name}-archive"))

    def down(self) -> None:
        if self.cluster.exists():
            self.run("down")

    def store_syncs(self, synced: Counter[Path]) -> int:
        own = ((path, n) for path, n in list(synced.items()) if path.is_relative_to(self.cluster))
        return sum(count for path, count in own if "store" in path.parts)


def processes(folder: Path) -> set[Path]:
    """Return the processes that name a file in `folder`, and their descendants."""
    found = set()
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if f"{folder}/".encode() in (process / "cmdline").read_bytes():
                found |= {Path(f"/proc/{each.pid}") for each in tree(int(process.name))}
    return found


def processor_s(folder: Path) -> float:
    """Count all threads, and the children that have ended."""
    ticks = 0
    for process in processes(folder):
        with suppress(OSError):
            fields = (process / "stat").read_text().rpartition(")")[2].split()
            ticks += sum(map(int, fields[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")


def memory_mb(folder: Path) -> float:
    total_kb = 0
    for process in processes(folder):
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
    show("`primacy up`", "s", starts[1:])  # The first round compiles modules.
    for version in versions:
        version.up("idle")
    time.sleep(SETTLE_S)
    synced.clear()
    compare_idling([each.cluster for each in versions], options.idle_s)
    if options.syncs:
        counts = [each.store_syncs(synced) / options.idle_s for each in versions]
        show("Syncs of the store when idle", "a second", [counts])
    show("`primacy status`", "s", [[each.run("status") for each in versions] for _ in range(11)])


def compare_idling(folders: list[Path], idle_s: float) -> None:
    before_s = list(map(processor_s, folders))
    time.sleep(idle_s)
    used_s = [processor_s(each) - start for each, start in zip(folders, before_s, strict=True)]
    show("Processor time when idle", "%", [[100 * each / idle_s for each in used_s]])
    show("Memory", "MB", [list(map(memory_mb, folders))])


def compare_with_patroni(version: Version, idle_s: float, stack: ExitStack) -> None:
    print("| Work | primacy | Patroni | Ratio |")
    version.up("idle")
    patroni = Patroni(stack, etcd_members=3)
    patroni.heal()
    time.sleep(SETTLE_S)
    compare_idling([version.cluster, patroni.root], idle_s)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--engine", choices=list(ENGINES), default="sqlite")
    parser.add_argument("--peer", choices=["patroni"], help="compare with it, not with a release")
    parser.add_argument("--release", default="356b42d6", help="its commit; the default is 0.7.0")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--idle-s", type=float, default=60)
    parser.add_argument("--syncs", action="store_true", help="count them too, which needs root")
    options = parser.parse_args()
    if options.peer and options.engine != "postgresql":
        parser.error("--peer patroni needs --engine postgresql")
    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        root.chmod(0o755)  # Under root, database servers run as another user.
        now = Version(REPOSITORY / "src", root / "now", options.engine)
        then = Version(root / "src", root / "then", options.engine)
        for version in (now, then):
            version.directory.mkdir()
            stack.callback(version.down)
        if options.peer:
            compare_with_patroni(now, options.idle_s, stack)
            return
        command = ["git", "archive", options.release, "src"]
        archive = subprocess.check_output(command, cwd=REPOSITORY)
        subprocess.run(["tar", "-x"], input=archive, cwd=root, check=True)
        compare([now, then], options)


if __name__ == "__main__":
    main()
