"""One server for the tests that run the same program on sqlite3 and on the driver."""

from contextlib import closing

import pytest
from tests.integration.sqlite.serving import Served, drop_everything


@pytest.fixture(scope="package")
def shared_server(tmp_path_factory):
    with Served(tmp_path_factory.mktemp("parity")) as served:
        yield served


@pytest.fixture
def url(shared_server):
    """The URL of an empty database."""
    with closing(shared_server.connect(isolation_level=None)) as connection:
        drop_everything(connection)
    return shared_server.url
