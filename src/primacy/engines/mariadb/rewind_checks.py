"""Decides whether diverged transactions can be reversed, and computes table checksums.

A rewind needs uncompressed row events with full images and InnoDB tables, and is limited in size.
The changes that foreign keys make are not logged, so a table from which they cascade is not
rewound. Only the tables that the transactions changed are compared afterwards.

To *rewind* is to undo, row by row, the transactions that a node has and the cluster lacks. A
`Change` summarises one of them, and the `Reading` is the parsed log that they come from.
"""

from collections.abc import Collection, Sequence

from primacy.engines.mariadb.binlog.changes import Change, Reading
from primacy.engines.mariadb.connection import Connection, integer, rows, value
from primacy.engines.mariadb.gtid import Gtid
from primacy.errors import Conflict

TRANSACTIONS_MAX = 1000
ROWS_MAX = 20_000
LOG_BYTES_MAX = 100 << 20
"""Above these limits, a clone is as fast and safer. `mariadb-binlog` keeps all rows in memory."""

TABLES_MAX = 50

TABLE_BYTES_MAX = 256 << 20
"""The limit on the total size of the affected tables, which both nodes read fully to compare them.
"""

STILL_WRITTEN_ON = "a client has written on this replica since its log was saved"

_PROPERTY = "SELECT {} FROM information_schema.TABLES WHERE TABLE_SCHEMA = %s AND TABLE_NAME = %s"
"""Ask for ENGINE first. Other columns would call the functions of a view that has the name."""
_COLUMNS = (
    "SELECT COUNT(*) FROM information_schema.COLUMNS WHERE TABLE_SCHEMA = %s AND TABLE_NAME = %s"
    " AND COALESCE(GENERATION_EXPRESSION, '') = ''"
)
_GENERATED = (
    "SELECT COUNT(*) FROM information_schema.COLUMNS WHERE TABLE_SCHEMA = %s AND TABLE_NAME = %s"
    " AND COALESCE(GENERATION_EXPRESSION, '') <> ''"
)
_CASCADES = (
    "SELECT COUNT(*) FROM information_schema.REFERENTIAL_CONSTRAINTS"
    " WHERE UNIQUE_CONSTRAINT_SCHEMA = %s AND REFERENCED_TABLE_NAME = %s"
    " AND (DELETE_RULE IN ('CASCADE', 'SET NULL') OR UPDATE_RULE IN ('CASCADE', 'SET NULL'))"
)


def obstacle(lost: Sequence[Change[Gtid]], reading: Reading[Gtid]) -> str:
    """Return why the log shows that `lost` cannot be reversed, or an empty string."""
    if not reading.is_whole:
        return "the log could not be read to its end"
    if len(lost) > TRANSACTIONS_MAX:
        return f"{len(lost)} transactions, at most {TRANSACTIONS_MAX} are reversed"
    row_count = sum(each.rows for each in lost)
    if row_count > ROWS_MAX:
        return f"{row_count} rows, at most {ROWS_MAX} are reversed"
    if sum(each.size_bytes for each in lost) > LOG_BYTES_MAX:
        return f"their log is longer than {LOG_BYTES_MAX >> 20} MB"
    for each in lost:
        if each.obstacle:
            return f"{each.gtid} is {each.obstacle}"
        if not each.tables and not each.is_idle:
            return f"{each.gtid} changed no row that the log shows"
    changed_tables = {table for each in lost for table in each.tables}
    if len(changed_tables) > TABLES_MAX:
        return f"{len(changed_tables)} tables, at most {TABLES_MAX} are compared afterwards"
    # `reading.columns` has the width of each table's row images, or 0 if they are partial.
    partial_tables = sorted(table for table in changed_tables if reading.columns.get(table, 0) == 0)
    if partial_tables:
        return f"the log lacks some columns of {', '.join(partial_tables)}"
    return ""


def check_tables(connection: Connection, tables: Collection[str], reading: Reading[Gtid]) -> None:
    """Raise `Conflict` if the current definitions or sizes of the tables prevent a rewind."""
    total_bytes = 0
    for table in sorted(tables):
        schema, name = parts_of(table)
        if value(connection, _PROPERTY.format("ENGINE"), schema, name) != "InnoDB":
            raise _irreversible(f"{table} is no longer an InnoDB table")
        total_bytes += integer(
            connection, _PROPERTY.format("DATA_LENGTH + INDEX_LENGTH"), schema, name
        )
        columns = integer(connection, _COLUMNS, schema, name)
        if integer(connection, _GENERATED, schema, name):
            raise _irreversible(f"{table} has generated columns")
        if reading.columns.get(table) != columns:
            raise _irreversible(
                f"{table} has {columns} columns, but its rows in the log have a different number"
            )
        if integer(connection, _CASCADES, schema, name):
            raise _irreversible(f"foreign keys change other tables when {table} changes")
    if total_bytes > TABLE_BYTES_MAX:
        raise _irreversible(
            f"the affected tables have {total_bytes >> 20} MB, which is too much to compare"
        )


def parts_of(table: str) -> tuple[str, str]:
    """Split a quoted name such as `shop`.`t` into the unquoted schema and table."""
    schema, _, name = table[1:-1].partition("`.`")
    return schema.replace("``", "`"), name.replace("``", "`")


def reset_to(connection: Connection, gtid: str, *, log_end: str) -> None:
    """Empty both logs and set the position to `gtid`, the last shared transaction.

    Raises `Conflict` if the log no longer ends at `log_end`, as it then has unsaved writes.
    """
    rows(connection, "FLUSH TABLES WITH READ LOCK")  # Unlike `read_only`, it stops every account.
    try:
        if value(connection, "SELECT @@gtid_binlog_pos") != log_end:
            raise Conflict(STILL_WRITTEN_ON, hint="Clone the node.")
        rows(connection, "RESET MASTER")
        rows(connection, f"SET GLOBAL gtid_binlog_state = '{gtid}'")
    finally:
        rows(connection, "UNLOCK TABLES")
    rows(connection, "RESET SLAVE ALL")
    rows(connection, f"SET GLOBAL gtid_slave_pos = '{gtid}'")


# ---- the comparison


def checksums(connection: Connection, tables: Collection[str]) -> dict[str, int]:
    """Checksum whole tables in the current transaction. Raises `Conflict` if one is missing."""
    checksum_by_table: dict[str, int] = {}
    for table in sorted(tables):
        row = rows(connection, f"CHECKSUM TABLE {table}")[0]
        if row["Checksum"] is None:
            raise _irreversible(f"{table} cannot be read")
        checksum_by_table[table] = int(str(row["Checksum"]))
    return checksum_by_table


def checksums_at_once(
    connection: Connection, tables: Collection[str]
) -> tuple[str, dict[str, int]]:
    """Return the position and checksums of one consistent snapshot, while writes continue."""
    rows(connection, "SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ")
    rows(connection, "START TRANSACTION WITH CONSISTENT SNAPSHOT, READ ONLY")
    try:
        snapshot = {
            str(row["Variable_name"]).lower(): str(row["Value"])
            for row in rows(connection, "SHOW STATUS LIKE 'binlog_snapshot_%'")
        }
        gtid = value(
            connection,
            "SELECT BINLOG_GTID_POS(%s, %s)",
            snapshot["binlog_snapshot_file"],
            int(snapshot["binlog_snapshot_position"]),
        )
        return str(gtid or ""), checksums(connection, tables)
    finally:
        rows(connection, "ROLLBACK")


def _irreversible(reason: str) -> Conflict:
    return Conflict(f"these transactions cannot be reversed: {reason}", hint="Clone the node.")
