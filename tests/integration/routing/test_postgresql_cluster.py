"""libpq with a URL that lists every router of a real cluster, one of which is cut off."""

from urllib.parse import urlsplit

import psycopg
import pytest
from tests import servers
from tests.integration.postgresql.conftest import tool

import primacy
from primacy.routing.postgresql_wire import CANCELLED_COMMIT

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]


@pytest.fixture(scope="module", params=[None, True], ids=["plain", "tls"])
def cluster(request):
    servers.directory("postgresql")
    settings = {"router": {"hold_s": 2.0}}
    with primacy.local_cluster(engine="postgresql", tls=request.param, settings=settings) as made:
        yield made


def test_a_row_that_looks_like_the_warning_of_a_cancelled_commit_is_delivered(cluster):
    for node in cluster.config.nodes.values():
        with psycopg.connect(cluster.url, port=node.rw_port) as connection:
            cursor = connection.execute("SELECT %s::bytea", [CANCELLED_COMMIT], binary=True)
            assert cursor.fetchone() == (CANCELLED_COMMIT,)


def test_psql_goes_on_to_the_next_host(cluster):
    primary, nodes = cluster.primary, cluster.config.nodes
    isolated = cluster.partition(cluster.replicas[0])
    hosts = ",".join(str(nodes[name].rw) for name in (isolated, primary))
    url = cluster.url.replace(urlsplit(cluster.url).netloc.partition("@")[2], hosts)
    assert tool("psql", "-XAtc", "SHOW primacy.node", url) == f"{primary}\n"
    cluster.heal()
