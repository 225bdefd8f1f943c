"""Takes a large PostgreSQL cluster through a backup, a restore, a new node and a failover.

    sudo .venv/bin/python benchmarks/large_postgresql.py DIRECTORY [STEP...] [--size-gb 10]

The steps are fill, backup, restore, grow and fail_over. The cluster stays in DIRECTORY, so a later
run can do the remaining steps. It needs room for five times the size. A tenth of the data is random
bytes, and the rest compresses well. After each step, every copy must have the same rows.
"""

import argparse
import os
import random
import re
import shutil
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from itertools import pairwise
from pathlib import Path

import psycopg
from backup import command
from backup_postgresql import single_user
from growth import own_cpu_s, pids_under, program_of, status_mb

import primacy
from primacy.local.engines.postgresql import DATABASE, superuser

BATCH_ROWS = 70_000
BATCHES_PER_GB = 12
NOISE_BYTES = 1000
SAMPLE_EVERY_S = 1.0
SETTINGS = {
    "cluster": {"lease_ttl_s": 8.0},
    "backup": {"prove_every_s": 0},
    "postgresql": {"initdb_options": ["--wal-segsize=16"]},
}
TABLES = """CREATE TABLE t (id int8 PRIMARY KEY, n int, note bytea);
CREATE TABLE ledger (id int8 PRIMARY KEY)"""
TEXT = "repeat(md5(i::text), 31)::bytea"
NOISE = f"substr(%(noise)b, (i - %(first)s)::int * {NOISE_BYTES} + 1, {NOISE_BYTES})"
FILL = "INSERT INTO t SELECT i, 0, {} FROM generate_series(%(first)s::int8, %(last)s) i"
FINGERPRINT = (
    "SELECT concat_ws('_', count(*), sum(hash_record_extended(t, 0)),"
    " (SELECT sum(id) FROM ledger)) AS fingerprint FROM t"
)


@contextmanager
def measured(cluster, name):
    """Counts the cluster and the commands. A process that ends loses its last second."""
    root, has_ended = cluster.config_path.parent, threading.Event()
    before = {pid: own_cpu_s(pid) for pid in pids_under(root)}
    used, peaks = {}, {}
    for pid in (*before, "self"):  # A command inherits the peak of this process.
        with suppress(OSError):
            Path(f"/proc/{pid}/clear_refs").write_text("5")

    def sample():
        is_last = False
        while not is_last:
            is_last = has_ended.wait(SAMPLE_EVERY_S)
            for pid in pids_under(root):
                used[pid] = max(used.get(pid, 0), own_cpu_s(pid) - before.get(pid, 0))
                if "python" in program_of(pid):
                    peaks[pid] = max(peaks.get(pid, 0), status_mb(pid, "VmHWM:"))

    def run(*words):
        began_cpu_s = sum(os.times()[2:4])
        peaks[words] = command(*words)[1]
        used[words] = sum(os.times()[2:4]) - began_cpu_s

    sampler = threading.Thread(target=sample, daemon=True)
    sampler.start()
    began_s = time.monotonic()
    yield run
    took_s = time.monotonic() - began_s
    has_ended.set()
    sampler.join()
    print(
        f"{name}: {took_s:.1f} s, {sum(used.values()):.1f} s of CPU, {max(peaks.values()):.0f} MB,"
        f" load average {os.getloadavg()[0]:.1f}",
        flush=True,
    )


@contextmanager
def writing(cluster):
    """Insert rows during the block, and check afterwards that no acknowledged one is missing."""
    acknowledged, has_ended = {}, threading.Event()

    def write():
        while not has_ended.is_set():
            with suppress(psycopg.Error), psycopg.connect(cluster.url, autocommit=True) as sql:
                while not has_ended.wait(0.05):
                    sql.execute("INSERT INTO ledger VALUES (%s)", [key := time.time_ns()])
                    acknowledged[key] = time.monotonic()

    writer = threading.Thread(target=write, daemon=True)
    writer.start()
    time.sleep(3)
    yield
    time.sleep(3)
    has_ended.set()
    writer.join()
    with psycopg.connect(cluster.url) as sql:
        stored = {key for (key,) in sql.execute("SELECT id FROM ledger")}
    if lost := acknowledged.keys() - stored:
        raise SystemExit(f"{len(lost)} acknowledged writes are lost")
    times = [*acknowledged.values(), time.monotonic()]
    pause_s = max(later - earlier for earlier, later in pairwise(times))
    print(f"  {len(acknowledged)} writes, none lost, longest pause {pause_s:.1f} s", flush=True)


