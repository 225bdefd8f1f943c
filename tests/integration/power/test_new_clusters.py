"""A cluster that a command has just created or adopted starts again after a power cut."""

import re

import pytest
from tests.integration.adoption.adopting import settings_for
from tests.integration.adoption.adopting import source as source
from tests.integration.adoption.sources import MariaDb, MySql, Postgres
from tests.integration.backup.conftest import engine as engine
from tests.integration.power.commands import run
from tests.power import cut_power

from primacy.config import load
from primacy.local.processes import processes_under

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

UP = ("up", "--nodes", 1, "--set", "cluster.lease_ttl_s=10")
CREATE = "CREATE TABLE t (id integer PRIMARY KEY)"
RECOVERED_OR_RECREATED = re.compile(
    r"/(data|data\.new|incoming|store|run|guard|tmp)/|(\.log|\.new|\.conf|/pgpass|/tls/loaded)$"
)
"""The files of the database and the store, and those that each start writes again."""


@pytest.fixture
def directory(disk):
    yield disk.place / ".primacy"
    cut_power([disk], lambda: processes_under(disk.place))


def lasting_files(directory):
    paths = {str(each.relative_to(directory)): each for each in directory.rglob("*")}
    return {
        name: path.read_bytes()
        for name, path in paths.items()
        if path.is_file() and not RECOVERED_OR_RECREATED.search(name)
    }


def cut(disk, directory):
    """Cut the power under the running cluster, and require that its own files are unchanged."""
    before = {}
    cut_power(
        [disk],
        lambda: processes_under(directory),
        while_stopped=lambda: before.update(lasting_files(directory)),
    )
    after = lasting_files(directory)
    assert before
    assert [path for path, content in before.items() if after.get(path) != content] == []


def check_row_survives(disk, directory):
    run(disk, "up")
    run(disk, "sql", "-c", f"{CREATE}; INSERT INTO t VALUES (4711)")
    cut(disk, directory)
    run(disk, "up")
    assert "4711" in run(disk, "sql", "-c", "SELECT id FROM t")


@pytest.mark.parametrize("group", ["--shards", "--sites"])
def test_group(disk, directory, group):
    run(disk, *UP, group, 2, "--tls")
    cut(disk, directory)
    check_row_survives(disk, directory)


def test_server_engine(disk, directory, engine):
    run(disk, *UP, "--engine", engine, "--tls")
    cut(disk, directory)
    check_row_survives(disk, directory)


@pytest.mark.parametrize("source", [MariaDb, Postgres, MySql], indirect=True)
def test_adoption(disk, directory, source):
    adopt = ("adopt", source.url, "--nodes=1", *(f"--set={each}" for each in settings_for(source)))
    source.query("INSERT INTO ledger VALUES (1)")
    run(disk, *adopt)
    cut(disk, directory)
    source.query("INSERT INTO ledger VALUES (2)")
    run(disk, *adopt)
    run(disk, "adopt", "--cutover")
    cut(disk, directory)
    run(disk, "up")
    port = load(directory / "primacy.toml").node("a").rw_port
    assert source.query("SELECT id FROM ledger ORDER BY id", port=port) == [1, 2]
