"""A cluster of each engine with awkward tables, and the means to make one copy differ."""

import json
import os
import random
import re
import subprocess
import sys
import threading
from contextlib import closing, contextmanager, suppress
from functools import partial
from urllib.parse import urlsplit

import apsw
import psycopg
import pymysql
import pytest
from tests import servers
from tests.polling import until

import primacy
import primacy.driver
from primacy.engines.sqlite.directory import database_in
from primacy.local.engines.postgresql import superuser
from primacy.operations.verify.copies import reader_for

ROWS = 6000
ERRORS = (psycopg.Error, pymysql.MySQLError, primacy.driver.Error)

_NUMBERS = f"""WITH RECURSIVE d(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM d WHERE i < 99)
SELECT 1 + a.i * 100 + b.i AS i FROM d a, d b WHERE a.i * 100 + b.i < {ROWS}"""
_COMMON = [
    "CREATE TABLE orders (id INTEGER PRIMARY KEY, amount INTEGER, note VARCHAR(400))",
    f"INSERT INTO orders SELECT i, i, concat('order ', i, ' {'x' * 300}') FROM ({_NUMBERS}) n",
    "CREATE TABLE busy (id INTEGER PRIMARY KEY, flag INTEGER)",
    f"INSERT INTO busy SELECT i, 0 FROM ({_NUMBERS}) n",
    "CREATE TABLE queue (id INTEGER PRIMARY KEY)",
    "CREATE TABLE keyless (a INTEGER, b VARCHAR(10))",
    "INSERT INTO keyless VALUES (1, 'x'), (1, 'x'), (NULL, NULL)",
    "CREATE TABLE copied AS SELECT id, note, amount * 1.5 AS more FROM orders WHERE id < 5",
    "CREATE VIEW large AS SELECT id FROM orders WHERE amount > 10",
]
_MYSQL = [
    "CREATE TABLE `odd ``%s' name` (k VARCHAR(20), d DECIMAL(30, 10), t TIMESTAMP(3), f FLOAT,"
    " e ENUM('z', 'a'), j JSON, g POINT, b BIT(9), x LONGBLOB, v INT AS (LENGTH(k)) VIRTUAL,"
    " l VARCHAR(5) CHARSET latin1, PRIMARY KEY (k, d, t), CHECK (f > 0))",
    "INSERT INTO `odd ``%s' name` (k, d, t, f, e, j, g, b, x, l) SELECT concat('É''\\\\%', i % 7),"
    " i / 3, '2020-01-01', 1.0000001, 'a', '[1]', POINT(1, 2), 5, X'00ff', 'é'"
    f" FROM ({_NUMBERS}) n",
    "CREATE TABLE prefixed (k TEXT, n INT AUTO_INCREMENT UNIQUE, PRIMARY KEY (k(5)))",
    "INSERT INTO prefixed (k) VALUES ('abcdefg')",
    "CREATE PROCEDURE nothing(a INT) DO a",
    "CREATE EVENT yearly ON SCHEDULE EVERY 1 YEAR DO CALL nothing(1)",
]
_OWN = {
    "sqlite": [
        'CREATE TABLE "odd ""?\' name" (k TEXT, n, x, v AS (length(k)),'
        " PRIMARY KEY (k COLLATE NOCASE, n, x DESC)) WITHOUT ROWID",
        "INSERT INTO \"odd \"\"?' name\" SELECT iif(i % 2, 'a', 'B') || (i % 7),"
        f" iif(i % 3, i / 2.0, CAST(i AS BLOB)), i FROM ({_NUMBERS})",
        "CREATE TABLE counted (id INTEGER PRIMARY KEY AUTOINCREMENT, rowid TEXT)",
        "INSERT INTO counted (rowid) VALUES ('one')",
        "CREATE VIRTUAL TABLE words USING fts5(body)",
        "INSERT INTO words SELECT note FROM orders WHERE id < 50",
    ],
    "postgresql": [
        'CREATE TABLE "odd ""%s{} name" (t timestamptz, f float4, j json, p point, x bytea)',
        "INSERT INTO \"odd \"\"%s{} name\" SELECT now(), 1.1, '[1]', '(1,2)',"
        " convert_to(string_agg(md5(i::text), ''), 'UTF8') FROM generate_series(1, 3000) i",
        "CREATE UNLOGGED TABLE scratch AS SELECT 1 AS one",
        "COMMENT ON TABLE scratch IS 'primacy:disposable'",
        "CREATE TABLE parted (i int) PARTITION BY HASH (i)",
        "CREATE TABLE part PARTITION OF parted FOR VALUES WITH (MODULUS 1, REMAINDER 0)",
        "CREATE MATERIALIZED VIEW empty AS SELECT 1 WITH NO DATA",
    ],
    "mariadb": _MYSQL,
    "mysql": _MYSQL,
}


