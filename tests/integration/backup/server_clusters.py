"""PostgreSQL, MariaDB and MySQL clusters with backups, and sessions on them."""

import json
import subprocess
import sys
from contextlib import closing
from urllib.parse import urlsplit

import psycopg
import pymysql
from tests.integration.postgresql.conftest import eventually

import primacy
from primacy.local.engines.postgresql import superuser

BINLOG_ENGINES = ("mariadb", "mysql")
NEWEST = ("postgresql-18", "mysql-newest")


def start(engine, variables=None, more=(), **options):
    section = {"settings": variables or {}}
    if engine == "postgresql":
        section["initdb_options"] = ["--wal-segsize=16"]
    if engine == "mysql":
        section["user"] = "nobody"
        section["settings"] |= {"innodb_redo_log_capacity": "8M", "performance_schema": "OFF"}
    settings = {"cluster": {"lease_ttl_s": 8.0}, "router": {"hold_s": 60.0}, engine: section}
    return primacy.local_cluster(
        engine=engine, settings=settings | dict(more), partitions=False, timeout_s=240, **options
    )


def execute(connection, statements):
    cursor = connection.cursor()
    for statement in statements:
        cursor.execute(statement)
    return [row[0] for row in cursor.fetchall()] if cursor.description else []


def sql(cluster, *statements):
    """Run statements as the application, and return the first column of the last result."""
    url = urlsplit(cluster.url)
    login = {"host": url.hostname, "port": url.port, "user": url.username, "password": url.password}
    connect = psycopg.connect if url.scheme == "postgresql" else pymysql.connect
    database = {"dbname" if url.scheme == "postgresql" else "database": "app"}
    with closing(connect(**login, **database, autocommit=True)) as connection:
        return execute(connection, statements)


def superuser_session(cluster):
    if cluster.config.cluster.engine == "postgresql":
        return superuser(cluster.config, cluster.primary, "app")
    socket = cluster.config.state_dir(cluster.primary) / "run/db.sock"
    return pymysql.connect(unix_socket=str(socket), database="app", autocommit=True)


def admin(cluster, *statements):
    with superuser_session(cluster) as connection:
        execute(connection, statements)


def cli(*arguments):
    argv = [sys.executable, "-m", "primacy.cli.main", *map(str, arguments), "--json"]
    done = subprocess.run(argv, text=True, capture_output=True, check=False, timeout=600)
    assert done.stdout.startswith("{"), done.stderr
    return json.loads(done.stdout)


def find(archive, text):
    return eventually(lambda: cli("backup", "find", text, archive)["matches"])[-1]
