"""The demo's table, user and faults for MariaDB."""

import secrets
from collections.abc import Collection
from contextlib import closing
from pathlib import Path
from typing import ClassVar

import pymysql

from primacy.demo.database import PAYMENT, PAYMENTS, flip_payment
from primacy.demo.mariadb_client import TABLE
from primacy.demo.writers import WritersSpec, writer_specs
from primacy.engines.mariadb.accounts import agent_user
from primacy.errors import Unavailable
from primacy.local.nodes import LocalCluster, required_file
from primacy.model import NodeId

TIMEOUT_S = 10
USER = "demo"


class Lock:
    """A table lock held by a dedicated session. It can be closed even if the server has died."""

    def __init__(self, session: pymysql.connections.Connection) -> None:
        self._session = session

    def close(self) -> None:
        self._session._force_close()  # type: ignore[attr-defined]  # noqa: SLF001  # close() would talk to a server that may be dead.


class Unreadable:
    """Makes a file unreadable until `close`, by which time the file may have been removed."""

    def __init__(self, file: Path) -> None:
        self._file = file
        with required_file(file):
            self._mode = file.stat().st_mode
            file.chmod(0)

    def close(self) -> None:
        if self._file.exists():
            self._file.chmod(self._mode)


class MariaDbDemo:
    """Implements `DemoDatabase` for MariaDB."""

    settings: ClassVar[str] = "[mariadb]\ninnodb_buffer_pool_mb = 32"
    answers_by_page: ClassVar[bool] = False
    # Under root, the server switches to a user that is not mapped in such a namespace.
    supports_user_namespace: ClassVar[bool] = False

    def __init__(self, cluster: LocalCluster) -> None:
        self._cluster = cluster
        self.password = secrets.token_hex(16)

    def prepare(self, primary: NodeId) -> None:
        """Create the demo's table and user, as the database's superuser over its socket."""
        account = f"'{USER}'@'{self._client_host()}'"
        self._as_root(
            primary,
            "CREATE DATABASE IF NOT EXISTS primacy_demo",
            f"CREATE TABLE IF NOT EXISTS {TABLE} (id BIGINT PRIMARY KEY,"
            " endpoint VARCHAR(16) NOT NULL, sent_s DOUBLE NOT NULL) ENGINE=InnoDB",
            f"CREATE USER IF NOT EXISTS {account} IDENTIFIED BY '{self.password}'",
            f"GRANT SELECT, INSERT ON primacy_demo.* TO {account}",
        )

    def writers(self) -> WritersSpec:
        nodes = list(self._cluster.nodes.values())
        return WritersSpec(
            engine="mariadb",
            nodes=tuple(sorted(node.name for node in nodes if not node.is_witness)),
            writers=writer_specs(nodes),
            user=USER,
            password=self.password,
            ledger=str(self._cluster.root / "ledger"),
        )

    def rows(self, node: NodeId) -> set[int]:
        return {int(row[0]) for row in self._query(node, f"SELECT id FROM {TABLE}")}

    def checksums(self) -> dict[NodeId, tuple[int, int]]:
        checksums = {}
        for node in self._cluster.nodes:
            ((count, checksum),) = self._query(
                node,
                "SELECT COUNT(*),"
                " COALESCE(BIT_XOR(CRC32(CONCAT_WS(':', id, endpoint, sent_s))), 0)"
                f" FROM {TABLE}",
            )
            checksums[node] = (int(count), int(checksum))
        return checksums

    # ---- faults

    def block_applier(self, node: NodeId) -> Lock:
        """Block the applier with a lock on the clients' table."""
        return Lock(self._root_session(node, f"LOCK TABLES {TABLE} READ"))

    def insert_conflicting_rows(self, node: NodeId, rows: Collection[int]) -> None:
        values = ", ".join(f"({row}, 'x', 0)" for row in rows)
        self._as_root(
            node,
            "SET SESSION sql_log_bin = 0",
            f"INSERT INTO {TABLE} (id, endpoint, sent_s) VALUES {values}",
        )

    def store_payment(self, primary: NodeId) -> None:
        table = f"primacy_demo.{PAYMENTS}"
        self._as_root(
            primary,
            f"CREATE TABLE IF NOT EXISTS {table} (id INT PRIMARY KEY, what VARCHAR(16))",
            f"REPLACE INTO {table} VALUES (1, '{PAYMENT}')",
        )

    def payments(self, node: NodeId) -> list[str]:
        return [
            str(what) for (what,) in self._query(node, f"SELECT what FROM primacy_demo.{PAYMENTS}")
        ]

    def flip_bit(self, node: NodeId) -> None:
        flip_payment([self.data_directory(node) / "primacy_demo" / f"{PAYMENTS}.ibd"])

    def meet_damage(self, node: NodeId, primary: NodeId) -> None:  # noqa: ARG002  # A read suffices.
        self.payments(node)

    def keep_down(self, node: NodeId) -> Unreadable:
        """Make the system tablespace unreadable."""
        return Unreadable(self.data_directory(node) / "ibdata1")

    def data_directory(self, node: NodeId) -> Path:
        return self._cluster.nodes[node].state_dir / "data"

    # ---- internals

    def _client_host(self) -> str:
        return self._cluster.network.clients_host

    def _as_root(self, node: NodeId, *statements: str) -> None:
        """Run statements over a node's socket. Raises `Unavailable` on any error."""
        with closing(self._root_session(node, *statements)):
            return

    def _root_session(self, node: NodeId, *statements: str) -> pymysql.connections.Connection:
        socket = self._cluster.nodes[node].state_dir / "run" / "db.sock"
        try:
            session = pymysql.connect(
                unix_socket=str(socket), user=agent_user(), autocommit=True, read_timeout=TIMEOUT_S
            )
            with session.cursor() as cursor:
                for statement in statements:
                    cursor.execute(statement)
        except (pymysql.err.Error, OSError) as error:
            raise Unavailable(f"{node}'s server: {error}", hint="See its log.") from error
        return session

    def _query(self, node: NodeId, statement: str) -> list[tuple[int, ...]]:
        """Run a query as the demo's user, directly on a node's server."""
        address = self._cluster.nodes[node].address("database_port")
        try:
            with (
                pymysql.connect(
                    host=address.host,
                    port=address.port,
                    user=USER,
                    password=self.password,
                    connect_timeout=TIMEOUT_S,
                    read_timeout=TIMEOUT_S * 3,
                ) as connection,
                connection.cursor() as cursor,
            ):
                cursor.execute(statement)
                return list(cursor.fetchall())
        except (pymysql.err.Error, OSError) as error:
            raise Unavailable(
                f"{node} did not answer {statement!r}: {error}", hint="See its log."
            ) from error
