"""Makes sure that a name belongs to a table, and not to a view, before primacy uses it.

A view can call a user's function, which then has the rights of primacy's account and can raise any
error. MariaDB calls some of them as soon as it describes the view, also for `information_schema`:
for COLUMNS, for IS_UPDATABLE in VIEWS, and for the columns of TABLES that need an open table, such
as DATA_LENGTH. The user can put a view in a table's place at any time, so the name stays locked.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress

import pymysql
from pymysql.constants import SERVER_STATUS

from primacy.engines.mariadb.connection import Connection, rows

_NO_HANDLER, _NO_DATABASE, _NO_COLUMN, _NO_TABLE, _IS_VIEW = 1031, 1049, 1054, 1146, 1347


@contextmanager
def held_table(connection: Connection, quoted_name: str) -> Iterator[bool]:
    """Yield whether the name is a table's, and keep it so. The block may only read.

    It uses the connection's transaction if there is one. The errors are those of the driver.
    """
    rows(connection, "DO 0")  # The reply tells the driver whether a transaction is open.
    # PyMySQL keeps the status flags in an attribute that its type stubs omit.
    is_nested = vars(connection)["server_status"] & SERVER_STATUS.SERVER_STATUS_IN_TRANS
    if not is_nested:
        rows(connection, "START TRANSACTION READ ONLY")
    try:
        yield _hold(connection, quoted_name)
    finally:
        if not is_nested:
            with suppress(pymysql.MySQLError):
                rows(connection, "ROLLBACK")


def lock_names(connection: Connection, *quoted_names: str) -> bool:
    """Keep DDL away until the end of the transaction. Return False if a name does not exist.

    The lock comes from a query that fails after the server has opened its tables, and before it has
    looked into any view.
    """
    listed = ", ".join(quoted_names)
    try:
        rows(connection, f"SELECT 1 FROM (SELECT no_such_column) AS `primacy lock`, {listed}")
    except pymysql.MySQLError as error:
        if error.args[0] in (_NO_DATABASE, _NO_TABLE):
            return False
        if error.args[0] != _NO_COLUMN:
            raise
    return True


def _hold(connection: Connection, quoted_name: str) -> bool:
    """Lock a name, and return whether it is a table's.

    HANDLER makes the test, since it refuses a view. Its own lock would not do, because it gives
    that up as soon as somebody waits for it.
    """
    if not lock_names(connection, quoted_name):
        return False
    try:
        rows(connection, f"HANDLER {quoted_name} OPEN AS held")
        rows(connection, "HANDLER held CLOSE")
    except pymysql.MySQLError as error:
        if error.args[0] == _IS_VIEW:
            return False
        if error.args[0] != _NO_HANDLER:
            raise
    return True


@contextmanager
def frozen_name(connection: Connection, quoted_name: str) -> Iterator[None]:
    """On MariaDB, keep DDL away from a name, even if its table cannot be opened. This commits."""
    rows(connection, f"BACKUP LOCK {quoted_name}")
    try:
        yield
    finally:
        with suppress(pymysql.MySQLError):
            rows(connection, "BACKUP UNLOCK")
