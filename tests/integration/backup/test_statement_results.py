"""A restore of MariaDB or MySQL has the primary's result from each statement, or is refused."""

import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from tests.integration.backup.clusters import run
from tests.integration.backup.server_clusters import find
from tests.integration.sessions.mysql_support import as_root, mysql_cluster, opened, root_of, rows
from tests.polling import until

from primacy.operations.backup.engines import backup_adapter
from primacy.verification.statements.service import QUIET_S

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak, pytest.mark.release]

NUMBERED = (
    "CREATE TABLE {0} (id int AUTO_INCREMENT KEY, name char(3) UNIQUE)",
    *(f"INSERT IGNORE {{0}} SET name = '{each}'" for each in "abcab"),
)
WIDEN = (
    "ALTER TABLE {0} MODIFY id int, DROP PRIMARY KEY, ADD wide bigint AUTO_INCREMENT PRIMARY KEY"
)
SECTIONS = {"backup": {"log_every_s": 0.2, "prove_every_s": 0}}


def client(cluster, *statements, table=""):
    with opened(cluster, cluster.url) as connection:
        return [rows(connection, each.format(table)) for each in statements][-1]


def backups(cluster):
    return [each["id"] for each in run(cluster, "backup", "list")["backups"]]


def restored(cluster, output, *queries, options=()):
    """Return the restore's warnings, and the answers of its data."""
    cluster.wait_until_archived()
    warnings = run(cluster, "restore", "--output", output, *options)["warnings"]
    restorer = backup_adapter(cluster.config.cluster.engine).restorer(cluster.config)
    with restorer.opened(None, output) as connect, connect() as sql, sql.cursor() as cursor:
        answers = [(cursor.execute(each), cursor.fetchall())[1] for each in queries]
    return warnings, [tuple(tuple(row.values()) for row in each) for each in answers]


def refusal(cluster, output, *options):
    cluster.wait_until_archived()
    message = " ".join(run(cluster, "restore", "--output", output, *options, code=2).split())
    assert not output.exists()
    return message


@pytest.mark.parametrize("server", ["mariadb"])
def test_a_single_node_takes_a_backup_after_what_it_cannot_repair(server, tmp_path):
    with mysql_cluster(server, nodes=1, backup=tmp_path / "archive", sections=SECTIONS) as cluster:
        (first,) = until(lambda: backups(cluster))
        trigger = "CREATE TRIGGER kept BEFORE DELETE ON t FOR EACH ROW DO 0"
        query = "SELECT * FROM app.t ORDER BY name"
        seen = client(cluster, *NUMBERED, trigger, WIDEN, query, table="t")
        message = refusal(cluster, tmp_path / "copy", "--backup", first)
        assert 'a difference in the rows of app.t after "ALTER TABLE t MODIFY' in message
        until(lambda: len(backups(cluster)) == 2, "a backup follows", within_s=120)
        assert restored(cluster, tmp_path / "copy", query) == ([], [seen])

        client(cluster, "DROP TABLE t")
        position = find(tmp_path / "archive", "drop table t")["before"]
        in_place = ("restore", "--in-place", "--yes", "--to-position", position, "--backup", first)
        message = run(cluster, *in_place, code=2)
        assert "app.t" in message
        run(cluster, *re.search(r"(jobs)\s+(cancel)\s+([\w-]+)", message).groups())
        run(cluster, *in_place, "--accept-loss")
        assert client(cluster, "ALTER TABLE t MODIFY id bigint", query) != seen


@pytest.fixture(params=["mariadb", "mysql"])
def cluster(request, tmp_path_factory):
    """Each test has its own, since every automatic backup delays the next."""
    archive = tmp_path_factory.mktemp("archive")
    with mysql_cluster(request.param, backup=archive, sections=SECTIONS) as made:
        until(lambda: backups(made))
        yield made


