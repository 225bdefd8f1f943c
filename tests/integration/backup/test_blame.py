"""A faithful backup passes its verification, whatever is wrong with the database or the host."""

import asyncio
import subprocess

import pytest
from tests.integration.backup import clusters as in_place
from tests.integration.backup.clusters import run, status
from tests.integration.backup.server_clusters import admin, sql, start
from tests.integration.backup.small_tmp import SMALL_TMP
from tests.integration.backup.sqlite_clusters import state
from tests.integration.membership.hosts import PRIMACY, wait_for
from tests.polling import until

from primacy.backup.state import announce_change
from primacy.engines.archiving import Fault, Presence
from primacy.node.store.access import store_of
from primacy.operations.backup.engines import backup_adapter
from primacy.operations.backup.proof_process import prove

pytestmark = [
    pytest.mark.integration,
    pytest.mark.servers,
    pytest.mark.soak,
    pytest.mark.filterwarnings("ignore:.*not taken over"),
]
engine = in_place.engine
SET_READY = "UPDATE pg_index SET indisready = {0}, indisvalid = {0} WHERE indexrelid = {1}"


def live(cluster, node, *subject):
    source = backup_adapter(cluster.config.cluster.engine).backup_source(cluster.config, node)
    return source.look_up([Fault(subject, "", "")])[0]


def announce(cluster):
    async def put():
        async with store_of(cluster.config) as store:
            await announce_change(store)

    asyncio.run(put())


def shown(cluster):
    return [each for each in status(cluster).get("findings", ()) if "too: " in each["message"]]


@pytest.mark.parametrize("engine", ["postgresql", "postgresql-18"], indirect=True)
def test_wrong_index_of_the_live_database_is_a_finding_with_its_repair(engine, tmp_path):
    more = {"durability": {"acks": 0}}
    options = {"backup": tmp_path / "archive", "nodes": 2}
    with start(engine.partition("-")[0], {"timezone": "Asia/Tokyo"}, more, **options) as cluster:
        admin(
            cluster,
            "CREATE TABLE t (n int, at timestamptz, tags int[])",
            "CREATE INDEX tags ON t USING gin (tags)",
            "CREATE FUNCTION local_time(at timestamptz) RETURNS text IMMUTABLE RETURN at::text",
            "CREATE INDEX by_time_zone ON t (local_time(at))",
            "CREATE INDEX wrong ON t (n)",
            SET_READY.format("false", "'wrong'::regclass"),
            "INSERT INTO t VALUES (1, now(), '{1}')",
            SET_READY.format("true", "'wrong'::regclass"),
        )
        cluster.wait_until_archived()
        [replica], backup = cluster.replicas, state(cluster).newest_backup
        proof = prove(cluster.config, replica, backup)
        assert proof.is_success, proof
        assert [each["doubt"] for each in run(cluster, "backup", "list")["backups"]] == [None]
        announce(cluster)
        [finding] = wait_for(lambda: shown(cluster))
        assert "the index public.wrong of database app" in finding["message"]
        assert finding["is_problem"]
        assert sql(cluster, "SELECT proname FROM pg_proc WHERE proname ~ 'index_check'") == []

        admin(cluster, finding["remedy"].partition("run ")[2].partition(". ")[0])
        identity = "SELECT oid || ' ' || relfilenode FROM pg_class WHERE relname = 'wrong'"
        oid, file_node = sql(cluster, identity)[0].split()
        assert live(cluster, replica, "app", oid, file_node) is Presence.ABSENT
        assert live(cluster, replica, "app", oid, "1") is Presence.REPLACED
        cluster.wait_until_archived()
        assert run(cluster, "backup", "verify")["findings"] == []
        until(lambda: not state(cluster).faults)


