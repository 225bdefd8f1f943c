"""Compares pgbench through primacy's router with pgbench through HAProxy.

    .venv/bin/python benchmarks/pgbench.py [--seconds 3] [--rounds 3] [--clients 8] [--mode tcp]

Both proxies run on the primary's host and forward to the same server. Their rounds alternate.
"""

import argparse
import os
import random
import re
import statistics
import subprocess
from contextlib import ExitStack, closing
from pathlib import Path

from psycopg.conninfo import make_conninfo

import primacy
from primacy.engines.postgresql.programs import find_bin_dir
from primacy.engines.process import program_path
from primacy.runtime.ports import PortBlocks

HAPROXY = """
global
  maxconn 200
listen database
  mode tcp
  timeout connect 5s
  timeout client 1m
  timeout server 1m
  bind 127.0.0.1:{port}
  server primary 127.0.0.1:{database_port}
"""


def start_haproxy(stack, directory, database_port):
    """Return its port and its process ID."""
    (port,) = stack.enter_context(closing(PortBlocks(random.Random()))).take(1)
    config = directory / "haproxy.cfg"
    config.write_text(HAPROXY.format(port=port, database_port=database_port))
    argv = [program_path("haproxy"), "-db", "-f", config]
    haproxy = stack.enter_context(subprocess.Popen(argv, start_new_session=True))
    stack.callback(haproxy.kill)
    return port, haproxy.pid


def cpu_s(pid):
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def pgbench(*arguments):
    argv = [find_bin_dir() / "pgbench", *arguments]
    return subprocess.check_output(argv, text=True, stderr=subprocess.STDOUT)


def measure(url, pid, script, options):
    """Return transactions per second, and the proxy's CPU microseconds per transaction."""
    before_s = cpu_s(pid)
    report = pgbench("-n", "-b", script, f"-c{options.clients}", f"-T{options.seconds}", url)
    done = int(re.search(r"processed: (\d+)", report)[1])
    return float(re.search(r"tps = ([\d.]+)", report)[1]), (cpu_s(pid) - before_s) / done * 1e6


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    for name, default in (("--seconds", 3), ("--rounds", 3), ("--clients", 8)):
        parser.add_argument(name, type=int, default=default)
    parser.add_argument("--mode", choices=("session", "tcp"), default="session")
    options = parser.parse_args()
    targets = {"tpcb-like": 0.8, "select-only": 0.6 if options.mode == "session" else 0.8}
    settings = {"cluster": {"lease_ttl_s": 10.0}, "postgresql": {"initdb_options": []}}
    settings["router"] = {"mode": options.mode}
    with ExitStack() as stack:
        cluster = stack.enter_context(
            primacy.local_cluster(engine="postgresql", partitions=False, settings=settings)
        )
        node = cluster.config.nodes[cluster.primary]
        port, haproxy_pid = start_haproxy(stack, cluster.config_path.parent, node.database_port)
        pgbench("-i", "-s4", "-IdtGvp", cluster.url)
        router = cluster.processes.pids(cluster.primary)["router"]
        proxies = {
            "router": (make_conninfo(cluster.url, port=node.rw_port), router),
            "HAProxy": (make_conninfo(cluster.url, port=port), haproxy_pid),
        }
        for script, target in targets.items():
            rounds = [
                {name: measure(*proxy, script, options) for name, proxy in proxies.items()}
                for _ in range(options.rounds)
            ]
            for name in proxies:
                tps, cpu_us = (statistics.median(each[name][n] for each in rounds) for n in (0, 1))
                print(f"{script}, {name}: {tps:.0f} tps, {cpu_us:.0f} µs CPU per transaction")
            ratio = statistics.median(each["router"][0] / each["HAProxy"][0] for each in rounds)
            print(f"{script}: ratio {ratio:.2f} (target {target}), load {os.getloadavg()[0]:.1f}")


if __name__ == "__main__":
    main()
