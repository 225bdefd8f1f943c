"""Connections to a local PostgreSQL cluster, with a user and a database for the application.

This module is the `LocalEngine` of PostgreSQL, for `primacy up`.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from urllib.parse import quote

lazy import psycopg
lazy from psycopg.sql import SQL, Identifier

from primacy.config import Config
from primacy.engines.postgresql.config_file import conninfo
from primacy.errors import Unavailable
from primacy.local.engines import DATABASE, password, reset_imported_password, user
from primacy.local.forwarder import stable_address
from primacy.model import NodeId
from primacy.node.adapters.postgresql import postgres_settings
lazy from primacy.engines.postgresql.connection import SESSION, socket_login

SETTINGS = {
    "postgresql": {
        "initdb_options": ["--wal-segsize=1"],
        # With mmap, a cluster that is killed and deleted leaves nothing behind in /dev/shm.
        "settings": {"shared_buffers": "32MB", "dynamic_shared_memory_type": "mmap"},
    }
}
TIMEOUT_S = 10


def url(config: Config, *, is_read: bool) -> str:
    address = stable_address(config, is_read=is_read)
    tls = config.admin_tls()
    query = f"?sslmode=verify-full&sslrootcert={quote(str(tls.ca_file))}" if tls else ""
    return f"postgresql://{user(config)}:{password(config)}@{address}/{DATABASE}{query}"


@contextmanager
def superuser(
    config: Config, node: str, database: str = "postgres", *, options: str = ""
) -> Iterator[psycopg.Connection[tuple[Any, ...]]]:
    """Connect to a node over its Unix socket. Database errors are raised as `Unavailable`."""
    try:
        with (
            socket_login(postgres_settings(config, NodeId(node))) as login,
            psycopg.connect(
                conninfo(login),
                dbname=database,
                options=options,
                autocommit=True,
                connect_timeout=TIMEOUT_S,
            ) as connection,
        ):
            yield connection
    except (psycopg.Error, OSError) as error:
        raise Unavailable(f"PostgreSQL on {node}: {error}", hint="See its log.") from error


def prepare(config: Config, primary: str) -> None:
    options = f"{SESSION['options']} -c synchronous_commit=on"
    with superuser(config, primary, options=options) as admin:
        # The server may log these statements, so they carry only a hash.
        login = (password(config).encode(), user(config).encode())
        hashed = admin.pgconn.encrypt_password(*login).decode()
        if not admin.execute("SELECT FROM pg_roles WHERE rolname = %s", [user(config)]).rowcount:
            create = SQL("CREATE ROLE {} LOGIN CREATEDB PASSWORD {}")
            admin.execute(create.format(Identifier(user(config)), hashed))
        if not admin.execute("SELECT FROM pg_database WHERE datname = %s", [DATABASE]).rowcount:
            admin.execute(f"CREATE DATABASE {DATABASE} OWNER {user(config)}")

        alter = SQL("ALTER ROLE {} LOGIN PASSWORD {}").format(Identifier(user(config)), hashed)
        reset_imported_password(config, lambda: admin.execute(alter))
        for is_read in (False, True):  # Check that the application can log in on both ports.
            psycopg.connect(url(config, is_read=is_read), connect_timeout=TIMEOUT_S).close()
