"""Restores the `primacy` database after it was dropped or replaced by a dump.

The primary recreates it through the log within seconds. If the primary fails first, each node
recreates it locally when it begins or follows an epoch. Meanwhile positions come from the epoch
rows that `LocalServer` remembers.
"""

from collections.abc import Collection

from primacy.engines.mariadb.connection import Connection, rows
from primacy.engines.mariadb.observe import EpochRow
from primacy.engines.mariadb.tables import DEFINITIONS, FIRST_ROWS


def restore_tables(
    connection: Connection, history: Collection[EpochRow], *, is_logged: bool
) -> None:
    """Recreate any missing tables and rows.

    They are logged as statements, because row events would stop the applier of a replica that has
    already restored its own.
    """
    # InnoDB cannot log statements at a lower isolation level, which may be configured.
    rows(connection, "SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ")
    rows(connection, f"SET SESSION sql_log_bin = {int(is_logged)}, binlog_format = STATEMENT")
    try:
        for statement in (*DEFINITIONS, *FIRST_ROWS):
            rows(connection, statement)
        _add(connection, history)
    finally:
        rows(connection, "SET SESSION sql_log_bin = 1, binlog_format = DEFAULT")


def restore_history(
    connection: Connection, seen: frozenset[EpochRow], known: frozenset[EpochRow]
) -> None:
    """Restore the `known` rows. One statement adds them, so no replica has only some of them."""
    _add(connection, known - seen)
    for epoch in {row.epoch for row in seen} - {row.epoch for row in known}:
        rows(connection, "DELETE FROM primacy.epochs WHERE epoch = %s", epoch)


def _add(connection: Connection, history: Collection[EpochRow]) -> None:
    if history:
        values = [value for row in history for value in (row.epoch, row.node, row.sequence)]
        places = ", ".join(["(%s, %s, %s)"] * len(history))
        rows(connection, f"REPLACE INTO primacy.epochs VALUES {places}", *values)
