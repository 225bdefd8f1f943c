"""Finds the system-versioned tables that MariaDB's binary log does not describe exactly.

These use transaction IDs (`transaction_registry.py`), or have cascading foreign keys.

The tables are looked up in InnoDB's dictionary, because `information_schema.COLUMNS` would open
views, and so run users' functions as the agent.
"""

from collections.abc import Iterator
from itertools import islice

from primacy.codes import FindingCode
from primacy.engines.mariadb.connection import Connection, rows
from primacy.engines.mariadb.data_checks import NAMES_SHOWN, Obstacle
from primacy.model import Finding
from primacy.sqlwire.table_names import TableName


def decoded(column: str, part: int) -> str:
    """Return SQL for the database (1) or the table (-1) in InnoDB's `db/table#P#partition`."""
    encoded = f"SUBSTRING_INDEX(SUBSTRING_INDEX({column}, '#', 1), '/', {part})"
    return f"CONVERT(CONVERT(BINARY {encoded} USING filename) USING utf8mb4)"


# The name of an unfinished table begins with `#`.
_TABLES = f"""
SELECT DISTINCT {decoded("NAME", 1)} AS db, {decoded("NAME", -1)} AS tbl
FROM information_schema.INNODB_SYS_TABLES WHERE NAME NOT LIKE '%/#%' AND {{}} ORDER BY 1, 2"""
_VERSIONED = """TABLE_ID IN (
  SELECT TABLE_ID FROM information_schema.INNODB_SYS_COLUMNS WHERE PRTYPE & 0xC000 = 0x4000 {})"""
"""The tables that have a ROW START column, which those bits of its type mark."""
_BY_TRANSACTION = _VERSIONED.format("AND MTYPE = 6")
"""Those in which that column is an integer, and so holds a transaction ID."""
_WITH_CASCADE = f"""{_VERSIONED.format("")} AND NAME IN (
  SELECT FOR_NAME FROM information_schema.INNODB_SYS_FOREIGN WHERE TYPE & 15)"""
"""The four bits are CASCADE and SET NULL, on deletion and on update."""


def of_versioning(connection: Connection) -> list[Finding]:
    code = FindingCode.UNSUPPORTED_TABLES
    return [
        Finding("writers", "critical", *each, is_problem=True, code=code)
        for each in versioned_by_transaction(connection) + _with_cascades(connection)
    ]


def _with_cascades(connection: Connection) -> list[Obstacle]:
    """Find versioned tables with cascading foreign keys.

    A cascade is not logged. Each replica repeats it, with a time that lacks the fraction.
    """
    if not (names := _first_names(tables_where(connection, _WITH_CASCADE))):
        return []
    message = (
        f"these versioned tables have foreign keys with CASCADE or SET NULL: {names}. Such an"
        " action gives the replicas another history, which can stop them later"
    )
    remedy = "Make those foreign keys RESTRICT, and change the dependent rows with statements."
    return [Obstacle(message, remedy)]


def versioned_by_transaction(connection: Connection) -> list[Obstacle]:
    if not (names := _first_names(tables_where(connection, _BY_TRANSACTION))):
        return []
    problem = f"these tables are versioned by transaction ID, so writes to them fail: {names}"
    remedy = (
        "Run `SET system_versioning_alter_history = KEEP`, and for each `ALTER TABLE t DROP SYSTEM"
        " VERSIONING, DROP s, DROP e` with its columns for ROW START and ROW END. That deletes its"
        " history. `ALTER TABLE t ADD SYSTEM VERSIONING` then versions it by time."
    )
    return [Obstacle(problem, remedy)]


def tables_where(connection: Connection, condition: str) -> Iterator[TableName]:
    """Yield the tables whose row in `INNODB_SYS_TABLES` meets an SQL condition."""
    for row in rows(connection, _TABLES.format(condition)):
        yield TableName(str(row["db"]), str(row["tbl"]))


def _first_names(tables: Iterator[TableName]) -> str:
    return ", ".join(map(str, islice(tables, NAMES_SHOWN)))
