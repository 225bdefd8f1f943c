"""Keeps a loaded dump from giving a MariaDB server the position of another.

A dump of all databases replaces `mysql.gtid_slave_pos` on every node. A replication filter cannot
prevent that, because an applier with any filter on tables also skips each `ALTER SEQUENCE`.

A running server has its position in memory, but a starting one believes the row with the highest
`sub_id`. The table's `.frm` file has a unique ID, which shows whether the table has been replaced
since the last start.

- If it has, the starting server forgets that position, and continues from the end of its own binary
  log.
- An applier stops if a write comes between the dump's `DROP` and its `CREATE`, or if it needs a key
  that the dump has taken. Its threads can also deadlock on the table, in which case the agent stops
  it. The agent then creates or empties the table, salvages the relay log without the changes of
  that table, and attaches the replica again.
- A restore also creates or empties the table, and goes on.
"""

from pathlib import Path

from primacy.engines.mariadb.binlog.transactions import Transaction
from primacy.engines.mariadb.gtid import DOMAIN
from primacy.engines.mariadb.settings import Layout, MariaDbSettings
from primacy.engines.node_state import replace_durably
from primacy.sqlwire.table_names import TableName, leading_name

POSITION_TABLE = TableName("mysql", "gtid_slave_pos")
_CREATE_TABLE = (
    "SET STATEMENT sql_log_bin = 0 FOR CREATE TABLE IF NOT EXISTS mysql.gtid_slave_pos"
    " (domain_id INT UNSIGNED, sub_id BIGINT UNSIGNED, server_id INT UNSIGNED NOT NULL,"
    " seq_no BIGINT UNSIGNED NOT NULL, PRIMARY KEY (domain_id, sub_id)) ENGINE = InnoDB"
)
EMPTYING_TABLE = (
    _CREATE_TABLE,
    f"SET STATEMENT sql_log_bin = 0 FOR DELETE FROM {POSITION_TABLE} WHERE domain_id = {DOMAIN}",
)
"""These let an applier that a dump has stopped try again. It uses a new key each time."""
_DEFINITION = "mysql/gtid_slave_pos.frm"
_FORGET_POSITION = (
    "SET GLOBAL gtid_strict_mode = OFF;\n"
    f"SET GLOBAL gtid_slave_pos = REGEXP_REPLACE(@@gtid_slave_pos, '^{DOMAIN}-[^,]*,?', '');\n"
    "SET GLOBAL gtid_strict_mode = ON;\n"
)
"""Removes domain 0 from the position, which strict mode would refuse."""


def changes_only_table(transaction: Transaction) -> bool:
    """Whether a transaction changes only `gtid_slave_pos`, so that a salvage can leave it out."""
    statement = transaction.statement
    if statement is None:
        return transaction.tables == {str(POSITION_TABLE).encode()} and transaction.xid != 0
    if not transaction.is_standalone or POSITION_TABLE.name.encode() not in statement.text:
        return False
    code = statement.head()
    words = [each.keyword or each.text for each in code]
    # A RENAME, or a DROP with a list of names, may concern another table as well.
    if "TABLE" not in words[:4] or "RENAME" in words or (words[0] == "DROP" and "," in words):
        return False
    return leading_name(code[words.index("TABLE") + 1 :]).within(statement.schema) == POSITION_TABLE


def ensuring_table(settings: MariaDbSettings) -> list[str]:
    """Return the statements that create or empty the table, if it is missing or was replaced.

    They must run before an applier starts, and before its position is changed.
    """
    is_replaced = is_missing(settings) or _new_definition(settings.layout)
    return [*EMPTYING_TABLE] if is_replaced else []


def is_missing(settings: MariaDbSettings) -> bool:
    """Whether MariaDB lacks the table. If it starts so, it cannot replicate until it restarts."""
    is_needed = settings.dialect.engine == "mariadb"
    return is_needed and not (settings.layout.data / _DEFINITION).exists()


def position_sql(settings: MariaDbSettings) -> str:
    """Return what a starting server must run. Its binary log then gives its position."""
    if is_missing(settings):
        return f"{_CREATE_TABLE};\n"
    return _FORGET_POSITION if _new_definition(settings.layout) else ""


def note_start(layout: Layout) -> None:
    """Record that the server has run `position_sql`."""
    if definition := _new_definition(layout):
        replace_durably(layout.position_table, definition)


def _new_definition(layout: Layout) -> bytes:
    """Return the table's `.frm` file if it has changed since the last start, or else nothing.

    The result is also empty if the table is missing, as it always is on MySQL.
    """
    definition = _read(layout.data / _DEFINITION)
    return b"" if definition == _read(layout.position_table) else definition


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return b""
