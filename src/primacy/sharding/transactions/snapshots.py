"""Gives a connection snapshots that agree on all shards.

A transaction that writes to several shards commits on one after another. A reader that took each
shard's snapshot whenever it got there could see a transfer's debit without its credit, or only the
later of two commits.

Such a transaction is *decided* when its first shard commits. Each shard has a *gate*, a lock that
holds back decisions and the commits of that shard alone. The *barrier* (`barrier.py`) locks all
gates, and is *settled* once every decided transaction has committed everywhere. From then until the
gates open, no shard changes, so snapshots that are taken in that interval agree.

There are three protocols, between which `client/consistent.py` chooses:

1. A query outside a transaction, or a read-only block, gets snapshots of its own. `open` begins a
   transaction on every shard under the barrier. The queries run after the gates have opened again,
   and `close` ends the snapshots.
2. A transaction at REPEATABLE READ or above keeps its first snapshot on each shard. `align` makes
   it take them all under one barrier, after which it is *aligned*. On MariaDB and MySQL that level
   is the default, and most transactions need only one shard. There, a transaction may take an
   *early snapshot* on one shard without the barrier. If it needs another shard later, `align_late`
   takes the rest, and checks that the early one would be the same if it were taken now.
3. At READ COMMITTED, every statement gets a new snapshot, and must also see its transaction's
   writes. `run_holding_barrier` therefore keeps the gates locked for the whole query.

A server opens its gate if the holder is silent for too long, and a failover opens it too. The
barrier notices that when it unlocks, discards the result, and makes another *attempt*.
"""

import math
import re
import threading
from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress

from primacy.driver.connection import monotonic_s
from primacy.driver.exceptions import Conflict, Error, StatementRefused, Unavailable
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

