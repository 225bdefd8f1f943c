"""Ends the waits for locks that delay a change of primary, or that would never end.

The server does not reveal which session holds a metadata lock or the global read lock. So when
replication or the agent waits for a lock, all client sessions of that replica are ended.
"""

import pymysql

from primacy.engines.mariadb.accounts import is_own_account
from primacy.engines.mariadb.connection import Connection, Row, rows, value
from primacy.engines.mariadb.errors import NO_SUCH_THREAD, code_of
from primacy.engines.mariadb.observe import is_read_only, semi_sync_counters

_SESSIONS = "SELECT ID, USER, HOST, COMMAND, STATE FROM information_schema.PROCESSLIST"
_ROW_LOCK_WAITS = (
    "SELECT trx_mysql_thread_id AS id FROM information_schema.INNODB_TRX"
    " WHERE trx_state = 'LOCK WAIT'"
)
_POSITION_DEADLOCK = (
    "SELECT DISTINCT changing.ID FROM information_schema.PROCESSLIST changing"
    " JOIN information_schema.PROCESSLIST other USING (USER)"
    " WHERE USER = 'system user' AND changing.STATE LIKE 'Waiting for %'"
    " AND changing.INFO RLIKE '^[^(]* TABLE [^(]*gtid_slave_pos'"
    " AND other.ID <> changing.ID AND other.STATE = 'Waiting for table metadata lock'"
)
"""Finds an applier that waits to change `gtid_slave_pos`, while another waits for a table."""
_BUSY_APPLIERS = (
    "SELECT ID AS id FROM information_schema.PROCESSLIST WHERE USER = 'system user'"
    " AND STATE NOT RLIKE '^Waiting for (prior|preceding|dependent) ' AND (INFO IS NOT NULL"
    " OR ID IN (SELECT trx_mysql_thread_id FROM information_schema.INNODB_TRX))"
)
"""The appliers that have work, except those that only wait for their turn to commit."""
_OTHER_LOCK_HOLDERS = (
    "SELECT ID FROM information_schema.PROCESSLIST WHERE USER <> 'system user' AND ID IN"
    " (SELECT trx_mysql_thread_id FROM information_schema.INNODB_TRX WHERE trx_lock_structs)"
)
_SERVER_USERS = ("system user", "event_scheduler", "unauthenticated user")


def waits_for_lock(connection: Connection) -> bool:
    """Return whether replication or the agent is waiting for a lock."""
    internal = filter(is_internal, rows(connection, _SESSIONS))
    waiting = {row["id"] for row in rows(connection, _ROW_LOCK_WAITS)}
    return any(each["ID"] in waiting or _waits_for_table(each) for each in internal)


def end_blocking_clients(connection: Connection) -> list[str]:
    """End the client sessions if an internal session waits for a lock. Return their names.

    A primary is left alone, and so is a former one with a waiting commit, which no kill can end.
    """
    if not is_read_only(value(connection, "SELECT @@global.read_only")):
        return []
    if int(semi_sync_counters(connection).get("source_wait_sessions", 0)):
        return []
    if not waits_for_lock(connection) or end_position_deadlock(connection):
        return []
    clients = client_sessions(connection)
    for each in clients:
        kill(connection, each["ID"])
    return [f"{each['USER']}@{each['HOST']} (connection {each['ID']})" for each in clients]


def end_position_deadlock(connection: Connection) -> bool:
    """Stop MariaDB's applier if it is blocking itself, and return whether it was.

    A loaded dump replaces `gtid_slave_pos`. Its statement can ask for the lock on that table before
    an earlier transaction has recorded its position there. Each then waits for the other.
    """
    found = rows(connection, _POSITION_DEADLOCK)
    for each in found:
        kill(connection, each["ID"])
    return bool(found)


def end_wait_for_prepared(connection: Connection) -> bool:
    """Interrupt an applier that waits for a prepared XA transaction, and return whether one did.

    In a table without a key, the applier searches through rows that the primary could skip. The
    commit that would release them comes later in the log. Nothing is done while an applier can
    still go on, or while a session holds row locks and so may be the cause. MariaDB tries once more
    after the first interruption.
    """
    if not rows(connection, "XA RECOVER") or rows(connection, _OTHER_LOCK_HOLDERS):
        return False
    busy = {row["id"] for row in rows(connection, _BUSY_APPLIERS)}
    if busy - {row["id"] for row in rows(connection, _ROW_LOCK_WAITS)}:
        return False
    for thread in busy:
        kill(connection, thread)
    return bool(busy)


def client_sessions(connection: Connection) -> list[Row]:
    return [each for each in rows(connection, _SESSIONS) if not is_internal(each)]


def kill(connection: Connection, thread: object, *, only_query: bool = False) -> None:
    """End a session or its statement. A session that has already ended is not an error.

    Without SOFT, MariaDB would end a commit's wait for replicas. MySQL skips that comment.
    """
    try:
        rows(connection, f"KILL /*M! SOFT */ {'QUERY' if only_query else 'CONNECTION'} %s", thread)
    except pymysql.MySQLError as error:
        if code_of(error) != NO_SUCH_THREAD:
            raise


def is_internal(session: Row) -> bool:
    user = str(session["USER"])
    command = str(session["COMMAND"])
    return user in _SERVER_USERS or is_own_account(user) or command.startswith("Binlog")


def _waits_for_table(session: Row) -> bool:
    state = str(session["STATE"])
    return state.startswith("Waiting") and state.endswith((" lock", "table flush"))
