"""A restore that would lose something is refused before its first step, and names the way on."""

import shutil
import subprocess

import pytest
from tests.integration.backup.clusters import orders, run, sql, start
from tests.integration.membership.hosts import PRIMACY

from primacy.backup.catalog import VERIFIED
from primacy.operations.backup.access import open_archive

pytestmark = [pytest.mark.integration, pytest.mark.soak]


def distrust_all(cluster):
    """Record that each base backup has failed a verification, and return the newest one's id."""
    archive = open_archive(cluster.config.backup, cluster.directory)
    ids = [each.id for each in archive.catalog().bases]
    archive.mark([VERIFIED + each for each in ids])
    return ids[-1]


@pytest.mark.release
def test_restore_needs_a_trusted_backup_and_the_keys(tmp_path):
    output = tmp_path / "copy"
    with start(tmp_path, nodes=1) as cluster:
        sql(cluster, "CREATE TABLE orders (id int PRIMARY KEY)", "INSERT INTO orders VALUES (1)")
        taken = run(cluster, "backup", "create")
        sql(cluster, "INSERT INTO orders VALUES (2)")
        named = ("--backup", distrust_all(cluster))
        target = ("--to-position", taken["position"])
        assert " ".join(named) in run(cluster, "restore", *target, "-o", output, code=2)
        assert not list(tmp_path.glob("copy*"))
        assert " ".join(named) in run(cluster, "restore", *target, "--in-place", "--yes", code=2)
        assert orders(cluster) == [1, 2]
        run(cluster, "restore", *target, *named, "-o", output)
        run(cluster, "backup", "create")
        run(cluster, "restore", *target, *named, "--in-place", "--yes")
        assert orders(cluster) == [1]

        cluster.stop("a")
        shutil.rmtree(tmp_path / "archive/keys")
        output = tmp_path / "keyless"
        assert "--accept-loss" in run(cluster, "restore", "-o", output, code=2)
        assert not list(tmp_path.glob("keyless*"))
        assert run(cluster, "restore", "-o", output, "--accept-loss")["store_keys"] == 0

    folder = tmp_path / "new"
    folder.mkdir()
    init = [
        *PRIMACY,
        "init",
        "--name",
        "n",
        "--node",
        "a=127.0.0.1",
        "--backup",
        tmp_path / "archive",
    ]
    done = subprocess.run(init, cwd=folder, text=True, capture_output=True, check=False)
    assert "belongs to another cluster" in done.stderr
    assert not list(folder.iterdir())
