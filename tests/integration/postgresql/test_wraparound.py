"""Whatever holds vacuum back is named, and the remedy ends the warning.

The limits are lowered, so that a few hundred transactions stand for a billion.
"""

import re
from contextlib import closing

import psycopg
import pytest
from tests.integration.postgresql.conftest import admin, eventually, start_cluster, superuser_url

from primacy.engines.postgresql import wraparound
from primacy.engines.postgresql.activity import read_activity
from primacy.local.cluster import run_blocking
from primacy.local.engines.postgresql import superuser

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak, pytest.mark.release]

LIMIT = 500
USE_IDS = f"""DO $$ BEGIN FOR i IN 0..{LIMIT} LOOP
  SET LOCAL synchronous_commit = off; PERFORM txid_current(); COMMIT; END LOOP; END $$"""
SETTINGS = {"wal_level": "logical", "vacuum_freeze_min_age": 0, "vacuum_freeze_table_age": 0}


@pytest.fixture(scope="module")
def cluster():
    with start_cluster({"postgresql": {"settings": SETTINGS}}, nodes=1) as running:
        # Otherwise only autovacuum could freeze it, which does not know the lowered limit.
        admin(running, running.primary, "ALTER DATABASE template0 ALLOW_CONNECTIONS true")
        yield running


@pytest.fixture(autouse=True)
def low_limits(monkeypatch):
    query = wraparound._HOLDER  # noqa: SLF001 - it contains a limit.
    holder = query.replace(str(wraparound.VACUUM_MARGIN), str(LIMIT))
    monkeypatch.setattr(wraparound, "_HOLDER", holder)
    monkeypatch.setattr(wraparound, "WARNING_AGE", LIMIT)
    monkeypatch.setattr(wraparound, "VACUUM_MARGIN", -wraparound.AGE_MAX)


class Sql:
    def __init__(self, cluster):
        self._cluster = cluster

    async def value(self, statement):
        return admin(self._cluster, self._cluster.primary, statement)


def findings_after_vacuum(cluster, statement="VACUUM"):
    for name in admin(cluster, cluster.primary, "SELECT array_agg(datname::text) FROM pg_database"):
        with superuser(cluster.config, cluster.primary, name) as connection:
            connection.execute(statement)
    return run_blocking(wraparound.check_id_ages(Sql(cluster)))


@pytest.mark.parametrize(
    ("statement", "cause"),
    [
        ("SELECT pg_create_logical_replication_slot('old', 'pgoutput')", "replication slot 'old'"),
        ("BEGIN; SELECT txid_current(); PREPARE TRANSACTION 'it''s'", "transaction 'it''s'"),
        ("BEGIN; SELECT txid_current()", "the session"),
        ("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1", "the session"),
    ],
)
def test_remedy_frees_the_transaction_ids(cluster, statement, cause):
    with closing(
        psycopg.connect(superuser_url(cluster, cluster.primary), dbname="app", autocommit=True)
    ) as holder:
        holder.execute(statement)
        admin(cluster, cluster.primary, USE_IDS)
        (finding,) = findings_after_vacuum(cluster)
        assert cause in finding.message
        ages = run_blocking(read_activity(Sql(cluster))).id_ages
        assert ages["multixact"] < LIMIT < ages["transaction"]
        admin(cluster, cluster.primary, re.search(r"run: (.*?);", finding.remedy)[1])
        eventually(lambda: not findings_after_vacuum(cluster))


def test_vacuum_frees_the_multixact_ids(cluster):
    """A row that a transaction and its subtransaction both lock takes a multixact ID."""
    admin(cluster, cluster.primary, "CREATE TABLE locked AS SELECT 1 AS n")
    locks = "PERFORM FROM locked FOR SHARE;"
    locks += " BEGIN UPDATE locked SET n = i; EXCEPTION WHEN others THEN END"
    admin(cluster, cluster.primary, USE_IDS.replace("PERFORM txid_current()", locks))
    found = run_blocking(wraparound.check_id_ages(Sql(cluster)))
    (finding,) = (each for each in found if each.item == "multixact")
    assert finding.remedy.startswith("Run `vacuumdb --all`")
    assert not findings_after_vacuum(cluster)


def test_remedy_frees_the_multixact_members(cluster, monkeypatch):
    """Each round takes two members, and a file holds 52,352."""
    monkeypatch.setattr(wraparound, "MEMBER_FILES_MAX", 4)
    admin(cluster, cluster.primary, "CREATE TABLE popular AS SELECT 1 AS n")
    locks = "PERFORM FROM popular FOR KEY SHARE; BEGIN PERFORM FROM popular FOR SHARE;"
    locks += " EXCEPTION WHEN others THEN END"
    many = USE_IDS.replace(str(LIMIT), "80000").replace("PERFORM txid_current()", locks)
    admin(cluster, cluster.primary, many)

    def of_members():
        found = run_blocking(wraparound.check_id_ages(Sql(cluster)))
        return [each for each in found if each.item == "members"]

    assert [each.is_problem for each in of_members()] == [True]
    findings_after_vacuum(cluster, "VACUUM FREEZE")
    assert not of_members()
