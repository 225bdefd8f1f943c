"""The demo's table, user, checksums and injected faults on PostgreSQL."""

import secrets
import signal
from collections.abc import Collection
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, ClassVar

import tomlkit

from primacy.config import load
from primacy.demo.database import PAYMENT, PAYMENTS, flip_payment
from primacy.demo.postgresql_client import DATABASE, TABLE
from primacy.demo.writers import WritersSpec, writer_specs
from primacy.errors import Unavailable
from primacy.local.engines.postgresql import SETTINGS, superuser
from primacy.local.nodes import LocalCluster, required_file
from primacy.model import NodeId

USER = "demo"


class PostgresDemo:
    """Implements `DemoDatabase`."""

    settings: ClassVar[str] = tomlkit.dumps(SETTINGS)
    answers_by_page: ClassVar[bool] = False
    supports_user_namespace: ClassVar[bool] = False

    def __init__(self, cluster: LocalCluster) -> None:
        self._cluster = cluster
        self.password = secrets.token_hex(16)
        self._payments_file = ""

    def prepare(self, primary: NodeId) -> None:
        with superuser(load(self._cluster.config_path), primary) as admin:
            if not admin.execute("SELECT FROM pg_database WHERE datname = %s", [DATABASE]).rowcount:
                admin.execute(f"CREATE DATABASE {DATABASE}")
        if not self._query(primary, f"SELECT 1 FROM pg_roles WHERE rolname = '{USER}'"):
            self._query(
                primary,
                f"CREATE ROLE {USER} LOGIN PASSWORD '{self.password}';"
                f"CREATE TABLE {TABLE} (id bigint PRIMARY KEY, endpoint text, sent_s float8);"
                f"GRANT SELECT, INSERT ON {TABLE} TO {USER}",
            )

    def writers(self) -> WritersSpec:
        nodes = list(self._cluster.nodes.values())
        return WritersSpec(
            engine="postgresql",
            nodes=tuple(sorted(node.name for node in nodes if not node.is_witness)),
            writers=writer_specs(nodes),
            user=USER,
            password=self.password,
            ledger=str(self._cluster.root / "ledger"),
        )

    def rows(self, node: NodeId) -> set[int]:
        return {row for (row,) in self._query(node, f"SELECT id FROM {TABLE}")}

    def checksums(self) -> dict[NodeId, tuple[int, int]]:
        query = f"SELECT count(*), coalesce(abs(sum(hashtext(t::text))), 0) FROM {TABLE} t"
        return {node: self._query(node, query)[0] for node in self._cluster.nodes}

    def block_applier(self, node: NodeId) -> ExitStack:
        def resume() -> None:
            with suppress(Unavailable):
                self._query(node, "SELECT pg_wal_replay_resume()")

        self._query(node, "SELECT pg_wal_replay_pause()")
        undo = ExitStack()
        undo.callback(resume)
        return undo

    def insert_conflicting_rows(self, node: NodeId, rows: Collection[int]) -> None:  # noqa: ARG002 # See below.
        """A standby cannot be written to, so make the table's file unusable for replay instead."""
        ((path,),) = self._query(node, f"SELECT pg_relation_filepath('{TABLE}')")
        (self.data_directory(node) / "pgdata" / path).chmod(0)
        self._cluster.signal_part(node, "database", signal.SIGKILL)

    def store_payment(self, primary: NodeId) -> None:
        self._query(
            primary,
            f"DROP TABLE IF EXISTS {PAYMENTS}; CREATE TABLE {PAYMENTS} (what text);"
            f"INSERT INTO {PAYMENTS} VALUES ('{PAYMENT}')",
        )
        self._query(primary, f"VACUUM FREEZE {PAYMENTS}")
        self._query(primary, "CHECKPOINT")  # Otherwise recovery would repair the damaged page.
        ((self._payments_file,),) = self._query(
            primary, f"SELECT pg_relation_filepath('{PAYMENTS}')"
        )

    def payments(self, node: NodeId) -> list[str]:
        return [what for (what,) in self._query(node, f"SELECT what FROM {PAYMENTS}")]

    def flip_bit(self, node: NodeId) -> None:
        flip_payment([self.data_directory(node) / "pgdata" / self._payments_file])

    def meet_damage(self, node: NodeId, primary: NodeId) -> None:  # noqa: ARG002  # A read suffices.
        self.payments(node)

    def keep_down(self, node: NodeId) -> ExitStack:
        """Let other users enter the data directory, which makes the server refuse to start."""
        pgdata = self.data_directory(node) / "pgdata"
        with required_file(pgdata):
            pgdata.chmod(0o701)
        undo = ExitStack()
        undo.enter_context(suppress(FileNotFoundError))
        undo.callback(pgdata.chmod, 0o700)
        return undo

    def data_directory(self, node: NodeId) -> Path:
        return self._cluster.nodes[node].state_dir / "data"

    def _query(self, node: NodeId, statement: str) -> list[Any]:
        with superuser(load(self._cluster.config_path), node, DATABASE) as connection:
            cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description else []
