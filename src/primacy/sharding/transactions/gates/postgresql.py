"""The gate on PostgreSQL is a lock on an empty table, which each commit takes at its end.

A trigger takes it for the *commit row* that decides a transaction on several shards, and
`sessions/postgresql_fence.py` for the commits of one shard. Those locks do not conflict with each
other, but all conflict with the one that `lock` takes. Locking the table of decisions itself would
also wait for autovacuum, and need more privileges.

Each reading of a gate has the shard's *fence*, the lowest version of the map that it serves. Its
*stamp* is a sequence, which is not transactional, and which each commit changes once it has the
lock. The server's own position would not do, because the agent's heartbeats advance that too.
"""

from primacy.driver.exceptions import Unavailable
from primacy.sharding.sessions import Branch, ShardSession
from primacy.sharding.sessions.postgresql_fence import CREATE_GATE, FENCE_VIEW, SCHEMA, SCHEMA_FENCE
from primacy.sharding.sessions.qualified import qualified
from primacy.sharding.transactions.gates.base import MARKER, Gate, Reading, branches_named
from primacy.sqlwire.gate import GATE_HOLD_S, GATE_WAIT_S

_IS_INSTALLED = qualified(f"""EXISTS (SELECT FROM pg_trigger
WHERE tgrelid = '{SCHEMA}.decisions'::regclass::oid AND tgname = 'gate' AND tgenabled = 'A')""")
_INSTALL = f"""
DO $$ BEGIN
SET LOCAL lock_timeout = {GATE_WAIT_S * 1000:.0f};
SET LOCAL search_path = pg_catalog, pg_temp;
PERFORM pg_advisory_xact_lock(hashtext('{SCHEMA}'));
{CREATE_GATE}
IF NOT {_IS_INSTALLED} THEN
    GRANT SELECT ON {SCHEMA}.decisions TO PUBLIC;
    CREATE OR REPLACE FUNCTION {SCHEMA}.pass_gate() RETURNS trigger LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $gate$ BEGIN
        LOCK TABLE {SCHEMA}.gate IN ROW EXCLUSIVE MODE;
        PERFORM setval('{SCHEMA}.gate_stamp', (extract(epoch FROM clock_timestamp()) * 1e6)::int8);
        RETURN NEW;
    END $gate$;
    CREATE OR REPLACE TRIGGER gate BEFORE INSERT ON {SCHEMA}.decisions
    FOR EACH ROW WHEN (NEW.committed = 1) EXECUTE FUNCTION {SCHEMA}.pass_gate();
    ALTER TABLE {SCHEMA}.decisions ENABLE ALWAYS TRIGGER gate;
END IF;
END $$
"""
_LOCK = (
    f"BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL lock_timeout = {GATE_WAIT_S * 1000:.0f};"
    f" SET LOCAL idle_in_transaction_session_timeout = {GATE_HOLD_S * 1000:.0f};"
    f" LOCK TABLE {SCHEMA}.gate IN SHARE MODE"
)
_FENCE = f"SELECT version FROM {SCHEMA}.fence"
_PEEK = f"""SELECT greatest(version, {SCHEMA_FENCE}), last_value
FROM {SCHEMA}.fence, {SCHEMA}.gate_stamp"""
_UNLOCK = _PEEK + qualified(" WHERE now() < statement_timestamp(); COMMIT")
"""Reads the fence and the stamp, and releases the lock.

It returns no row unless the transaction began with an earlier request, which proves that the lock
has been held since then.
"""
_PREPARED = "SELECT gid FROM pg_catalog.pg_prepared_xact(); BEGIN; COMMIT"
"""Lists the prepared transactions, and commits so that the list is older than the snapshot."""
_REWRITTEN = qualified(
    "SELECT oid FROM pg_class WHERE oid >= 16384 AND relkind = 'r'"
    " AND relfilenode <> pg_relation_filenode(oid)"
    " AND oid IN (SELECT relation FROM pg_lock_status() WHERE pid = pg_backend_pid())"
)
"""The user tables that this transaction has used, and whose file is newer than its snapshot.

TRUNCATE and some forms of ALTER TABLE make a table look empty to older snapshots.
"""


class PostgresGate(Gate):
    fence_query = _FENCE
    has_stamps = True
    shows_rewrites = True

    def is_installed(self, session: ShardSession) -> bool:
        return bool(session.query(f"SELECT {_IS_INSTALLED}")[0][0])

    def install(self, session: ShardSession) -> None:
        session.query(_INSTALL)

    def lock(self, session: ShardSession) -> None:
        session.query(_LOCK)

    def unlock(self, session: ShardSession) -> Reading:
        if not (rows := session.query(_UNLOCK)):
            raise Unavailable("the server has released the gate", hint="Try again.")
        return Reading(*rows[0])

    def peek(self, session: ShardSession) -> Reading:
        return Reading(*session.query(_PEEK)[0])

    def open_snapshot(self, session: ShardSession, *, is_block: bool, pin: bool) -> list[Branch]:
        """Take a snapshot, and return the prepared transactions whose changes it may lack.

        With `is_block`, it serves several statements that must not write, and otherwise one.
        """
        statements = [
            _PREPARED,
            f"BEGIN ISOLATION LEVEL REPEATABLE READ{' READ ONLY' if is_block else ''}",
        ]
        if pin:
            [(version,)] = session.query(_FENCE)
            statements.append(f"LOCK TABLE {FENCE_VIEW}{version} IN ACCESS SHARE MODE")
        # The empty SELECT takes the snapshot. With `pin`, the lock keeps the fence from being
        # raised.
        rows = session.begin_snapshot(
            "; ".join([*statements, "SELECT"]), is_disposable=not is_block
        )
        return branches_named(name for (name,) in rows)

    def close_snapshot(self, session: ShardSession) -> bool:
        """End the snapshot. Return False if it has read a table that was rewritten meanwhile."""
        if session.is_failed:  # Its statement has reported the error.
            return True
        rewritten = session.query(f"{_REWRITTEN}; COMMIT")
        # The server has committed, so `rollback` only resets the session's own state.
        session.has_begun = False
        session.rollback()
        return not rewritten

    def has_read_rewritten(self, session: ShardSession) -> bool:
        return bool(session.query(_REWRITTEN))

    def default_isolation(self, session: ShardSession) -> str:
        return str(session.query("SHOW default_transaction_isolation")[0][0]).upper()

    def log_position(self, session: ShardSession) -> int:
        [(position,)] = session.query("SELECT pg_current_wal_insert_lsn() - '0/0'")
        # This small commit waits until the replicas have the log up to the position.
        session.decide(MARKER)
        return int(position)
