"""Makes sure that a name belongs to a table, and not to a view, before primacy uses it.

A view can call a user's function, which then has the rights of primacy's account and can raise any
error. MariaDB calls some functions even if the view is only described. That happens in queries of
`information_schema`: of COLUMNS, of IS_UPDATABLE in VIEWS, and of the columns of TABLES that need
an open table, such as DATA_LENGTH. A user can replace a table with a view at any time, so the name
stays locked for as long as it is used.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress

import pymysql
from pymysql.constants import SERVER_STATUS

from primacy.engines.mariadb.connection import Connection, rows

_NO_HANDLER, _NO_DATABASE, _NO_COLUMN, _NO_TABLE, _IS_VIEW = 1031, 1049, 1054, 1146, 1347


@contextmanager
def held_table(connection: Connection, quoted_name: str) -> Iterator[bool]:
    """Yield whether the name belongs to a table, and keep DDL away from it until the block ends.

    The block may only read. It runs in the connection's transaction if one is open, and otherwise
    in a read-only one. Errors are raised as the driver's exceptions.
    """
    rows(connection, "DO 0")  # The reply tells the driver whether a transaction is open.
    # PyMySQL keeps the status flags in an attribute that its type stubs omit.
    is_nested = vars(connection)["server_status"] & SERVER_STATUS.SERVER_STATUS_IN_TRANS
    if not is_nested:
        rows(connection, "START TRANSACTION READ ONLY")
    try:
        yield _lock_and_test_table(connection, quoted_name)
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


def _lock_and_test_table(connection: Connection, quoted_name: str) -> bool:
    """Lock a name, and return whether it is a table's.

    The test is `HANDLER ... OPEN`, which fails for a view. That statement's own lock is not enough,
    because the server releases it as soon as another session waits for it.
    """
    if not lock_names(connection, quoted_name):
        return False
    try:
        rows(connection, f"HANDLER {quoted_name} OPEN AS held")
        rows(connection, "HANDLER held CLOSE")
    except pymysql.MySQLError as error:
        if error.args[0] == _IS_VIEW:
            return False
        if error.args[0] != _NO_HANDLER:  # It is a table, but its engine does not support HANDLER.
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
