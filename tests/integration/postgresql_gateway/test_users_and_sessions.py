"""Several users and interleaved sessions get one server's answers, also from a shard added later.

Set SEEDS to repeat some, as in `SEEDS=7,12 pytest -m soak`.
"""

import os
from urllib.parse import urlsplit

import pytest
from tests.integration.postgresql_gateway import mixed_workload, support
from tests.integration.postgresql_gateway.mixed_workload import Workload, statements_to_run
from tests.integration.sharding.moving import Database

import primacy
from primacy.local.engines.postgresql import superuser

pytestmark = [pytest.mark.integration, pytest.mark.servers]

SEEDS = [int(each) for each in os.environ.get("SEEDS", "2,3,4,5,6,7").split(",")]


@pytest.mark.parametrize(
    ("seed", "rounds"), [(1, 4), *(pytest.param(n, 20, marks=pytest.mark.soak) for n in SEEDS)]
)
def test_the_gateway_answers_as_one_server(seed, rounds):
    settings = {"cluster": {"lease_ttl_s": 30}}
    with (
        support.site() as site,
        primacy.local_cluster(
            engine="postgresql", nodes=1, settings=settings, partitions=False
        ) as third,
    ):
        site.as_superuser(mixed_workload.ROLES)
        for declaration in mixed_workload.DECLARATIONS:
            site.shard(f"table {declaration}")
        site.on_both(mixed_workload.SCHEMA)
        with support.connect(site.url) as owner:
            owner.execute("GRANT SELECT, INSERT, UPDATE ON primacy_shard.decisions TO ann, bob")
        with Workload(site, seed) as workload:
            workload.interleave(rounds)
            workload.use_rights(rounds)
            workload.observe(add_and_fill(site, third))
            workload.use_without_changes(4 * rounds)
            workload.use_rights(rounds)
            workload.interleave(rounds)
        counts = workload.counts
        print(dict(counts))  # noqa: T201 - shown with -s.
        assert counts["equal"] > 3 * counts["refused"], counts
        assert min(counts["denied"], counts["waited"]) > 0, counts
        assert counts["concurrent"] > 3 * (counts["retry"] + counts["waited longer"]), counts


def add_and_fill(site, cluster):
    """Add a shard as the refusal for its missing roles says, and return its URL."""
    password = urlsplit(site.url).password
    url = cluster.url.replace(urlsplit(cluster.url).password, password)
    database = Database(site.group, "postgresql")
    with superuser(cluster.config, cluster.primary, "app") as admin:
        admin.execute(f"ALTER ROLE app PASSWORD '{password}'")
        admin.execute("GRANT SET ON PARAMETER session_replication_role TO app")
        admin.execute(statements_to_run(database.run(f"shard add s3 {url} --single-node", 2)))
    database.run(f"shard add s3 {url} --single-node")
    database.run("shard move s2 --to s3")
    assert database.run("shard schema")["drift"] == []
    database.close()
    with support.connect(url) as connection:
        connection.execute("SET primacy.one_shard = on")
        assert support.value(connection, "SELECT count(*) FROM lines")
    return url
