"""A cluster starts from the data directory of a stopped database server."""

from urllib.parse import urlsplit

import psycopg
import pymysql
import pytest
from tests import servers

import primacy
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
