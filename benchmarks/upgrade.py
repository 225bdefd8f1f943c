"""The pause of a major upgrade of PostgreSQL, beside a bare `pg_upgrade --link` of the same data.

    .venv/bin/python benchmarks/upgrade.py --bin-dir PATH [--sizes-mb 200 2000] [--tables 200]

PATH has the new programs (`scripts/install_servers.py postgresql-18`), and the cluster starts with
the system's. For each size, three nodes are loaded and one client writes through the routers. The
pause is the longest time between two of its acknowledged writes. The bare run is pg_upgrade alone
with its defaults, on a copy of the primary: it includes no shutdown, start or replica. Both share
the machine with the three nodes. Run it as root.
"""

import argparse
import itertools
import json
import os
import shutil
import subprocess
import sys
import threading
import time
from pathlib import Path

import psycopg

import primacy
from primacy.engines.postgresql.programs import find_bin_dir
from primacy.local.cluster import Cluster
from primacy.local.engines.postgresql import superuser
from primacy.model import NodeId
from primacy.node.adapters.postgresql import postgres_settings

ROWS_PER_MB = 896
"""Seven rows of 1,000 bytes fill a page."""
SETTINGS = {
    "cluster": {"lease_ttl_s": 10.0},
    "postgresql": {"initdb_options": [], "settings": {"max_wal_size": "4GB", "autovacuum": False}},
}


def load(cluster: Cluster, size_mb: int, tables: int) -> None:
    rows = size_mb * ROWS_PER_MB // tables
    with psycopg.connect(cluster.url, autocommit=True) as connection:
        connection.execute("CREATE TABLE ledger (id bigint PRIMARY KEY)")
        for number in range(tables):
            connection.execute(
                f"CREATE TABLE t{number} (id int PRIMARY KEY, filler char(1000) DEFAULT '');"
                f" INSERT INTO t{number} (id) SELECT generate_series(1, {rows})"
            )
    cluster.wait_until_ready()
    for node in cluster.nodes:
        with superuser(cluster.config, node) as connection:
            connection.execute("CHECKPOINT")


def bare_upgrade_s(cluster: Cluster, new: Path) -> float:
    settings = postgres_settings(cluster.config, NodeId(cluster.primary))
    old, folder = find_bin_dir(), cluster.directory / "bare"
    folder.mkdir()
    shutil.chown(folder, settings.unix_user)

    def run(program: Path, *arguments: object) -> None:
        argv = [program, *map(str, arguments)]
        subprocess.run(argv, user=settings.unix_user, cwd=folder, check=True, capture_output=True)

    server = ("-h", settings.layout.sockets, "-p", settings.peer(settings.node).port)
    run(old / "pg_basebackup", *server, "-D", "old", "--checkpoint=fast")
    options = "max_prepared_transactions = 100\nlisten_addresses = ''\n"
    (folder / "old/postgresql.conf").write_text(f"{options}unix_socket_directories = '{folder}'\n")
    (folder / "old/pg_hba.conf").write_text("local all all trust\n")
    for action in ("start", "stop"):
        run(old / "pg_ctl", "-D", "old", "-l", "old.log", action)
    run(new / "initdb", "--encoding=UTF8", "--locale=C.UTF-8", "--data-checksums", "-D", "new")
    began_s = time.monotonic()
    run(new / "pg_upgrade", "--link", "-b", old, "-B", new, "-d", "old", "-D", "new")
    took_s = time.monotonic() - began_s
    shutil.rmtree(folder)
    return took_s


def pause_s(cluster: Cluster, new: Path) -> float:
    acknowledged_s: list[float] = []
    is_done = threading.Event()

    def write() -> None:
        with psycopg.connect(cluster.url, autocommit=True) as connection:
            while not is_done.wait(0.01):
                connection.execute("INSERT INTO ledger VALUES (%s)", [len(acknowledged_s)])
                acknowledged_s.append(time.monotonic())

    writer = threading.Thread(target=write)
    writer.start()
    try:
        command = [sys.executable, "-m", "primacy.cli.main", "upgrade", "--yes", "--bin-dir", new]
        subprocess.run([*command, "--config", cluster.config_path], check=True, stdout=sys.stderr)
        if not writer.is_alive():
            sys.exit("The writer's session did not survive.")
    finally:
        is_done.set()
        writer.join()
    with psycopg.connect(cluster.url) as connection:
        if connection.execute("SELECT FROM ledger").rowcount != len(acknowledged_s):
            sys.exit("Acknowledged writes were lost.")
    return max(b - a for a, b in itertools.pairwise(acknowledged_s))


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--bin-dir", type=Path, required=True)
    parser.add_argument("--sizes-mb", type=int, nargs="+", default=[200, 2000])
    parser.add_argument("--tables", type=int, default=200)
    options = parser.parse_args()
    pauses_s = []
    for size_mb in options.sizes_mb:
        with primacy.local_cluster(
            engine="postgresql", settings=SETTINGS, partitions=False, timeout_s=600
        ) as cluster:
            load(cluster, size_mb, options.tables)
            bare_s = bare_upgrade_s(cluster, options.bin_dir)
            pauses_s.append(pause_s(cluster, options.bin_dir))
        result = {
            "size_mb": size_mb,
            "tables": options.tables,
            "pause_s": round(pauses_s[-1], 2),
            "bare_s": round(bare_s, 2),
            "times_bare": round(pauses_s[-1] / bare_s, 2),
            "times_first_size": round(pauses_s[-1] / pauses_s[0], 2),
            "load": round(os.getloadavg()[0], 1),
        }
        print(json.dumps(result), flush=True)


if __name__ == "__main__":
    main()
