"""Clusters and clients for the tests of sites, purpose replicas and drills."""

import json
import subprocess
import sys
from contextlib import closing

from tests import servers

import primacy
from primacy.health.drill.connections import open_connection
from primacy.local.options import merged

WITHIN_S = 120


def start(engine="sqlite", *, nodes=3, settings, **options):
    defaults = {"cluster": {"lease_ttl_s": 20.0}, "router": {"hold_s": 60.0}}
    if engine != "sqlite":
        servers.directory(engine)
    if engine in ("mariadb", "mysql"):
        defaults[engine] = {"server": servers.program(engine, f"{engine}d"), "user": "nobody"}
    options = {"partitions": False, "timeout_s": WITHIN_S} | options
    return primacy.local_cluster(
        engine=engine, nodes=nodes, settings=merged(defaults, settings), **options
    )


def query(url, sql):
    with closing(open_connection(url)) as connection:
        cursor = connection.cursor()
        cursor.execute(sql)
        return sorted(row[0] for row in cursor.fetchall()) if cursor.description else None


def command(cluster, *words):
    return subprocess.run(
        [sys.executable, "-m", "primacy.cli.main", *words, "--config", cluster.config_path],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
    )


def as_json(cluster, *words):
    done = command(cluster, *words, "--json")
    assert done.stdout, done.stderr
    return json.loads(done.stdout)
