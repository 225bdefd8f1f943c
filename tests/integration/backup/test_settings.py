"""A restore gives the same data and answers, whatever the server's settings were."""

import os
import random
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest
from tests.integration.backup import setting_cases as cases
from tests.integration.backup.server_clusters import (
    NEWEST,
    admin,
    cli,
    execute,
    start,
    superuser_session,
)

from primacy.engines.mariadb import variables
from primacy.engines.postgresql.backup import parameters

pytestmark = [
    pytest.mark.integration,
    pytest.mark.servers,
    pytest.mark.filterwarnings("ignore:.*not taken over"),
    pytest.mark.filterwarnings("ignore:.*unlogged tables"),
]
SEED = int(os.environ.get("SEED", "1"))
IN_CI = ["postgresql", "mariadb"]
IN_SOAK = [pytest.param(e, marks=pytest.mark.soak) for e in ("mysql", *NEWEST, "mariadb-newest")]


def fetch(cluster, statements):
    with superuser_session(cluster) as connection:
        cursor = connection.cursor()
        return {each: (cursor.execute(each), list(cursor.fetchall()))[1] for each in statements}


def server_names(engine):
    if engine == "postgresql":
        program = shutil.which("postgres") or max(
            Path("/usr/lib/postgresql").glob("*/bin/postgres")
        )
        argv = [program, "--describe-config"]
    else:
        argv = [f"{engine}d", "--no-defaults", "--verbose", "--help"]
    text = subprocess.run(argv, capture_output=True, text=True, check=False).stdout
    return {each.replace("-", "_").lower() for each in re.findall(r"(?m)^[\w-]+", text)}


def test_every_recorded_variable_has_another_value_to_try():
    assert set(cases.VARIABLES) | cases.NOT_VARIED == variables.RECORDED


@pytest.fixture
def outside():
    """A directory that the server may write to, but a restore must not."""
    with tempfile.TemporaryDirectory() as name:
        Path(name).chmod(0o777)
        yield Path(name)


@pytest.mark.parametrize("engine", IN_CI + IN_SOAK, indirect=True)
def test_restore_equals_the_original_under_random_settings(engine, tmp_path, outside):
    archive, output, rng = tmp_path / "archive", tmp_path / "restored", random.Random(SEED)
    case = cases.POSTGRESQL if engine == "postgresql" else cases.BINLOG
    known = sorted(case.values.keys() & server_names(engine))
    chosen = {
        name: case.values[name] for name in known if name in case.always or rng.random() < 0.6
    }
    chosen |= case.for_clients
    section = {"settings": chosen, "user": "nobody"} | case.section(engine, rng, outside, chosen)
    with start(engine, more={engine: section}, backup=archive, nodes=1) as cluster:
        with superuser_session(cluster) as connection:
            assert cases.unclassified(engine, connection) == []
        admin(cluster, *case.writes(engine, "before"))
        cli("backup", "create", "--config", cluster.config_path)
        admin(cluster, *case.writes(engine, "after"))
        cluster.wait_until_archived()
        admin(cluster, *case.change, *case.writes(engine, "changed"))
        admin(cluster, *case.reach_outside(engine, outside))
        cluster.wait_until_archived()
        questions = [sql for t in ("before", "after", "changed") for sql in case.questions(t)]
        questions.append(case.clients_question)
        expected = fetch(cluster, questions), case.dump(cluster, fetch)
    assert all(expected[0].values())
    shutil.rmtree(outside)
    outside.mkdir()
    outside.chmod(0o777)

    restored = cli("restore", archive, "--output", output)
    assert list(outside.iterdir()) == []
    assert not [each for each in output.rglob("*") if each.is_symlink() or each.suffix == ".isl"]
    case.check_warnings(restored["warnings"])
    # The new cluster gets the settings that the data depends on from the restore.
    rest = {name: text for name, text in chosen.items() if name not in restored["settings"]}
    assert not rest.keys() & {*variables.RECORDED, *parameters.RECORDED, *case.for_clients}
    more = {engine: section | {"settings": rest}}
    with start(engine, more=more, source=output, nodes=1, isolate=False) as cluster:
        assert (fetch(cluster, questions), case.dump(cluster, fetch)) == expected
        with superuser_session(cluster) as connection:
            assert execute(connection, ["SELECT id FROM elsewhere"]) == [7]
