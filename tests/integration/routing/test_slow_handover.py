"""Clients wait while a primary has disabled writes for longer than a switchover usually takes."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager

import pytest
from tests import servers
from tests.integration.routing.real_clients import connect
from tests.integration.sessions.mysql_support import root_of, rows
from tests.polling import until

import primacy
from primacy.errors import PrimacyError

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

IS_CLOSING = "SELECT 1 FROM information_schema.processlist WHERE info = 'SET GLOBAL read_only = 1'"


@contextmanager
def with_stopped_backend(cluster, _target, switch):
    """PostgreSQL refuses logins while it waits for the process to end."""
    with connect(cluster.url, cluster.config.nodes[cluster.primary].database_port) as connection:
        backend = connection.info.backend_pid
        os.kill(backend, signal.SIGSTOP)
        try:
            yield switch()
        finally:
            os.kill(backend, signal.SIGCONT)


@contextmanager
def with_frozen_target(cluster, target, switch):
    """The primary stays read-only until its offer expires.

    A lock delays the offer, so that the target is frozen after the last check of its health.
    """
    with root_of(cluster) as root:
        rows(root, "LOCK TABLES app.served WRITE")
        switched = switch()
        until(lambda: rows(root, IS_CLOSING), "the primary begins to disable writes")
        cluster.freeze(target)
    try:
        yield switched
    finally:
        cluster.heal(wait=False)


def execute(url, port, statement, *values):
    with connect(url, port) as connection:
        connection.cursor().execute(statement, values)


@pytest.mark.parametrize("mode", ["tcp", "session"])
@pytest.mark.parametrize(
    ("engine", "failing"),
    [
        ("postgresql", with_stopped_backend),
        ("mariadb", with_frozen_target),
        ("mysql", with_frozen_target),
    ],
)
def test_new_clients_are_served_after_a_failed_handover(engine, failing, mode, monkeypatch):
    monkeypatch.setenv("PATH", str(servers.directory(engine) / "bin"), prepend=os.pathsep)
    settings = {
        "cluster": {"profile": "wan"},  # Its offer to the target outlasts the routers' usual hold.
        "router": {"mode": mode, "hold_s": 60.0, "drain_s": 1.0},
    }
    with (
        primacy.local_cluster(engine=engine, settings=settings) as cluster,
        ThreadPoolExecutor(100) as pool,
    ):
        url, primary, (target, other) = cluster.url, cluster.primary, cluster.replicas
        ports = [cluster.config.nodes[name].rw_port for name in (primary, other)]
        execute(url, ports[0], "CREATE TABLE served (client int PRIMARY KEY)")
        insert, writes = "INSERT INTO served VALUES (%s)", []
        with failing(cluster, target, lambda: pool.submit(cluster.switchover, target)) as switched:
            wait([switched], timeout=4)
            while not wait([switched], timeout=1).done:
                writes.append(
                    pool.submit(execute, url, ports[len(writes) % 2], insert, len(writes))
                )
            with pytest.raises(PrimacyError, match=r"could not hand over|did not take over"):
                switched.result()
            assert [str(each.exception()) for each in writes if each.exception()] == []
        assert len(writes) > 2
