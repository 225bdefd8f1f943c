"""Clusters of every engine with backups, and the commands that tests run on them."""

import json
import os
import subprocess
from contextlib import closing
from urllib.parse import urlsplit

import psycopg
import pymysql
import pytest
from tests import servers
from tests.integration.backup.conftest import ENGINES
from tests.integration.membership.hosts import PRIMACY

import primacy
import primacy.driver
from primacy.errors import PrimacyError

SERVERS = [pytest.param(each, marks=pytest.mark.servers) for each in ENGINES]
ALL_ENGINES = pytest.mark.parametrize("engine", ["sqlite", *SERVERS], indirect=True)
REFUSALS = (primacy.driver.Error, psycopg.Error, pymysql.Error, PrimacyError)


@pytest.fixture
def engine(request, monkeypatch):
    if request.param != "sqlite":
        monkeypatch.setenv("PATH", str(servers.directory(request.param) / "bin"), os.pathsep)
    return request.param


def start(tmp_path, engine="sqlite", more=(), **options):
    settings = {"cluster": {"lease_ttl_s": 8.0}, "backup": {"log_every_s": 0.2}}
    if engine == "mysql":
        variables = {"innodb_redo_log_capacity": "8M", "performance_schema": "OFF"}
        settings["mysql"] = {"user": "nobody", "settings": variables}
    return primacy.local_cluster(
        engine=engine,
        backup=tmp_path / "archive",
        settings=settings | dict(more),
        partitions=False,
        timeout_s=240,
        **options,
    )


def connect(cluster):
    if cluster.config.cluster.engine == "sqlite":
        return primacy.connect(cluster.url, isolation_level=None, timeout=3)
    if cluster.config.cluster.engine == "postgresql":
        return psycopg.connect(cluster.url, autocommit=True, connect_timeout=30)
    url = urlsplit(cluster.url)
    login = {"host": url.hostname, "port": url.port, "user": url.username, "password": url.password}
    return pymysql.connect(**login, database="app", autocommit=True)


def sql(cluster, *statements):
    """Return the first column of the last result."""
    with closing(connect(cluster)) as connection:
        cursor = connection.cursor()
        for statement in statements:
            cursor.execute(statement)
        return [row[0] for row in cursor.fetchall()] if cursor.description else []


def orders(cluster):
    return sql(cluster, "SELECT id FROM orders ORDER BY id")


def command(cluster, *words):
    return [*PRIMACY, *map(str, words), "--config", str(cluster.config_path), "--json"]


def run(cluster, *words, code=0):
    """Return a command's JSON, or its error output if it is expected to fail."""
    done = subprocess.run(
        command(cluster, *words), text=True, capture_output=True, timeout=400, input=""
    )
    assert done.returncode == code, done.stdout + done.stderr
    return done.stderr if code else json.loads(done.stdout)


def status(cluster):
    done = subprocess.run(command(cluster, "status"), text=True, capture_output=True, timeout=60)
    return json.loads(done.stdout or "{}")
