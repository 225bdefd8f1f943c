"""Measure what archiving costs a SQLite cluster, and how backups, restores and copies scale.

The archive is a directory. Rounds of inserts alternate between a cluster with backups and one
without. The lag is the time since the archive last had every acknowledged write.
"""

import argparse
import asyncio
import os
import re
import sqlite3
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

from tls import WORKLOADS, connect, measure

import primacy
from primacy.backup.archive import Archive, create_label
from primacy.backup.location import parse_location
from primacy.backup.state import read_state
from primacy.backup.storage import Storage
from primacy.cli.archive_options import CATCH_UP_S
from primacy.local.cluster import Cluster
from primacy.node.store.access import store_of
from primacy.runtime import loops

sys.path.append(str(Path(__file__).parents[1]))
from tests.unit.backup.given import Primary

FILL = """CREATE TABLE t AS WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT ?)
SELECT hex(randomblob(500)) AS v FROM n"""


async def throughput(plain: Cluster, archived: Cluster, rounds: int, seconds: float) -> None:
    sides = [(each, await connect(each, 0, 16)) for each in (plain, archived)]
    for _, connections in sides:
        await connections[0].execute("CREATE TABLE t (id INTEGER PRIMARY KEY, v)")
    results, lags = [], []
    async with store_of(archived.config) as store:
        for _ in range(rounds):
            result = []
            for side in sides:
                running = asyncio.create_task(measure(*side, WORKLOADS["insert"], seconds))
                while not running.done():
                    await asyncio.wait([running], timeout=0.1)
                    if (state := await read_state(store)) and side[0] is archived:
                        lags.append(state.lag_s(time.time()))
                result += running.result()
            results.append(result)
    await asyncio.gather(*(each.close() for _, connections in sides for each in connections))
    off, off_us, on, on_us = map(statistics.median, zip(*results, strict=True))
    print(f"inserts/s: {off:.0f} without archiving, {on:.0f} with, ratio {on / off:.2f}")
    print(f"CPU per insert: {off_us:.0f} and {on_us:.0f} us; greatest lag {max(lags):.2f} s")


def command(*words: object) -> tuple[float, float]:
    """Return the command's seconds and peak memory in MB."""
    began = time.monotonic()
    arguments = [sys.executable, "-m", "primacy.cli.main", *map(str, words)]
    with subprocess.Popen(arguments, stdout=subprocess.DEVNULL) as child:
        _, status, usage = os.wait4(child.pid, 0)
    if status:
        raise SystemExit(f"primacy {words[0]} failed")
    return time.monotonic() - began, usage.ru_maxrss / 1024


def scale(directory: Path, size_mb: int) -> None:
    source, archive = directory / "source.db", directory / "archive"
    with closing(sqlite3.connect(source)) as db:
        db.execute(FILL, (size_mb * 1000,))
    with primacy.local_cluster(nodes=1, source=source, backup=archive, partitions=False) as cluster:
        backup_s, _ = command("backup", "create", "--full", "--config", cluster.config_path)
        paths = [Path(f"/proc/{each.pid}") for each in cluster.processes.all_of("a")]
        (service,) = [each for each in paths if b"\0backup\0" in (each / "cmdline").read_bytes()]
        backup_mb = int(re.findall(r"VmHWM:\s*(\d+)", (service / "status").read_text())[0]) / 1024
    time.sleep(CATCH_UP_S)  # A restore waits for an archive that has just been written to.
    restore_s, restore_mb = command("restore", archive, "--output", directory / "restored.db")
    copy = ("backup", "copy", archive, directory / "vault")
    (copy_s, copy_mb), (again_s, _) = command(*copy), command(*copy)
    print(
        f"{size_mb} MB: backup {backup_s:.1f} s, {backup_mb:.0f} MB;"
        f" restore {restore_s:.1f} s, {restore_mb:.0f} MB;"
        f" copy {copy_s:.1f} s, {copy_mb:.0f} MB; a copy with nothing new {again_s:.1f} s",
        flush=True,
    )


def many_objects(directory: Path, count: int) -> None:
    """Copy an archive whose log, that of a stand-in engine, has not been merged."""
    storage = Storage(parse_location(str(directory / "archive")), {})
    storage.create_directory()
    create_label(storage, "", "shop", "sqlite", "first")
    with patch("os.fsync"):
        (primary := Primary(Archive(storage))).backup()
        primary.write(*[1] * count, saves_head=False)
        primary.write(1)
    copy = ("backup", "copy", storage.url, directory / "vault", "--max-age", 10**10)
    (copy_s, copy_mb), (again_s, _) = command(*copy), command(*copy)
    print(f"{count} objects: copy {copy_s:.1f} s, {copy_mb:.0f} MB; nothing new {again_s:.1f} s")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=4)
    parser.add_argument("--seconds", type=float, default=2)
    parser.add_argument("--sizes-mb", type=int, nargs="*", default=[100, 1000])
    parser.add_argument("--objects", type=int, nargs="*", default=[1000, 10_000])
    options = parser.parse_args()
    if options.rounds:
        with (
            tempfile.TemporaryDirectory() as archive,
            primacy.local_cluster(partitions=False) as plain,
            primacy.local_cluster(partitions=False, backup=archive) as archived,
        ):
            loops.run(throughput(plain, archived, options.rounds, options.seconds))
    for size_mb in options.sizes_mb:
        with tempfile.TemporaryDirectory() as directory:
            scale(Path(directory), size_mb)
    for count in options.objects:
        with tempfile.TemporaryDirectory() as directory:
            many_objects(Path(directory), count)


if __name__ == "__main__":
    main()
