"""Times `primacy import` under pgbench, beside `pg_dump | pg_restore` into the same cluster.

    .venv/bin/python benchmarks/importing.py [--scale 70] [--tables 0] [--rounds 3]

The source is PostgreSQL 15 with TLS, and the cluster has three nodes of version 18. pgbench makes
50 transactions a second on the source throughout. Each of the further tables has a sequence.
The two loads alternate. The ratio leaves out the rehearsal, for which a dry run is timed.
"""

import argparse
import json
import os
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import psycopg

import primacy
from primacy.cli.admin_client import admin_socket
from primacy.local.engines.postgresql import superuser

sys.path.append(str(Path(__file__).parents[1]))
from tests import servers
from tests.integration.importing.sources import plain_server


def fill(source, options):
    source.provider("-c", "CREATE ROLE admin LOGIN REPLICATION PASSWORD 'admin-secret'")
    source.provider("-c", "CREATE DATABASE shop OWNER admin")
    argv = ["pgbench", "-iq", "-IdtGp", f"-s{options.scale}", source.url()]
    subprocess.run(argv, check=True, capture_output=True)
    with psycopg.connect(source.url(), autocommit=True) as connection:
        for number in range(options.tables):
            connection.execute(f"CREATE TABLE t{number} (id serial PRIMARY KEY, body text)")
            connection.execute(f"INSERT INTO t{number} (body) VALUES ('first')")
        [(size,)] = connection.execute("SELECT pg_database_size('shop')")
    print(f"the source has {size / 1e6:,.0f} MB and {options.tables + 4} tables", flush=True)


def run_import(cluster, *words):
    """Print the time, and the most memory that the command or one of its programs has had."""
    argv = [sys.executable, "-m", "primacy.cli.main", "import", *words, "--json"]
    began_s = time.monotonic()
    with subprocess.Popen([*argv, "--config", cluster.config_path], stdout=subprocess.PIPE) as it:
        report = json.load(it.stdout)
        usage = os.wait4(it.pid, 0)[2]
    took_s = time.monotonic() - began_s
    report.pop("findings", None)
    print(f"{took_s:.1f} s, {usage.ru_maxrss >> 10} MB: {report}", flush=True)
    return took_s


def run_plain(source, cluster):
    with superuser(cluster.config, cluster.primary) as admin, admin_socket(cluster.config) as path:
        admin.execute("CREATE DATABASE plain")
        login = f"-h {path.parent} -p {path.suffix[1:]} -U {cluster.config.postgresql.superuser}"
        pipe = f"pg_dump -Fc -Z0 '{source.url()}' | pg_restore -O {login} -d plain"
        began_s = time.monotonic()
        subprocess.run(["bash", "-o", "pipefail", "-c", pipe], check=True, close_fds=False)
        took_s = time.monotonic() - began_s
        print(f"{took_s:.1f} s: pg_dump | pg_restore", flush=True)
        admin.execute("DROP DATABASE plain WITH (FORCE)")
    return took_s


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--scale", type=int, default=70)
    parser.add_argument("--tables", type=int, default=0)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    os.environ["PATH"] = f"{servers.directory('postgresql-18')}/bin:{os.environ['PATH']}"
    own = {"partitions": False, "settings": {"cluster": {"lease_ttl_s": 10.0}}}
    with ExitStack() as stack:
        source = stack.enter_context(plain_server(servers.directory("postgresql-15") / "bin"))
        fill(source, options)
        cluster = stack.enter_context(primacy.local_cluster(engine="postgresql", **own))
        argv = ["pgbench", "-n", "-c4", "-R50", "-T3600", source.url()]
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        stack.callback(stack.enter_context(subprocess.Popen(argv, **quiet)).kill)
        for number in range(options.rounds):
            if number:
                run_import(cluster, "--cancel")
            plain_s = run_plain(source, cluster)
            run_import(cluster, source.url(), "--dry-run")  # It also waits for the replicas.
            rehearsal_s = run_import(cluster, source.url(), "--dry-run")
            load_s = run_import(cluster, source.url(), "--yes") - rehearsal_s
            print(
                f"ratio {load_s / plain_s:.2f}, load average {os.getloadavg()[0]:.1f}", flush=True
            )
        run_import(cluster, "--cutover")


if __name__ == "__main__":
    main()