OVERRUNS_MAX = 3
"""How often a query may keep the gates locked for as long as the servers allow."""
ALIGN_EARLY_S = 60.0
"""For how long a process remembers that one of its transactions took its snapshots too late."""
_REPEATABLE_LEVELS = ("REPEATABLE READ", "SERIALIZABLE")
_LEVELS = ("READ UNCOMMITTED", "READ COMMITTED", *_REPEATABLE_LEVELS)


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
        self.early_snapshots: dict[str, Callable[[], float]] = {}
        """The shards on which the transaction may have taken a snapshot by itself. Each has a
        function that gives the time up to which that snapshot lacks no decided transaction,
        or minus infinity if it may lack another commit."""
        self.ticks = Counter[str]()
        """For `Barrier.watch`."""
        self._sessions = sessions
        self._deadlock_timeout_s = deadlock_timeout_s
        self._default_level = ""
        self._settings_of_default_level: object = None
        """The connection's settings when `_default_level` was read, since they can change it."""

    def _under_barrier[T](self, work: Callable[[Barrier], T]) -> T:
        """Run `work` with all gates locked, and again if the barrier is lost meanwhile."""
        sessions = self._sessions
        deadline_s = monotonic_s() + sessions.timeout_s
        self.pool = self.pool or pool_for(sessions.url)
        with self.pool.barrier(sessions.map, sessions.timeout_s) as barrier:
            result = barrier.run(lambda: work(barrier), deadline_s, self.interrupted)
            self.pool.note(barrier.stamps)
        return result

    def when_settled[T](self, read: Callable[[Barrier], T]) -> T:
        """Call `read` while no transaction is committed on only some of its shards."""

        def attempt(barrier: Barrier) -> T:
            barrier.settle()
            return read(barrier)

        return self._under_barrier(attempt)

    def unlocked_barrier(self) -> AbstractContextManager[Barrier]:
        """Borrow a barrier for its sessions, which are outside the transaction."""
        sessions = self._sessions
        self.pool = self.pool or pool_for(sessions.url)
        return self.pool.barrier(sessions.map, sessions.timeout_s)

    def wait_for_decided(self) -> None:
        """Wait until all shards show the transactions that any shard shows now."""
        with suppress(BarrierLost), self.unlocked_barrier() as barrier:
            barrier.connect()
            barrier.settle()
            return
        self._under_barrier(Barrier.settle)

    def is_unchanged(self, stamps: Stamps) -> bool:
        """Whether nothing has been committed since the barrier that had these stamps."""
        with suppress(BarrierLost), self.unlocked_barrier() as barrier:
            if barrier.peek() == stamps:
                return True
        if self.pool is not None:
            self.pool.note(None)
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

    # Protocol 1: snapshots that are transactions of their own.

    def open(self, *, is_block: bool) -> None:
        """Begin a transaction on every shard's session, for one statement or a block of them."""
        sessions = self._sessions
        last_shard = max(sessions.map.shards)
        # `hidden` is set during a move of rows, whose temporary lists of keys queries read.
        pin = is_block and bool(sessions.map.hidden)  # It keeps the move's lists of keys in place.

        def attempt(barrier: Barrier) -> None:
            def open_one(name: str) -> list[Branch]:
                session = sessions[name]
                with suppress(Error):  # After ROLLBACK, psycopg would forget prepared statements.
                    session.commit()
                # As in a transaction, a wait for a table's lock could be part of a deadlock.
                # The value 0 means no limit.
                session.limit_lock_waits(self._deadlock_timeout_s if name < last_shard else 0.0)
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
        """End the snapshots without checking whether their rows can be trusted."""
        for session in self._sessions.values():
            session.rollback()

    # Protocol 2: transactions that keep their first snapshot.

    def is_repeatable(self, transaction: Coordinator, shard: str) -> bool:
        """Whether the transaction keeps its first snapshot on a shard. `shard` may be asked."""
        return self.level(transaction, shard) in _REPEATABLE_LEVELS

    def level(self, transaction: Coordinator, shard: str) -> str:
        """The transaction's isolation level. `shard` may be asked."""
        sessions = self._sessions
        if level := _named_level(transaction):
            return level
        if self._settings_of_default_level != sessions.settings:
            try:
                self._default_level = self.gate.default_isolation(sessions[shard])
            except Error as error:
                name_shard(error, shard)
                raise
            self._settings_of_default_level = list(sessions.settings)
        return self._default_level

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

    def before_early_snapshot(self, transaction: Coordinator, shard: str) -> None:
        """Call it before a read that can give an unaligned transaction its snapshot on `shard`.

        1. If the transaction does not keep its snapshots, nothing is recorded.
        2. If `align_late` has recently failed in this process, the transaction is aligned at once.
        3. If the shard has no prepared transaction, the snapshot is recorded as complete up to now.
        4. Otherwise it may lack a decided transaction, and is recorded so that `align_late` fails.
           The same applies if the shard cannot be asked: a transaction's first statement there has
           to pass the *fence*, which checks the version of the shard map.
        """
        session = self._sessions[shard]
        if session.in_transaction and not session.has_begun:
            self.early_snapshots[shard] = lambda: -math.inf
            return
        if not self.is_repeatable(transaction, shard):
            return
        self.pool = self.pool or pool_for(self._sessions.url)
        now_s = monotonic_s()
        if now_s < self.pool.aligns_early_until_s and not self.early_snapshots:
            self.align(transaction)
            return
        try:
            may_lack_commit = self.gate.watch_snapshot(session)
        except Error as error:
            name_shard(error, shard)
            raise
        self.early_snapshots[shard] = lambda: -math.inf if may_lack_commit() else now_s

    def align_late(self, transaction: Coordinator) -> None:
        """Align a repeatable transaction that may have run statements.

        This succeeds if it has no early snapshot, or if nothing has since been committed on those
        shards or decided on any. Otherwise it raises `Conflict`, and for `ALIGN_EARLY_S` this
        process aligns its transactions at their first read, so that a retry succeeds. It also fails
        if a snapshot is so old that the records of later decisions may have been deleted.
        """
        if not transaction.participants:  # Those of an earlier transaction.
            self.early_snapshots.clear()
        has_written = any(each.has_written for each in transaction.participants.values())
        if not self.early_snapshots and not has_written:
            transaction.restart()  # Its snapshots so far could not agree with new ones.
        self.align(transaction)
        if not self.early_snapshots:
            return
        sessions = self._sessions
        complete_until_s = min(each() for each in self.early_snapshots.values())
        pool = self.pool or pool_for(sessions.url)
        if monotonic_s() - complete_until_s < COMMIT_ROWS_KEPT_S / 2:
            with pool.barrier(sessions.map, sessions.timeout_s) as barrier:
                if not barrier.has_decided_since(complete_until_s, transaction.name):
                    return
        pool.aligns_early_until_s = monotonic_s() + ALIGN_EARLY_S
        shard = min(self.early_snapshots)
        raise TransactionConflict(
            f"the transaction was rolled back: its snapshot of shard {shard} is older than"
            " those of the other shards, which ISOLATION LEVEL REPEATABLE READ prevents"
        )

    def align(self, transaction: Coordinator, first: str = "") -> None:
        """Make every shard join a repeatable transaction and take its snapshot now.

        `first` joins first, so that it can commit alone without PREPARE, and use its own clock.
        """
        alignment = _Alignment(self._sessions, transaction, self.gate.fence_query, first)
        self._connect()
        try:
            self._under_barrier(alignment.attempt)
        except BaseException:
            alignment.undo()
            raise

    # Protocol 3: transactions in which each statement gets a new snapshot.

    def run_holding_barrier[T](
        self, transaction: Coordinator, query: Callable[[], T], overruns_max: int = OVERRUNS_MAX
    ) -> T:
        """Run a query whose every step takes a new snapshot. The gates stay locked meanwhile.

        If the servers open them first, the result still holds if nothing was committed since.
        Otherwise the query runs again. Raises `TooSlow` once that has happened `overruns_max`
        times.
        """
        overruns_left = overruns_max

        def attempt(barrier: Barrier) -> T:
            nonlocal overruns_left
            if overruns_left == 0:
                raise TooSlow
            barrier.settle()
            has_changed = barrier.watch(transaction.name, self.ticks)
            result = query()
            if monotonic_s() - barrier.locked_s > GATE_HOLD_S:
                overruns_left -= 1
                barrier.abandon()
                if has_changed(barrier):
                    raise BarrierLost(self._sessions.map.first_shard, "the query took too long")
            return result

        self._connect()
        return self._under_barrier(attempt)


