"""The demo writers' client for PostgreSQL, using psycopg."""

import select
from typing import Any

import psycopg

from primacy.demo.writers import CONNECT_TIMEOUT_S, READ_TIMEOUT_S, WriterSpec, WritersSpec
from primacy.errors import Unavailable

DATABASE = "primacy_demo"
TABLE = "public.demo_writes"


class PostgresClient:
    """Implements `writers.Client` with one connection in autocommit mode."""

    def __init__(self, spec: WriterSpec, whole: WritersSpec) -> None:
        self._spec = spec
        self._shared_spec = whole
        self._connection: psycopg.Connection[Any] | None = None
        self.node = ""

    def connect(self) -> None:
        if self._connection is not None:
            return
        try:
            self._connection = psycopg.connect(
                host=self._spec.host,
                port=self._spec.port,
                user=self._shared_spec.user,
                password=self._shared_spec.password,
                dbname=DATABASE,
                gssencmode="disable",
                connect_timeout=int(CONNECT_TIMEOUT_S),
            )
        except psycopg.Error as error:
            raise Unavailable(f"cannot connect: {error}", hint="Try again.") from error

    def insert(self, row: int, endpoint: str, sent_s: float) -> None:
        insert = (
            f"INSERT INTO {TABLE} VALUES ($1, $2, $3) RETURNING current_setting('primacy.node')"
        )
        self.node = self._value(insert, row, endpoint, sent_s)

    def close(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()

    def _value(self, statement: str, *values: object) -> str:
        """Run a statement, and return the first value of its result.

        It uses libpq directly, because psycopg has no timeout for a frozen server.
        """
        if self._connection is None:
            raise Unavailable("there is no connection", hint="Connect first.")
        libpq = self._connection.pgconn
        value = b""
        try:
            libpq.send_query_params(statement.encode(), [str(each).encode() for each in values])
            while True:
                while libpq.is_busy():
                    if not select.select([libpq.socket], [], [], READ_TIMEOUT_S)[0]:
                        raise TimeoutError("the server did not answer")
                    libpq.consume_input()
                if (result := libpq.get_result()) is None:
                    return value.decode()
                if result.status != psycopg.pq.ExecStatus.TUPLES_OK:
                    raise psycopg.OperationalError(result.get_error_message())
                value = result.get_value(0, 0) or b""
        except (psycopg.Error, OSError) as error:
            self.close()
            raise Unavailable(f"the statement failed: {error}", hint="Try again.") from error
