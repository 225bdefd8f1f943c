"""A demo writer's connection to a SQLite server."""

import primacy
from primacy.demo.writers import (
    CONNECT_TIMEOUT_S,
    READ_TIMEOUT_S,
    WriterSpec,
    WritersSpec,
)
from primacy.driver import Connection
from primacy.errors import Unavailable

DATABASE = "db"
TABLE = "writes"


class SqliteClient:
    """Implements `writers.Client` with primacy's driver."""

    def __init__(self, spec: WriterSpec, whole: WritersSpec) -> None:
        self._url = url_of(spec.host, spec.port, user=whole.user, password=whole.password)
        self._connection: Connection | None = None

    @property
    def node(self) -> str:
        """The node whose server is connected, or empty without a connection."""
        return self._connection.server if self._connection is not None else ""

    def connect(self) -> None:
        if not self.node:
            self.close()
            self._connection = primacy.connect(
                self._url,
                isolation_level=None,
                connect_timeout_s=CONNECT_TIMEOUT_S,
                timeout_s=READ_TIMEOUT_S,
            )

    def insert(self, row: int, endpoint: str, sent_s: float) -> None:
        """Insert one row. The connection stays open if the write is refused."""
        if self._connection is None:
            raise Unavailable("there is no connection", hint="Connect first.")
        self._connection.execute(f"INSERT INTO {TABLE} VALUES (?, ?, ?)", (row, endpoint, sent_s))

    def close(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()


def url_of(host: str, port: int, *, user: str, password: str) -> str:
    """Return a URL that pins the driver to this endpoint.

    Otherwise it would follow a replica's redirect to the primary, and the ledger would record the
    wrong endpoint.
    """
    return f"primacy://{user}:{password}@{host}:{port}/{DATABASE}?target=any"
