"""A restore gives all data when it is repeated after its output's volume has lost power."""

import subprocess

import pytest
from tests.integration.backup import server_clusters as servers
from tests.integration.backup import test_sqlite_backups as sqlite
from tests.integration.backup.conftest import engine as engine
from tests.integration.power.commands import PRIMACY, cut_before, run
from tests.power import cut_power

from primacy.backup.restoring import partial_directory

pytestmark = [pytest.mark.integration, pytest.mark.servers]

REPLAY = r"^tempfile.mkdtemp .*\.partial"
FINISH = r"^os.rename .*/finishing$"
LAST_RENAME = r"^os.rename .*/out$"


@pytest.fixture(scope="module")
def archived(tmp_path_factory):
    """An archive, and the position of its base backup, which has the first of two rows."""
    archive = tmp_path_factory.mktemp("power") / "archive"
    with sqlite.cluster_of(nodes=1, backup=str(archive)) as cluster:
        sqlite.sql(cluster, "CREATE TABLE t (x)", "INSERT INTO t VALUES (1)")
        position = servers.cli("backup", "create", "--config", cluster.config_path)["position"]
        sqlite.sql(cluster, "INSERT INTO t VALUES (2)")
        cluster.wait_until_archived()
    return archive, position


@pytest.mark.soak_on("latest", FINISH, LAST_RENAME)
@pytest.mark.parametrize("target", ["base", "latest"])
@pytest.mark.parametrize(
    "moment", [REPLAY, FINISH, LAST_RENAME], ids=["replay", "finish", "rename"]
)
def test_sqlite(disk, archived, moment, target):
    archive, position = archived
    restore = ["restore", archive, "--output", disk.place / "out"]
    restore += ["--to-position", position] * (target == "base")
    cut_before(disk, moment, *restore)
    run(disk, *restore)
    assert sqlite.column(disk.place / "out") == ([1] if target == "base" else [1, 2])


@pytest.mark.soak
def test_sqlite_reports_no_position_that_its_file_lacks(disk, archived):
    archive, position = archived
    output = disk.place / "out"
    restore = ["restore", archive, "--output", output, "--to-position", position]
    cut_before(disk, REPLAY, *restore)
    (partial_directory(output) / "data").write_bytes(b"")
    assert f"instead of {position}" in run(disk, *restore, code=2)
    run(disk, *restore)
    assert sqlite.column(output) == [1]


def cut_during_recovery(disk, output, *restore):
    label = partial_directory(output) / "data/backup_label.old"
    with subprocess.Popen([*PRIMACY, *map(str, restore)]) as process:
        while not label.exists():
            assert process.poll() is None
        cut_power([disk], keeps_journal=True, while_stopped=process.kill)


@pytest.mark.soak
@pytest.mark.filterwarnings("ignore:.*not taken over")
def test_servers(disk, engine, tmp_path):
    archive, output = tmp_path / "archive", disk.place / "out"
    with servers.start(engine, nodes=1, backup=str(archive)) as cluster:
        servers.sql(cluster, "CREATE TABLE t (x int)", "INSERT INTO t VALUES (1)")
        servers.cli("backup", "create", "--config", cluster.config_path)
        servers.sql(cluster, "INSERT INTO t VALUES (2)")
        cluster.wait_until_archived()
    restore = ["restore", archive, "--output", output]
    cut_before(disk, r"^subprocess.Popen .*(--single|--datadir)", *restore)
    if engine == "postgresql":
        cut_during_recovery(disk, output, *restore)
    run(disk, *restore)
    cut_power([disk])
    with servers.start(engine, source=output, nodes=1) as restored:
        assert servers.sql(restored, "SELECT x FROM t ORDER BY x") == [1, 2]
