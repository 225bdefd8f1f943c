"""A cluster starts from the data directory of a stopped database server."""

import shutil
import subprocess
from contextlib import ExitStack
from urllib.parse import urlsplit

import psycopg
import pymysql
import pytest
from tests import servers
from tests.integration.mariadb.conftest import folder_for_all

import primacy
from primacy.engines.postgresql.programs import find_bin_dir
from primacy.errors import Rejected

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]


def start(engine, **options):
    settings = {"cluster": {"lease_ttl_s": 20.0}}
    if engine == "mysql":
        settings[engine] = {"server": servers.program(engine, f"{engine}d"), "user": "nobody"}
    return primacy.local_cluster(engine=engine, settings=settings, partitions=False, **options)


def query(cluster, sql):
    url = urlsplit(cluster.url)
    login = {"host": url.hostname, "port": url.port, "user": url.username, "password": url.password}
    if url.scheme == "postgresql":
        db = psycopg.connect(dbname="app", autocommit=True, **login)
    else:
        db = pymysql.connect(database="app", autocommit=True, **login)
    with db, db.cursor() as cursor:
        cursor.execute(sql)
        return sorted(cursor.fetchall()) if cursor.description else None


@pytest.mark.parametrize("engine", ["postgresql", "mariadb", "mysql"])
@pytest.mark.filterwarnings("ignore:.*not taken over")
def test_imported_rows_reach_a_replica(engine, monkeypatch):
    servers.directory(engine)
    monkeypatch.setenv("PATH", "/usr/bin:/bin")  # An ordinary user has no /usr/sbin.
    with start(engine, nodes=1) as old:
        query(old, "CREATE TABLE t AS SELECT 7 AS id")
        if engine == "postgresql":  # As after initdb.
            assert query(old, "SELECT to_tsvector('cats')::text") == [("'cat':1",)]
        source = old.directory / "a/data"
        if engine == "postgresql":
            source = next(source.glob("*/PG_VERSION")).parent
        with pytest.raises(Rejected, match="is running"), start(engine, source=source):
            pass
        old.stop()
        with start(engine, nodes=2, source=source) as new:
            query(new, "INSERT INTO t VALUES (8)")
            assert new.primary != new.switchover()
            assert query(new, "SELECT id FROM t") == [(7,), (8,)]
            assert not new.config.seed_path.exists()


def test_postgresql_import_keeps_the_settings_that_decide_results_and_lists_the_others():
    with folder_for_all() as root:
        shutil.chown(root, "postgres")
        initdb = [find_bin_dir() / "initdb", "--no-sync", "--locale=C.UTF-8", "-D", root / "old"]
        subprocess.run(initdb, user="postgres", cwd="/", check=True, capture_output=True)
        (root / "old/more.conf").write_text("DateStyle 'ISO, DMY'\napp.motto = 'it''s' # Ours.\n")
        with (root / "old/postgresql.conf").open("a") as file:
            file.write("include 'more.conf'\ntimezone = 'Asia/Tokyo'\nwork_mem=7MB\n")
        rules = (hba := root / "old/pg_hba.conf").read_text()
        hba.write_text(f"host secret web all reject\n{rules}")
        with pytest.raises(Rejected, match="would admit"), start("postgresql", source=root / "old"):
            pass
        hba.write_text(rules)
        with ExitStack() as stack:
            with pytest.warns(UserWarning, match=r"not taken over: .*work_mem = '7MB'"):
                cluster = stack.enter_context(start("postgresql", nodes=2, source=root / "old"))
            cluster.switchover()
            values = "'01/02/2024'::timestamptz::text, to_tsvector('cats')::text"
            assert query(cluster, f"SELECT {values}, current_setting('app.motto')") == [
                ("2024-02-01 00:00:00+09", "'cat':1", "it's")
            ]
