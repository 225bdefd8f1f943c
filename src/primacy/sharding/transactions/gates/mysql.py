"""The gate on MariaDB and MySQL is a row, on which each commit takes a shared lock.

LOCK TABLES cannot serve: its shared form starves behind overlapping commits, and its exclusive
form waits for dumps and backups.

`base.py` says what a gate is for. Its row is in the table of decisions, with the id 'gate'. A
trigger takes the shared lock for a commit row, and the session for any other commit. `lock` selects
the row FOR UPDATE, and sets a short idle timeout, so that the server disconnects a frozen holder.

The log position cannot show whether anything has been committed, because heartbeats advance it too.
A commit of one shard therefore calls UUID_SHORT(), the server's only counter that takes no write.
Such a *tick* comes at the gate, and again before the client hears of the commit. So a commit that
was invisible at one reading of the counter has ticked by the time that another can depend on it.
Each reading is a tick too, so other readers can make a shard look changed, but never unchanged.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import cast

from primacy.driver.exceptions import Error, Unavailable
from primacy.engines.mariadb import gtid
from primacy.engines.mysql import gtids
from primacy.errors import Rejected
from primacy.sharding.query.catalog.mysql import GATE_TRIGGER
from primacy.sharding.sessions import Branch, LockTimeout, ShardSession
from primacy.sharding.transactions.gates.base import MARKER, Gate, Reading, branches_named
from primacy.sqlwire.gate import GATE_WAIT_S
from primacy.sqlwire.shards import DECISIONS_TABLE, FENCE_TABLE
lazy from primacy.sharding.sessions.mysql import MySqlSession

_TIMED_OUT = {1969, 3024}
_TABLE_DEFINITION_CHANGED = 1412
_ROW = f"FROM {DECISIONS_TABLE} WHERE id = 'gate'"
_LOCK = (  # Each server reads one of the two comments. One second is the shortest idle timeout.
    "SET SESSION wait_timeout = 1; SET TRANSACTION ISOLATION LEVEL READ COMMITTED; BEGIN;"
    f" /*M! SET STATEMENT max_statement_time={GATE_WAIT_S} FOR */"
    f" SELECT /*+ MAX_EXECUTION_TIME({GATE_WAIT_S * 1000:.0f}) */ id {_ROW} FOR UPDATE"
)
_UNLOCK = (
    f"SELECT (SELECT MAX(version) FROM {FENCE_TABLE}) {_ROW};"
    " COMMIT; SET SESSION wait_timeout = DEFAULT"
)
_MARK = "SET @_primacy_tick = UUID_SHORT()"
_TICKS_SINCE_MARK = "SELECT UUID_SHORT() - @_primacy_tick"
_EVICTABLE = "DO GET_LOCK(CONCAT('primacy_router_', CONNECTION_ID()), 0)"
"""Takes the user lock by which a move finds the connections that it may end."""
_PIN = f"SELECT version INTO @_primacy FROM {FENCE_TABLE} WHERE id = 1 LOCK IN SHARE MODE"
"""Keeps the fence from being raised until the transaction ends."""


class MySqlGate(Gate):
    clock = "UNIX_TIMESTAMP(NOW(6))"
    writes_take_snapshot = False
    install_hint = (
        "It is a trigger, so set log_bin_trust_function_creators = 1 on every node."
        " The agents then create it within seconds."
    )
    privileges_hint = (
        f"The user needs SELECT and UPDATE on {DECISIONS_TABLE}, and on MySQL XA_RECOVER_ADMIN."
        " Or add reads=per_shard to the URL."
    )

    def is_installed(self, session: ShardSession) -> bool:
        """Look for the row, which is added last. Only the registered user could see the trigger."""
        return bool(session.query(f"SELECT 1 {_ROW}"))

    def install(self, session: ShardSession) -> None:
        exists = (
            "SELECT 1 FROM information_schema.triggers WHERE event_object_schema = DATABASE()"
            f" AND event_object_table = '{DECISIONS_TABLE}' AND trigger_name = '{GATE_TRIGGER}'"
        )
        session.lock_timeout_s = 1.0
        try:
            if not session.query(exists):
                session.query(
                    f"CREATE TRIGGER IF NOT EXISTS {GATE_TRIGGER}"
                    f" BEFORE INSERT ON {DECISIONS_TABLE}"
                    " FOR EACH ROW BEGIN DECLARE n int; IF NEW.committed = 1 THEN"
                    f" SELECT count(*) INTO n {_ROW} LOCK IN SHARE MODE; END IF; END"
                )
            if not self.is_installed(session):
                # The value 2 marks a row that is neither a commit nor an abort.
                session.query(f"INSERT IGNORE INTO {DECISIONS_TABLE} VALUES ('gate', 2, 0)")
        finally:
            session.lock_timeout_s = 0.0

    def lock(self, session: ShardSession) -> None:
        try:
            session.query(_LOCK)
        except Error as error:
            if _code(error) in _TIMED_OUT:
                raise LockTimeout(error.what) from error
            raise

    def unlock(self, session: ShardSession) -> Reading:
        if not (rows := session.query(_UNLOCK)):
            raise Unavailable("the gate has been deleted", hint="Try again.")
        return Reading(*rows[0])

    def tick(self, session: ShardSession) -> int:
        return int(session.query("SELECT UUID_SHORT()")[0][0])

    def watch_snapshot(self, session: ShardSession) -> Callable[[], bool]:
        """Listing the prepared ones takes a request of its own, as the user may lack the right."""
        may_exist = True
        with suppress(Rejected):
            may_exist = bool(session.prepared())
        cast("MySqlSession", session).send_ahead([_MARK])
        return lambda: may_exist or session.query(_TICKS_SINCE_MARK) != [(1,)]

    def open_snapshot(self, session: ShardSession, *, is_block: bool, pin: bool) -> list[Branch]:
        statements = [
            "XA RECOVER",
            *([_EVICTABLE] if is_block else []),
            "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ",
            f"START TRANSACTION WITH CONSISTENT SNAPSHOT{', READ ONLY' if is_block else ''}",
            *([_PIN] if pin else []),
        ]
        rows = session.begin_snapshot(";".join(statements), is_disposable=not is_block)
        # The last column of XA RECOVER has the transaction's name.
        return branches_named(row[3] for row in rows)

    def is_outdated(self, error: Error) -> bool:
        return _code(error) == _TABLE_DEFINITION_CHANGED

    def default_isolation(self, session: ShardSession) -> str:
        names = "'tx_isolation', 'transaction_isolation'"
        rows = session.query(f"SHOW SESSION VARIABLES WHERE Variable_name IN ({names})")
        return str(rows[0][1]).replace("-", " ")

    def log_position(self, session: ShardSession) -> int:
        """Commit the `MARKER` row, which waits for the replicas, and then read the position.

        A GTID is listed a moment after its commit is visible, but before any later one. The
        marker's commit therefore also ensures that all visible commits are listed.
        """
        session.decide(MARKER)
        return gtids.sequence_of(gtids.parse_set(session.query("SELECT @@gtid_executed")[0][0]))


class MariaDbGate(MySqlGate):
    def watch_snapshot(self, session: ShardSession) -> Callable[[], bool]:
        results = cast("MySqlSession", session).send_ahead(["XA RECOVER", _MARK])
        return lambda: (
            not results
            or bool(branches_named(row[3] for row in results[0]))
            or session.query(_TICKS_SINCE_MARK) != [(1,)]
        )

    def log_position(self, session: ShardSession) -> int:
        """Read the position, and commit the `MARKER` row to wait until the replicas have it."""
        [(position,)] = session.query("SELECT @@gtid_binlog_pos")
        session.decide(MARKER)
        return gtid.sequence_of(position)


def _code(error: Error) -> object:
    return next(iter(getattr(error.__cause__, "args", ())), None)
