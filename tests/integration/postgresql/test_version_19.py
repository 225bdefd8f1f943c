"""The names and rules that PostgreSQL 19 has changed, judged by its own server and by 18."""

import json
from contextlib import suppress
from pathlib import Path

import pytest
from tests import servers
from tests.integration.postgresql.conftest import admin, eventually, start_cluster

from primacy.engines.postgresql import backends, sample
from primacy.errors import Unavailable
from primacy.local.engines.postgresql import superuser
from primacy.runtime.activity import children

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

SETTINGS = {"logging_collector": True, "max_standby_streaming_delay": -1, "wal_level": "replica"}


@pytest.fixture(scope="module", params=["postgresql-18", "postgresql-19"])
def cluster(request):
    bin_dir = str(servers.directory(request.param) / "bin")
    router = {"lag_max_s": 600.0, "hold_s": 60.0, "interrupted_commits": "allow"}
    postgresql = {"bin_dir": bin_dir, "settings": SETTINGS}
    with start_cluster({"postgresql": postgresql, "router": router}) as running:
        yield running


def title_of(pid):
    with suppress(OSError):
        return Path(f"/proc/{pid}/cmdline").read_bytes()
    return b""


def test_the_log_collector_is_not_taken_for_a_session(cluster, monkeypatch):
    node = cluster.primary
    pid_file = Path(admin(cluster, node, "SHOW data_directory"), "postmaster.pid")
    postmaster = int(pid_file.read_text().split()[0])
    assert backends.has_sessions(postmaster)
    [collector] = [pid for pid in children(postmaster) if b"logger" in title_of(pid)]
    monkeypatch.setattr(backends, "children", lambda _: [collector])  # As late in a shutdown.
    assert not backends.has_sessions(postmaster)


def test_replay_that_waits_for_a_pinned_buffer_counts_as_blocked(cluster):
    primary, replica = cluster.primary, cluster.replicas[0]
    admin(cluster, primary, "CREATE TABLE pinned AS SELECT generate_series(1, 50) AS n")
    admin(cluster, primary, "DELETE FROM pinned WHERE n > 25")
    eventually(lambda: admin(cluster, replica, "SELECT count(*) FROM pinned") == 25)

    def is_blocked():
        admin(cluster, primary, "VACUUM pinned")
        admin(cluster, primary, "SELECT pg_current_xact_id()")  # A commit flushes the WAL.
        startup = json.loads(admin(cluster, replica, sample.QUERY))["startup"]
        return startup["is_blocked"] and startup["wait"].startswith("Buffer")

    with superuser(cluster.config, replica, "app") as reader, reader.transaction():
        reader.execute("DECLARE rows CURSOR FOR TABLE pinned; FETCH rows")
        eventually(is_blocked)


def test_a_logical_slot_that_wal_level_replica_allows_survives_a_switchover(cluster):
    create = "SELECT pg_create_logical_replication_slot('feed', 'test_decoding')"
    if admin(cluster, cluster.primary, "SHOW server_version").startswith("18"):
        with pytest.raises(Unavailable, match="wal_level"):
            admin(cluster, cluster.primary, create)
        return
    admin(cluster, cluster.primary, create)
    successor = cluster.replicas[0]
    read = "SELECT string_agg(data, ' ') FROM pg_logical_slot_get_changes('feed', NULL, NULL)"

    def is_copied():
        admin(cluster, cluster.primary, "SELECT pg_log_standby_snapshot()")
        admin(cluster, cluster.primary, read)
        return admin(
            cluster,
            successor,
            "SELECT synced AND NOT temporary FROM pg_replication_slots WHERE failover",
        )

    eventually(is_copied)
    admin(cluster, cluster.primary, "CREATE TABLE fed AS SELECT 'tea' AS item")
    cluster.switchover(successor)
    assert "'tea'" in admin(cluster, successor, read)
