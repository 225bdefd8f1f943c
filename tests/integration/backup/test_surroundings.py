"""A restore is not misled by the primary's clock, and runs no code that an archive names."""

import re
import sqlite3
import subprocess
import tempfile
import time
from contextlib import closing
from pathlib import Path

import pytest
from tests.integration.backup import clusters as in_place
from tests.integration.backup import server_clusters as servers
from tests.integration.backup.clusters import run, sql, start
from tests.integration.membership.hosts import PRIMACY, wait_for

from primacy.daemon.backup_service import HOLD_EVERY_S

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore:.*not taken over")]
engine = in_place.engine
SHIFTED_CLOCK = """
import pathlib, sys, time

def shifted(true=time.time, errors=pathlib.Path(__file__).with_name("error_s")):
    return true() + float(errors.read_text() or 0)

if "primacy.engines.sqlite.server" in " ".join(sys.orig_argv):  # The tests load this file too.
    time.time = shifted
register = id
"""


@pytest.fixture
def shared():
    """A directory that a server's user can write to."""
    with tempfile.TemporaryDirectory() as name:
        Path(name).chmod(0o777)
        yield Path(name)


def with_shifted_clock(shared):
    (shared / "clock.py").write_text(SHIFTED_CLOCK)
    (shared / "error_s").write_text("0")
    return {"sqlite": {"functions": [str(shared / "clock.py")]}}


def insert_and_archive(cluster, number):
    sql(cluster, f"INSERT INTO orders VALUES ({number})")
    wait_for(lambda: len(run(cluster, "backup", "find", "orders")["matches"]) > number)


def orders_in(path):
    with closing(sqlite3.connect(path)) as copy:
        return [number for (number,) in copy.execute("SELECT id FROM orders")]


def without_config(*words):
    return subprocess.run([*PRIMACY, *map(str, words)], capture_output=True, text=True, cwd="/")


@pytest.mark.soak
def test_write_under_a_wrong_clock_does_not_end_a_restore(tmp_path, shared):
    with start(tmp_path, more=with_shifted_clock(shared), nodes=1) as cluster:
        sql(cluster, "CREATE TABLE orders (id)")
        for number, error_s in enumerate((0, 86_400, 0), 1):
            (shared / "error_s").write_text(str(error_s))
            insert_and_archive(cluster, number)
        target = f"@{time.time()}"
        insert_and_archive(cluster, 4)
        assert len(run(cluster, "backup", "list")["clock_steps"]) == 2
    done = without_config(
        "restore", tmp_path / "archive", "--to-time", target, "-o", tmp_path / "a"
    )
    assert "the primary's clock went back" in done.stderr
    assert orders_in(tmp_path / "a") == [1, 2, 3]


@pytest.mark.soak
def test_time_that_a_new_primarys_clock_skipped_is_refused_with_positions(tmp_path, shared):
    with start(tmp_path, more=with_shifted_clock(shared)) as cluster:
        sql(cluster, "CREATE TABLE orders (id)")
        insert_and_archive(cluster, 1)
        time.sleep(2 * HOLD_EVERY_S)  # The replicas look at the primary's clock that often.
        cluster.kill()
        (shared / "error_s").write_text("3600")
        cluster.wait_until_ready()
        insert_and_archive(cluster, 2)
        time.sleep(2 * HOLD_EVERY_S)  # The estimate is early by one look and the archiver's lag.
        target = f"@{time.time()}"
        time.sleep(1)
        insert_and_archive(cluster, 3)
        refusal = run(cluster, "restore", "--to-time", target, "-o", tmp_path / "a", code=2)
        assert "clock went forward" in refusal
        for number, position in enumerate(re.findall(r"--to-position ([\d/]+)", refusal), 1):
            run(cluster, "restore", "--to-position", position, "-o", tmp_path / str(number))
    assert [orders_in(tmp_path / each) for each in "12"] == [[1], [1, 2]]


@pytest.mark.soak
@pytest.mark.servers
@pytest.mark.parametrize("engine", ["mariadb"], indirect=True)
def test_plugin_comes_only_from_the_configuration(engine, tmp_path, shared):
    with servers.start(engine, backup=tmp_path / "archive", nodes=1) as cluster:
        servers.admin(
            cluster,
            "INSTALL SONAME 'auth_ed25519'",
            f"CREATE TABLE outside (id int PRIMARY KEY) DATA DIRECTORY = '{shared}'",
        )
        run(cluster, "backup", "create")
        servers.admin(
            cluster,
            "CREATE USER signer IDENTIFIED VIA ed25519 USING PASSWORD('x')",
            "INSERT INTO outside VALUES (1)",
        )
        cluster.wait_until_archived()
        refusal = without_config("restore", tmp_path / "archive", "-o", tmp_path / "a").stderr
        assert "needs a plugin" in refusal
        assert "auth_ed25519.so" in refusal
        assert run(cluster, "backup", "verify")["check"] == "1 table"
        servers.admin(cluster, "INSERT INTO outside VALUES (2)", "CHECK TABLE outside")


@pytest.mark.soak
@pytest.mark.servers
@pytest.mark.parametrize("engine", ["postgresql"], indirect=True)
def test_archived_commands_do_not_run_and_a_wrong_index_is_found(engine, tmp_path):
    with servers.start(engine, backup=tmp_path / "archive", nodes=1) as cluster:
        servers.admin(
            cluster,
            "ALTER SYSTEM SET recovery_end_command = 'touch has-run'",
            "ALTER SYSTEM SET shared_preload_libraries = 'not_installed'",
            "CREATE FUNCTION f(n int) RETURNS int IMMUTABLE RETURN n",
            "CREATE TABLE t AS SELECT generate_series(1, 9) AS n",
            "CREATE INDEX wrong ON t (f(n))",
            "CREATE FUNCTION g(n int) RETURNS int IMMUTABLE RETURN n",
            "CREATE INDEX failing ON t (g(n))",
            "CREATE OR REPLACE FUNCTION g(n int) RETURNS int IMMUTABLE RETURN n / 0",
        )
        run(cluster, "backup", "create")
        run(cluster, "restore", "-o", tmp_path / "a")
        assert not (tmp_path / "a/has-run").exists()
        assert "has-run" in (tmp_path / "a/postgresql.auto.conf").read_text()
        summary = run(cluster, "backup", "verify")["check"]
        assert "1 index passed amcheck, 1 could not be checked (app.public.failing)" in summary
        servers.admin(
            cluster, "CREATE OR REPLACE FUNCTION f(n int) RETURNS int IMMUTABLE RETURN -n"
        )
        cluster.wait_until_archived()
        [advice] = run(cluster, "backup", "verify")["findings"]
        assert "public.wrong of database app does not match its function" in advice["message"]
        assert not advice["is_problem"]
