"""Makes a SQL transaction conditional on a fencing token.

The table `primacy_fences` records the highest token seen for each name. Updating its row locks it
until the transaction ends, so the check and the transaction's writes commit together.
"""

import hashlib
import inspect
import operator
from contextlib import closing
from typing import Any

from primacy.errors import LeaseLost, Rejected

FENCE_TABLE = (
    "CREATE TABLE IF NOT EXISTS primacy_fences"
    " (name CHAR(64) NOT NULL PRIMARY KEY, token BIGINT NOT NULL)"
)
"""Run this statement once in each database in which `fence` is used."""


def fence(connection: Any, name: str, token: int) -> None:
    """Roll back and raise `LeaseLost` if a higher token has been committed for `name`.

    Call it at the start of each transaction, on a DB-API connection to SQLite, PostgreSQL, MariaDB
    or MySQL. In autocommit mode, begin a transaction first.
    """
    if inspect.iscoroutinefunction(connection.rollback):
        raise Rejected("fence() needs a blocking connection", hint="Use primacy.connect().")
    # Drivers disagree about placeholders, so the statements contain only a digest and a number.
    key, token = hashlib.sha256(name.encode()).hexdigest(), operator.index(token)
    modules = " ".join(each.__module__ for each in type(connection).__mro__).lower()
    is_mysql = "mysql" in modules or "mariadb" in modules
    upsert = "ON DUPLICATE KEY UPDATE" if is_mysql else "ON CONFLICT (name) DO UPDATE SET"
    with closing(connection.cursor()) as cursor:
        cursor.execute(
            f"INSERT INTO primacy_fences (name, token) VALUES ('{key}', {token}) {upsert} token ="
            f" CASE WHEN primacy_fences.token < {token} THEN {token} ELSE primacy_fences.token END"
        )
        current = " FOR UPDATE" if is_mysql else ""  # InnoDB would otherwise read its snapshot.
        cursor.execute(
            f"SELECT 1 FROM primacy_fences WHERE name = '{key}' AND token = {token}{current}"
        )
        is_highest = bool(cursor.fetchall())
    if not is_highest:
        connection.rollback()
        raise LeaseLost(
            f"token {token} of {name!r} is outdated, and the transaction was rolled back",
            hint="A later holder has written. Acquire the lock again.",
        )
    if not _is_in_transaction(connection):
        raise Rejected("fence() was called outside a transaction", hint="Execute BEGIN first.")


def _is_in_transaction(connection: Any) -> bool:
    """Ask the driver whether a transaction is open. An unknown driver is assumed to have one."""
    if hasattr(connection, "server_status"):  # In PyMySQL, the lowest bit says so.
        return bool(connection.server_status & 1)
    status = getattr(getattr(connection, "info", None), "transaction_status", True)  # psycopg
    return bool(getattr(connection, "in_transaction", status))
