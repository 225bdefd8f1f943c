"""One source of version 15 and one cluster of version 18, which each test leaves empty."""

import os

import pytest
from tests import servers
from tests.integration.importing.sources import ROLES, plain_server
from tests.integration.importing.support import (
    admin,
)
from tests.integration.postgresql.conftest import command, start_cluster


@pytest.fixture(scope="package")
def running():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", str(servers.directory("postgresql-18") / "bin"), prepend=os.pathsep)
        with (
            plain_server(servers.directory("postgresql-15") / "bin") as source,
            start_cluster({"cluster": {"lease_ttl_s": 6.0}}) as cluster,
        ):
            yield source, cluster


@pytest.fixture
def source(running):
    running[0].reset()
    return running[0]


@pytest.fixture
def cluster(running):
    yield (cluster := running[1])
    cluster.wait_until_ready()
    command(cluster, "import", "--cancel")
    for name in ("shop", "shop_imported"):
        admin(cluster, f"DROP DATABASE IF EXISTS {name} WITH (FORCE)")
    admin(cluster, f"DROP ROLE IF EXISTS {', '.join(ROLES)}")


@pytest.fixture
def empty(running):
    """The source, with only the login and its database."""
    running[0].reset(is_empty=True)
    return running[0]
