"""Thousands of real clients reconnect at once after a failover, with the router's defaults."""

import os
import signal
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from urllib.parse import urlsplit

import pytest
from tests import servers
from tests.integration.routing.real_clients import connect

import primacy
from primacy.runtime.descriptors import allow_open_files

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

CLIENTS = 2000


@pytest.mark.parametrize(
    ("engine", "tls"),
    [("postgresql", True), ("mariadb", False), ("mysql", False)],
)
def test_all_clients_are_served_at_their_first_attempt(engine, tls, monkeypatch):
    monkeypatch.setenv("PATH", str(servers.directory(engine) / "bin"), prepend=os.pathsep)
    assert allow_open_files(2 * CLIENTS) >= 2 * CLIENTS
    settings = {engine: {"settings": {"max_connections": CLIENTS + 100}}}
    with (
        primacy.local_cluster(engine=engine, tls=tls or None, settings=settings) as cluster,
        ExitStack() as connections,
        ThreadPoolExecutor(CLIENTS) as pool,
    ):
        url, old = cluster.url, cluster.primary
        ports = [urlsplit(url).port, *(each.rw_port for each in cluster.config.nodes.values())]
        with connect(url, ports[0]) as connection:
            connection.cursor().execute("CREATE TABLE served (client int PRIMARY KEY)")
        start = threading.Event()

        def client(number):
            start.wait()
            connection = connections.enter_context(connect(url, ports[number % len(ports)]))
            connection.cursor().execute("INSERT INTO served VALUES (%s)", [number])

        attempts = [pool.submit(client, number) for number in range(CLIENTS)]
        try:
            cluster.processes.signal_part(old, "database", signal.SIGKILL)
        finally:
            start.set()
        began_s = time.monotonic()
        errors = Counter(str(error)[-120:] for each in attempts if (error := each.exception()))
        print(f"{CLIENTS} clients took {time.monotonic() - began_s:.1f} s")  # noqa: T201 - with -s.
        assert not errors
        assert cluster.primary != old
        with connect(url, ports[0]) as connection, connection.cursor() as cursor:
            cursor.execute("SELECT count(*) FROM served")
            assert cursor.fetchone() == (CLIENTS,)
