"""The `[sqlite]` section."""

from typing import Annotated, Literal

from pydantic import Field

from primacy.config.base import Seconds, Section


class Sqlite(Section):
    """Settings of the SQLite engine."""

    database: Annotated[str, Field(pattern=r"^[a-z][a-z0-9_-]{0,62}$")] = "db"
    """The database name in client URLs."""
    logging: Literal["row", "statement", "mixed"] = "row"
    """Log changed rows, statements, or (`mixed`) the shorter of the two when both are safe."""
    http: bool = True
    """Serve libSQL's HTTP protocol on each node's `http_port`."""
    functions: Annotated[list[str], Field(max_length=32)] = []
    """Python modules or `.py` files whose `register(connection)` adds SQL functions."""
    extensions: Annotated[list[str], Field(max_length=32)] = []
    """Paths of SQLite extensions to load. Only their functions and collations can be used."""
    users_file: str = ""
    """File of SQL users, readable only by its owner. Without it, the server also accepts anonymous
    clients, unless `tls.mode` is `require`."""
    user: str = "auto"
    """The Unix user of the server when the agent runs as root. `auto` means `primacy` if that user
    exists, and otherwise an ID that belongs to no account. An empty name means root."""
    connections_max: Annotated[int, Field(ge=1, le=100_000)] = 1000
    """Client connections per node."""
    readers: Annotated[int, Field(ge=1, le=64)] = 8
    """Queries that run at the same time on one node; further ones wait."""
    transaction_idle_s: Seconds = 5.0
    """A write transaction that is idle for this long is rolled back. If the key is not set, the
    limit applies only while another client waits to write, and is one hour otherwise."""
    transaction_total_s: Seconds = 30.0
    """A write transaction that is open for this long is rolled back. If the key is not set, the
    limit applies only while another client waits to write, and is one hour otherwise."""
    statement_s: Seconds = 30.0
    """Time limit of one write request. Other writers wait while it runs."""
    transaction_max_mb: Annotated[int, Field(ge=16, le=1_048_576)] = 8192
    """Limit on the changes of one transaction. Updated and deleted rows count with their old
    values."""
    read_idle_s: Seconds = 120.0
    """A cursor or read-only transaction that is idle for this long is closed."""
    read_total_s: Seconds = 300.0
    """A cursor or read-only transaction that is open for this long is closed."""
    idempotency_keep_s: Annotated[float, Field(ge=60, le=31_536_000)] = 86_400.0
    """How long the result of a request with an idempotency key is remembered."""
    log_keep_mb: Annotated[int, Field(ge=64)] = 1024
    """Replication log to retain. More is kept while a replica needs it, unless free space falls
    below this amount."""
    reserve_mb: Annotated[int, Field(ge=16)] = 64
    """Writes are refused when less disk space than this is free."""
    clone_mb_s: Annotated[int, Field(ge=0, le=100_000)] = 200
    """Rate limit in MB/s when a replica is cloned from the primary; 0 means no limit."""

    def if_set(self, key: Literal["transaction_idle_s", "transaction_total_s"]) -> float | None:
        """The value of a time limit, or None if the configuration leaves it to the default."""
        return float(getattr(self, key)) if key in self.model_fields_set else None