def compare(cluster, *others):
    """Compare the nodes' fingerprints with each other and with `others`."""
    cluster.wait_until_ready()
    with superuser(cluster.config, cluster.primary) as sql:
        [(end,)] = sql.execute("SELECT pg_current_wal_flush_lsn()::text")

    def fingerprint_of(node):
        with superuser(cluster.config, node, DATABASE) as sql:
            is_behind = "SELECT pg_is_in_recovery() AND pg_last_wal_replay_lsn() < %s::pg_lsn"
            while sql.execute(is_behind, [end]).fetchone()[0]:
                time.sleep(0.5)
            return sql.execute(FINGERPRINT).fetchone()[0]

    with ThreadPoolExecutor() as pool:
        fingerprints = [*others, *pool.map(fingerprint_of, cluster.nodes)]
    if len(set(fingerprints)) != 1:
        raise SystemExit(f"the copies differ: {fingerprints}")
    print(f"  {len(fingerprints)} copies are equal: {fingerprints[0]}", flush=True)


def fill(cluster, options):
    rng = random.Random(0)
    with measured(cluster, "fill"), psycopg.connect(cluster.url, autocommit=True) as sql:
        sql.execute(TABLES)
        for batch in range(round(options.size_gb * BATCHES_PER_GB)):
            values = {"first": batch * BATCH_ROWS, "last": (batch + 1) * BATCH_ROWS - 1}
            if batch % 10 == 0:
                values["noise"] = rng.randbytes(BATCH_ROWS * NOISE_BYTES)
            sql.execute(FILL.format(NOISE if "noise" in values else TEXT), values)
            if batch % 10 == 9:  # Otherwise the nodes could retain as much WAL as there is data.
                cluster.wait_until_archived()
        cluster.wait_until_archived()
        [(size,)] = sql.execute("SELECT pg_database_size(current_database())")
    print(f"  database: {size / 1e9:.2f} GB", flush=True)


def backup(cluster, _options):
    with writing(cluster), measured(cluster, "full backup") as run:
        run("backup", "create", "--full", "--config", cluster.config_path)


def restore(cluster, options):
    output = options.directory / "restored"
    with psycopg.connect(cluster.url) as sql:
        [(last_ns,)] = sql.execute("SELECT max(id) FROM ledger")
    target = ("--to-time", datetime.fromtimestamp(last_ns / 1e9 + 2, UTC).isoformat())
    with measured(cluster, "restore") as run:
        run("restore", options.directory / "archive", *target, "--output", output)
    answer = single_user(output, FINGERPRINT, "--fsync=off", "--full-page-writes=off")
    [fingerprint] = re.findall(r'fingerprint = "(.+?)"', answer)
    shutil.rmtree(output)
    output.with_suffix(".store").unlink()
    compare(cluster, fingerprint)


def grow(cluster, _options):
    with writing(cluster), measured(cluster, "adding a node"):
        cluster.resize(3)
    compare(cluster)


def fail_over(cluster, _options):
    with writing(cluster):
        with measured(cluster, "failover after a host's crash"):
            lost = cluster.kill()
            cluster.wait_until_ready()
        with measured(cluster, "rejoin of the former primary"):
            cluster.start(lost)
    compare(cluster)


STEPS = {each.__name__: each for each in (fill, backup, restore, grow, fail_over)}


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("directory", type=lambda text: Path(text).resolve())
    parser.add_argument("steps", nargs="*", default=list(STEPS), metavar="STEP")
    parser.add_argument("--size-gb", type=float, default=10)
    options = parser.parse_args()
    if unknown := set(options.steps) - STEPS.keys():
        parser.error(f"there is no step {min(unknown)}")
    options.directory.mkdir(mode=0o755, exist_ok=True)
    new = {"engine": "postgresql", "nodes": 2, "settings": SETTINGS}
    new["backup"] = options.directory / "archive"
    directory = options.directory / "cluster"
    with primacy.local_cluster(
        directory=directory, partitions=False, timeout_s=3600, **({} if directory.exists() else new)
    ) as cluster:
        for name in options.steps:
            STEPS[name](cluster, options)


if __name__ == "__main__":
    main()
