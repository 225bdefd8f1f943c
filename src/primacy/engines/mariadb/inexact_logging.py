"""Names the tables and sequences that MariaDB's binary log does not describe exactly.

`audit.py` reports three kinds: system-versioned tables that use transaction IDs, system-versioned
tables with cascading foreign keys, and cached sequences whose used values cannot be looked up.

The tables are looked up in InnoDB's dictionary, because `information_schema.COLUMNS` would open
views, and so run users' functions as the agent.
"""

from collections.abc import Iterator
from itertools import islice

from primacy.codes import FindingCode
from primacy.engines.mariadb.connection import Connection, rows
from primacy.engines.mariadb.data_checks import NAMES_SHOWN
from primacy.engines.mariadb.sequences.catalog import Catalog, read_states
from primacy.model import Finding
from primacy.sqlwire.table_names import TableName

_DECODED = """CONVERT(CONVERT(BINARY
  SUBSTRING_INDEX(SUBSTRING_INDEX(NAME, '#', 1), '/', {}) USING filename) USING utf8mb4)"""
"""Decodes the database (1) or the table (-1) from InnoDB's `db/table#P#partition`."""
# The name of an unfinished table begins with `#`.
_TABLES = f"""
SELECT DISTINCT {_DECODED.format(1)} AS db, {_DECODED.format(-1)} AS tbl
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
    return _transaction_id_findings(connection) + _cascade_findings(connection)


def _cascade_findings(connection: Connection) -> list[Finding]:
    """Warn of versioned tables with cascading foreign keys.

    A cascade is not logged. Each replica repeats it, with a time that lacks the fraction.
    """
    if not (names := _first_names(tables_where(connection, _WITH_CASCADE))):
        return []
    message = (
        f"these versioned tables have foreign keys with CASCADE or SET NULL: {names}. Such an"
        " action gives the replicas another history, which can stop them later"
    )
    remedy = "Make those foreign keys RESTRICT, and change the dependent rows with statements."
    return [Finding("writers", "warning", message, remedy)]


def _transaction_id_findings(connection: Connection) -> list[Finding]:
    if not (names := _first_names(tables_where(connection, _BY_TRANSACTION))):
        return []
    message = (
        f"these tables are versioned by transaction ID: {names}."
        " Their changes are logged as statements, so replicas and restores can get other rows"
    )
    remedy = "Copy their rows into tables whose ROW START and ROW END columns are TIMESTAMP(6)."
    code = FindingCode.UNSUPPORTED_TABLES
    return [Finding("writers", "critical", message, remedy, is_problem=True, code=code)]


def of_sequences(connection: Connection, catalog: Catalog) -> list[Finding]:
    """Name the cached sequences that no indexed column has as its default.

    A new primary cannot look up their highest used value, and can only skip ahead by an estimate.
    See `sequences/`.
    """
    rows(connection, "SET SESSION lock_wait_timeout = 1")
    indexed = {each.sequence for each in catalog.columns(connection) if each.is_quick_to_search}
    unindexed = sorted(set(catalog.sequences(connection)) - indexed)
    states = read_states(connection, unindexed)
    if not (names := _first_names(name for name, it in states.items() if it.cache > 1)):
        return []
    message = (
        f"these sequences have a cache, and no indexed number has them as its default: {names}."
        " If one is used much faster than ever before just as the primary fails, values can repeat"
    )
    return [Finding("writers", "warning", message, "Run `ALTER SEQUENCE name NOCACHE` for each.")]


def tables_where(connection: Connection, condition: str) -> Iterator[TableName]:
    """Yield the tables whose row in `INNODB_SYS_TABLES` meets an SQL condition."""
    for row in rows(connection, _TABLES.format(condition)):
        yield TableName(str(row["db"]), str(row["tbl"]))


def _first_names(tables: Iterator[TableName]) -> str:
    return ", ".join(map(str, islice(tables, NAMES_SHOWN)))