class _Alignment:
    """The attempts to give one transaction its snapshots on all shards.

    Only a rollback discards a snapshot. A failed attempt can therefore be repeated only if the
    transaction had not run anything before.
    """

    def __init__(
        self, sessions: SessionGroup, transaction: Coordinator, first_query: str, first: str
    ) -> None:
        self._first = first
        self._sessions = sessions
        self._transaction = transaction
        self._first_query = first_query
        participants = transaction.participants.values()
        self._can_restart = not any(each.session.has_begun for each in participants)
        self._has_taken_snapshots = False

    def attempt(self, barrier: Barrier) -> None:
        if self._has_taken_snapshots:
            if not self._can_restart:
                raise TransactionConflict(
                    "the transaction could not get one snapshot of all shards"
                )
            self._transaction.restart()
        barrier.settle()
        self._has_taken_snapshots = True
        self._transaction.is_aligned = True
        shards = sorted(self._sessions.map.shards, key=lambda name: name != self._first)
        for shard in shards:
            self._transaction.enlist(shard)
        self._sessions.in_parallel(self._take_snapshot, shards)

    def _take_snapshot(self, shard: str) -> None:
        with self._transaction.using(shard, write=False) as session:
            session.execute(self._first_query, version=self._sessions.map.version, write=False)

    def undo(self) -> None:
        """Discard the snapshots of a failed alignment, by a restart or else by an abort."""
        if not self._has_taken_snapshots:
            return
        if self._can_restart:
            self._transaction.restart()
        else:
            self._transaction.abort()


def _named_level(transaction: Coordinator) -> str:
    """The isolation level that BEGIN or a local setting has given the transaction, if any."""
    statements = [f"{step.sql} {step.parameters}".upper() for step in transaction.steps]
    settings = [each for each in statements if re.search(r"\bTRANSACTION_ISOLATION", each)]
    for text in (*reversed(settings), transaction.modes):
        for level in _LEVELS:
            if level in text:
                return level
    return ""
