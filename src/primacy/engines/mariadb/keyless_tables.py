"""Names the tables that have neither a primary key nor a unique key on NOT NULL columns.

Migrations drop keys in passing, so the tables are listed only once schema changes have stopped.
"""

from collections.abc import Iterator

from primacy.engines.mariadb.connection import Connection, is_mariadb, rows
from primacy.engines.mariadb.data_checks import NAMES_SHOWN
from primacy.engines.mariadb.inexact_logging import tables_where
from primacy.model import Finding
from primacy.sqlwire.table_names import TableName

QUIET_S = 8.0
"""A migration is over when no schema change has begun for this long."""
WAIT_MAX_S = 600.0
"""The tables are listed anyway if the changes never stop, as with MySQL's temporary tables."""

_CHANGES = (
    "SHOW GLOBAL STATUS WHERE Variable_name IN ('Com_create_table', 'Com_alter_table',"
    " 'Com_rename_table', 'Com_drop_table', 'Com_create_index', 'Com_drop_index', 'Com_drop_db')"
)
_OF_MARIADB = """FLAG & 0x3000 <> 0x3000 AND TABLE_ID IN (
  SELECT TABLE_ID FROM information_schema.INNODB_SYS_INDEXES WHERE NAME = 'GEN_CLUST_INDEX')"""
"""InnoDB gives a table without a key a hidden index. The flags exclude sequences."""
_OF_MYSQL = """
SELECT TABLE_SCHEMA AS db, TABLE_NAME AS tbl FROM information_schema.COLUMNS
JOIN information_schema.TABLES USING (TABLE_SCHEMA, TABLE_NAME) WHERE TABLE_TYPE = 'BASE TABLE'
GROUP BY 1, 2 HAVING NOT MAX(COLUMN_KEY = 'PRI') ORDER BY 1, 2"""
_OWN_SCHEMAS = ("mysql", "sys", "performance_schema", "primacy")


class KeylessTables:
    """Watches a primary for schema changes, and keeps the finding about tables without a key."""

    def __init__(self) -> None:
        self.findings: list[Finding] = []
        self._change_count = -1
        """The schema changes that the server has counted. -1 makes the first look count as a
        change."""
        self._changes_s: tuple[float, float] | None = None
        """When the first and the last change since the last listing were noticed."""

    def note_changes(self, connection: Connection, now_s: float) -> None:
        count = sum(int(str(row["Value"])) for row in rows(connection, _CHANGES))
        if count != self._change_count:
            self._change_count = count
            self._changes_s = (self._changes_s[0] if self._changes_s else now_s, now_s)

    def list_if_due(self, connection: Connection, now_s: float) -> None:
        if self._changes_s is None:
            return
        first_s, last_s = self._changes_s
        if now_s - last_s >= QUIET_S or now_s - first_s >= WAIT_MAX_S:
            names = [str(it) for it in _keyless_tables(connection) if it.schema not in _OWN_SCHEMAS]
            self.findings, self._changes_s = [_finding(names)] if names else [], None


def _keyless_tables(connection: Connection) -> Iterator[TableName]:
    if is_mariadb(connection):
        return tables_where(connection, _OF_MARIADB)
    return (TableName(str(row["db"]), str(row["tbl"])) for row in rows(connection, _OF_MYSQL))


def _finding(names: list[str]) -> Finding:
    more = f" and {len(names) - NAMES_SHOWN} more" if len(names) > NAMES_SHOWN else ""
    message = (
        "these tables have neither a primary key nor a unique NOT NULL key:"
        f" {', '.join(names[:NAMES_SHOWN])}{more}. Replicas have to search them for each changed"
        " row, and can fall behind or stop"
    )
    remedy = (
        "Add a primary key on existing columns. For a new AUTO_INCREMENT column, copy the rows into"
        " a new table and swap the two with RENAME TABLE."
    )
    return Finding("table-keys", "warning", message, remedy)
