"""A second machine with a copy of a node's state directory is refused."""

import shutil
import subprocess
import sys
import time

import pytest
import tomlkit
from tests.integration.security.support import cli
from tests.polling import until

from primacy.clock import SystemClock
from primacy.daemon.agent_tasks.twins import NEW_FOR_S
from primacy.local.cluster import local_cluster, run_blocking
from primacy.local.processes import kill_all, processes_under

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def cluster():
    with local_cluster(partitions=False, settings={"cluster": {"lease_ttl_s": 10}}) as running:
        settled_s = time.monotonic() + NEW_FOR_S  # Until then the original would give way too.
        until(lambda: time.monotonic() > settled_s)
        yield running


@pytest.mark.parametrize(
    ("address", "sign"),
    [
        ({"listen": "127.0.0.2"}, "answers at"),
        ({"host": "127.0.0.2"}, "publishes its status"),
        ({"host": "127.0.0.2"}, "leads the store"),
    ],
)
@pytest.mark.soak_on("publishes its status", "leads the store")
def test_copy_of_a_running_node_stops(cluster, tmp_path, address, sign):
    # An earlier case's copy may have had its original rebuilt, which `status` reports as a problem.
    primary, leader = cluster.primary, cli(cluster, "status", code=None)["store"]["leader"]
    node = leader if sign == "leads the store" else min(set(cluster.replicas) - {leader})
    for name in ("data", "notes", "store"):
        shutil.copytree(cluster.config.state_dir(node) / name, tmp_path / node / name)
    shutil.copy(cluster.directory / "primacy.secret", tmp_path)
    tree = tomlkit.parse(cluster.config_path.read_text())
    tree["nodes"][node].update(address, state_dir=str(tmp_path / node))
    config = tmp_path / "primacy.toml"
    config.write_text(tomlkit.dumps(tree))
    run = [sys.executable, "-m", "primacy.cli.main", "run", "--config", config, "--node", node]
    try:
        with (tmp_path / "log").open("w") as log:
            code = subprocess.run(run, stderr=log, timeout=120, check=False).returncode
        output = (tmp_path / "log").read_text()
        assert code == 78, output
        assert f"node {node} is already running: another agent {sign}" in output
    finally:
        run_blocking(kill_all(lambda: processes_under(tmp_path), SystemClock()))
    assert cluster.wait_until_ready() == primary
