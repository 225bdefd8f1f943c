"""Percona Toolkit, mydumper and a reader of the binary log, with the options in the manual."""

import json
import subprocess
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from tests import servers
from tests.integration.postgresql.conftest import command
from tests.integration.sessions.mysql_support import as_root, mysql_cluster, opened, rows
from tests.integration.sessions.support import Ledger, succeed
from tests.polling import until

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

USER, PASSWORD = "operator", "operator-password"
PERCONA = ("--no-version-check", "--no-check-replication-filters")


@pytest.fixture(scope="module", params=["mariadb", "mysql"])
def cluster(request):
    servers.directory("mysql-tools")
    with mysql_cluster(request.param) as running:
        as_root(
            running,
            f"CREATE USER {USER} IDENTIFIED BY '{PASSWORD}'",
            f"GRANT ALL ON *.* TO {USER}",
        )
        yield running


only_mariadb = pytest.mark.parametrize("cluster", ["mariadb"], indirect=True)
"""Debian's Percona Toolkit and mydumper use statements that MySQL 8.4 has removed."""


def run(cluster, name, *arguments):
    url = urlsplit(cluster.url)
    login = ["--host", url.hostname, "--port", str(url.port), "--user", USER]
    argv = [servers.program("mysql-tools", name), *login, "--password", PASSWORD, *arguments]
    return subprocess.run(argv, text=True, capture_output=True, timeout=300, check=False)


def fill(cluster, database):
    as_root(
        cluster,
        f"CREATE DATABASE {database}",
        f"USE {database}",
        "CREATE TABLE items (id int PRIMARY KEY, name text) SELECT seq AS id, md5(seq) AS name"
        " FROM seq_1_to_3000",
    )


def assert_copies_are_equal(cluster):
    succeed(cluster, "verify")
    succeed(cluster, "status")


@only_mariadb
def test_pt_online_schema_change_alters_a_table_that_is_being_written(cluster):
    def client(name, numbers):
        with opened(cluster, cluster.url) as connection:
            for number in numbers:
                rows(connection, "INSERT INTO ledger (client, n) VALUES (%s, %s)", name, number)
                yield

    as_root(cluster, "CREATE TABLE app.ledger (id serial PRIMARY KEY, client text, n int)")
    ledger = Ledger()
    with ledger.writing({"writer": client}):
        table = f"P={urlsplit(cluster.url).port},D=app,t=ledger"  # It ignores --port.
        change = ("--alter", "ADD note text", "--execute", table)
        done = run(cluster, "pt-online-schema-change", *PERCONA, *change)
    assert done.returncode == 0, done
    assert "Found 2 slaves" in done.stdout
    assert set(as_root(cluster, "USE app", Ledger.SUMMARY)) == ledger.expected
    assert as_root(cluster, "SELECT count(note) FROM app.ledger") == ((0,),)
    assert_copies_are_equal(cluster)


@only_mariadb
def test_pt_table_checksum_compares_the_replicas(cluster):
    fill(cluster, "compared")
    options = (*PERCONA, "--no-check-binlog-format", "--databases", "compared")
    done = run(cluster, "pt-table-checksum", *options)
    assert done.returncode == 0, done
    errors, differences, count = done.stdout.splitlines()[-1].split()[1:4]
    assert (errors, differences, count) == ("0", "0", "3000")
    assert_copies_are_equal(cluster)

    change = "UPDATE compared.items SET name = {} WHERE id = 1"
    as_root(cluster, "SET sql_log_bin = 0", change.format("'other'"))
    done = run(cluster, "pt-table-checksum", *options)
    as_root(cluster, "SET sql_log_bin = 0", change.format("md5(1)"))
    assert done.stdout.splitlines()[-1].split()[1:3] == ["0", "1"], done
    assert run(cluster, "pt-table-checksum", *options).returncode == 0
    assert_copies_are_equal(cluster)


@only_mariadb
def test_myloader_loads_a_dump_into_every_node_or_is_refused(cluster, tmp_path):
    fill(cluster, "dumped")
    done = run(cluster, "mydumper", "--database", "dumped", "--outputdir", tmp_path)
    assert done.returncode == 0, done
    load = ("--directory", tmp_path, "--database", "loaded")
    refused = run(cluster, "myloader", *load)
    assert refused.returncode != 0
    assert "Error switching to database loaded" in refused.stderr
    assert as_root(cluster, "SHOW DATABASES LIKE 'loaded'") == ()
    done = run(cluster, "myloader", *load, "--enable-binlog")
    assert done.returncode == 0, done
    cluster.switchover()
    assert as_root(cluster, "SELECT count(*) FROM loaded.items") == ((3000,),)
    assert_copies_are_equal(cluster)


def test_a_reader_of_the_binary_log_that_uses_gtids_gets_each_row_once(cluster, tmp_path):
    engine, url = cluster.config.cluster.engine, urlsplit(cluster.url)
    variable = "gtid_binlog_pos" if engine == "mariadb" else "gtid_executed"
    create = "CREATE TABLE app.feed (id int PRIMARY KEY)"
    ((position,),) = as_root(cluster, create, f"SELECT @@global.{variable}")
    argv = [servers.program("mysql-tools", "python"), Path(__file__).with_name("binlog_reader.py")]
    argv += [engine, f"mysql://{USER}:{PASSWORD}@{url.hostname}:{url.port}", position]
    output = tmp_path / "rows"

    def client(_name, numbers):
        with opened(cluster, cluster.url) as connection:
            for number in numbers:
                rows(connection, "INSERT INTO feed VALUES (%s)", number)
                yield

    def received():
        assert reader.poll() is None
        return list(map(int, output.read_text().split()))

    ledger = Ledger()
    with output.open("wb") as file, subprocess.Popen(argv, stdout=file) as reader:
        try:
            with ledger.writing({"writer": client}):
                until(received)
                cluster.switchover()
            expected = list(range(ledger.counts["writer"]))
            until(lambda: expected[-1] in received())
        finally:
            reader.kill()
    assert list(map(int, output.read_text().split())) == expected
    succeed(cluster, "status")


def test_a_switchover_names_the_plugins_servers_and_variables_that_it_leaves_behind(cluster):
    def left_behind():
        check = json.loads(command(cluster, "switchover", "--check", "--json").stdout)
        return {each["what"].split()[-1] for each in check["left_behind"]}

    as_root(cluster, "SET SESSION sql_mode = 'ANSI', time_zone = '+01:00'")
    assert left_behind() == set()
    is_mariadb = cluster.config.cluster.engine == "mariadb"
    plugin = "sql_error_log" if is_mariadb else "connection_control"
    library = "sql_errlog.so" if is_mariadb else "connection_control.so"
    as_root(
        cluster,
        f"INSTALL PLUGIN {plugin} SONAME '{library}'",
        "CREATE SERVER stock FOREIGN DATA WRAPPER mysql OPTIONS (HOST 'stock.invalid')",
        "SET GLOBAL long_query_time = 3",
    )
    names = {plugin, "stock", "long_query_time"}
    until(lambda: left_behind() == names)
    for words in (["doctor"], ["switchover"]):
        shown = command(cluster, *words).stdout
        assert all(name in shown for name in names), shown
    assert left_behind() == set()
