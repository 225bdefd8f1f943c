"""Gives a connection snapshots that agree on all shards, by taking them under the barrier."""

import math
import re
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from typing import TypeVar

from primacy.driver.connection import monotonic_s
from primacy.driver.exceptions import Conflict, Error, StatementRefused, Unavailable
from primacy.errors import Rejected
from primacy.sharding.sessions import Branch
from primacy.sharding.sessions.errors import TransactionConflict
from primacy.sharding.sessions.group import SessionGroup, name_shard
from primacy.sharding.transactions.barrier import (
    Barrier,
    BarrierLost,
    BarrierPool,
    Stamps,
    pool_for,
)
from primacy.sharding.transactions.commit import COMMIT_ROWS_KEPT_S
from primacy.sharding.transactions.coordinator import Coordinator
from primacy.sharding.transactions.gates import gate_of
from primacy.sqlwire.gate import GATE_HOLD_S

T = TypeVar("T")

OVERRUNS_MAX = 3
"""How often a query may keep the gates locked for as long as the servers allow."""
ALIGN_EARLY_S = 60.0
"""For how long a process remembers that one of its transactions took its snapshots too late."""
_LEVELS = ("READ UNCOMMITTED", "READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE")


class TableRewritten(Conflict, Unavailable):
    def __init__(self) -> None:
        super().__init__(
            "a table was truncated or rewritten after the snapshot was taken",
            hint="Read again, with a new snapshot.",
        )


class TooSlow(StatementRefused):
    def __init__(self) -> None:
        super().__init__(
            f"a query over several shards took more than {GATE_HOLD_S:g} s in a READ COMMITTED"
            " transaction, while other transactions committed",
            hint="Run it outside the transaction, or begin with ISOLATION LEVEL REPEATABLE READ.",
        )


