"""Translates server errors into primacy's error classes, keeping their number and message.

`Unavailable` means no answer, no connection or a lock timeout. `OutcomeUnknown` means that the
connection was lost during a statement. `Rejected` means a missing privilege or a wrong password.
Everything else is a `Conflict`.
"""

import re

import pymysql

from primacy.errors import Conflict, OutcomeUnknown, PrimacyError, Rejected, Unavailable

ACCESS_DENIED = 1045
LOCK_WAIT_TIMEOUT = 1205
DEADLOCK = 1213
NO_SUCH_THREAD = 1094
NO_SUCH_TABLE = 1146
"""Also reported if the table's database is missing."""
NO_SUCH_DATABASE = 1049
READ_ONLY = 1290
OUT_OF_ORDER_SEQUENCE = 1950

ACCOUNT_LOCKED = 4151
"""Reported by a peer that has temporarily excluded this node."""

_NOT_NOW = frozenset(
    {LOCK_WAIT_TIMEOUT, DEADLOCK, ACCOUNT_LOCKED, 3118, 1040, 1053, 1129, 2002, 2003, 2006}
)
"""Locks, locked accounts, and a server that is full, shutting down or unreachable."""
_LOST = frozenset({0, 2013, 1927, 1317})
"""The connection was lost or killed, or the statement was interrupted."""
_NEEDS_OPERATOR = frozenset({1044, 1045, 1142, 1143, 1226, 1227, 1524, 1698, 1820, 1862, 3159})
"""Refused logins, missing privileges, expired passwords and limits of an account."""

LOCKED = frozenset({LOCK_WAIT_TIMEOUT, DEADLOCK, 1969, 3024, 3572})
"""A statement did not get a lock, or ran out of the time that the agent gave it."""
_STORAGE = frozenset({3, 28, 1021, 1026, 1030, 1037, 1041, 1114, 1180, 1598})
"""Failed writes, and a lack of disk space or memory."""

UPSTREAM_UNREACHABLE = frozenset(
    {1040, 1045, 1053, 1129, 1130, 1158, 1159, 1160, 1161, 1597, 1927, 3118, 4151, 13117, 13120}
)
"""Receiver errors for an upstream that is down, has no free connection or excludes this node.

Like the client errors 2000-2999, they indicate no fault in this node's log, and the receiver
retries. MariaDB's 1597 and MySQL's 13120 are a failed command between the login and the first
event.
"""

LOG_REFUSED = frozenset({1236, 13114})
"""The upstream cannot send its log from the requested position."""

EVENT_NOT_QUEUED = 1595
"""MariaDB's receiver has not stored an event, because of its checksum or a failed write."""
RELAY_LOG_FAILED = frozenset({EVENT_NOT_QUEUED, 13122})
"""The receiver could not write or sync its relay log."""

ROWS_DIFFER = frozenset({1062, 1032})
"""A replicated row is already there, or the row that it changes is not."""

ALREADY_CHANGED = frozenset({1507, 1508, 1517, 1537, 1539, 4092})
"""A partition or event to be added exists, or a partition, event or view to be dropped does not."""

DIVERGED = frozenset({*LOG_REFUSED, OUT_OF_ORDER_SEQUENCE, *ROWS_DIFFER})
"""Replication errors which mean that this log is not a prefix of the upstream's."""

UNREADABLE_REPLICA_FILES = frozenset({1201, 1371, 1380})
"""The server rarely syncs `master.info` and `relay-log.info`, so a power failure can spoil them."""
NOT_IN_THE_DATA = frozenset(
    {LOCK_WAIT_TIMEOUT, DEADLOCK, READ_ONLY, 28, 1021, 1037, 1038, 1041, 1114, 1126, 1135, 1153}
    | {1197, 1286, 1524, 1705, 1792, 1864, 3675}
)
"""Applier errors that come from a lock, a limit, a setting or a missing plugin. A new copy of the
data would not remove the cause."""

POSITION_TABLE_CHANGED = re.compile(
    r"[\w ]+: failed to update GTID state in mysql\.gtid_slave_pos: (1146|1062): "
    r"|Could not execute \w+ event on table mysql\.gtid_slave_pos; Duplicate entry "
    r"|Error processing replication GTID position tables: Table '\S+' doesn't exist"
    r"|Error '(Commit failed|Connection was killed|Query execution was interrupted)[^']*'"
    r" on query\..*Query: '[^']*gtid_slave_pos"
)
"""The messages of an applier that a dump of `gtid_slave_pos` has stopped. A key can be taken, a
transaction can come between `DROP` and `CREATE`, or the agent can have ended a deadlock."""


def code_of(error: pymysql.MySQLError) -> int:
    """Return the error number, or 0 if the driver gives none, as for a lost connection."""
    first = error.args[0] if error.args else 0
    return first if isinstance(first, int) else 0


def is_about_an_object(error: pymysql.MySQLError) -> bool:
    """Return whether a working server refused a statement because of the table that it names.

    The codes from 2000 to 2999 are the client's own, for a failed connection.
    """
    code = code_of(error)
    is_lost = code in _LOST | _NOT_NOW or 2000 <= code < 3000
    return code in LOCKED or not (is_lost or code in _STORAGE | _NEEDS_OPERATOR)


def is_about_the_account(error: PrimacyError) -> bool:
    """Return whether the server refused a login or a privilege.

    1130 is a host that may not connect, and 3118 is MySQL's code for a locked account.
    """
    return server_code(error) in _NEEDS_OPERATOR | {ACCOUNT_LOCKED, 1130, 3118}


def server_code(error: PrimacyError) -> int:
    """Return the number of the server error that was translated, or 0."""
    return code_of(error.__cause__) if isinstance(error.__cause__, pymysql.MySQLError) else 0


def translated(error: pymysql.MySQLError) -> PrimacyError:
    """Convert a driver error to the matching `PrimacyError`."""
    code = code_of(error)
    message = str(error.args[1]) if len(error.args) > 1 else str(error)
    what = f"server error {code}: {message}"
    if code in _NOT_NOW:
        problem: PrimacyError = Unavailable(what, hint="Try again.")
    elif code in _LOST:
        problem = OutcomeUnknown(what, hint="The statement may or may not have run.")
    elif code in _NEEDS_OPERATOR:
        problem = Rejected(what, hint="The accounts of primacy were changed in this server.")
    else:
        problem = Conflict(what, hint="Check `primacy status` and the server's log.")
    problem.__cause__ = error
    return problem
