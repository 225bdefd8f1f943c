"""Names the tables and sequences that MariaDB's binary log does not describe exactly.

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
from primacy.sqlwire.volatile_defaults import TableName

_DECODED = """CONVERT(CONVERT(BINARY
  SUBSTRING_INDEX(SUBSTRING_INDEX(NAME, '#', 1), '/', {}) USING filename) USING utf8mb4)"""
"""A partition's name follows a `#`, and the name of an unfinished table begins with one."""
_TABLES = f"""
SELECT DISTINCT {_DECODED.format(1)} AS db, {_DECODED.format(-1)} AS tbl
FROM information_schema.INNODB_SYS_TABLES WHERE NAME NOT LIKE '%/#%' AND TABLE_ID IN (
  SELECT TABLE_ID FROM information_schema.INNODB_SYS_COLUMNS WHERE {{}}) ORDER BY 1, 2"""
_INTEGER_ROW_START = "MTYPE = 6 AND PRTYPE & 0xC000 = 0x4000"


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


def of_sequences(connection: Connection, catalog: Catalog) -> list[Finding]:
    """Name the sequences for which a promotion has only its margin. See `sequences/`."""
    rows(connection, "SET SESSION lock_wait_timeout = 1")
    indexed = {each.sequence for each in catalog.columns(connection) if each.is_quick_to_search}
    others = sorted(set(catalog.sequences(connection)) - indexed)
    states = read_states(connection, others)
    if not (names := _first_names(name for name, it in states.items() if it.cache > 1)):
        return []
    message = (
        f"these sequences have a cache, and no indexed number has them as its default: {names}."
        " If one is used much faster than ever before just as the primary fails, values can repeat"
    )
    return [Finding("writers", "warning", message, "Run `ALTER SEQUENCE name NOCACHE` for each.")]


def _tables_with(connection: Connection, columns: str) -> Iterator[TableName]:
    for row in rows(connection, _TABLES.format(columns)):
        yield TableName(str(row["db"]), str(row["tbl"]))


def _first_names(tables: Iterator[TableName]) -> str:
    return ", ".join(map(str, islice(tables, NAMES_SHOWN)))
