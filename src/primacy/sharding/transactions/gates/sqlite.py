"""On SQLite the server implements the gate; see `engines/sqlite/server/gate.py`.

A *gate* is a lock that holds back commits, and `base.py` describes the methods. Each
sends one of the special statements of `sqlwire/gate.py`.
"""

from primacy.driver.exceptions import Unavailable
from primacy.sharding.sessions import Branch, ShardSession
from primacy.sharding.transactions.gates.base import Gate, Reading, branches_named
from primacy.sqlwire import gate


class SqliteGate(Gate):
    has_stamps = True

    def is_installed(self, session: ShardSession) -> bool:
        """The gate is built into the server, so this query only opens the connection."""
        return bool(session.query("SELECT 1"))

    def install(self, session: ShardSession) -> None:
        """It needs no objects in the database."""

    def lock(self, session: ShardSession) -> None:
        session.query(gate.LOCK)

    def unlock(self, session: ShardSession) -> Reading:
        if not (rows := session.query(gate.UNLOCK)):
            raise Unavailable("the server has released the gate", hint="Try again.")
        return Reading(*rows[0])

    def peek(self, session: ShardSession) -> Reading:
        return Reading(*session.query(gate.PEEK)[0])

    def open_snapshot(self, session: ShardSession, *, is_block: bool, pin: bool) -> list[Branch]:
        del pin  # The snapshot includes the schema, so a move cannot take tables away from it.
        session.lock_timeout_s = 0.0
        rows = session.begin_snapshot(gate.SNAPSHOT, is_disposable=not is_block)
        return branches_named(name for (name,) in rows)

    def log_position(self, session: ShardSession) -> int:
        return int(session.query(gate.POSITION)[0][0])
