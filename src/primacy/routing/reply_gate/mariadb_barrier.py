"""Proves that MariaDB's replicas have every commit whose wait for them has ended.

A hard `KILL` ends that wait for a whole group of commits, which then succeed. The server counts
them in `Rpl_semi_sync_master_no_tx` before they become visible. Reading the counter costs as much
as ten simple queries, so the gate does it only after a doubt. With `log_warnings = 4`, the server
logs every `KILL` before it takes effect, whatever its route, and that line is the doubt.

1. Make the server log kills, to the file that the gate reads.
2. Look for a statement that has been killed and still runs. It may yet skip its wait, without a
   further line in the log, so the gate is blind until it has ended.
3. Read the counter, which now includes all other kills. If it is the same as at the last barrier,
   nothing needs to be committed.
4. Otherwise commit a row, and check that `Rpl_semi_sync_master_yes_tx` has risen. Commits wait in
   the order of the log, so the one that was acknowledged follows all that step 3 has counted.

`FLUSH STATUS` resets both counters, so a count is compared together with the time of the last
reset. An acknowledgement since then covers whatever the reset has hidden.

The commit has no timeout, for the reason given in `barrier.py`. Only its wait for a lock has one,
since the holder of `FLUSH TABLES WITH READ LOCK` may be a client whose reply the gate keeps.
"""

import re
from pathlib import Path
from typing import NamedTuple

import pymysql

from primacy.engines.mariadb.connection import Connection, Session, Target, integer, rows
from primacy.engines.mariadb.errors import LOCK_WAIT_TIMEOUT, code_of
from primacy.errors import PrimacyError, Unavailable
from primacy.routing.reply_gate.gate import WritesLocked

KILLED = re.compile(rb"KILLED")
"""The reason in the line that a kill leaves. The words around it depend on `lc_messages`."""
UNLIMITED_S = 365 * 86400.0
LOCKED_S = 10
"""How long a lock on the server or on the barrier's table may delay a barrier."""

_LOG_KILLS = "SET GLOBAL log_warnings = GREATEST(@@global.log_warnings, 4)"
_DYING = """
SELECT COUNT(*) FROM information_schema.PROCESSLIST
WHERE COMMAND = 'Busy' OR COMMAND = 'Killed' AND (INFO IS NOT NULL OR STATE <> '')
"""
"""A session is `Busy` while a kill is being delivered. An idle one forgets that it was killed."""
_COUNTERS = """
SHOW GLOBAL STATUS WHERE Variable_name IN ('Uptime', 'Uptime_since_flush_status',
  'Rpl_semi_sync_master_no_tx', 'Rpl_semi_sync_master_yes_tx')
"""
"""From MariaDB 11.5, a session has a time of its own for the last reset."""
_BEFORE_COMMIT = (
    "SET SESSION binlog_format = ROW, lock_wait_timeout = %s, innodb_lock_wait_timeout = %s"
)
"""The row is locked only by other commits, for as long as they wait for a replica."""
_COMMIT = "UPDATE primacy.marker SET n = n + 1 WHERE id = 1 AND NOT @@global.read_only"
"""A primary that has disabled writes must not add to its log."""
_IS_ASYNCHRONOUS = "SELECT NOT (@@global.rpl_semi_sync_master_enabled OR @@global.read_only)"


class _Counters(NamedTuple):
    skipped: int
    acknowledged: int
    reset_at_s: int
    """In whole seconds since the server's start."""
    may_be_reset_again: bool
    """Whether that second has not ended, so that another reset would look the same."""


class MariaDbBarrier:
    """The barrier of one router process, which keeps its connection."""

    def __init__(self, target: Target, log: Path) -> None:
        self._session = Session("barrier", target, keeps_waiting=True)
        self._log = log
        self._cleared: tuple[Connection, int, int] | None = None
        """The last count that a barrier has cleared, after its connection and before its reset."""

    async def commit(self) -> bool:
        """Return once the replicas have all visible commits, or raise `OSError`.

        The result is True if a commit might skip its wait without a new line in the log.
        """
        try:
            return await self._session.run(self._check, within_s=UNLIMITED_S)
        except PrimacyError as error:
            raise ConnectionError(error.what) from error

    def _check(self, connection: Connection) -> bool:
        is_blind = self._is_blind(connection)
        counters = _read_counters(connection)
        count = (connection, counters.skipped, counters.reset_at_s)
        has_hidden_none = counters.acknowledged or not counters.reset_at_s
        if count != self._cleared and (counters.skipped or not has_hidden_none):
            _commit(connection, counters)
            self._cleared = None if counters.may_be_reset_again else count
        return is_blind

    def _is_blind(self, connection: Connection) -> bool:
        try:
            self._log.stat()
            rows(connection, _LOG_KILLS)
            rows(connection, "FLUSH LOCAL ERROR LOGS")  # The file may have been replaced.
            return integer(connection, _DYING) > 0
        except OSError, pymysql.OperationalError:  # The list needs space on the disk.
            return True


def _read_counters(connection: Connection) -> _Counters:
    found = {row["Variable_name"]: int(str(row["Value"])) for row in rows(connection, _COUNTERS)}
    since_reset_s = found["Uptime_since_flush_status"]
    return _Counters(
        skipped=found["Rpl_semi_sync_master_no_tx"],
        acknowledged=found["Rpl_semi_sync_master_yes_tx"],
        reset_at_s=found["Uptime"] - since_reset_s,
        may_be_reset_again=not since_reset_s,
    )


def _commit(connection: Connection, before: _Counters) -> None:
    """Have a commit acknowledged, unless the primary confirms writes without replicas anyway."""
    if integer(connection, _IS_ASYNCHRONOUS):
        return
    rows(connection, _BEFORE_COMMIT, LOCKED_S, int(UNLIMITED_S))
    try:
        rows(connection, _COMMIT)
    except pymysql.OperationalError as error:
        if code_of(error) == LOCK_WAIT_TIMEOUT:
            raise WritesLocked("a lock such as FLUSH TABLES WITH READ LOCK blocks writes") from None
        raise
    if _read_counters(connection).acknowledged <= before.acknowledged:
        raise Unavailable("no replica has acknowledged the router's commit", hint="Try again.")
