"""Finds how many of the database's cores a cluster can keep busy through its routers.

    .venv/bin/python benchmarks/ceiling.py postgresql|mariadb [--processes 1 4] [--rounds 3]

A process can use one core, however large its host is. The answer is therefore the processor time
that the servers take for a transaction without a router, divided by that of the busiest router
process. Thirty-two clients use TLS. On PostgreSQL, one PgBouncer is measured beside the routers,
and so is the pause of a switchover while those clients make 200 updates a second.
"""

import argparse
import random
import re
import statistics
import subprocess
import sys
import time
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

from pgbench import cpu_s
from sessions import pause_s

import primacy
from primacy.engines.postgresql.programs import find_bin_dir
from primacy.local.processes import node_parts
from primacy.runtime.ports import PortBlocks
from primacy.runtime.processes import family

sys.path.append(str(Path(__file__).parents[1]))
from tests import servers

SAMPLE_S, IDLE_S = 3, 10
WORK = {
    "postgresql": {"select": ["-S"], "prepared select": ["-S", "-Mprepared"], "update": ["-N"]},
    "mariadb": {
        "select": ["--db-ps-mode=disable", "oltp_point_select"],
        "prepared select": ["oltp_point_select"],
        "write mix": ["oltp_write_only"],
    },
}
PGBOUNCER = """
[databases]
app = host=127.0.0.1 port={database_port}
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = {port}
unix_socket_dir =
user = nobody
auth_type = scram-sha-256
auth_file = {folder}/users
default_pool_size = 40
server_idle_timeout = 1
server_tls_sslmode = require
client_tls_sslmode = require
client_tls_key_file = {folder}/node.pem
client_tls_cert_file = {folder}/node.pem
"""


def client(cluster, port, words, *, prepares=False):
    url = urlsplit(cluster.url)
    if url.scheme == "postgresql":
        where = f"postgresql://{url.username}:{url.password}@127.0.0.1:{port}/app?sslmode=require"
        own = ["-i", "-q", "-s4", "-IdtGvp"] if prepares else ["-n", *words, "-c32", "-T600", "-P1"]
        return [find_bin_dir() / "pgbench", *own, where]
    login = {"host": "127.0.0.1", "port": port, "user": url.username, "password": url.password}
    return [
        servers.program("sysbench", "sysbench"),
        *(f"--mysql-{name}={each}" for name, each in (login | {"db": "app", "ssl": "on"}).items()),
        *("--table-size=50000", "--rand-type=uniform", "--threads=32", "--time=600"),
        "--report-interval=1",
        *(["oltp_write_only", "prepare"] if prepares else [*words, "run"]),
    ]


def processes_of(cluster, part):
    first = [node_parts(cluster.config.state_dir(node), node)[part] for node in cluster.nodes]
    return [each.pid for it in first for each in family(it, with_session=False)]


def used_s(pids):
    found = {}
    for pid in pids:
        with suppress(OSError):
            found[pid] = cpu_s(pid)
    return found


def private_mb(pid):
    sizes = re.findall(r"Private_\w+: +(\d+)", Path(f"/proc/{pid}/smaps_rollup").read_text())
    return sum(map(int, sizes)) >> 10


def measure(argv, find_processes, folder):
    """Return the microseconds that each of the processes takes for a transaction."""
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with subprocess.Popen(["stdbuf", "-oL", *argv], cwd=folder, **output) as bench:
        reports = (re.search(r"([\d.]+) tps,|tps: ([\d.]+)", line) for line in bench.stdout)
        rates = filter(None, (float(each[1] or each[2]) for each in reports if each))
        try:
            next(rates)  # All clients have logged in.
            before, began_s = used_s(find_processes()), time.monotonic()
            rate = statistics.mean([next(rates) for _ in range(SAMPLE_S)])
            after, took_s = used_s(before), time.monotonic() - began_s
        finally:
            bench.kill()
    return [(after[each] - before[each]) / took_s / rate * 1e6 for each in after]


def client_files(cluster):
    """Write what PgBouncer needs, and the files that sysbench looks for in its directory."""
    folder, tls = cluster.directory / "clients", cluster.config.node_tls(cluster.primary)
    folder.mkdir()
    cluster.directory.chmod(0o755)
    url = urlsplit(cluster.url)
    (folder / "users").write_text(f'"{url.username}" "{url.password}"\n')
    (folder / "cacert.pem").write_bytes(Path(tls.ca_file).read_bytes())
    for name in ("node.pem", "client-key.pem", "client-cert.pem"):
        (folder / name).write_bytes(Path(tls.cert_file).read_bytes())
    return folder


def start_pgbouncer(stack, folder, database_port):
    (port,) = stack.enter_context(closing(PortBlocks(random.Random()))).take(1)
    text = PGBOUNCER.format(port=port, database_port=database_port, folder=folder)
    (folder / "pgbouncer.ini").write_text(text)
    argv = [servers.directory("pgbouncer") / "usr/sbin/pgbouncer", "-q", folder / "pgbouncer.ini"]
    process = stack.enter_context(subprocess.Popen(argv, start_new_session=True))
    stack.callback(process.kill)
    return port, lambda: [process.pid]


def run(cluster, stack, options, processes):
    primary, replica = map(cluster.config.node, (cluster.primary, cluster.replicas[0]))
    folder = client_files(cluster)
    argv = client(cluster, primary.rw_port, [], prepares=True)
    subprocess.run(argv, check=True, capture_output=True, cwd=folder)
    databases, routers = (partial(processes_of, cluster, it) for it in ("database", "router"))
    paths = {
        "database": (primary.database_port, databases),
        f"the primary's router of {processes}": (primary.rw_port, routers),
        f"a replica's router of {processes}": (replica.rw_port, routers),
    }
    if options.engine == "postgresql" and processes == 1:
        paths["PgBouncer"] = start_pgbouncer(stack, folder, primary.database_port)
    for work, words in WORK[options.engine].items():
        rounds = [
            {
                name: measure(client(cluster, port, words), find, folder)
                for name, (port, find) in paths.items()
            }
            for _ in range(options.rounds)
        ]
        database_us = statistics.median(sum(each.pop("database")) for each in rounds)
        for name in rounds[0]:
            busiest_us = statistics.median(max(each[name]) for each in rounds)
            print(
                f"{work}, {name}: {database_us / busiest_us:.2f} cores fed"
                f" ({database_us:.0f} µs against {busiest_us:.0f} µs)",
                flush=True,
            )
    before = used_s(routers())
    time.sleep(IDLE_S)
    idle = max(used - before[pid] for pid, used in used_s(before).items()) / IDLE_S
    print(f"private MB of each process: {[*map(private_mb, before)]}; idle: {idle:.1%} of a core")
    if options.engine == "postgresql":
        argv = client(cluster, cluster.config.node("c").rw_port, ["-N", "-R200"])
        load = stack.enter_context(subprocess.Popen(argv, stderr=subprocess.DEVNULL))
        stack.callback(load.kill)
        pause_s(cluster, options)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("engine", choices=WORK)
    parser.add_argument("--processes", type=int, nargs="+", default=[1, 4])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--switchovers", type=int, default=7)
    options = parser.parse_args()
    for processes in options.processes:
        settings = {"cluster": {"lease_ttl_s": 10.0}, "router": {"processes": processes}}
        own = {"engine": options.engine, "tls": True, "partitions": False, "settings": settings}
        with primacy.local_cluster(**own) as cluster, ExitStack() as stack:
            run(cluster, stack, options, processes)


if __name__ == "__main__":
    main()
