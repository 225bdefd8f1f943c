"""Measures what loads, dumps and large results cost in the router, and what they cost others.

    .venv/bin/python benchmarks/bulk_rows.py postgresql|mariadb [--mode tcp] [--rounds 3]

A dump and its restore are timed through the router and through HAProxy, with rows of 100 bytes.
With narrow rows, a second session repeats `SELECT 1` beside the work, through the router and on
the server itself. The paths alternate, and each figure is a median.
"""

import argparse
import statistics
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

from against_plain import Side
from pgbench import start_haproxy

import primacy
from primacy.engines.postgresql.programs import find_bin_dir

WIDE_ROWS = 1_000_000
NARROW_ROWS = 2_000_000


class Table:
    """A table on one server, and the engine's own programs for it."""

    def __init__(self, side: Side, name: str, row_count: int, filler: str, directory: Path) -> None:
        self.side, self.name, self.file = side, name, directory / f"{name}.sql"
        numbers = f"seq_1_to_{row_count}"
        if side.is_postgresql:
            numbers = f"generate_series(1, {row_count}) AS seq"
        side.execute(f"CREATE TABLE {name} (id int PRIMARY KEY, filler varchar(100))")
        side.execute(f"INSERT INTO {name} SELECT seq, {filler} FROM {numbers}")
        side.catch_up()

    def commands(self, port: int) -> dict[str, list]:
        url, query = self.side.url, f"SELECT * FROM {self.name}"
        if self.side.is_postgresql:
            target = f"postgresql://{url.username}:{url.password}@127.0.0.1:{port}/app"
            psql = [find_bin_dir() / "psql", "-XqAt", "-vON_ERROR_STOP=1", target]
            dump = [find_bin_dir() / "pg_dump", "--clean", "-t", self.name, "-f", self.file, target]
            return {"dump": dump, "load": [*psql, "-f", self.file], "query": [*psql, "-c", query]}
        login = ["--no-defaults", "-h127.0.0.1", f"-P{port}", f"-u{url.username}"]
        login += [f"-p{url.password}", "app"]
        return {
            "dump": ["mariadb-dump", *login, self.name, f"--result-file={self.file}"],
            "load": ["mariadb", *login, "--abort-source-on-error", "-e", f"source {self.file}"],
            "query": ["mariadb", *login, "--quick", "-e", query],
        }


def duration_s(table: Table, work: str, port: int) -> float:
    began_s = time.monotonic()
    subprocess.run(table.commands(port)[work], check=True, stdout=subprocess.DEVNULL)
    return time.monotonic() - began_s


def longest_wait_s(table: Table, work: str, port: int) -> float:
    longest_s = 0.0
    with (
        closing(table.side.connect(port)) as connection,
        connection.cursor() as cursor,
        subprocess.Popen(table.commands(port)[work], stdout=subprocess.DEVNULL) as process,
    ):
        while process.poll() is None:
            began_s = time.monotonic()
            cursor.execute("SELECT 1")
            longest_s = max(longest_s, time.monotonic() - began_s)
            time.sleep(0.01)
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, work)
    return longest_s


def medians(measure, table: Table, work: str, ports: list[int], rounds: int) -> Iterator[float]:
    results = {port: [] for port in ports}
    for port in ports * rounds:
        results[port].append(measure(table, work, port))
        table.side.catch_up()
    return map(statistics.median, results.values())


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("engine", choices=("postgresql", "mariadb"))
    parser.add_argument("--mode", choices=("session", "tcp"), default="session")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    settings = {"router": {"mode": options.mode}}
    with ExitStack() as stack:
        cluster = stack.enter_context(
            primacy.local_cluster(engine=options.engine, partitions=False, settings=settings)
        )
        nodes, directory = cluster.config.nodes, cluster.config_path.parent
        router, server = nodes[cluster.primary].rw_port, nodes[cluster.primary].database_port
        haproxy, _ = start_haproxy(stack, directory, server)
        side = Side(cluster.url, router, [nodes[each].database_port for each in cluster.replicas])
        side.execute("CREATE TABLE marks (id int PRIMARY KEY)")
        wide = Table(side, "wide", WIDE_ROWS, "repeat(md5(concat(seq)), 3)", directory)
        for work in ("dump", "load"):
            own_s, other_s = medians(duration_s, wide, work, [router, haproxy], options.rounds)
            print(f"{work}: {own_s:.2f} s, HAProxy {other_s:.2f} s, ratio {own_s / other_s:.2f}")
        narrow = Table(side, "narrow", NARROW_ROWS, "''", directory)
        for work in ("dump", "load", "query"):
            own_s, other_s = medians(longest_wait_s, narrow, work, [router, server], options.rounds)
            print(f"wait beside a {work}: {own_s * 1000:.0f} ms, directly {other_s * 1000:.0f} ms")


if __name__ == "__main__":
    main()