def test_a_restore_is_repaired_and_takes_an_ordinary_migration(cluster, tmp_path):
    before = backups(cluster)
    client(cluster, *NUMBERED, WIDEN, table="names")
    if cluster.config.cluster.engine == "mariadb":
        client(cluster, "ALTER TABLE names ADD token char(36) DEFAULT (UUID())")
        client(cluster, "CREATE SEQUENCE s", "RENAME TABLE s TO q", "ALTER SEQUENCE q CYCLE")
        time.sleep(QUIET_S + 3)  # Its check replaces that of the renaming.
    seen = client(
        cluster,
        "CREATE TABLE copied SELECT name FROM names",
        "CREATE VIEW seen AS SELECT name FROM copied",
        "CREATE TABLE checked (n int CHECK (n > 0))",
        "RENAME TABLE names TO people",
        "ALTER TABLE checked ADD INDEX (n)",
        query := "SELECT * FROM app.people ORDER BY name",
    )
    options = ("--backup", *before)
    assert restored(cluster, tmp_path / "copy", query, options=options) == ([], [seen])
    until(lambda: backups(cluster) != before, "a backup follows the numbering", within_s=120)


def test_waiting_for_the_archive_includes_the_check_of_a_direct_statement(cluster, tmp_path):
    doubling = ["INSERT large SELECT * FROM large"] * 18
    client(cluster, "CREATE TABLE large (n int)", "INSERT large SET n = 1", *doubling)
    as_root(cluster, "CREATE TABLE app.copied SELECT n + 1 AS n FROM app.large")
    cluster.wait_until_archived()
    cluster.close()
    assert run(cluster, "restore", "--output", tmp_path / "copy")["warnings"] == []


def test_a_target_between_a_statement_and_its_check_is_refused(cluster, tmp_path):
    client(cluster, *NUMBERED, table="early")
    with root_of(cluster, database="app") as connection:
        rows(connection, "LOCK TABLES early WRITE")
        rows(connection, WIDEN.format("early"))
        message = refusal(cluster, tmp_path / "copy")
    assert "no check has confirmed the rows of app.early" in message
    options = re.search(r"(--to-position) (\S+),", message).groups()
    _, (found,) = restored(cluster, tmp_path / "copy", "SELECT * FROM app.early", options=options)
    assert sorted(found) == [(1, "a"), (2, "b"), (3, "c")]


def test_a_backup_completes_during_frequent_schema_changes(cluster, tmp_path):
    client(cluster, *NUMBERED, table="busy")
    stop = threading.Event()

    def migrate():
        while not stop.wait(0.5):
            as_root(cluster, "ALTER TABLE app.busy MODIFY name char(3)")

    with ThreadPoolExecutor() as pool:
        migration = pool.submit(migrate)
        try:
            before = backups(cluster)
            run(cluster, "backup", "create")
        finally:
            stop.set()
        migration.result()
    listed = run(cluster, "backup", "list")["backups"]
    assert [each["node"] for each in listed if each["id"] not in before] == [cluster.primary]


def test_another_definition_is_refused_until_a_backup_has_followed(cluster, tmp_path):
    before = backups(cluster)
    as_root(
        cluster,
        "CREATE TABLE app.source (c enum('a', '📁')) CHARSET utf8mb4",
        "CREATE TABLE app.copy SELECT * FROM app.source",
        "INSERT app.copy VALUES (2)",
    )
    until(lambda: backups(cluster) != before, "a backup follows", within_s=180)
    client(cluster, "ALTER TABLE source ADD later int")
    query, earlier = "SELECT c FROM app.copy", ("--backup", max(before))
    message = refusal(cluster, tmp_path / "copy", *earlier)
    assert "a difference in the definition of app.copy" in message
    assert f"from base backup {max(backups(cluster))}" in message
    warnings, found = restored(
        cluster, tmp_path / "copy", query, options=(*earlier, "--accept-loss")
    )
    assert ("app.copy" in warnings[0], found) == (True, [(("?",),)])
    assert restored(cluster, tmp_path / "latest", query) == ([], [(("📁",),)])


@pytest.mark.parametrize("cluster", ["mariadb"], indirect=True)
def test_a_backup_follows_if_the_replicas_have_stopped_before_the_check(cluster, tmp_path):
    before = backups(cluster)
    seen = client(
        cluster,
        "CREATE TABLE t SELECT seq AS n FROM seq_1_to_3",
        "LOCK TABLES t WRITE",
        "ALTER TABLE t ADD token char(36) DEFAULT (UUID()) PRIMARY KEY",
        "DELETE FROM t WHERE n = 2",
        query := "SELECT * FROM app.t ORDER BY n",
    )
    until(lambda: backups(cluster) != before, "a backup follows", within_s=240)
    assert restored(cluster, tmp_path / "copy", query) == ([], [seen])
