"""Compare the SQLite engine with plain SQLite, in one run on one disk.

    python benchmarks/sqlite.py [--json] [--seconds 2] [--rounds 5] [--sync-us 400] [DIRECTORY]

`engine_batch_N`: groups of N one-row transactions, with row images, all checks, a log append, one
fdatasync and a COMMIT at synchronous=NORMAL. The baseline is plain SQLite at synchronous=FULL with
N inserts per COMMIT. The ratio compares transactions per second; higher is better.

`replica_apply_cpu`: the CPU time to decode and apply records, divided by the primary's time to
execute, capture and log them in groups of 64; lower is better. A lagging replica forms its own
groups of `GROUP_BYTES`.

`semisync_...`: the whole server with two replicas. See `sqlite_server.py`.

On a faster disk, CPU time dominates and the ratios are lower. The sync time is printed at the end,
and `--sync-us` increases it (see `slow_disk.py`). The two sides alternate in short slices so that
other load affects both, and the median round is reported. A slow result is not an error.
"""

import argparse
import json
import os
import random
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple, Protocol

import apsw
import slow_disk
import sqlite_server

from primacy.clock import SystemClock
from primacy.engines.sqlite.server.replica import GROUP_BYTES
from primacy.engines.sqlite.storage.applier import Applier
from primacy.engines.sqlite.storage.connection import StorageSettings
from primacy.engines.sqlite.storage.writer import Writer
from primacy.model import Epoch, NodeId
from primacy.replication.log.log import Log, LogLimits
from primacy.replication.log.record import Entry, decode, epoch_entry
from primacy.telemetry import ignore

BATCHES = (1, 16, 64, 256)
TABLE = "CREATE TABLE t(id INTEGER PRIMARY KEY, name TEXT, balance INTEGER, note TEXT)"
INSERT = "INSERT INTO t(name, balance, note) VALUES(?, ?, ?)"
ROW = ("somebody", 12_345, "x" * 100)
NODE = NodeId("a")


class Figure(NamedTuple):
    """One line of the results."""

    name: str
    value: float
    unit: str
    peer: float
    ratio: float


class Floor:
    """The baseline: plain SQLite with the same durability and group commit."""

    def __init__(self, directory: Path) -> None:
        self._connection = apsw.Connection(str(directory / "floor.db"))
        self._connection.pragma("journal_mode", "wal")
        self._connection.pragma("synchronous", "full")
        self._connection.wal_autocheckpoint(StorageSettings().checkpoint_pages)
        self._connection.execute(TABLE)
        self._cursor = self._connection.cursor()

    def group(self, batch: int) -> None:
        execute = self._cursor.execute
        execute("BEGIN IMMEDIATE")
        for _ in range(batch):
            execute(INSERT, ROW)
        execute("COMMIT")


class Engine:
    """The same workload through the engine's writer and log."""

    def __init__(self, directory: Path) -> None:
        self._writer = Writer(
            directory / "engine.db", StorageSettings(), clock=SystemClock(), seeds=random.Random(1)
        )
        self._log = Log.open(directory / "log", limits=LogLimits(), events=ignore)
        self._now_us = 0
        start = epoch_entry(NODE, schema_hash=0, commit_time_us=0)
        self._log.append([start], epoch=Epoch(1), source=NODE)
        self._writer.begin()
        self._writer.run(TABLE)
        self.end([self._entry()])

    def _entry(self) -> Entry:
        change = self._writer.change()
        if change is None:
            sys.exit("a transaction changed nothing")
        return Entry(change.kind, change.payload, change.schema_hash, self._now_us)

    def group(self, batch: int) -> None:
        self._now_us = time.time_ns() // 1000
        run, entry = self._writer.run, self._entry
        self._writer.begin()
        entries: list[Entry] = []
        for _ in range(batch):
            run(INSERT, ROW)
            entries.append(entry())
        self.end(entries)

    def end(self, entries: list[Entry]) -> None:
        self._log.append(entries, epoch=Epoch(1), source=NODE)
        self._writer.commit(self._log.sync())

    def records(self, after: int) -> bytes:
        return self._log.read(after, bytes_max=GROUP_BYTES)

    @property
    def end_index(self) -> int:
        return self._log.end.index


