"""Data written by release 0.1.0 opens whole."""

import asyncio
import tarfile
from contextlib import closing
from pathlib import Path

import pytest

import primacy
from primacy.clock import SystemClock
from primacy.local.cluster import Cluster
from primacy.local.nodes import LocalCluster
from primacy.node.store.access import store_of
from primacy.replication.records import HISTORY_PREFIX, HistoryRecord, decoded

pytestmark = pytest.mark.integration

RELEASES = Path(__file__).parent / "releases"
SETTINGS = {"cluster": {"name": "released", "engine": "sqlite", "lease_ttl_s": 10.0}}


@pytest.fixture(scope="module")
def upgraded(tmp_path_factory):
    root = tmp_path_factory.mktemp("released")
    with tarfile.open(RELEASES / "state-0.1.0.tar.xz") as archive:
        archive.extractall(root, filter="tar")
    nodes = LocalCluster(root, clock=SystemClock(), names="abc", settings=SETTINGS)
    with closing(Cluster(nodes)) as cluster:
        cluster.start()
        yield cluster


def test_every_node_has_all_rows_without_being_cloned(upgraded):
    expected = [(n, f"café {n}", n / 4, bytes([n])) for n in range(100)]
    with closing(primacy.connect(upgraded.url, isolation_level=None)) as writer:
        writer.execute("CREATE INDEX by_name ON items (name)")
    for node in upgraded.processes.nodes.values():
        url = f"primacy://{node.address('database_port')}/db?target=any"
        with closing(primacy.connect(url)) as db:
            db.token = writer.token
            assert db.execute("SELECT * FROM items ORDER BY id").fetchall() == expected
        assert "Clone" not in node.log.read_text()


def test_store_keeps_its_keys_and_history(upgraded):
    async def values(prefix):
        async with store_of(upgraded.config) as store:
            return [item.value for item in (await store.range(prefix, is_prefix=True)).items]

    assert asyncio.run(values("app/")) == [b"green"]
    history = [decoded(HistoryRecord, raw) for raw in asyncio.run(values(HISTORY_PREFIX))]
    assert [record.epoch for record in history[:2]] == [1, 2]
