"""On MariaDB and MySQL, primacy never opens a user's view, whose functions would get its rights.

The witness is a function that counts its calls by other accounts, and then reports damage.
"""

import subprocess
from collections import Counter
from contextlib import closing

import pymysql
import pytest
from tests.integration.backup.sqlite_clusters import state
from tests.integration.security import high_rights
from tests.integration.verification.databases import cli, connect, sql, started

from primacy.engines.archiving import Fault, Presence
from primacy.engines.mariadb.base_tables import frozen_name, held_table
from primacy.engines.mariadb.connection import rows
from primacy.operations.backup.engines import backup_adapter
from primacy.operations.backup.proof_process import prove
from primacy.operations.verify.copies import reader_for
from primacy.verification.model import Range, TableGone, TableName

pytestmark = [pytest.mark.integration, pytest.mark.servers]

_SOAK = [
    pytest.param(each, marks=pytest.mark.soak)
    for each in ("mysql", "mariadb-newest", "mysql-newest")
]
WITNESS = """
CREATE FUNCTION witness() RETURNS int DETERMINISTIC SQL SECURITY INVOKER BEGIN
  IF USER() LIKE 'primacy%' OR USER() LIKE 'root%' THEN
    SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'the witness ran', MYSQL_ERRNO = 1194;
  END IF;
  RETURN 1;
END"""
VIEW = "VIEW {} AS SELECT id, ROUND(1.5, witness()) AS a FROM queue WHERE id = witness()"


@pytest.fixture(scope="module", params=["mariadb", *_SOAK])
def running(request, tmp_path_factory):
    archive = tmp_path_factory.mktemp("views") / "archive"
    with started(request.param, backup=archive, nodes=2, tls=True) as cluster:
        sql(
            cluster,
            "INSERT INTO queue VALUES (1)",
            WITNESS,
            f"CREATE SQL SECURITY INVOKER {VIEW.format('invoked')}",
            f"CREATE SQL SECURITY DEFINER {VIEW.format('defined')}",
            "CREATE PROCEDURE called() SQL SECURITY INVOKER DO witness()",
            "CREATE TABLE watched (id int PRIMARY KEY)",
            "CREATE TRIGGER fired BEFORE INSERT ON watched FOR EACH ROW DO witness()",
            "INSERT INTO watched VALUES (1)",
            "CREATE EVENT planned ON SCHEDULE EVERY 1 DAY DISABLE DO DO witness()",
        )
        yield cluster


def as_root(cluster, node):
    socket = str(cluster.config.state_dir(node) / "run/db.sock")
    return pymysql.connect(
        unix_socket=socket, user="root", autocommit=True, cursorclass=pymysql.cursors.DictCursor
    )


def calls(cluster):
    """Count the signals, since the server turns some of them into warnings."""
    counts = Counter()
    for node in cluster.nodes:
        with as_root(cluster, node) as connection:
            counts[node] = int(rows(connection, "SHOW GLOBAL STATUS LIKE 'Com_signal'")[0]["Value"])
    return counts


@pytest.fixture
def cluster(running):
    before = calls(running)
    yield running
    assert calls(running) == before


def test_the_witness_notices_an_administrators_query(running):
    before = calls(running)
    with as_root(running, running.primary) as connection, pytest.raises(pymysql.MySQLError):
        rows(connection, "SELECT * FROM app.invoked")
    assert calls(running) > before


def test_the_witness_notices_a_listing_on_mariadb(running):
    before = calls(running)
    with as_root(running, running.primary) as connection:
        rows(connection, "SELECT SUM(data_length) FROM information_schema.tables")
    assert (calls(running) > before) == (running.config.cluster.engine == "mariadb")


def test_comparisons_backups_and_proofs_open_no_view(cluster):
    code, report = cli(cluster, "verify", "--json")
    assert (code, report["differences"], report["unchecked"]) == (0, [], [])
    assert cli(cluster, "backup", "create", "--json")[0] == 0
    cluster.wait_until_archived()
    proof = prove(cluster.config, cluster.replicas[0], state(cluster).newest_backup)
    assert proof.is_success, proof
    assert proof.covered_bytes


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_a_view_that_has_taken_a_tables_name_is_not_read(cluster, has_snapshot):
    swap = "RENAME TABLE swapped TO passing, invoked TO swapped, passing TO invoked"
    table = TableName("", "app", "swapped")
    sql(cluster, "CREATE TABLE swapped (id int PRIMARY KEY)")
    with closing(reader_for(cluster.config, cluster.primary)) as reader:
        assert table in [each.name for each in reader.tables()]
        if has_snapshot:
            reader.begin()
        sql(cluster, swap)
        for read in (
            reader.digest,
            reader.rows,
            reader.shape,
            lambda part: reader.boundary(part, 1),
            lambda part: reader.seek(part.table, 0.5),
            lambda part: reader.pin(part, ()).__enter__(),
        ):
            with pytest.raises(TableGone):
                read(Range(table))
    sql(cluster, swap, "DROP TABLE swapped")


def test_the_search_for_a_fault_opens_no_view(cluster):
    config, node = cluster.config, cluster.primary
    source = backup_adapter(config.cluster.engine).backup_source(config, node)
    faults = [Fault(("`app`.`invoked`", *index), "", "") for index in ((), ("`PRIMARY`",))]
    assert source.look_up(faults) == [Presence.REPLACED] * 2
    assert source.look_up([Fault(("`app`.`queue`",), "", "")]) == [Presence.ABSENT]


def test_a_held_table_keeps_its_name(cluster):
    locks = (
        [held_table, frozen_name] if cluster.config.cluster.engine == "mariadb" else [held_table]
    )
    with as_root(cluster, cluster.primary) as holder, closing(connect(cluster)) as user:
        user.query("SET lock_wait_timeout = 1")
        for lock in locks:
            with lock(holder, "app.queue"), pytest.raises(pymysql.MySQLError, match="Lock wait"):
                user.query("RENAME TABLE queue TO other")
        user.query("RENAME TABLE queue TO other, other TO queue")


@high_rights.needs_root
def test_the_servers_certificate_opens_no_port_of_primacy(cluster):
    high_rights.check_servers_certificate(cluster)


@high_rights.needs_root
def test_a_proof_cannot_reach_the_live_server(cluster, monkeypatch):
    high_rights.check_proofs_user(cluster, "run", "data", monkeypatch)


@high_rights.needs_root
def test_the_servers_user_cannot_replace_the_agents_files(cluster):
    user, group = high_rights.server_ids(cluster)
    run = cluster.config.state_dir(cluster.primary) / "run"
    (marker := run / "marker").touch()
    subprocess.run(["rm", "-f", marker], user=user, group=group, extra_groups=[], check=False)
    assert marker.exists()
    assert run.stat().st_uid == 0


@pytest.mark.soak
def test_no_command_runs_a_function_with_high_rights(running, tmp_path):
    before = calls(running)
    for line in high_rights.commands(running, tmp_path):
        earlier, before = before, calls(running)
        assert all(count in (0, earlier[node]) for node, count in before.items()), line
