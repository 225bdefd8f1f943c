"""When the processes of a node import their code."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from tests import servers
from tests.integration.apps.support import fetch
from tests.polling import until

import primacy
from primacy.runtime.release import RELEASE

pytestmark = pytest.mark.integration

SERVING = ("primacy.cli.main run", "primacy.cli.main router", "primacy.engines.sqlite.server")
ENGINES = [
    "sqlite",
    *(pytest.param(each, marks=pytest.mark.soak) for each in ("postgresql", "mariadb", "mysql")),
]


@pytest.fixture
def installation(tmp_path, monkeypatch):
    """A copy of the package, which new processes use."""
    shutil.copytree(Path(primacy.__file__).parent, tmp_path / "primacy")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    return tmp_path


def imports(installation):
    entries = map(json.loads, (installation / "imports.jsonl").read_text().split("\n")[:-1])
    return [each for each in entries if any(name in each["program"] for name in SERVING)]


def sql(cluster, statement):
    command = [sys.executable, "-I", "-m", "primacy", "sql", "--config", cluster.config_path]
    subprocess.run([*command, "-c", statement], check=True, timeout=120)


@pytest.mark.parametrize("engine", ENGINES)
def test_a_running_node_imports_nothing_for_clients_or_a_failover(engine, installation):
    shutil.copy(Path(__file__).with_name("import_log.py"), installation / "sitecustomize.py")
    (installation / "imports.jsonl").touch()
    settings = {"cluster": {"lease_ttl_s": 10}}
    if engine == "mysql":
        settings[engine] = {"server": servers.program("mysql", "mysqld"), "user": "nobody"}
    options = {"tls": True, "partitions": False, "timeout_s": 300, "settings": settings}
    with primacy.local_cluster(engine=engine, **options) as cluster:
        # An agent loads its HTTP API and its security task in threads, after its start.
        for node in cluster.nodes:
            url = f"https://{cluster.config.api_address(node)}/health"
            fetch(url, ca=cluster.directory / "tls/ca.crt")
        until(lambda: loaded_by(installation, "primacy.security.node_certificates") >= 3)
        at_start = imports(installation)

        sql(cluster, "CREATE TABLE t (id int PRIMARY KEY, name varchar(9))")
        crashed = cluster.kill()
        assert cluster.wait_until_ready() != crashed
        sql(cluster, "INSERT INTO t VALUES (1, 'a')")
        cluster.start(crashed)
        assert cluster.switchover(crashed) == crashed
        sql(cluster, "ALTER TABLE t ADD more int")
        everything = imports(installation)

    started = {each["pid"] for each in at_start}
    assert len(started) >= 6
    assert not names(each for each in everything[len(at_start) :] if each["pid"] in started)
    assert not names(each for each in everything if each["on_agents_loop"])
    assert not names(each for each in everything if each["as_other_user"])


def names(entries):
    return ", ".join(sorted({each["module"] for each in entries}))


def loaded_by(installation, module):
    return sum(each["module"] == module for each in imports(installation))


def test_a_process_does_not_load_code_of_the_release_that_replaced_its_own(installation):
    program = f"""
from pathlib import Path
from primacy.runtime import imports, release
imports.refuse_other_releases()
import primacy.model
path = Path(release.__file__)
path.write_text(path.read_text().replace('"{RELEASE}"', '"99.0.0"'))
import colorsys
import primacy.telemetry
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert f"runs primacy {RELEASE}, and cannot load primacy.telemetry from 99.0.0" in done.stderr
