"""A cluster fails over wherever the crashed primary's WAL ends."""

import time
from contextlib import ExitStack

import pytest
from tests import servers
from tests.integration.backup.server_clusters import cli
from tests.integration.postgresql.conftest import admin, eventually, query, start_cluster
from tests.integration.postgresql.torn_wal import ENDINGS, crash_at
from tests.integration.postgresql.writing import LEDGER, add_row

from primacy.engines.directory import MARK_NAME
from primacy.local.engines.postgresql import superuser

pytestmark = [pytest.mark.integration, pytest.mark.servers]

RESUMED_WITHIN_S = 15
STARTED = "SELECT pg_postmaster_start_time()"


def identity(cluster, node):
    """It changes when the node is cloned or its server is restarted."""
    mark = (cluster.config.state_dir(node) / "data" / MARK_NAME).read_text()
    return mark, admin(cluster, node, STARTED)


def fail_over(cluster, ledger, ending):
    primary, replicas = cluster.primary, cluster.replicas
    before = [identity(cluster, node) for node in replicas]
    with ExitStack() as stack:
        first, *others = (
            stack.enter_context(superuser(cluster.config, node)) for node in (primary, *replicas)
        )
        crash_at(ENDINGS[ending], first, others)
    crashed_s = time.monotonic()
    add_row(cluster, ledger)
    assert time.monotonic() - crashed_s < RESUMED_WITHIN_S, ending
    for node in cluster.nodes:
        eventually(lambda node=node: admin(cluster, node, LEDGER) == ledger)
    cluster.wait_until_ready()
    assert [identity(cluster, node) for node in replicas] == before, ending


@pytest.mark.parametrize(
    ("server", "endings"),
    [
        pytest.param("postgresql", ["segments-torn-at-segment-end"], id="one"),
        pytest.param("postgresql", ENDINGS, id="all-15", marks=pytest.mark.soak),
        pytest.param("postgresql-18", ENDINGS, id="all-18", marks=pytest.mark.soak),
    ],
)
@pytest.mark.filterwarnings("ignore:postgresql.conf and pg_hba.conf are not taken over")
def test_failovers_and_a_restore_have_every_row(server, endings, tmp_path, monkeypatch):
    """Each crash is also the second failover for the one before it."""
    if server != "postgresql":
        monkeypatch.setenv("PATH", str(servers.directory(server) / "bin"), prepend=":")
    archive, output, ledger = tmp_path / "archive", tmp_path / "restored", []
    # Segments are recycled early, so that old records follow the end of the WAL.
    settings = {"postgresql": {"settings": {"wal_writer_delay": "10ms", "wal_keep_size": "16MB"}}}
    with start_cluster(settings, backup=archive) as cluster:
        assert query(cluster.url, "SHOW server_version").startswith(server.partition("-")[2])
        query(cluster.url, "CREATE TABLE ledger (id int PRIMARY KEY)")
        add_row(cluster, ledger)
        for ending in (*endings, "small-torn-at-segment-end"):
            fail_over(cluster, ledger, ending)
        cluster.wait_until_archived()
        for node in cluster.nodes:
            assert "PANIC" not in (cluster.config.state_dir(node) / "guard/server.out").read_text()
    listed = cli("backup", "list", archive)
    assert (len(listed["backups"]), listed["gaps"]) == (1, [])
    cli("restore", archive, "--output", output)
    with start_cluster(source=output, nodes=1) as restored:
        assert query(restored.url, LEDGER) == ledger