def rate_per_s(group: Callable[[int], None], batch: int, seconds: float) -> float:
    began, count = time.perf_counter(), 0
    while time.perf_counter() - began < seconds:
        group(batch)
        count += batch
    return count / (time.perf_counter() - began)


def against(
    name: str,
    mine: Callable[[int], None],
    peers: Callable[[int], None],
    *,
    seconds: float,
    rounds: int,
) -> list[Figure]:
    """Return one figure per group size, alternating between the engine and the baseline."""
    figures: list[Figure] = []
    for batch in BATCHES:
        rates = [
            (rate_per_s(mine, batch, seconds / 2), rate_per_s(peers, batch, seconds / 2))
            for _ in range(rounds)
        ]
        ratio = statistics.median(own / peer for own, peer in rates)
        value, peer = (statistics.median(side) for side in zip(*rates, strict=True))
        figures.append(Figure(f"{name}_batch_{batch}", value, "transactions/s", peer, ratio))
    return figures


def sync_took_us(directory: Path, *, rounds: int = 300) -> float:
    """Time the sync of one small append, which the disk adds to every group."""
    fd = os.open(directory / "sync", os.O_CREAT | os.O_WRONLY | os.O_APPEND)
    began = time.perf_counter()
    for _ in range(rounds):
        os.write(fd, bytes(200))
        os.fdatasync(fd)
    os.close(fd)
    return (time.perf_counter() - began) / rounds * 1e6


def apply_cpu(directory: Path, *, rounds: int, groups: int = 60, batch: int = 64) -> Figure:
    engine = Engine(directory)
    applier = Applier(directory / "replica.db", StorageSettings())
    made: list[float] = []
    applied: list[float] = []
    for _ in range(rounds):
        first = engine.end_index
        began = time.process_time()
        for _ in range(groups):
            engine.group(batch)
        made.append(time.process_time() - began)
        began = time.process_time()
        while applier.position.index < engine.end_index:
            applier.apply(list(decode(engine.records(applier.position.index))))
        applied.append((time.process_time() - began) * (groups * batch))
        applied[-1] /= applier.position.index - first
    each = groups * batch / 1e6
    value, peer = statistics.median(applied) / each, statistics.median(made) / each
    return Figure("replica_apply_cpu", value, "us/transaction", peer, value / peer)


def everything(directory: Path, *, seconds: float, rounds: int) -> list[Figure]:
    for part in ("batches", "apply", "server"):
        (directory / part).mkdir()
    floor, engine = Floor(directory / "batches"), Engine(directory / "batches")
    found = against("engine", engine.group, floor.group, seconds=seconds, rounds=rounds)
    found.append(apply_cpu(directory / "apply", rounds=rounds))
    server = sqlite_server.figures(directory / "server", seconds=seconds, rounds=rounds)
    return [*found, *(Figure(*row) for row in server)]


class Measure(Protocol):
    """Measures all figures of one script in a scratch directory."""

    def __call__(self, directory: Path, *, seconds: float, rounds: int) -> list[Figure]: ...


def run(about: str | None, measure: Measure) -> None:
    """The command line of these benchmarks."""
    parser = argparse.ArgumentParser(description=about.splitlines()[0] if about else "")
    parser.add_argument("directory", type=Path, nargs="?", help="where to write (a real disk)")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--seconds", type=float, default=2.0, help="per batch size and round")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--sync-us", type=int, default=0, help="as on a disk that takes so long")
    asked = parser.parse_args()
    slow_disk.run_again(asked.sync_us)
    with tempfile.TemporaryDirectory(dir=asked.directory) as where:
        sync_us = sync_took_us(Path(where))
        figures = measure(Path(where), seconds=asked.seconds, rounds=asked.rounds)
    if asked.json:
        print(json.dumps([figure._asdict() for figure in figures], indent=1))
        return
    for name, value, unit, peer, ratio in figures:
        print(f"{name:36} {value:12,.1f} {unit:18} peer {peer:12,.1f}   ratio {ratio:.2f}")
    print(f"load average {os.getloadavg()[0]:.1f}; an append and its sync take {sync_us:.0f} us")


if __name__ == "__main__":
    run(__doc__, everything)
