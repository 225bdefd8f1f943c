"""Local PostgreSQL clusters, and helpers to query them."""

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from contextlib import contextmanager

import psycopg
import pytest
from tests import servers

import primacy
from primacy.engines.postgresql.programs import find_bin_dir
from primacy.errors import Unavailable
from primacy.local.engines.postgresql import superuser
from primacy.node.components import router_socket
from primacy.routing.status_socket import read_router_status

WITHIN_S = 120


def start_cluster(settings=None, **options):
    servers.directory("postgresql")
    settings = {
        "cluster": {"lease_ttl_s": 20.0},
        "router": {"lag_max_s": 600.0, "hold_s": 60.0},
        **(settings or {}),
    }
    return primacy.local_cluster(
        engine="postgresql", partitions=False, settings=settings, timeout_s=WITHIN_S, **options
    )


@pytest.fixture(scope="module")
def cluster():
    with start_cluster() as running:
        yield running


def first_value(cursor):
    row = cursor.fetchone() if cursor.description else None
    return row[0] if row else None


def query(url, statement, **options):
    with psycopg.connect(url, autocommit=True, **options) as connection:
        return first_value(connection.execute(statement))


def admin(cluster, node, statement):
    with superuser(cluster.config, node, "app") as connection:
        return first_value(connection.execute(statement))


def eventually(check):
    deadline, failure = time.monotonic() + WITHIN_S, None
    while time.monotonic() < deadline:
        try:
            if found := check():
                return found
        except (psycopg.Error, Unavailable) as error:
            failure = error
        time.sleep(0.1)
    raise TimeoutError("the condition did not become true") from failure


@contextmanager
def commits_blocked(cluster):
    receivers = {
        node: admin(cluster, node, "SELECT pid FROM pg_stat_wal_receiver")
        for node in cluster.replicas
    }
    for pid in receivers.values():
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in receivers.values():
            os.kill(pid, signal.SIGCONT)


def held_replies(cluster, primary=None):
    """Count the connections that wait at the reply gate."""
    path = router_socket(cluster.config, primary or cluster.primary)
    status = asyncio.run(read_router_status(path))
    return status.held_replies if status else 0


def tool(name, *arguments):
    return subprocess.check_output([find_bin_dir() / name, *arguments], text=True, timeout=WITHIN_S)


def command(cluster, *arguments):
    argv = [sys.executable, "-m", "primacy.cli.main", *arguments, "--config", cluster.config_path]
    return subprocess.run(argv, text=True, capture_output=True, check=False)


def superuser_url(cluster, node, database="postgres"):
    sockets = cluster.config.state_dir(node) / "run" / "postgresql"
    port = cluster.config.nodes[node].database_port
    return f"host={sockets} port={port} user=postgres dbname={database}"


def findings(cluster):
    """Return the messages and remedies that `status` has."""
    found = json.loads(command(cluster, "status", "--json").stdout)["findings"]
    return "\n".join(f"{each['message']} {each['remedy']}" for each in found)
