"""A plain PostgreSQL server on which the test's user is no superuser, and a client that writes."""

import itertools
import os
import random
import shutil
import subprocess
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import psycopg

from primacy.runtime.ports import PortBlocks

SHOP = Path(__file__).with_name("shop.sql")
ROLES = ("admin", "web", "accountant", "vendor", "rds_iam", "visitor")
_tokens = itertools.count()


class Source:
    def __init__(self, bin_dir, folder, port):
        self._bin_dir, self.folder, self.port = bin_dir, folder, port

    def url(self, user="admin", database="shop"):
        return f"postgresql://{user}:{user}-secret@127.0.0.1:{self.port}/{database}?sslmode=require"

    def provider(self, *arguments, database="postgres"):
        login = ("-h", self.folder, "-p", str(self.port), "-U", "postgres", database)
        argv = [self._bin_dir / "psql", "-XqAt", "-v", "ON_ERROR_STOP=1", *login, *arguments]
        return subprocess.check_output(argv, text=True).strip()

    def reset(self, *, is_empty=False):
        self.provider(
            "-c", "SELECT pg_terminate_backend(active_pid, 9000) FROM pg_replication_slots"
        )
        self.provider("-c", "DROP DATABASE IF EXISTS shop WITH (FORCE)")
        self.provider("-c", f"DROP ROLE IF EXISTS {', '.join(ROLES)}")
        if is_empty:
            self.provider("-c", "CREATE ROLE admin LOGIN REPLICATION PASSWORD 'admin-secret'")
            self.provider("-c", "CREATE DATABASE shop OWNER admin")
        else:
            self.provider("-f", SHOP)

    def as_provider(self, statements):
        return self.provider("-c", statements, database="shop")


@contextmanager
def plain_server(bin_dir):
    folder = Path(tempfile.mkdtemp(prefix="source-"))
    shutil.chown(folder, "postgres")

    def run(*argv):
        own = {"user": "postgres", "cwd": folder, "env": os.environ | {"HOME": str(folder)}}
        subprocess.run(argv, **own, check=True, stdout=subprocess.DEVNULL)

    control = (bin_dir / "pg_ctl", "-D", "data", "-l", "log")
    run(*control, "init", "-o", "--no-sync -E UTF8 --locale=C --auth-host=scram-sha-256")
    certificate = ("-keyout", "data/server.key", "-out", "data/server.crt", "-subj", "/CN=source")
    run("openssl", "req", "-x509", "-nodes", "-newkey", "rsa:2048", *certificate)
    with closing(PortBlocks(random.Random())) as ports:
        (port,) = ports.take(1)
        options = f"-h 127.0.0.1 -p {port} -k {folder} -c wal_level=logical -c ssl=on -c fsync=off"
        run(*control, "start", "-o", f"{options} -c password_encryption=scram-sha-256")
        try:
            yield Source(bin_dir, folder, port)
        finally:
            run(*control, "stop", "-m", "immediate")
            shutil.rmtree(folder)


def order(connection):
    """Write to followed and to other tables in one transaction, and return its token."""
    token = f"new{next(_tokens)}"
    with connection.transaction():
        connection.execute("INSERT INTO orders (token) VALUES (%s)", [token])
        connection.execute("INSERT INTO events VALUES (DEFAULT, %s, %s)", (len(token) % 2, token))
        connection.execute("UPDATE hits SET n = n + 1")
        connection.execute("SELECT lo_put(7000, 0, %s)", [token.encode()])
    return token


@contextmanager
def writing(url):
    """Yield the acknowledged tokens, which grow until the database refuses writes."""
    tokens, is_over = [], threading.Event()

    def write():
        with psycopg.connect(url, autocommit=True) as connection:
            while not is_over.wait(0.02):
                try:
                    tokens.append(order(connection))
                except psycopg.errors.ReadOnlySqlTransaction:
                    return

    with ThreadPoolExecutor(1) as thread:
        writer = thread.submit(write)
        try:
            yield tokens
        finally:
            is_over.set()
    writer.result()
