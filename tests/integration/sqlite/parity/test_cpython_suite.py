"""CPython's own tests of sqlite3 pass on a cluster, except for those that are listed."""

import subprocess

import pytest
from tests import servers
from tests.integration.manual import wheels
from tests.releases import REPOSITORY

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]


def test_suite_of_the_newest_python_has_only_the_listed_differences(tmp_path):
    venv = wheels.install(
        tmp_path, *wheels.PINNED, python=servers.program("conda-python", "python")
    )
    (suite,) = servers.directory("python-suite").glob("usr/lib/python3.*/test")
    command = [venv / "bin/python", REPOSITORY / "scripts/compatibility.py", "sqlite3", suite]
    assert subprocess.run(command, timeout=1200, check=False).returncode == 0
