"""The tests of importing that need a Python whose SQLite is older than the server's."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from tests.releases import REPOSITORY

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]


@pytest.mark.release
def test_importing_with_the_sqlite_of_debian_12():
    (library,) = Path("/usr/lib").glob(f"{os.uname().machine}-linux-gnu/libsqlite3.so.0")
    tests = "tests/unit/engines/sqlite/storage/test_importing.py"
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", tests],
        cwd=REPOSITORY,
        env=os.environ | {"LD_PRELOAD": str(library)},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stdout
    assert "skipped" not in done.stdout