@contextmanager
def started(server, more=(), **options):
    """Run a three-node cluster that has the tables above."""
    engine = server.partition("-")[0]
    settings = {"cluster": {"lease_ttl_s": 8.0}, "router": {"hold_s": 60.0}, **dict(more)}
    if engine == "mysql":
        variables = {"innodb_redo_log_capacity": "8M", "performance_schema": "OFF"}
        settings["mysql"] = {"user": "nobody", "settings": variables}
    if engine == "mariadb":  # Its programs are not looked up on PATH.
        names = {
            key: f"mariadb-{key}".replace("_", "-") for key in ("install_db", "backup", "binlog")
        }
        names |= {"server": "mariadbd", "client": "mariadb"}
        settings["mariadb"] = {key: servers.program(server, name) for key, name in names.items()}
    with pytest.MonkeyPatch.context() as patch:
        if engine != "sqlite":
            patch.setenv("PATH", str(servers.directory(server) / "bin"), prepend=os.pathsep)
        with primacy.local_cluster(
            engine=engine, settings=settings, partitions=False, timeout_s=240, **options
        ) as cluster:
            if engine != "sqlite":
                _check_version(cluster, server)
            sql(cluster, *_COMMON, *_OWN[engine])
            yield cluster


def _check_version(cluster, server):
    """Fail if another installation has been started in place of the named one."""
    engine = engine_of(cluster)
    if server == engine != "mysql":
        return  # Any version of the system's own will do.
    program = servers.program(server, "postgres" if engine == "postgresql" else f"{engine}d")
    installed = subprocess.check_output([program, "--version"], text=True)
    running = re.search(r"\d+\.\d+", sql(cluster, "SELECT version()")[0][0])[0]
    assert running == re.search(r" (\d+\.\d+)", installed)[1], installed


def engine_of(cluster):
    return cluster.config.cluster.engine


def connect(cluster):
    if engine_of(cluster) == "sqlite":
        return primacy.connect(cluster.url, autocommit=True)
    if engine_of(cluster) == "postgresql":
        return psycopg.connect(cluster.url, autocommit=True)
    url = urlsplit(cluster.url)
    login = {"host": url.hostname, "port": url.port, "user": url.username, "password": url.password}
    return pymysql.connect(**login, database="app", autocommit=True)


def sql(cluster, *statements):
    """Run statements as the application, and return the rows of the last."""
    with closing(connect(cluster)) as connection:
        cursor = connection.cursor()
        for statement in statements:
            cursor.execute(statement)
        return [tuple(row) for row in cursor.fetchall()] if cursor.description else []


@contextmanager
def writing(cluster, *, writers=2, with_ddl=False):
    """Write throughout the block, in ways that keep returning rows to earlier values."""
    is_over = threading.Event()
    is_sqlite = engine_of(cluster) == "sqlite"
    counts = [0] * (writers + with_ddl)

    def rows(rng):
        hot, cold = rng.randint(1, 3), rng.randint(1, ROWS)
        return [
            f"UPDATE busy SET flag = 1 - flag WHERE id IN ({hot}, {cold})",
            f"INSERT INTO queue VALUES ({hot})",
            f"DELETE FROM queue WHERE id = {hot}",
            "UPDATE keyless SET a = 1 - a",
            *([f"REPLACE INTO words (rowid, body) VALUES ({hot}, '{cold}')"] * is_sqlite),
        ]

    def definitions(_):
        rewrite = {"sqlite": "VACUUM", "postgresql": "VACUUM FULL busy"}
        return [
            "DROP TABLE IF EXISTS passing",
            "CREATE TABLE passing (id INTEGER PRIMARY KEY, a INTEGER)",
            "INSERT INTO passing SELECT id, amount FROM orders WHERE id < 2000",
            "ALTER TABLE passing ADD COLUMN b INTEGER DEFAULT 7",
            "CREATE INDEX by_a ON passing (a)",
            "ALTER TABLE busy ADD COLUMN more INTEGER DEFAULT 1",
            "ALTER TABLE busy DROP COLUMN more",
            rewrite.get(engine_of(cluster), "OPTIMIZE TABLE busy"),
        ]

    def write(number):
        rng = random.Random(number)
        is_ddl = number == writers
        while not is_over.wait(0.02):
            with suppress(*ERRORS), closing(connect(cluster)) as connection:
                for _ in range(100):
                    for statement in (definitions if is_ddl else rows)(rng):
                        with suppress(*ERRORS):
                            connection.cursor().execute(statement)
                            counts[number] += 1
                        if is_over.wait(0.1 if is_ddl else 0):
                            return
                    connection.cursor().execute("SELECT 1")

    threads = [threading.Thread(target=write, args=(number,)) for number in range(len(counts))]
    for thread in threads:
        thread.start()
    try:
        yield counts
    finally:
        is_over.set()
        for thread in threads:
            thread.join()
    assert all(counts)


