"""What somebody drops or replaces of the database `primacy`, and how it comes back.

`DROP DATABASE primacy` takes it from all nodes through the log. The open primary makes it anew
seconds later, through the log as well. Where it dies before that, each node does so for itself when
it begins an epoch or follows one, and logs nothing: the first write of an epoch is its row.

Assumes   Meanwhile nodes say how far they are by the history that they remember (`LocalServer`).
"""

from collections.abc import Collection

from primacy.engines.mariadb.connection import Connection, rows
from primacy.engines.mariadb.observe import EpochRow
from primacy.engines.mariadb.tables import DEFINITIONS, FIRST_ROWS


def restore_tables(
    connection: Connection, history: Collection[EpochRow], *, is_logged: bool
) -> None:
    """All of it, where a part is missing. Logged as statements: as rows they would stop the applier
    of a replica that has made its own."""
    # InnoDB logs no statements at a lower level, which the settings may ask for.
    rows(connection, "SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ")
    rows(connection, f"SET SESSION sql_log_bin = {int(is_logged)}, binlog_format = STATEMENT")
    try:
        for statement in (*DEFINITIONS, *FIRST_ROWS):
            rows(connection, statement)
        _add(connection, history)
    finally:
        rows(connection, "SET SESSION sql_log_bin = 1, binlog_format = ROW")


def restore_history(
    connection: Connection, seen: frozenset[EpochRow], known: frozenset[EpochRow]
) -> None:
    """What is missing in one statement: no replica has a part of it."""
    _add(connection, known - seen)
    for epoch in {row.epoch for row in seen} - {row.epoch for row in known}:
        rows(connection, "DELETE FROM primacy.epochs WHERE epoch = %s", epoch)


def _add(connection: Connection, history: Collection[EpochRow]) -> None:
    if history:
        values = [value for row in history for value in (row.epoch, row.node, row.sequence)]
        places = ", ".join(["(%s, %s, %s)"] * len(history))
        rows(connection, f"REPLACE INTO primacy.epochs VALUES {places}", *values)
