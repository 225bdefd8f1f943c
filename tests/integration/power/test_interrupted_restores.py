"""A restore gives all data when it is repeated after its output's volume has lost power."""

import subprocess
from dataclasses import replace

import pytest
from tests.integration.backup import server_clusters as servers
from tests.integration.backup import sqlite_clusters as sqlite
from tests.integration.backup.conftest import engine as engine
from tests.integration.power.commands import PRIMACY, cut_before, run
from tests.power import cut_power

from primacy.backup.restoring import partial_directory
from primacy.cli.main import exit_code_of
from primacy.engines.mariadb.backup.restorer import MariaDbRestorer
from primacy.model import Position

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


@pytest.mark.soak
@pytest.mark.parametrize("engine", servers.BINLOG_ENGINES, indirect=True)
def test_base_backup_alone_reports_no_position_that_its_data_lacks(engine, tmp_path, capsys):
    archive = tmp_path / "archive"
    with servers.start(engine, nodes=1, backup=str(archive)) as cluster:
        position = servers.cli("backup", "create", "--config", cluster.config_path)["position"]
    restore = ["restore", str(archive), "--to-position", position, "--output"]
    replay = MariaDbRestorer.replay

    def replay_older_data(restorer, info, _chunks, *arguments):
        later = Position(info.position.epoch, info.position.sequence + 1000)
        details = {**info.details, "gtids": f"0-1-{later.sequence}"}
        return replay(
            restorer, replace(info, position=later, details=details), iter(()), *arguments
        )

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(MariaDbRestorer, "replay", replay_older_data)
        assert exit_code_of([*restore, str(tmp_path / "older")]) == 2
    assert "does not reach its position" in capsys.readouterr().err
    assert exit_code_of([*restore, str(tmp_path / "out")]) == 0
    assert position in capsys.readouterr().out
