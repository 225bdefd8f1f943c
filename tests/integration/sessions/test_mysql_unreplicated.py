"""Changes that the replicas of MariaDB and MySQL would not reproduce."""

import json

import pymysql
import pytest
from tests.integration.postgresql.conftest import command
from tests.integration.sessions.mysql_support import APP, as_root, mysql_cluster, opened, rows
from tests.integration.sessions.mysql_wire import Wire, error_of
from tests.integration.sessions.support import succeed, url_at
from tests.polling import until

from primacy.engines.mariadb.schema_watch import LogScanner
from primacy.errors import Conflict

pytestmark = [pytest.mark.integration, pytest.mark.servers]

ALLOWED = {"unreplicated_writes": "allow"}
ADD_UUID = "ALTER TABLE {} ADD public_id char(36) DEFAULT (UUID())"


def problems(cluster):
    return "\n".join(json.loads(command(cluster, "status", "--json").stdout)["problems"])


def loader(cluster, url=None):
    is_mariadb = cluster.config.cluster.engine == "mariadb"
    privilege = "BINLOG ADMIN" if is_mariadb else "SESSION_VARIABLES_ADMIN"
    as_root(cluster, f"GRANT {privilege} ON *.* TO {APP}")
    connection = opened(cluster, url or cluster.url)
    rows(connection, "CREATE TABLE users (id int PRIMARY KEY)")
    rows(connection, "INSERT INTO users VALUES (1)")
    return connection


def keep_the_primary(cluster, replicas):
    for node in replicas:
        succeed(cluster, "reinit", node, "--yes")
    until(lambda: not problems(cluster), "the status is healthy")


@pytest.fixture(scope="module", params=["mariadb", pytest.param("mysql", marks=pytest.mark.soak)])
def single(request):
    with mysql_cluster(request.param, nodes=1) as cluster:
        yield cluster


def test_the_log_shows_a_volatile_default_once_even_after_a_restart_of_the_agent(single):
    engine, data = single.config.cluster.engine, single.config.state_dir(single.primary) / "data"

    def add_to_filled(table):
        prelude = ["USE app", "SET binlog_format = STATEMENT"] if engine == "mysql" else ["USE app"]
        filled = [f"CREATE TABLE {table} (id int)", f"INSERT INTO {table} VALUES (1)"]
        as_root(single, *prelude, *filled, ADD_UUID.format(table))

    def scanned(cursor):
        scanner = LogScanner(data, engine, cursor)
        scanner.scan()
        return scanner.cursor, set(map(str, scanner.unreported))

    add_to_filled("earlier")
    cursor, tables = scanned(None)
    assert tables == set()
    add_to_filled("one")
    as_root(single, "FLUSH BINARY LOGS")
    add_to_filled("two")
    cursor, tables = scanned(cursor)
    assert tables == {"app.one", "app.two"}
    assert scanned(cursor)[1] == set()


@pytest.mark.only_on("mariadb")
def test_a_new_cluster_refuses_to_replace_a_table_from_a_query_and_the_remedy_works(single):
    replacing = "CREATE OR REPLACE TABLE totals SELECT 2 AS n"
    with opened(single, single.url) as client:
        rows(client, "CREATE TABLE totals SELECT 1 AS n")
        rows(client, f"PREPARE later FROM '{replacing}'")
        for statement in (replacing, "EXECUTE later"):
            with pytest.raises(pymysql.MySQLError, match="with one RENAME TABLE"):
                rows(client, statement)
        assert rows(client, "SELECT n FROM totals") == ((1,),)
        rows(client, "CREATE TABLE next SELECT 2 AS n")
        rows(client, "RENAME TABLE totals TO previous, next TO totals")
        assert rows(client, "SELECT n FROM totals") == ((2,),)


