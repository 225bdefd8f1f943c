"""A demo writer's connection to MariaDB."""

import pymysql
from pymysql.constants import CLIENT

from primacy.demo.writers import (
    CONNECT_TIMEOUT_S,
    READ_TIMEOUT_S,
    WriterSpec,
    WritersSpec,
)
from primacy.engines.mariadb.settings import SERVER_IDS_PER_NODE
from primacy.errors import Unavailable

TABLE = "primacy_demo.writes"


class MariaDbClient:
    """Implements `writers.Client` with PyMySQL."""

    def __init__(self, spec: WriterSpec, whole: WritersSpec) -> None:
        self._spec = spec
        self._shared_spec = whole
        self._connection: pymysql.connections.Connection | None = None
        self.node = ""

    def connect(self) -> None:
        if self._connection is not None:
            return
        try:
            self._connection = pymysql.connect(
                host=self._spec.host,
                port=self._spec.port,
                user=self._shared_spec.user,
                password=self._shared_spec.password,
                autocommit=True,
                client_flag=CLIENT.MULTI_STATEMENTS,
                connect_timeout=CONNECT_TIMEOUT_S,
                read_timeout=READ_TIMEOUT_S,
                write_timeout=READ_TIMEOUT_S,
                ssl_disabled=True,  # Making an unused TLS context costs more than the connection.
            )
        except (pymysql.err.Error, OSError) as error:
            raise _unavailable(error) from error

    def insert(self, row: int, endpoint: str, sent_s: float) -> None:
        connection = self._connection
        if connection is None:
            raise Unavailable("there is no connection", hint="Connect first.")
        try:
            with connection.cursor() as cursor:
                cursor.execute(
                    f"INSERT INTO {TABLE} (id, endpoint, sent_s) VALUES (%s, %s, %s);"
                    " SELECT @@server_id",
                    (row, endpoint, sent_s),
                )
                cursor.nextset()
                [(server_id,)] = cursor.fetchall()
        except (pymysql.err.Error, OSError) as error:
            self.close()
            raise _unavailable(error) from error
        # Each node has its own range of server IDs. The ranges count from 1, in order of name.
        self.node = self._shared_spec.nodes[int(server_id) // SERVER_IDS_PER_NODE - 1]

    def close(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection._force_close()  # type: ignore[attr-defined]  # noqa: SLF001  # close() would wait for a frozen server.


def _unavailable(error: Exception) -> Unavailable:
    return Unavailable(f"the server: {error}", hint="Try again.")