def cli(cluster, *arguments):
    """Run a command, and return its exit status and output."""
    config = cluster.config.directory / "primacy.toml"
    argv = [sys.executable, "-m", "primacy.cli.main", *arguments, "--config", str(config)]
    done = subprocess.run(argv, text=True, capture_output=True, check=False, timeout=280)
    assert done.stdout, done.stderr
    return done.returncode, json.loads(done.stdout) if "--json" in arguments else done.stdout


PLANTED = ("changed", "missing", "extra")
"""Tables in which `plant_differences` does that to the row with the id 700."""


def plant_differences(cluster, node):
    """Make one node's rows differ in ways that its engine does not notice."""
    for table in PLANTED:
        sql(
            cluster,
            f"DROP TABLE IF EXISTS {table}",
            f"CREATE TABLE {table} (id INTEGER PRIMARY KEY, amount INTEGER)",
            f"INSERT INTO {table} SELECT id, amount FROM orders",
        )
    if engine_of(cluster) == "postgresql":
        _put_back_older_files(cluster, node)
        return
    sql(cluster, "DELETE FROM extra WHERE id = 700")
    _catch_up(cluster, node)
    statements = [
        "UPDATE changed SET amount = 9000 WHERE id = 700",
        "DELETE FROM missing WHERE id = 700",
        "INSERT INTO extra VALUES (700, 700)",
    ]
    write_unlogged(cluster, node, *statements)


def write_unlogged(cluster, node, *statements):
    directory = cluster.config.state_dir(node)
    if engine_of(cluster) == "sqlite":
        cluster.stop(node)
        path = database_in(directory / "data", cluster.config.sqlite.database)
        with closing(apsw.Connection(str(path))) as connection:
            connection.execute(";".join(statements))
        cluster.start(node)
        return
    socket = str(directory / "run/db.sock")
    with pymysql.connect(unix_socket=socket, database="app", autocommit=True) as connection:
        cursor = connection.cursor()
        cursor.execute("SET sql_log_bin = 0")

        def is_written(statement):
            try:
                if engine_of(cluster) == "mysql":  # The agent soon turns it on again.
                    cursor.execute("SET GLOBAL super_read_only = 0")
                cursor.execute(statement)
            except pymysql.OperationalError as error:
                assert "read-only" in str(error)  # noqa: PT017 - most calls do not raise.
                return False
            return True

        for statement in statements:
            until(partial(is_written, statement))


def remove_table_file(cluster, node, table):
    data = cluster.config.state_dir(node) / "data"
    path = data / f"app/{table}.ibd"
    _catch_up(cluster, node)
    if engine_of(cluster) == "postgresql":
        path = data / "pgdata" / sql(cluster, f"SELECT pg_relation_filepath('{table}')")[0][0]
        sql(cluster, f"VACUUM FREEZE {table}")
        checkpoint(cluster, node)
    cluster.stop(node)
    path.unlink()
    cluster.start(node)


def checkpoint(cluster, node):
    for each in dict.fromkeys((cluster.primary, node)):
        _catch_up(cluster, each)
        with superuser(cluster.config, each, "app") as connection:
            connection.execute("CHECKPOINT")


def _put_back_older_files(cluster, node):
    """Lose the last write to each table. Stale pages have valid checksums."""
    sql(cluster, "DELETE FROM missing WHERE id = 700")
    checkpoint(cluster, node)
    data = cluster.config.state_dir(node) / "data/pgdata"
    paths = [data / sql(cluster, f"SELECT pg_relation_filepath('{t}')")[0][0] for t in PLANTED]
    older = [path.read_bytes() for path in paths]
    sql(
        cluster,
        "UPDATE changed SET amount = 9000 WHERE id = 700",
        "INSERT INTO missing VALUES (700, 700)",
        "DELETE FROM extra WHERE id = 700",
    )
    unfinished = f"SELECT 1 FROM pg_class WHERE relname IN {PLANTED} AND relallvisible < relpages"
    # Anything left to clean up would later send an image of the page, and so repair it.
    until(lambda: not sql(cluster, f"VACUUM FREEZE {', '.join(PLANTED)}", unfinished))
    checkpoint(cluster, node)
    cluster.stop(node)
    for path, content in zip(paths, older, strict=True):
        path.write_bytes(content)
    cluster.start(node)
    with superuser(cluster.config, node, "app") as connection:
        assert connection.execute("SELECT 1 FROM changed WHERE amount = 9000").fetchall() == []


def _catch_up(cluster, node):
    if node != cluster.primary:
        with closing(reader_for(cluster.config, cluster.primary)) as primary:
            position = primary.position(is_strict=True)
        with closing(reader_for(cluster.config, node)) as replica:
            replica.reach(position, 120)