def test_a_new_cluster_refuses_them_and_the_session_goes_on(single):
    with loader(single) as client:
        with pytest.raises(pymysql.MySQLError, match="primacy: each node would compute"):
            rows(client, ADD_UUID.format("users"))
        wire = Wire(client)
        wire.prepare("p", "INSERT INTO users VALUES (2)")
        rows(client, "SET @saved = @@sql_log_bin, sql_log_bin = 0")
        for padding in ("", " " * (2 << 20)):
            with pytest.raises(pymysql.MySQLError, match="myloader --enable-binlog"):
                rows(client, f"INSERT INTO users VALUES {padding} (3)")
        assert error_of(wire.execute("p")) is not None
        assert rows(client, "SELECT * FROM users") == ((1,),)
        rows(client, "SET sql_log_bin = @saved")
        assert error_of(wire.execute("p")) is None
        rows(client, "ALTER TABLE users ADD public_id char(36)")
        rows(client, "ALTER TABLE users ALTER public_id SET DEFAULT (UUID())")
        rows(client, "UPDATE users SET public_id = UUID() WHERE public_id IS NULL")
        assert rows(client, "SELECT count(DISTINCT public_id) FROM users") == ((2,),)


@pytest.mark.soak
def test_a_volatile_default_is_reported_by_status_and_by_a_restore(tmp_path):
    archive = tmp_path / "archive"
    with mysql_cluster("mariadb", backup=str(archive)) as cluster:
        loader(cluster).close()
        cluster.wait_until_archived()
        migration = [
            "CREATE TABLE new (id int)",
            ADD_UUID.format("new"),
            "INSERT INTO new SET id = 1",
        ]
        seen = as_root(
            cluster, "USE app", *migration, ADD_UUID.format("users"), "SELECT * FROM users"
        )
        until(lambda: "app.users" in problems(cluster), "the change is reported")
        reported = problems(cluster)
        assert f"clients have seen the data of {cluster.primary}" in reported
        assert "a restore would differ" in reported
        assert "app.new" not in reported

        def restored(name):
            cluster.wait_until_archived()
            done = command(cluster, "restore", archive, "--output", tmp_path / name)
            assert done.returncode == 0, done
            return done.stdout + done.stderr

        assert "app.users" in restored("across")
        succeed(cluster, "backup", "create")
        assert "app.users" not in restored("after")
        keep_the_primary(cluster, cluster.replicas)
        cluster.switchover()
        assert as_root(cluster, "SELECT * FROM app.users") == seen


@pytest.mark.soak
@pytest.mark.parametrize("server", ["mariadb", "mysql"])
def test_an_unlogged_load_replaces_no_copy_until_the_operator_keeps_it(server):
    with mysql_cluster(server, router=ALLOWED) as cluster:
        primary, replicas = cluster.primary, cluster.replicas
        with loader(cluster, url_at(cluster, replicas[0])) as client:
            rows(client, "SET sql_log_bin = 0")
            rows(client, "CREATE TABLE orders (id int PRIMARY KEY)")
            rows(client, "INSERT INTO orders VALUES (1)")
        assert "app.orders was written with sql_log_bin = 0" in problems(cluster)
        with pytest.raises(Conflict, match=r"app\.orders"):
            cluster.switchover()
        assert command(cluster, "verify").returncode != 0
        as_root(cluster, "INSERT INTO app.orders VALUES (2)")  # It stops both replicas.

        def are_both_held():
            nodes = json.loads(command(cluster, "status", "--json").stdout)["nodes"]
            return sum("only `primacy reinit`" in each["doing"] for each in nodes) == 2

        until(are_both_held, "the replicas wait for the operator")
        assert f"clients have seen the data of {primary}" in problems(cluster)
        keep_the_primary(cluster, replicas)
        cluster.switchover()
        assert as_root(cluster, "SELECT * FROM app.orders") == ((1,), (2,))


@pytest.mark.soak
def test_the_operator_can_go_back_to_an_unlogged_write_or_discard_it():
    with mysql_cluster("mariadb", router=ALLOWED) as cluster:
        origin = cluster.primary
        with loader(cluster) as client:
            rows(client, "SET STATEMENT sql_log_bin = 0 FOR INSERT INTO users VALUES (2)")
        assert "left behind: unreplicated" in command(cluster, "switchover", "--force").stdout
        assert f"clients have seen the data of {origin}" in problems(cluster)
        assert cluster.switchover() == origin
        assert as_root(cluster, "SELECT * FROM app.users") == ((1,), (2,))
        succeed(cluster, "reinit", origin, "--yes")
        assert "clients have seen" not in problems(cluster)
        assert as_root(cluster, "SELECT * FROM app.users") == ((1,),)
