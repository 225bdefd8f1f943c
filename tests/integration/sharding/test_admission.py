"""`shard add` refuses a cluster that clients or moves could not use, and changes nothing."""

from contextlib import closing
from urllib.parse import urlsplit

import pytest
from tests.integration.sharding.administering import administrator
from tests.integration.sharding.clusters import engines, patient_settings
from tests.integration.sharding.moving import Database

import primacy
from primacy.errors import Rejected
from primacy.local.shards import local_shards
from primacy.sharding.admin.monitor import observe
from primacy.sharding.control import operate
from primacy.sharding.map.storage import read_map
from primacy.sharding.sessions import open_session
from primacy.sharding.status import read_status

pytestmark = pytest.mark.integration

OWN_OBJECTS = "SELECT count(*) FROM information_schema.tables WHERE table_name LIKE '%fence%'"
PRIVILEGE = {
    "postgresql": (
        "REVOKE SET ON PARAMETER session_replication_role FROM app",
        'GRANT SET ON PARAMETER session_replication_role TO "app"',
        "on s2: GRANT SET ON PARAMETER session_replication_role",
    ),
    "mysql": (
        "SET GLOBAL log_bin_trust_function_creators = 0",
        "SET GLOBAL log_bin_trust_function_creators = 1",
        "on s2: set log_bin_trust_function_creators = 1",
    ),
}


def change_password(url, engine, password):
    forms = {"postgresql": "ALTER ROLE app PASSWORD '{}'", "mysql": "SET PASSWORD = '{}'"}
    with open_session(url) as session:
        session.execute(forms.get(engine, "SET PASSWORD = PASSWORD('{}')").format(password))
    return url.replace(urlsplit(url).password, password)


@pytest.mark.parametrize("engine", engines()[1:])
def test_separately_created_cluster_needs_the_password_and_the_privileges(engine):
    options = {"engine": engine, "nodes": 1, "settings": patient_settings(engine)}
    with (
        local_shards(1, **options, partitions=False) as group,
        primacy.local_cluster(**options, partitions=False) as other,
        closing(Database(group, engine)) as db,
    ):
        db.sql("CREATE TABLE plans (id int PRIMARY KEY)")
        db.sql(
            "CREATE TABLE docs (id int PRIMARY KEY, p int, FOREIGN KEY (p) REFERENCES plans (id))"
        )
        db.run("shard table plans --reference")
        db.run("shard table docs --key id")
        before = db.with_store(read_map)
        assert "app cannot log in to s2" in db.run(f"shard add s2 {other.url} --single-node", 2)

        url = change_password(other.url, engine, urlsplit(group.first.url).password)
        revoke, grant, remedy = PRIVILEGE.get(engine, PRIVILEGE["mysql"])
        with administrator(other) as run:
            run(revoke)
            assert remedy in db.run(f"shard add s2 {url} --single-node", 2)
            with open_session(url) as session:
                assert session.query(OWN_OBJECTS) == [(0,)]
            assert db.with_store(read_map) == before
            run(grant)
        db.run(f"shard add s2 {url} --single-node")
        assert db.run("shard status")["problems"] == []

        # As an earlier release could have left it.
        db.run(f"shard add s2 {change_password(url, engine, 'other')} --single-node")
        status = db.with_store(read_observed(db))
        listed = status.problems if engine == "postgresql" else status.notes
        assert any("another password on s2" in each for each in listed)


@pytest.mark.parametrize("engine", engines()[1:])
def test_shard_whose_routers_only_forward_bytes_is_refused(engine):
    settings = patient_settings(engine, router={"mode": "tcp"})
    with (
        pytest.raises(Rejected, match="s1: its own URL would serve a part of a table"),
        local_shards(2, engine=engine, nodes=1, settings=settings, partitions=False),
    ):
        pass


def read_observed(db):
    async def read(store):
        return await read_status(store, await operate(store, db.url, observe))

    return read
