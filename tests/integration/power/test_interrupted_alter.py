"""A power cut while MariaDB renames the files of a partitioned table leaves none unreadable."""

import json
import subprocess

import pymysql
import pytest
from tests import servers
from tests.integration.postgresql.conftest import command
from tests.integration.sessions.mysql_support import as_root, mysql_cluster, root_of, rows
from tests.integration.sessions.support import succeed
from tests.polling import until
from tests.power import cut_power

from primacy.local.processes import processes_under
from primacy.runtime.processes import ProcessName, process_start_time

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

CREATE = "CREATE TABLE app.{} (id int PRIMARY KEY, n int) PARTITION BY HASH (id) PARTITIONS 2"
ALTER = "ALTER TABLE app.{} MODIFY n bigint"
ROWS = ((1, 10), (2, 20))
THREAD = "SELECT TID FROM information_schema.PROCESSLIST WHERE ID = CONNECTION_ID()"


def folder_of(cluster, node):
    return cluster.config.state_dir(node) / "data" / "app"


def end_with(tracer, disk):
    """A traced process cannot finish dying while its tracer lives."""
    return [*processes_under(disk.place), ProcessName(tracer.pid, process_start_time(tracer.pid))]


def cut_before_rename(disk, cluster, table, statement, number):
    """Fill a new table, and cut all power when the statement begins that rename of a file."""
    as_root(cluster, CREATE.format(table), f"INSERT app.{table} VALUES (1, 10), (2, 20)")
    trace = disk.image.with_name(f"{table}.trace")
    delay = f"--inject=rename:delay_enter=600s:when={number}"
    with root_of(cluster, read_timeout=1) as client:
        argv = [servers.program("strace", "strace"), f"-p{rows(client, THREAD)[0][0]}"]
        argv += ["--trace=rename", delay, f"-o{trace}"]
        with subprocess.Popen(argv, stderr=subprocess.PIPE) as tracer:
            try:
                assert b"attached" in tracer.stderr.readline()
                with pytest.raises(pymysql.OperationalError, match="timed out"):
                    rows(client, statement.format(table))
                until(lambda: trace.read_text().count("rename(") == number, "the rename begins")
                cut_power([disk], lambda: end_with(tracer, disk), keeps_journal=True)
            finally:
                tracer.kill()


def problems(cluster):
    return "\n".join(json.loads(command(cluster, "status", "--json").stdout)["problems"])


@pytest.mark.release
def test_the_only_node_keeps_its_rows(disk):
    with mysql_cluster("mariadb", nodes=1, directory=disk.place / "cluster") as cluster:
        for table, statement, number, column in (
            ("unmoved", ALTER, 1, "bigint"),
            ("divided", ALTER, 6, "bigint"),
            ("renamed", "RENAME TABLE app.{} TO app.other", 2, "int"),
        ):
            cut_before_rename(disk, cluster, table, statement, number)
            cluster.start()
            assert as_root(cluster, f"SELECT * FROM app.{table} ORDER BY id") == ROWS
            assert as_root(cluster, f"SHOW COLUMNS FROM app.{table}")[1][1].startswith(column)
            assert not problems(cluster)


@pytest.mark.release
def test_a_table_whose_list_is_lost_too_is_named_and_the_remedy_keeps_its_rows(disk):
    with mysql_cluster("mariadb", nodes=1, directory=disk.place / "cluster") as cluster:
        node, folder = cluster.primary, folder_of(cluster, cluster.primary)
        cut_before_rename(disk, cluster, "t", ALTER, 3)
        (listing,) = folder.glob("#sql-alter-*.par")
        listing.write_bytes(b"")
        cluster.start(wait=False)
        until(lambda: "table app.t cannot be read" in problems(cluster), within_s=180)
        succeed(cluster, "diverged", "dismiss", node)
        until(lambda: "app/t.par is lost" in problems(cluster), "it is marked again")
        as_root(cluster, CREATE.format("model"))
        (folder / "t.par").write_bytes((folder / "model.par").read_bytes())
        cluster.stop(node)
        cluster.start(wait=False)
        until(lambda: not list(folder.glob("#sql-alter-*.ibd")), "it is repaired", within_s=180)
        succeed(cluster, "diverged", "dismiss", node)
        cluster.wait_until_ready()
        assert as_root(cluster, "SELECT * FROM app.t ORDER BY id") == ROWS
        assert not problems(cluster)


@pytest.mark.release
def test_three_nodes_end_with_equal_copies(disk):
    with mysql_cluster("mariadb", directory=disk.place / "cluster") as cluster:
        cut_before_rename(disk, cluster, "t", ALTER, 6)
        cluster.start()
        # It cannot know that its log has the whole change, so the former primary is copied anew.
        until(lambda: "repaired from the other nodes" in problems(cluster), within_s=240)
        succeed(cluster, "diverged", "dismiss")
        cluster.wait_until_ready()
        succeed(cluster, "verify")
        assert not problems(cluster)
        for node in cluster.nodes:
            with root_of(cluster, node) as server:
                assert rows(server, "SELECT * FROM app.t ORDER BY id") == ROWS


@pytest.mark.release
def test_a_donor_whose_table_lacks_a_file_is_marked_and_not_cloned_again_and_again():
    with mysql_cluster("mariadb") as cluster:
        donor, (clone, other) = cluster.primary, cluster.replicas
        as_root(cluster, CREATE.format("t"))
        succeed(cluster, "verify")
        (folder_of(cluster, donor) / "t.par").unlink()
        as_root(cluster, "FLUSH LOCAL TABLES")
        command(cluster, "reinit", clone, "--yes", "--timeout", "60")
        until(lambda: f"{donor}: repaired" in problems(cluster), within_s=240)
        assert len(list(cluster.config.state_dir(clone).glob("kept/*"))) <= 2
        assert not list(cluster.config.state_dir(other).glob("kept/*"))
