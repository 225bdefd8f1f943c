"""The demo's table, user and faults for SQLite. Faults edit the database file directly."""

import os
import secrets
import sqlite3
import zlib
from collections.abc import Collection, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import ClassVar

import primacy
from primacy.demo.database import PAYMENT, PAYMENTS, flip_payment
from primacy.demo.sqlite_client import DATABASE, TABLE, url_of
from primacy.demo.writers import WritersSpec, writer_specs
from primacy.driver import Connection
from primacy.errors import PrimacyError, Unavailable
from primacy.local.nodes import LocalCluster, required_file
from primacy.model import NodeId
from primacy.sqlwire.scram import SALT_BYTES, verifier_of

CONNECT_TIMEOUT_S = 10.0
TIMEOUT_S = 30.0
BUSY_S = 5.0
"""How long to wait for the applier to finish a commit."""
PAGE_ROWS = 20_000
"""The number of rows per query, because the server limits the size of a result."""
USER = "demo"
USERS_FILE = "demo.users"


class Away:
    """Replaces a file with a directory until `close`, because no file mode would stop root.

    If the node was cloned meanwhile, `close` leaves the new data alone.
    """

    def __init__(self, file: Path) -> None:
        self._file = file
        self._moved_file = file.with_name(f"{file.name}.away")
        with required_file(file):
            file.rename(self._moved_file)
        file.mkdir()

    def close(self) -> None:
        if self._moved_file.exists():
            self._file.rmdir()
            self._moved_file.rename(self._file)


class SqliteDemo:
    """Implements `DemoDatabase` for SQLite."""

    settings: ClassVar[str] = f'[sqlite]\nusers_file = "{USERS_FILE}"'
    answers_by_page: ClassVar[bool] = True
    supports_user_namespace: ClassVar[bool] = True

    def __init__(self, cluster: LocalCluster) -> None:
        """Write the users file."""
        self._cluster = cluster
        self._password = secrets.token_hex(16)
        path = cluster.root / USERS_FILE
        path.touch(0o600)
        path.write_text(f"{USER} {verifier_of(self._password, salt=os.urandom(SALT_BYTES))}\n")

    def prepare(self, primary: NodeId) -> None:
        with self._connected(primary) as connection:
            connection.execute(
                f"CREATE TABLE IF NOT EXISTS {TABLE} "
                "(id INTEGER PRIMARY KEY, endpoint TEXT NOT NULL, sent_s REAL NOT NULL)"
            )

    def writers(self) -> WritersSpec:
        nodes = list(self._cluster.nodes.values())
        return WritersSpec(
            engine="sqlite",
            nodes=tuple(sorted(node.name for node in nodes if not node.is_witness)),
            writers=writer_specs(nodes),
            user=USER,
            password=self._password,
            ledger=str(self._cluster.root / "ledger"),
        )

    def rows(self, node: NodeId) -> set[int]:
        return {row for row, _, _ in self._all_rows(node)}

    def checksums(self) -> dict[NodeId, tuple[int, int]]:
        checksums = {}
        for name, node in self._cluster.nodes.items():
            if node.is_witness:
                continue
            count = checksum = 0
            for row in self._all_rows(name):
                count += 1
                checksum = zlib.crc32(repr(row).encode(), checksum)
            checksums[name] = (count, checksum)
        return checksums

    # ---- faults

    def block_applier(self, node: NodeId) -> sqlite3.Connection:
        """Block the applier with a transaction that holds the file's write lock."""
        connection = self._open_file(node)
        with _translated_errors(f"{node}'s file"):
            connection.execute("BEGIN IMMEDIATE")
        return connection

    def insert_conflicting_rows(self, node: NodeId, rows: Collection[int]) -> None:
        """Insert the rows directly into the file, bypassing the server."""
        with (
            closing(self._open_file(node)) as connection,
            _translated_errors(f"{node}'s file"),
            connection,
        ):
            connection.executemany(
                f"INSERT INTO {TABLE} VALUES (?, 'x', 0)", ((row,) for row in rows)
            )

    def store_payment(self, primary: NodeId) -> None:
        with self._connected(primary) as connection:
            connection.execute(
                f"CREATE TABLE IF NOT EXISTS {PAYMENTS} (id INTEGER PRIMARY KEY, what TEXT, seen)"
            )
            connection.execute(f"REPLACE INTO {PAYMENTS} VALUES (1, ?, 0)", (PAYMENT,))

    def payments(self, node: NodeId) -> list[str]:
        with self._connected(node) as connection:
            return [what for (what,) in connection.execute(f"SELECT what FROM {PAYMENTS}")]

    def flip_bit(self, node: NodeId) -> None:
        with closing(self._open_file(node)) as connection, _translated_errors(f"{node}'s file"):
            connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        flip_payment([self._file(node)])

    def meet_damage(self, node: NodeId, primary: NodeId) -> None:  # noqa: ARG002  # See below.
        """SQLite's pages have no checksums, so only a write to the row shows the difference."""
        with self._connected(primary) as connection:
            connection.execute(f"UPDATE {PAYMENTS} SET seen = seen + 1")

    def keep_down(self, node: NodeId) -> Away:
        return Away(self._file(node))

    def data_directory(self, node: NodeId) -> Path:
        return self._cluster.nodes[node].state_dir / "data"

    # ---- internals

    def _file(self, node: NodeId) -> Path:
        return self.data_directory(node) / f"{DATABASE}.sqlite"

    def _open_file(self, node: NodeId) -> sqlite3.Connection:
        with _translated_errors(f"{node}'s file"):
            return sqlite3.connect(
                f"{self._file(node).as_uri()}?mode=rw",
                uri=True,
                timeout=BUSY_S,
                check_same_thread=False,  # Opened in a worker thread and closed by the caller.
            )

    def _all_rows(self, node: NodeId) -> Iterator[tuple[int, str, float]]:
        """Yield all rows of one snapshot, ordered by ID."""
        with self._connected(node) as connection:
            connection.begin(read_only=True)
            after: int | None = -1
            while after is not None:
                page = connection.execute(
                    f"SELECT id, endpoint, sent_s FROM {TABLE} WHERE id > ? ORDER BY id LIMIT ?",
                    (after, PAGE_ROWS),
                ).fetchall()
                yield from page
                after = page[-1][0] if page else None

    @contextmanager
    def _connected(self, node: NodeId) -> Iterator[Connection]:
        """Connect directly to a node's server, bypassing the routers."""
        address = self._cluster.nodes[node].address("database_port")
        url = url_of(address.host, address.port, user=USER, password=self._password)
        try:
            with closing(
                primacy.connect(
                    url,
                    isolation_level=None,
                    connect_timeout_s=CONNECT_TIMEOUT_S,
                    timeout_s=TIMEOUT_S,
                )
            ) as connection:
                yield connection
        except PrimacyError as error:
            raise Unavailable(f"{node}'s server: {error}", hint="See its log.") from error


@contextmanager
def _translated_errors(what: str) -> Iterator[None]:
    """Translate `sqlite3` errors into `Unavailable`."""
    try:
        yield
    except sqlite3.Error as error:
        raise Unavailable(f"{what}: {error}", hint="Is its server running?") from error
