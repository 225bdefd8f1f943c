"""Names the tables and sequences that MariaDB's binary log does not describe exactly.

They are looked up in InnoDB's dictionary, because `information_schema.COLUMNS` would open views,
and so run users' functions as the agent.
"""

from collections.abc import Iterator
from itertools import islice

from primacy.codes import FindingCode
from primacy.engines.mariadb.base_tables import held_table
from primacy.engines.mariadb.connection import Connection, integer, rows
from primacy.engines.mariadb.data_checks import NAMES_SHOWN
from primacy.model import Finding
from primacy.sqlwire.volatile_defaults import TableName

_DECODED = """CONVERT(CONVERT(BINARY
  SUBSTRING_INDEX(SUBSTRING_INDEX(NAME, '#', 1), '/', {}) USING filename) USING utf8mb4)"""
"""A partition's name follows a `#`, and the name of an unfinished table begins with one."""
_TABLES = f"""
SELECT DISTINCT {_DECODED.format(1)} AS db, {_DECODED.format(-1)} AS tbl
FROM information_schema.INNODB_SYS_TABLES WHERE NAME NOT LIKE '%/#%' AND TABLE_ID IN (
  SELECT TABLE_ID FROM information_schema.INNODB_SYS_COLUMNS WHERE {{}}) ORDER BY 1, 2"""
_INTEGER_ROW_START = "MTYPE = 6 AND PRTYPE & 0xC000 = 0x4000"
_SEQUENCE_COLUMNS = """MTYPE = 6 AND NAME IN ('next_not_cached_value', 'cache_size')
  AND POS IN (0, 5) GROUP BY TABLE_ID HAVING COUNT(*) = 2"""


def of_versioning(connection: Connection) -> list[Finding]:
    if not (names := _first_names(_tables_with(connection, _INTEGER_ROW_START))):
        return []
    message = (
        f"these tables are versioned by transaction ID: {names}."
        " Their changes are logged as statements, so replicas and restores can get other rows"
    )
    remedy = "Copy their rows into tables whose ROW START and ROW END columns are TIMESTAMP(6)."
    code = FindingCode.UNSUPPORTED_TABLES
    return [Finding("writers", "critical", message, remedy, is_problem=True, code=code)]


def of_sequences(connection: Connection) -> list[Finding]:
    """Other sessions use a cache at once, but it is logged when the statement that filled it ends.

    No replica can know how far such a statement has come, so a promotion cannot make up for it.
    """
    rows(connection, "SET SESSION lock_wait_timeout = 1")
    sequences = _tables_with(connection, _SEQUENCE_COLUMNS)
    if not (names := _first_names(each for each in sequences if _has_cache(connection, each))):
        return []
    message = (
        f"these sequences have a cache: {names}."
        " After a failover or a restore, they can repeat values that committed rows already have"
    )
    return [Finding("writers", "warning", message, "Run `ALTER SEQUENCE name NOCACHE` for each.")]


def _tables_with(connection: Connection, columns: str) -> Iterator[TableName]:
    for row in rows(connection, _TABLES.format(columns)):
        yield TableName(str(row["db"]), str(row["tbl"]))


def _first_names(tables: Iterator[TableName]) -> str:
    return ", ".join(map(str, islice(tables, NAMES_SHOWN)))


def _has_cache(connection: Connection, sequence: TableName) -> bool:
    query = f"SELECT cache_size FROM {sequence.quoted} LIMIT 1"
    with held_table(connection, sequence.quoted) as is_table:
        return is_table and integer(connection, query) > 1
