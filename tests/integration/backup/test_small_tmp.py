"""A restore and a verification need room only where they put the data."""

import random
import subprocess
from contextlib import closing

import pytest
from tests.integration.backup import clusters as in_place
from tests.integration.backup.server_clusters import admin, cli, start
from tests.integration.backup.small_tmp import SMALL_TMP
from tests.integration.membership.hosts import PRIMACY

import primacy
from primacy.backup.storage import MEMORY_BYTES

pytestmark = [
    pytest.mark.integration,
    pytest.mark.servers,
    pytest.mark.soak,
    pytest.mark.filterwarnings("ignore:.*not taken over"),
]
engine = in_place.engine
DOUBLINGS = 17
"""The index is then larger than the memory in which each engine sorts."""
TEXT = {
    "sqlite": "hex(randomblob(160))",
    "postgresql": "repeat(md5(random()::text), 10)",
    "mariadb": "repeat(md5(rand()), 10)",
    "mysql": "repeat(md5(rand()), 10)",
}


def execute(cluster, *statements):
    if cluster.config.cluster.engine != "sqlite":
        admin(cluster, *statements)
        return
    with closing(primacy.connect(cluster.url, isolation_level=None)) as connection:
        for each in statements:
            connection.execute(each)


def restore_and_verify(archive, tmp_path):
    (small := tmp_path / "small").mkdir()
    restore = ["restore", archive, "--output", tmp_path / "new/restored"]
    for words in (restore, ["backup", "verify", archive, "--scratch", tmp_path]):
        argv = ["unshare", "--mount", "sh", "-c", SMALL_TMP, small, *PRIMACY, *words]
        done = subprocess.run(argv, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("engine", TEXT, indirect=True)
def test_replay_sorts_beside_the_data(engine, tmp_path):
    key = "integer" if engine == "sqlite" else "serial"
    with in_place.start(tmp_path, engine, nodes=1) as cluster:
        execute(
            cluster,
            f"CREATE TABLE t (id {key} PRIMARY KEY, v varchar(400))",
            "INSERT INTO t (v) VALUES ('first')",
            *[f"INSERT INTO t (v) SELECT {TEXT[engine]} FROM t"] * DOUBLINGS,
        )
        cli("backup", "create", "--config", cluster.config_path)
        execute(cluster, "CREATE INDEX by_v ON t (v)")
        cluster.wait_until_archived()
    restore_and_verify(tmp_path / "archive", tmp_path)


def test_large_objects_are_downloaded_beside_the_data(tmp_path):
    with start("postgresql", backup=tmp_path / "archive", nodes=1) as cluster:
        noise = random.Random(0).randbytes(40 << 20).hex()
        admin(cluster, f"CREATE TABLE t AS SELECT '\\x{noise}'::bytea AS v")
        cluster.wait_until_archived()
    sizes = [each.stat().st_size for each in (tmp_path / "archive/log").iterdir()]
    assert max(sizes) > MEMORY_BYTES
    restore_and_verify(tmp_path / "archive", tmp_path)
