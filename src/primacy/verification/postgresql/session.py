"""A superuser's connection for the catalogs, whose results do not depend on any defaults."""

from contextlib import nullcontext
from typing import Any

import psycopg

from primacy.engines.postgresql.connection import BlockingConnection
from primacy.engines.postgresql.readers import Access
from primacy.engines.postgresql.text import encoded
from primacy.errors import Corrupt, PrimacyError, Unavailable
from primacy.sqlwire.shards import ONE_SHARD_OPTION
from primacy.verification.model import TableGone

BEGIN = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY"
OPTIONS = (
    "-c TimeZone=UTC -c DateStyle=ISO,YMD -c IntervalStyle=postgres -c extra_float_digits=3"
    " -c bytea_output=hex -c lc_monetary=C -c quote_all_identifiers=off -c row_security=off"
    " -c lock_timeout=1s -c max_parallel_workers_per_gather=0 -c enable_seqscan=off"
    " -c enable_tidscan=on -c constraint_exclusion=off -c log_parameter_max_length_on_error=0"
    " -c idle_in_transaction_session_timeout=10min -c client_connection_check_interval=1s"
    f" {ONE_SHARD_OPTION}"
)
"""They are given at login, so that RESET ALL returns to them."""

_DATABASES = "SELECT datname FROM pg_database WHERE datconnlimit <> -2"
"""Shows whether a failed login, which has no error code, is due to a dropped database.

The connection limit is -2 while a database is being dropped.
"""
_ONLY_ON_REQUEST = 1 << 30
"""A threshold that is never reached, so that psycopg prepares only the `is_frequent` statements."""
_DAMAGE = ("XX001", "XX002")
"""The SQLSTATEs of corrupted data and of a corrupted index."""
_UNREADABLE = ("58P01", "58030", "XX000")
"""The SQLSTATEs of a missing file, an I/O error and an internal error."""
_DATA_FILE_READERS = ("md.c", "slru.c")
"""The server's sources that read tables and commit logs. A missing library has the same codes."""


class Session:
    """Connects on first use, to one database at a time.

    An empty `database` stands for the one that is already connected, or else the default.
    """

    def __init__(self, access: Access) -> None:
        self._access = access
        self._connection: BlockingConnection | None = None
        self._database = ""
        self.has_snapshot = False
        self._exported = ""

    def rows(
        self, statement: str, *values: object, database: str = "", is_frequent: bool = False
    ) -> list[tuple[Any, ...]]:
        """Return the rows of the last statement. An error does not end the snapshot."""
        try:
            connection = self._connected(database)
            with connection.transaction() if self.has_snapshot else nullcontext():
                cursor = connection.execute(encoded(statement), values or None, prepare=is_frequent)
                while cursor.nextset():
                    pass
                return cursor.fetchall() if cursor.description else []
        except (psycopg.Error, OSError, UnicodeError) as error:
            # Without a connection, it is the login that has failed.
            if database and self._connection is None and (database,) not in self.rows(_DATABASES):
                raise TableGone(f"in the dropped database {database}") from error
            raise translated(error) from error

    def exported_snapshot(self) -> str:
        """Return the name by which other sessions can share the snapshot, if there is one."""
        if self.has_snapshot and not self._exported:
            try:  # The savepoint of `rows` would prevent this.
                [(self._exported,)] = self._connected("").execute("SELECT pg_export_snapshot()")
            except psycopg.Error as error:
                raise translated(error) from error
        return self._exported

    def close(self) -> None:
        connection, self._connection = self._connection, None
        self.has_snapshot = False
        self._exported = ""
        if connection is not None:
            connection.close()

    def _connected(self, database: str) -> BlockingConnection:
        is_lost = self._connection is not None and self._connection.closed
        if is_lost or database not in ("", self._database):
            if self.has_snapshot:
                raise Unavailable("the snapshot is no longer open", hint="Try again.")
            self.close()
        if self._connection is None:
            self._connection = self._access.connect(database, OPTIONS)
            self._connection.prepare_threshold = _ONLY_ON_REQUEST
            self._database = database
        return self._connection


def translated(error: Exception) -> PrimacyError:
    """Convert an error to `Corrupt` if it shows damaged data, and otherwise to `Unavailable`.

    An error with a context never counts as damage. It comes from a function, which can raise any
    code.
    """
    what = f"PostgreSQL: {' '.join(str(error).partition('LINE 1:')[0].split())}"
    if isinstance(error, psycopg.Error) and not error.diag.context:
        is_about_data = error.diag.source_file in _DATA_FILE_READERS
        if error.sqlstate in _DAMAGE or (error.sqlstate in _UNREADABLE and is_about_data):
            return Corrupt(what, hint="See `primacy status`.")
    return Unavailable(what, hint="Try again.")
