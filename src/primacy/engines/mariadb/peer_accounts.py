"""Keeps the replication accounts of a running server in step with the cluster's nodes.

Accounts are local to each server and are never written to the binary log.
"""

from collections.abc import Set

from primacy.engines.mariadb.accounts import node_of_account, replication_account, replication_sql
from primacy.engines.mariadb.connection import Connection, rows
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.model import NodeId


def nodes_with_accounts(connection: Connection) -> set[NodeId]:
    """Return the nodes that have a replication account, including removed nodes."""
    found = rows(connection, "SELECT User AS name FROM mysql.tables_priv WHERE Db = 'primacy'")
    return {node for row in found if (node := node_of_account(str(row["name"]))) is not None}


def sync_accounts(
    connection: Connection, settings: MariaDbSettings, peers: Set[NodeId], locked: Set[NodeId]
) -> None:
    """Create the accounts of added nodes and lock those of removed nodes."""
    rows(connection, "SET SESSION sql_log_bin = 0, lock_wait_timeout = 0")
    known = nodes_with_accounts(connection)
    # A locked account may be that of a former node, with a password from before a recovery.
    for statement in replication_sql(settings, peers - (known - locked)):
        rows(connection, statement)
    for node in sorted(known - peers - locked):
        rows(connection, "ALTER USER %s@'%%' ACCOUNT LOCK", replication_account(node))
