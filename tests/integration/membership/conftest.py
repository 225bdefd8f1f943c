import tempfile
from contextlib import closing
from pathlib import Path

import pytest
from tests.integration.membership.hosts import Hosts


@pytest.fixture
def root():
    """A short path, for Unix sockets, that a database's own user can enter."""
    with tempfile.TemporaryDirectory(prefix="primacy-") as directory:
        Path(directory).chmod(0o755)
        yield Path(directory)


@pytest.fixture
def hosts(root):
    with closing(Hosts(root)) as made:
        made.configure("abc")
        yield made
