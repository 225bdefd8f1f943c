from contextlib import closing
from pathlib import Path

import apsw
import pytest

import primacy

FUNCTIONS = """
def register(connection):
    connection.create_function("half", 1, lambda n: n / 2, deterministic=True)
"""


@pytest.fixture(scope="package")
def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("apps")
    (directory / "functions.py").write_text(FUNCTIONS)
    sqlite = {"functions": [str(directory / "functions.py")], "transaction_idle_s": 30}
    sqlite["extensions"] = [str(Path(apsw.__file__).parent / "sqlite_extra_binaries/rot13.so")]
    settings = {"cluster": {"lease_ttl_s": 30}, "sqlite": sqlite}
    with primacy.local_cluster(directory=directory / "c", partitions=False, settings=settings) as c:
        yield c


@pytest.fixture
def db(cluster):
    """A connection in autocommit mode, and an empty table `t`."""
    with closing(primacy.connect(cluster.url, isolation_level=None)) as connection:
        connection.executescript("DROP TABLE IF EXISTS t; CREATE TABLE t (v)")
        yield connection
