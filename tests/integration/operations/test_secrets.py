"""No secret appears in a log, a setting, a process list, an HTTP answer or a report.

The servers log every statement, while the cluster copies its nodes and changes its primary.
"""

import json
import stat
import tarfile
import threading
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from urllib.parse import unquote, urlsplit

import psycopg
import pymysql
import pytest
from tests import servers
from tests.integration.apps.support import fetch
from tests.integration.upgrade.support import run

import primacy
from primacy.local.engines.postgresql import superuser
from primacy.node.adapter import adapter_for
from primacy.web.openapi import document

pytestmark = [pytest.mark.integration, pytest.mark.servers]

LITERAL = "walnut-4711"
FAILING = {
    "sqlite": [f"INSERT INTO missing VALUES ('{LITERAL}')"],
    "postgresql": [
        f"CREATE ROLE app PASSWORD '{LITERAL}'",
        f"CREATE USER MAPPING FOR app SERVER missing OPTIONS (password E'x\\'\n{LITERAL}')",
        f"DO $$ BEGIN EXECUTE 'ALTER ROLE missing PASSWORD ''{LITERAL}'''; END $$",
        f"SELECT '{LITERAL}'::int",
        f"SELECT 1 '{LITERAL}'",
    ],
    "mariadb": [f"CREATE USER app IDENTIFIED BY '{LITERAL}'"],
}
FAILING["mysql"] = FAILING["mariadb"]
VERBOSE = {
    "sqlite": {},
    "postgresql": {"settings": {"log_statement": "ddl", "log_connections": True}},
    "mariadb": {"settings": {"general_log": "ON", "general_log_file": "general.log"}},
}


def settings_of(engine):
    if engine != "mysql":
        return VERBOSE[engine]
    variables = VERBOSE["mariadb"]["settings"] | {"innodb_redo_log_capacity": "8M"}
    server = str(servers.directory("mysql") / "bin/mysqld")
    return {"user": "nobody", "server": server, "settings": variables}


def connect(cluster):
    url = urlsplit(cluster.url)
    if url.scheme == "primacy":
        return primacy.connect(cluster.url)
    if url.scheme == "postgresql":
        return psycopg.connect(cluster.url, autocommit=True)
    login = {"host": url.hostname, "port": url.port, "user": url.username, "password": url.password}
    return pymysql.connect(**login, ssl={"check_hostname": False})


@contextmanager
def command_lines():
    """Collect the command line of every process that runs during the block."""
    lines, is_done = set(), threading.Event()

    def sample():
        while not is_done.wait(0.05):
            for path in Path("/proc").glob("[0-9]*/cmdline"):
                with suppress(OSError):
                    lines.add(path.read_bytes())

    sampler = threading.Thread(target=sample)
    sampler.start()
    try:
        yield lines
    finally:
        is_done.set()
        sampler.join()


def exposed_files(root):
    """Yield the logs, which are often shipped elsewhere, and the files that others can read."""
    for path in root.rglob("*"):
        with suppress(FileNotFoundError):
            folders = [each for each in path.parents if each.is_relative_to(root)]
            is_open = all(each.stat().st_mode & stat.S_IXOTH for each in folders)
            is_public = is_open and path.stat().st_mode & stat.S_IROTH
            if path.is_file() and (is_public or path.suffix in (".log", ".out", ".conf", ".toml")):
                yield str(path), path.read_bytes()


def http_answers(cluster, node):
    config = cluster.config
    headers = {"Authorization": f"Bearer {config.api_token()}"}
    for path, methods in document()["paths"].items():
        if "get" in methods:
            url = f"https://{config.api_address(node)}{path}"
            yield url, fetch(url, headers=headers, ca=cluster.directory / "tls/ca.crt")[1]


@pytest.mark.soak_on("sqlite", "mariadb", "mysql")
@pytest.mark.parametrize("engine", FAILING)
def test_secrets_appear_nowhere(engine, tmp_path):
    settings = {"cluster": {"lease_ttl_s": 15}, engine: settings_of(engine)}
    options = {"tls": True, "partitions": False, "timeout_s": 400, "settings": settings}
    with command_lines() as lines, primacy.local_cluster(engine=engine, **options) as cluster:
        config = cluster.config
        with closing(connect(cluster)) as connection:
            for statement in FAILING[engine]:
                with pytest.raises((psycopg.Error, pymysql.Error, primacy.driver.Error)):
                    connection.cursor().execute(statement)
        cluster.switchover()
        places = {"status": json.dumps(run(cluster, "status", code=None)).encode()}
        places |= exposed_files(cluster.directory)
        places |= http_answers(cluster, cluster.replicas[0])
        if engine == "postgresql":
            with superuser(config, cluster.replicas[0]) as connection:
                for view in ("pg_settings", "pg_file_settings", "pg_stat_wal_receiver"):
                    places[view] = str(connection.execute(f"TABLE {view}").fetchall()).encode()
        places["processes"] = b"\n".join(set(lines))
        run(cluster, "report", "--output", tmp_path / "report.tar.gz")
        with tarfile.open(tmp_path / "report.tar.gz") as report:
            places["report"] = b"".join(report.extractfile(each).read() for each in report)

        secrets = {config.secret().hex(), config.base_secret().hex(), config.api_token()}
        secrets |= {
            *adapter_for(config).secrets(config),
            unquote(urlsplit(cluster.url).password or ""),
        }
        secrets.add("PRIVATE KEY")
        leaks = [
            (name, s) for name, text in places.items() for s in secrets if s and s.encode() in text
        ]
        assert leaks == []
        assert LITERAL.encode() not in places["report"]
        if engine == "postgresql":
            assert LITERAL.encode() in b"".join(places.values())
            assert b"CREATE ROLE app PASSWORD" in places["report"]
