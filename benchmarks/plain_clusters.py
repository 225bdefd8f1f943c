"""Runs three plain servers whose commits wait for one replica, for `against_plain.py`.

MariaDB and MySQL use lossless semi-synchronous replication. Their replicas acknowledge without a
sync, as they do by default, so they promise less than primacy. PostgreSQL's standbys sync.
"""

import os
import shutil
import subprocess
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import psycopg
import pymysql

from primacy.engines.postgresql.programs import find_bin_dir
from primacy.engines.process import program_path

CACHE_MB = 256
START_WITHIN_S = 120
USER = "nobody" if os.geteuid() == 0 else None


def _run(*argv) -> None:
    subprocess.run(argv, user=USER, cwd="/", check=True, capture_output=True)


def _spawn(stack: ExitStack, *argv) -> None:
    server = subprocess.Popen(argv, user=USER, cwd="/", stderr=subprocess.DEVNULL)
    stack.enter_context(server)
    stack.callback(server.terminate if "postgres" in str(argv[0]) else server.kill)


def _when_up(connect):
    deadline_s = time.monotonic() + START_WITHIN_S
    while time.monotonic() < deadline_s:
        with suppress(pymysql.OperationalError, psycopg.OperationalError):
            return connect()
        time.sleep(0.2)
    return connect()


def _as_root(socket: Path, *statements: str) -> None:
    def connect():
        return pymysql.connect(unix_socket=str(socket), user="root", autocommit=True)

    with _when_up(connect) as connection, connection.cursor() as cursor:
        for statement in statements:
            cursor.execute(statement)


def _start_binlog_server(stack: ExitStack, engine: str, data: Path, port: int) -> None:
    basics = ("--no-defaults", f"--datadir={data}")
    options = {"port": port, "server-id": port, "bind-address": "127.0.0.1", "sync-binlog": 1}
    options |= {"socket": f"{data}.sock", "log-bin": "binlog", "skip-name-resolve": "ON"}
    options |= {"innodb-buffer-pool-size": f"{CACHE_MB}M", "binlog-format": "ROW"}
    if engine == "mariadb":
        server, source, replica = program_path("mariadbd"), "master", "slave"
        no_password = "--auth-root-authentication-method=normal"
        _run("mariadb-install-db", *basics, "--skip-test-db", no_password)
        options |= {"log-slave-updates": "ON", "slave-parallel-threads": 8}
    else:
        server, source, replica = shutil.which("mysqld"), "source", "replica"
        _run(server, *basics, "--initialize-insecure")
        options |= {"gtid-mode": "ON", "enforce-gtid-consistency": "ON", "mysqlx": "OFF"}
        options |= {"plugin-load-add": "semisync_source.so;semisync_replica.so"}
        options |= {"replica-parallel-workers": 8}
    options[f"rpl-semi-sync-{source}-wait-point"] = "AFTER_SYNC"
    options[f"rpl-semi-sync-{source}-timeout"] = 10**9  # It never falls back to asynchronous.
    options[f"rpl-semi-sync-{replica}-enabled"] = "ON"
    _spawn(stack, server, *basics, *(f"--{name}={each}" for name, each in options.items()))


def _start_binlog_cluster(stack: ExitStack, engine: str, root: Path, ports: list[int]) -> None:
    for port in ports:
        _start_binlog_server(stack, engine, root / str(port), port)
    primary, *replicas = (root / f"{port}.sock" for port in ports)
    account = ("CREATE USER app IDENTIFIED BY 'app'", "GRANT ALL ON *.* TO app")
    _as_root(primary, *account, "CREATE DATABASE app")
    word = "MASTER" if engine == "mariadb" else "SOURCE"
    link = (
        f"{word}_HOST = '127.0.0.1', {word}_PORT = {ports[0]},"
        f" {word}_USER = 'app', {word}_PASSWORD = 'app'"
    )
    change = {
        "mariadb": f"CHANGE MASTER TO {link}, MASTER_USE_GTID = slave_pos",
        "mysql": f"CHANGE REPLICATION SOURCE TO {link}, SOURCE_AUTO_POSITION = 1,"
        " GET_SOURCE_PUBLIC_KEY = 1",
    }
    for replica in replicas:
        _as_root(replica, change[engine], "START REPLICA")
    _as_root(primary, f"SET GLOBAL rpl_semi_sync_{word}_enabled = ON")


def _start_postgresql_cluster(stack: ExitStack, root: Path, ports: list[int]) -> None:
    programs, primary = find_bin_dir(), ports[0]
    options = (f"--shared_buffers={CACHE_MB}MB", "--synchronous_standby_names=ANY 1 (*)")
    _run(programs / "initdb", "--data-checksums", "-Atrust", "-Uapp", root / str(primary))
    for port in ports:
        data = root / str(port)
        if port != primary:
            source = ("-h127.0.0.1", f"-p{primary}", "-Uapp")
            _run(programs / "pg_basebackup", *source, "-R", "-cfast", "-D", data)
        _spawn(stack, programs / "postgres", "-D", data, f"-p{port}", f"-k{root}", *options)
        url = f"postgresql://app@127.0.0.1:{port}/postgres"
        _when_up(lambda url=url: psycopg.connect(url)).close()
    _run(programs / "createdb", "-h127.0.0.1", f"-p{primary}", "-Uapp", "app")


def start_plain(stack: ExitStack, engine: str, root: Path, ports: list[int]) -> str:
    """Return the URL of the primary, which has the first port."""
    root.chmod(0o777)
    if engine == "postgresql":
        _start_postgresql_cluster(stack, root, ports)
        return f"postgresql://app:app@127.0.0.1:{ports[0]}/app"
    _start_binlog_cluster(stack, engine, root, ports)
    return f"mysql://app:app@127.0.0.1:{ports[0]}/app"
