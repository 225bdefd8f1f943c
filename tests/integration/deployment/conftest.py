"""Provides hosts on which primacy was installed by the commands of the installation guide."""

import shutil
import subprocess
from contextlib import closing

import pytest
from tests import servers
from tests.integration.deployment.hosts import Network
from tests.integration.deployment.machines import Site, build_program
from tests.integration.deployment.pythons import build_downloads
from tests.integration.manual import sandbox, wheels
from tests.integration.manual.blocks import ROOT, blocks_of

COPIED = ["pyproject.toml", "README.md", "LICENSE", "src"]
"""What the Dockerfile copies."""


@pytest.fixture(scope="session")
def image(tmp_path_factory):
    servers.directory("hosts")
    if not sandbox.is_available():
        pytest.skip("unavailable: creating namespaces needs root")
    with closing(Network(tmp_path_factory.mktemp("image"))) as network:
        host = network.host("disk", 1)
        home = host.home
        (home / "copy").mkdir()
        subprocess.run(["cp", "-r", *COPIED, home / "copy"], cwd=ROOT, check=True)
        pinned = ("--constraint", "src/primacy/constraints.txt")
        wheels.download(home / "index", *pinned, "hatchling", ".[postgresql,etcd]")
        host.boot("sleep", "infinity")
        offline = "export PIP_CONFIG_FILE=/dev/null PIP_NO_INDEX=1 PIP_FIND_LINKS=~/index"
        for block in blocks_of(ROOT / "docs/manual/installing.md"):
            host.sh(f"{offline}\ncd copy\n{block.text}")
    shutil.rmtree(home)
    return host.disk


@pytest.fixture
def network(image, tmp_path):
    with closing(Network(tmp_path, image)) as network:
        yield network


@pytest.fixture(scope="session")
def program(tmp_path_factory):
    servers.directory("sshd")
    if not sandbox.is_available():
        pytest.skip("unavailable: creating namespaces needs root")
    return build_program(tmp_path_factory.mktemp("program"), "[postgresql,mariadb]")


@pytest.fixture(scope="session")
def python_downloads(tmp_path_factory):
    return build_downloads(tmp_path_factory.mktemp("downloads"))


@pytest.fixture
def site(program, tmp_path):
    with closing(Network(tmp_path)) as network:
        yield Site(network, program)