@pytest.mark.parametrize("engine", ["mariadb", "mysql"], indirect=True)
def test_small_temporary_directory_and_an_unusable_table_fail_no_backup(engine, tmp_path):
    with start(engine, backup=tmp_path / "archive", nodes=1) as cluster:
        admin(
            cluster,
            "CREATE TABLE t (id serial, v varchar(400))",
            "INSERT INTO t (v) VALUES (repeat('x', 320))",
            *["INSERT INTO t (v) SELECT repeat(hex(random_bytes(16)), 10) FROM t"] * 15,
            "CREATE INDEX by_v ON t (v)",
            "CREATE TABLE discarded (id int PRIMARY KEY)",
            "ALTER TABLE discarded DISCARD TABLESPACE",
        )
        cluster.wait_until_archived()
        (small := tmp_path / "small").mkdir()
        verify = ["backup", "verify", "--scratch", tmp_path, "--config", cluster.config_path]
        argv = ["unshare", "--mount", "sh", "-c", SMALL_TMP, small, *PRIMACY, *verify]
        done = subprocess.run(argv, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        assert "in the live database too, the table `app`.`discarded`" in done.stderr
        wait_for(lambda: shown(cluster))
        assert not state(cluster).failed_verification
        assert live(cluster, "a", "`app`.`t`") is Presence.ABSENT
        assert live(cluster, "a", "`app`.`gone`") is Presence.REPLACED


@pytest.mark.parametrize("engine", ["postgresql", "postgresql-18"], indirect=True)
def test_lost_toast_value_of_the_live_database_fails_no_backup(engine, tmp_path):
    with start(engine.partition("-")[0], backup=tmp_path / "archive", nodes=1) as cluster:
        admin(
            cluster,
            "CREATE TABLE t (t text)",
            "ALTER TABLE t ALTER t SET STORAGE EXTERNAL",
            "INSERT INTO t VALUES ('short'), (repeat('x', 10000))",
        )
        identity = "SELECT oid || ' ' || relfilenode FROM pg_class WHERE relname = 't'"
        oid, file_node = sql(cluster, identity)[0].split()
        assert live(cluster, "a", "app", oid, file_node, "toast") is Presence.ABSENT
        kill = f"SELECT heap_force_kill('pg_toast.pg_toast_{oid}', ARRAY[tid '(0,1)'])"
        admin(cluster, "CREATE EXTENSION pg_surgery", kill)
        cluster.wait_until_archived()
        [finding] = run(cluster, "backup", "verify")["findings"]
        assert "the table public.t of database app fails amcheck: toast" in finding["message"]

        admin(cluster, "UPDATE t SET t = '' WHERE ctid = '(0,2)'")
        cluster.wait_until_archived()
        assert run(cluster, "backup", "verify")["findings"] == []


@pytest.mark.parametrize("engine", ["mariadb", "mysql"], indirect=True)
def test_wrong_innodb_index_is_found_in_the_live_database_and_stays_usable(engine, tmp_path):
    """The row's entry depends on the time zone, so that the deletion does not find it."""
    with start(engine, backup=tmp_path / "archive", nodes=1) as cluster:
        admin(
            cluster,
            "CREATE TABLE t (id int PRIMARY KEY, at timestamp NULL, day date AS (date(at)),"
            " KEY by_day (day))",
            "SET time_zone = '+12:00'",
            "INSERT INTO t (id, at) VALUES (1, '2020-01-02 06:00'), (2, '2020-02-02 06:00')",
        )
        assert live(cluster, "a", "`app`.`t`", "`by_day`") is Presence.ABSENT
        assert live(cluster, "a", "`app`.`t`", "`gone`") is Presence.REPLACED
        admin(cluster, "SET time_zone = '-12:00'", "DELETE FROM t WHERE id = 1")
        run(cluster, "backup", "create")
        [finding] = run(cluster, "backup", "verify")["findings"]
        assert "by_day" in finding["message"]
        assert sql(cluster, "SELECT id FROM t FORCE INDEX (by_day) WHERE day = '2020-02-02'") == [2]

        admin(cluster, finding["remedy"].partition("with ")[2].partition(",")[0])
        cluster.wait_until_archived()
        assert run(cluster, "backup", "verify")["findings"] == []