class Snapshots:
    """Use it from the connection's thread, except for `interrupted`."""

    def __init__(self, sessions: SessionGroup, deadlock_timeout_s: float) -> None:
        self.gate = gate_of(sessions.url.engine)
        self.interrupted = threading.Event()
        self.pool: BarrierPool | None = None
        self.lone: dict[str, float] = {}
        """The shards on which the transaction may have taken a snapshot by itself. Each has the
        time up to which that snapshot lacks no commit."""
        self._sessions = sessions
        self._deadlock_timeout_s = deadlock_timeout_s
        self._default_level: tuple[object, str] = (None, "")

    def _under_barrier(self, work: Callable[[Barrier], T]) -> T:
        sessions = self._sessions
        deadline_s = monotonic_s() + sessions.timeout_s
        self.pool = self.pool or pool_for(sessions.url)
        with self.pool.barrier(sessions.map, sessions.timeout_s) as barrier:
            result = barrier.run(lambda: work(barrier), deadline_s, self.interrupted)
            self.pool.note(barrier.stamps)
        return result

    def when_settled(self, read: Callable[[Barrier], T]) -> T:
        """Call `read` while no transaction is committed on only some of its shards."""

        def attempt(barrier: Barrier) -> T:
            barrier.settle()
            return read(barrier)

        return self._under_barrier(attempt)

    def unlocked_barrier(self) -> AbstractContextManager[Barrier]:
        """Borrow a barrier for its sessions, which are outside the transaction."""
        sessions = self._sessions
        return (self.pool or pool_for(sessions.url)).barrier(sessions.map, sessions.timeout_s)

    def is_unchanged(self, stamps: Stamps) -> bool:
        """Whether no transaction has been decided since the barrier that had these stamps."""
        sessions = self._sessions
        pool = self.pool or pool_for(sessions.url)
        with suppress(BarrierLost), pool.barrier(sessions.map, sessions.timeout_s) as barrier:
            if barrier.peek() == stamps:
                return True
        pool.note(None)
        return False

    def _connect(self) -> None:
        """Log in now, while no gate is locked."""
        sessions = self._sessions

        def connect(name: str) -> None:
            try:
                sessions[name].query("SELECT 1")
            except Error as error:
                name_shard(error, name)
                raise

        names = [name for name in sessions.map.shards if not sessions[name].is_configured]
        sessions.in_parallel(connect, names)

    # Snapshots that are transactions of their own.

    def open(self, *, is_block: bool) -> None:
        """Begin a transaction on every shard's session, for one statement or a block of them."""
        sessions = self._sessions
        last = max(sessions.map.shards)
        pin = is_block and bool(sessions.map.hidden)  # It keeps the move's lists of keys in place.

        def attempt(barrier: Barrier) -> None:
            def open_one(name: str) -> list[Branch]:
                session = sessions[name]
                with suppress(Error):  # After ROLLBACK, psycopg would forget prepared statements.
                    session.commit()
                # As in a transaction, a wait for a table's lock could be part of a deadlock.
                session.limit_lock_waits(self._deadlock_timeout_s if name < last else 0.0)
                try:
                    return self.gate.open_snapshot(session, is_block=is_block, pin=pin)
                except Error as error:
                    raise barrier.explained(error, name) from error.__cause__

            barrier.settle(lambda names: sessions.in_parallel(open_one, names))

        try:
            self._connect()
            self._under_barrier(attempt)
        except BaseException:
            self.abandon()
            raise

    def close(self) -> None:
        """End the snapshots. Raises an error if the rows that came from them may be wrong."""
        sessions = [each for each in self._sessions.values() if each.in_transaction]
        try:
            if not all(self._sessions.in_parallel(self.gate.close_snapshot, sessions)):
                raise TableRewritten
        finally:
            self.abandon()

    def abandon(self) -> None:
        for session in self._sessions.values():
            session.rollback()

    # Queries of a transaction that may write.

    def is_repeatable(self, transaction: Coordinator, shard: str) -> bool:
        """Whether the transaction keeps its first snapshot on a shard. `shard` may be asked."""
        return self.level(transaction, shard) in _LEVELS[2:]

    def level(self, transaction: Coordinator, shard: str) -> str:
        """The transaction's isolation level. `shard` may be asked."""
        sessions = self._sessions
        if not (level := _named_level(transaction)):
            if self._default_level[0] != sessions.settings:
                try:
                    level = self.gate.default_isolation(sessions[shard])
                except Error as error:
                    name_shard(error, shard)
                    raise
                self._default_level = list(sessions.settings), level
            level = self._default_level[1]
        return level

    def starts_with_snapshot(self, transaction: Coordinator, shard: str) -> bool:
        """Whether the application has chosen a repeatable level.

        MySQL's default does not count, or every transaction would need all shards.
        """
        may_be_chosen = (
            self.gate.writes_take_snapshot
            or _named_level(transaction)
            or any("isolation" in sql.lower() for sql, _ in self._sessions.settings)
        )
        return bool(may_be_chosen) and self.is_repeatable(transaction, shard)

    def before_lone_read(self, transaction: Coordinator, shard: str) -> None:
        """Call it before a read that can give an unaligned transaction its snapshot on `shard`."""
        session = self._sessions[shard]
        since_s = -math.inf
        if session.has_begun or not session.in_transaction:  # Otherwise it would skip the fence.
            if not self.is_repeatable(transaction, shard):
                return
            self.pool = self.pool or pool_for(self._sessions.url)
            now_s = monotonic_s()
            if now_s < self.pool.aligns_early_until_s and not self.lone:
                self.align(transaction)
                return
            try:
                with suppress(Rejected):  # The user may not list them.
                    since_s = since_s if session.prepared() else now_s
            except Error as error:
                name_shard(error, shard)
                raise
        self.lone[shard] = since_s

    def align_late(self, transaction: Coordinator) -> None:
        """Align a repeatable transaction that may have run statements, or raise `Conflict`."""
        if not transaction.participants:  # Those of an earlier transaction.
            self.lone.clear()
        if not (self.lone or any(each.has_written for each in transaction.participants.values())):
            transaction.restart()  # Its snapshots so far could not agree with new ones.
        self.align(transaction)
        if not self.lone:
            return
        sessions = self._sessions
        since_s = min(self.lone.values())
        pool = self.pool or pool_for(sessions.url)
        if monotonic_s() - since_s < COMMIT_ROWS_KEPT_S / 2:
            with pool.barrier(sessions.map, sessions.timeout_s) as barrier:
                if not barrier.has_decided_since(since_s, transaction.name):
                    return
        pool.aligns_early_until_s = monotonic_s() + ALIGN_EARLY_S
        raise TransactionConflict(
            f"the transaction was rolled back: its snapshot of shard {min(self.lone)} is older than"
            " those of the other shards, which ISOLATION LEVEL REPEATABLE READ prevents"
        )

    def align(self, transaction: Coordinator) -> None:
        """Make every shard join a repeatable transaction and take its snapshot now."""
        sessions = self._sessions
        can_restart = not any(each.session.has_begun for each in transaction.participants.values())
        is_started = False

        def take(name: str) -> None:
            with transaction.using(name, write=False) as session:
                sql = self.gate.fence_query
                session.execute(sql, version=sessions.map.version, write=False)

        def attempt(barrier: Barrier) -> None:
            nonlocal is_started
            if is_started and not can_restart:
                raise TransactionConflict(
                    "the transaction could not get one snapshot of all shards"
                )
            if is_started:
                transaction.restart()
            barrier.settle()
            is_started = transaction.is_aligned = True
            for name in sessions.map.shards:
                transaction.enlist(name)
            sessions.in_parallel(take, list(sessions.map.shards))

        self._connect()
        try:
            self._under_barrier(attempt)
        except BaseException:
            if is_started:
                (transaction.restart if can_restart else transaction.abort)()
            raise

    def holding(
        self, transaction: Coordinator, query: Callable[[], T], overruns_max: int = OVERRUNS_MAX
    ) -> T:
        """Run a query whose every step takes a new snapshot. The gates stay locked meanwhile.

        If the servers open them first, the result still holds if nothing was decided since.
        """
        results: list[T] = []
        overruns = 0

        def attempt(barrier: Barrier) -> None:
            nonlocal overruns
            if overruns == overruns_max:
                raise TooSlow
            barrier.settle()
            results[:] = [query()]
            if monotonic_s() - barrier.locked_s > GATE_HOLD_S:
                overruns += 1
                barrier.abandon()
                if barrier.has_decided_since(barrier.locked_s, transaction.name):
                    raise BarrierLost(self._sessions.map.first_shard, "the query took too long")

        self._connect()
        self._under_barrier(attempt)
        return results[0]


def _named_level(transaction: Coordinator) -> str:
    """The isolation level that BEGIN or a local setting has given the transaction, if any."""
    local = [f"{step.sql} {step.parameters}".upper() for step in transaction.steps]
    texts = [each for each in reversed(local) if re.search(r"\bTRANSACTION_ISOLATION", each)]
    return next((e for text in (*texts, transaction.modes) for e in _LEVELS if e in text), "")
