"""Measures what a base backup adds after a change, and how the thirtieth restores.

    sudo .venv/bin/python benchmarks/backup_increments.py [--engine sqlite] [--scale 68]

The data is pgbench's table of accounts, and on SQLite a table of that shape and size. Sizes are
compressed. On PostgreSQL, pgBackRest takes an incremental backup after each change too.
"""

import argparse
import re
import sqlite3
import statistics
import subprocess
import tempfile
import time
from contextlib import closing
from pathlib import Path

import psycopg
from backup import command
from backup_postgresql import Bench, as_postgres, fill_with_pgbench, service_pid, timed

import primacy
from primacy.cli.archive_options import CATCH_UP_S
from primacy.local.engines.postgresql import superuser
from primacy.operations.backup.access import open_archive

ROWS_PER_SCALE = {"postgresql": 100_000, "sqlite": 150_000}
NUMBERS = (
    "WITH RECURSIVE n(i) AS (SELECT {} UNION ALL SELECT i + 1 FROM n WHERE i < {}) SELECT {} FROM n"
)
ACCOUNT = f"i, i / 100000, 0, '{' ' * 84}'"


class Series:
    def __init__(self, bench, cluster, row_count):
        self.bench, self.cluster, self.row_count = bench, cluster, row_count
        self.has_peer = cluster.config.cluster.engine == "postgresql"
        self.archive = open_archive(cluster.config.backup, cluster.config.directory)
        self.changes = 0

    def execute(self, statement):
        if self.has_peer:
            connection = psycopg.connect(self.cluster.url, autocommit=True)
        else:
            connection = primacy.connect(self.cluster.url, isolation_level=None)
        with closing(connection):
            connection.execute(statement)

    def append(self):
        first, self.row_count = self.row_count + 1, self.row_count * 101 // 100
        self.execute(
            f"INSERT INTO pgbench_accounts {NUMBERS.format(first, self.row_count, ACCOUNT)}"
        )

    def update(self):
        """The multiplier scatters the keys over the table."""
        self.changes += 1
        key = f"(CAST(i AS bigint) * i * 40503 + {self.changes * 7919}) % {self.row_count}"
        keys = NUMBERS.format(1, self.row_count // 1000, f"CAST({key} AS int)")
        self.execute(f"UPDATE pgbench_accounts SET abalance = abalance + 1 WHERE aid IN ({keys})")

    def backup(self, *options):
        create = ("backup", "create", *options, "--config", self.cluster.config_path)
        took_s, _ = timed(lambda: command(*create))
        return self.archive.catalog().bases[-1], took_s

    def peer_backup(self, kind):
        """Return the bytes that it adds, without the WAL."""
        folder = self.bench.peer_directory / "repo/backup"
        before = sum(each.stat().st_size for each in folder.rglob("*"))
        as_postgres(*self.bench.peer, f"--type={kind}", "backup")
        return sum(each.stat().st_size for each in folder.rglob("*")) - before

    def report_sizes(self):
        full, took_s = self.backup("--full")
        peer_full = self.has_peer and self.peer_backup("full")
        print(f"full: {full.size_bytes / 1e6:.0f} MB in {full.stored_bytes / 1e6:.1f} MB, ", end="")
        print(f"{full.parts} objects, {took_s:.1f} s", flush=True)
        steps = {"no change": lambda: 0, "1% appended": self.append, "0.1% updated": self.update}
        for name, change in steps.items():
            change()
            base, took_s = self.backup()
            line = f"{name}: {base.stored_bytes / full.stored_bytes:.2%} of a full backup"
            line += f", {base.parts} objects, {took_s:.1f} s"
            if self.has_peer:
                line += f"; pgBackRest {self.peer_backup('incr') / peer_full:.2%} of its own"
            print(line, flush=True)
        return full

    def report_peak_memory(self):
        status = Path(f"/proc/{service_pid(self.cluster)}/status").read_text()
        print(f"backup process: {int(re.findall(r'VmHWM:.*?([0-9]+)', status)[0]) / 1024:.0f} MB")


def started(bench, engine, scale, row_count):
    archive = bench.directory / "archive"
    if engine == "postgresql":
        return bench.cluster(url=archive)
    with closing(sqlite3.connect(source := bench.directory / "source.db")) as db, db:
        db.execute("CREATE TABLE pgbench_accounts (aid INTEGER PRIMARY KEY, bid, abalance, filler)")
        db.execute(f"INSERT INTO pgbench_accounts {NUMBERS.format(1, row_count, ACCOUNT)}")
    settings = {"cluster": {"lease_ttl_s": 30.0}}
    options = {"nodes": 1, "partitions": False, "timeout_s": 60 + 10 * scale}
    return primacy.local_cluster(source=source, backup=archive, settings=settings, **options)


def restore(bench, base):
    """Restore without later log, which would favour the last backup."""
    target = ("--backup", base.id, "--to-position", base.info.position)
    output = bench.directory / "restored"
    took_s, peak_mb = command("restore", bench.directory / "archive", *target, "--output", output)
    subprocess.run(["rm", "-r", output, output.with_suffix(".store")], check=True)
    return took_s, peak_mb


def measure(bench, options):
    row_count = options.scale * ROWS_PER_SCALE[options.engine]
    with started(bench, options.engine, options.scale, row_count) as cluster:
        series = Series(bench, cluster, row_count)
        if series.has_peer:
            fill_with_pgbench(cluster, options.scale)
            series.execute("VACUUM FREEZE pgbench_accounts")
            with superuser(cluster.config, cluster.primary) as sql:
                sql.execute("CHECKPOINT")
            cluster.wait_until_archived()
            bench.configure_peer(cluster)
        first = last = series.report_sizes()
        for _ in range(options.backups - 4):
            series.update()
            last, _ = series.backup()
        series.report_peak_memory()
    time.sleep(CATCH_UP_S)
    rounds = [(*restore(bench, first), *restore(bench, last)) for _ in range(options.rounds)]
    first_s, first_mb, last_s, last_mb = map(statistics.median, zip(*rounds, strict=True))
    print(f"restore of the first: {first_s:.1f} s, {first_mb:.0f} MB; of the last: ", end="")
    print(f"{last_s:.1f} s, {last_mb:.0f} MB; ratio {last_s / first_s:.2f} (target 1.3)")


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--engine", choices=sorted(ROWS_PER_SCALE), default="postgresql")
    for name, default in (("--scale", 68), ("--backups", 30), ("--rounds", 3)):
        parser.add_argument(name, type=int, default=default)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        Path(directory).chmod(0o755)
        measure(Bench(Path(directory), options.rounds), options)


if __name__ == "__main__":
    main()
