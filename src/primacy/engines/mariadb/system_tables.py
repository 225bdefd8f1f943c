"""Recreates the server's own grant tables after one was dropped, or a dump stopped half-way.

Without them no account can be changed and the server does not start. Their definitions differ
between versions, so they are saved while they exist. The lost rows cannot be restored.
"""

from contextlib import suppress

import msgspec

from primacy.engines.mariadb.connection import Connection, rows
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.node_state import replace_durably

RELOAD_ACCOUNTS = "Load the mysql database from a dump, or create the accounts and grants again."
_SHARED = ("db", "tables_priv", "columns_priv", "procs_priv", "proxies_priv")
_NAMES = {
    "mariadb": (*_SHARED, "global_priv", "roles_mapping", "event", "gtid_slave_pos"),
    "mysql": (
        *_SHARED,
        *("user", "global_grants", "default_roles", "role_edges", "password_history"),
        *("component", "plugin", "slave_worker_info"),
    ),
}


def missing_tables(connection: Connection, settings: MariaDbSettings) -> list[str]:
    present = {next(iter(row.values())) for row in rows(connection, "SHOW TABLES FROM mysql")}
    return [name for name in _NAMES[settings.dialect.engine] if name not in present]


def save_definitions(connection: Connection, settings: MariaDbSettings) -> None:
    """Save the definitions to a file if they have changed. No table may be missing. Blocks."""
    definitions = {
        name: str(rows(connection, f"SHOW CREATE TABLE mysql.{name}")[0]["Create Table"])
        for name in _NAMES[settings.dialect.engine]
    }
    if definitions != _saved_definitions(settings):
        replace_durably(settings.layout.system_tables, msgspec.json.encode(definitions))


def recreating_statements(settings: MariaDbSettings) -> list[str]:
    """Return the statements that create whichever tables are missing, without logging them."""
    # MariaDB's system tables use Aria, which `enforce_storage_engine` would replace.
    relaxed = ", enforce_storage_engine = NULL" if settings.dialect.engine == "mariadb" else ""
    return [
        f"SET SESSION sql_log_bin = 0{relaxed}",
        *(
            " ".join(definition.split("\n")).replace("TABLE ", "TABLE IF NOT EXISTS mysql.", 1)
            for definition in _saved_definitions(settings).values()
        ),
    ]


def _saved_definitions(settings: MariaDbSettings) -> dict[str, str]:
    with suppress(OSError, msgspec.DecodeError, UnicodeError):
        return msgspec.json.decode(settings.layout.system_tables.read_bytes(), type=dict[str, str])
    return {}
