"""An archive that an earlier release wrote is restored, continued and pruned."""

import json
import os
import shutil
import sqlite3
import subprocess
import sys
import tempfile
from contextlib import closing
from itertools import product
from pathlib import Path
from types import SimpleNamespace

import pytest
from tests import releases
from tests.integration.backup import server_clusters as servers
from tests.integration.backup import sqlite_clusters as sqlite
from tests.integration.backup.conftest import ENGINES
from tests.integration.backup.server_clusters import cli

pytestmark = [
    pytest.mark.integration,
    pytest.mark.servers,
    pytest.mark.soak,
    pytest.mark.filterwarnings("ignore:.*not taken over"),
]
ROWS = "SELECT x FROM t ORDER BY x"
FORMAT = "SELECT ROW_FORMAT FROM information_schema.TABLES WHERE TABLE_NAME = 'later'"


@pytest.fixture
def released(release, tmp_path):
    """Runs a command of the released package."""
    releases.unpack(release, tmp_path)
    environment = os.environ | {"PYTHONPATH": str(tmp_path / "src")}
    argv = [sys.executable, "-m", "primacy.cli.main"]
    return lambda *words: subprocess.check_output([*argv, *map(str, words)], env=environment)


def restored_rows(engine, archive, output, *options, warning=""):
    warnings = cli("restore", archive, "--output", output, *options)["warnings"]
    assert [warning in each for each in warnings] == [True] * bool(warning)
    if engine == "sqlite":
        with closing(sqlite3.connect(output)) as database:
            return [x for (x,) in database.execute(ROWS)]
    with servers.start(engine, source=output, nodes=1) as restored:
        if options and engine in servers.BINLOG_ENGINES:
            assert servers.sql(restored, FORMAT) == ["Compact"]
        return servers.sql(restored, ROWS)


@pytest.mark.parametrize(
    ("release", "engine"),
    [
        *product(["0.2.0"], ["sqlite3", "mariadb"]),
        *product(["0.3.0"], ["postgresql", "mysql"]),
        *product(releases.since("0.4.0"), ["sqlite3", *ENGINES]),
    ],
    indirect=["engine"],
)
@pytest.mark.release_on(releases.PREVIOUS)
def test_archive_of_an_earlier_release(engine, release, released):
    engine, home = engine.removesuffix("3"), Path(tempfile.mkdtemp())
    home.chmod(0o755)
    archive, place = home / "archive", ("--dir", home / "cluster")
    config, sql = (
        ("--config", home / "cluster/primacy.toml"),
        (sqlite if engine == "sqlite" else servers).sql,
    )
    options = ("--engine", engine, "--nodes", 1, "--set", "cluster.lease_ttl_s=20")
    is_binlog = engine in servers.BINLOG_ENGINES
    options += ("--set", f'{engine}.settings.innodb_default_row_format="compact"') * is_binlog
    down = [sys.executable, "-m", "primacy.cli.main", "down", *place]
    try:
        cluster = SimpleNamespace(
            **json.loads(released("up", *place, *options, "--backup", archive, "--json"))
        )

        def old_sql(*statements):  # Only its own release's driver can use an old SQLite server.
            if engine == "sqlite":
                released("sql", *config, "-c", ";".join(statements))
            else:
                sql(cluster, *statements)

        old_sql("CREATE TABLE t (x int)", "INSERT INTO t VALUES (1)")
        released("backup", "create", *config)
        old_sql("INSERT INTO t VALUES (2)", "CREATE TABLE later (x int)")
        released("down", *place)
        assert bool(list(archive.glob("base/*.000000"))) == (release == "0.2.0")
        lacks_settings = is_binlog and release in ("0.2.0", "0.3.0")
        warning = "did not record the server's settings" * lacks_settings
        assert restored_rows(engine, archive, home / "old", warning=warning) == [1, 2]
        if is_binlog:
            assert restored_rows(engine, archive, home / "configured", *config) == [1, 2]

        sql(SimpleNamespace(**cli("up", *place)), "INSERT INTO t VALUES (3)")
        newest = cli("backup", "create", *config)["id"]
        subprocess.run(down, check=True)
        assert len(cli("backup", "list", archive)["ranges"]) == 1
        cli("backup", "prune", archive, "--retention-days", 0)
        assert [each.name for each in archive.glob("base/*")] == [f"{newest}.manifest"]
        assert restored_rows(engine, archive, home / "new") == [1, 2, 3]
    finally:
        subprocess.run([*down, "--kill"])
        shutil.rmtree(home)
