"""Rebuilds a table in one transaction on a three-node cluster, and in plain SQLite.

    python benchmarks/large_transaction.py [MEGABYTES ...]

Rows have 1 kB. Each size gets a new cluster with default settings, and needs about 20 times that
size in the temporary directory.
"""

import os
import re
import sqlite3
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path

import primacy

FILL = """
PRAGMA synchronous = OFF;
CREATE TABLE t(id INTEGER PRIMARY KEY, body);
WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {rows})
INSERT INTO t SELECT i, randomblob(1000) FROM n;
PRAGMA journal_mode = WAL"""

REBUILD = (
    "BEGIN IMMEDIATE",
    "CREATE TABLE rebuilt(id INTEGER PRIMARY KEY, body, added DEFAULT 0)",
    "INSERT INTO rebuilt(id, body) SELECT id, body FROM t",
    "DROP TABLE t",
    "ALTER TABLE rebuilt RENAME TO t",
    "PRAGMA user_version = 1",
    "COMMIT",
)


def rebuild_s(db) -> float:
    began = time.monotonic()
    for sql in REBUILD:
        db.execute(sql)
    return time.monotonic() - began


def usage(node: Path) -> tuple[float, float]:
    """A server's CPU seconds and peak resident megabytes."""
    process = Path("/proc", (node / "run/db.pid").read_text().strip())
    ticks = sum(map(int, (process / "stat").read_text().rpartition(")")[2].split()[11:13]))
    peak_kib = int(re.findall(r"VmHWM:\s*(\d+)", (process / "status").read_text())[0])
    return ticks / os.sysconf("SC_CLK_TCK"), peak_kib * 1024 / 1e6


def wait_until_applied(node: Path) -> None:
    with closing(sqlite3.connect(f"file:{node}/data/db.sqlite?mode=ro", uri=True)) as db:
        while db.execute("PRAGMA user_version").fetchall() != [(1,)]:
            time.sleep(0.05)


def measure(path: Path, megabytes: int) -> None:
    with closing(sqlite3.connect(path)) as db:
        db.executescript(FILL.format(rows=megabytes * 1000))
    with (
        primacy.local_cluster(source=path, partitions=False) as cluster,
        closing(primacy.connect(cluster.url, isolation_level=None)) as db,
    ):
        nodes = [cluster.directory / name for name in (cluster.primary, *cluster.replicas)]
        db.execute("PRAGMA time_limit_s = 3600")
        db.execute("CREATE TABLE before(a)")
        epoch, cpu_s, began = db.token.partition(":")[0], usage(nodes[0])[0], time.monotonic()
        commit_s = rebuild_s(db)
        for node in nodes:
            wait_until_applied(node)
        applied_s = time.monotonic() - began
        cluster.wait_until_ready()
        db.execute("CREATE TABLE after(a)")
        print(
            f"{megabytes} MB: committed in {commit_s:.1f} s, on all nodes in {applied_s:.1f} s,"
            f" primary CPU {usage(nodes[0])[0] - cpu_s:.1f} s,"
            f" peak memory {[round(usage(node)[1]) for node in nodes]} MB,"
            f" failover: {db.token.partition(':')[0] != epoch}",
            flush=True,
        )
        if db.token.partition(":")[0] != epoch:
            print((nodes[0] / "agent.log").read_text()[-9000:], flush=True)
    with closing(sqlite3.connect(path, isolation_level=None)) as db:
        db.execute("PRAGMA secure_delete = OFF")
        plain_s = rebuild_s(db)
    print(f"  plain SQLite: {plain_s:.1f} s, ratio {commit_s / plain_s:.1f}", flush=True)


if __name__ == "__main__":
    for size in sys.argv[1:] or ["100", "1000"]:
        with tempfile.TemporaryDirectory() as directory:
            measure(Path(directory) / "app.db", int(size))
