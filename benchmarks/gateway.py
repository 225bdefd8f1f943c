"""Compares the PostgreSQL gateway, in front of two shards, with the router of one cluster.

    .venv/bin/python benchmarks/gateway.py [--seconds 3] [--rounds 3] [--clients 8]

Measures pgbench's point queries, and the rate of COPY with the memory that it takes.
With --against COMMIT, the gateway of that commit runs the point queries too, in turn.
The plain database is on the first shard's server. All connections go directly to a router.
"""

import argparse
import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack, contextmanager
from itertools import cycle, islice, permutations
from pathlib import Path
from urllib.parse import urlsplit

import psycopg

from primacy.engines.postgresql.programs import find_bin_dir
from primacy.local.shards import local_shards

PRIMACY = [sys.executable, "-m", "primacy", "shard"]
KEYS = {"accounts": "aid", "history": "aid", "tellers": "tid", "branches": "bid"}
TABLE = "CREATE TABLE loaded (id bigint PRIMARY KEY, n int, note text)"


def output(*argv):
    return subprocess.check_output(list(map(str, argv)), text=True, stderr=subprocess.STDOUT)


def at(url, address):
    return url.replace(urlsplit(url).netloc.partition("@")[2], str(address))


def router_url(cluster):
    return at(cluster.url, cluster.config.nodes[cluster.primary].rw)


@contextmanager
def gateway(group, workers, source=None):
    """Yield its URL and the ids of its workers. `source` has the code of another version."""
    argv = [*PRIMACY, "serve", "--url", group.url, "--port=0", f"--workers={workers}", "--json"]
    environment = os.environ | ({"PYTHONPATH": source} if source else {})
    with subprocess.Popen(argv, stderr=subprocess.PIPE, env=environment) as process:
        try:
            url = at(group.first.url, f"127.0.0.1:{json.loads(process.stderr.readline())['port']}")
            psycopg.connect(url).close()
            yield url, Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
        finally:
            process.terminate()


def cpu_s(pids):
    stats = (Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in pids)
    return sum(int(each[11]) + int(each[12]) for each in stats) / os.sysconf("SC_CLK_TCK")


def peak_mb(pid):
    return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) / 1024


@contextmanager
def gateways(group, options):
    """Yield the URL and the workers of each gateway, by its name."""
    with ExitStack() as stack:
        running = {"gateway": stack.enter_context(gateway(group, options.workers))}
        if commit := options.against:
            folder = stack.enter_context(tempfile.TemporaryDirectory())
            archive = subprocess.check_output(["git", "archive", commit, "src"])
            subprocess.run(["tar", "-xC", folder], input=archive, check=True)
            running[commit] = stack.enter_context(gateway(group, options.workers, f"{folder}/src"))
        yield running


def point_queries(group, plain, options):
    pgbench = find_bin_dir() / "pgbench"
    with gateways(group, options) as running:
        urls = {name: url for name, (url, _) in running.items()} | {"router": plain}
        for each in (urls["gateway"], plain):
            output(pgbench, "--initialize", each)
        for mode in ("simple", "extended", "prepared"):
            argv = [pgbench, "-nS", f"-M{mode}", f"-c{options.clients}", f"-T{options.seconds}"]
            for url, _ in running.values():  # Each worker reads the catalog and plans the query.
                output(*argv, "-T1", url)
            before_s = {name: cpu_s(pids) for name, (_, pids) in running.items()}
            rates, done = {name: [] for name in urls}, Counter()
            for order in islice(cycle(permutations(urls.items())), options.rounds):
                for name, url in order:
                    report = output(*argv, url)
                    rates[name].append(float(re.search(r"tps = ([\d.]+)", report)[1]))
                    done[name] += int(re.search(r"processed: (\d+)", report)[1])
            rate = {name: statistics.median(each) for name, each in rates.items()}
            print(f"point queries, {mode}: router {rate['router']:,.0f}/s")
            for name, (_, pids) in running.items():
                cost_us = (cpu_s(pids) - before_s[name]) / done[name] * 1e6
                ratio = f"{rate[name] / rate['router']:.2f} of the router's rate"
                print(f"  {name}: {ratio}, {rate[name]:,.0f}/s, {cost_us:.0f} µs of CPU each")
            if options.against:
                pairs = zip(rates["gateway"], rates[options.against], strict=True)
                ratios = sorted(ours / theirs for ours, theirs in pairs)
                spread = f"rounds from {ratios[0]:.2f} to {ratios[-1]:.2f}"
                print(f"  relative to {options.against}: {statistics.median(ratios):.2f}, {spread}")


def timed_s(url, sql, **files):
    start_s = time.perf_counter()
    subprocess.run([find_bin_dir() / "psql", "-Xqc", sql, url], check=True, **files)
    return time.perf_counter() - start_s


def copies(group, plain):
    with gateway(group, 1) as (url, [pid]), tempfile.TemporaryFile() as file:
        for each in (url, plain):
            timed_s(each, TABLE)
        timed_s(url, "COPY loaded FROM STDIN", stdin=subprocess.DEVNULL)  # Reads the catalog.
        for count in (100_000, 1_000_000):
            file.seek(0)
            file.writelines(b"%d\t%d\tnote %040d\n" % (n, n % 1000, n) for n in range(count))
            for sql in ("COPY loaded FROM STDIN", "COPY loaded TO STDOUT"):
                before_s = cpu_s([pid])
                elapsed = []
                for each in (url, plain):
                    if "FROM" in sql:
                        timed_s(each, "TRUNCATE loaded")
                    file.seek(0)
                    elapsed.append(timed_s(each, sql, stdin=file, stdout=subprocess.DEVNULL))
                ours, theirs = (count / each for each in elapsed)
                cost_us = (cpu_s([pid]) - before_s) / count * 1e6
                print(f"{sql}, {count:,} rows: {ours / theirs:.2f} of one database's rate")
                print(f"  gateway: {ours:,.0f}/s, {cost_us:.1f} µs of CPU each,", end=" ")
                print(
                    f"peak memory {peak_mb(pid):.0f} MB; one database: {theirs:,.0f}/s", flush=True
                )


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    for name, default in (("--seconds", 3), ("--rounds", 3), ("--clients", 8), ("--workers", 2)):
        parser.add_argument(name, type=int, default=default)
    parser.add_argument("--against", metavar="COMMIT", help="also measure that commit's gateway")
    parser.add_argument("--no-copy", action="store_true", help="measure only the point queries")
    options = parser.parse_args()
    settings = {"cluster": {"lease_ttl_s": 30}}
    with local_shards(2, engine="postgresql", nodes=1, settings=settings) as group:
        for name, member in group.members.items():  # Leave the local load balancer out.
            output(*PRIMACY, "add", name, router_url(member), "--single-node", "--url", group.url)
        for table, key in {**{f"pgbench_{t}": k for t, k in KEYS.items()}, "loaded": "id"}.items():
            output(*PRIMACY, "table", table, "--key", key, "--by", "hash", "--url", group.url)
        timed_s(group.first.url, "CREATE DATABASE plain")
        plain = urlsplit(router_url(group.first))._replace(path="plain").geturl()
        point_queries(group, plain, options)
        if not options.no_copy:
            copies(group, plain)


if __name__ == "__main__":
    main()
