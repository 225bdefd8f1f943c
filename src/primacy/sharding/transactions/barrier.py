"""The commit barrier: a moment at which nothing commits, and nothing is partly committed.

It locks the gate of every shard, and waits until the decided transactions have committed
everywhere. Snapshots or log positions that are taken before the gates open again are those of one
moment. See docs/contributors/protocols/two-phase-commit.md.

A transaction on several shards is *decided* once its commit row is visible. A *gate* is the lock
that every commit must pass on its shard, except that of a prepared transaction. A `Branch` names a
prepared transaction and the shard that decides it. A gate's *stamp* changes with every commit.

`Barrier.run` calls `lock`, the caller's work with its `settle`, and `unlock`. All of a
transaction's other shards prepare before it is decided, so one that is only partly committed
appears in some shard's list of prepared transactions, where `settle` finds it. Transactions that
are prepared but undecided are visible nowhere, and need no waiting. `unlock` proves that no gate
has opened early.
"""

import os
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from weakref import WeakValueDictionary, finalize

from primacy.driver.connection import monotonic_s
from primacy.driver.exceptions import Error, InterfaceError, NotSupportedError, Unavailable
from primacy.errors import Rejected
from primacy.sharding.map.model import ShardMap
from primacy.sharding.map.url import ShardedUrl
from primacy.sharding.sessions import Branch, LockTimeout, ShardSession, StaleMap
from primacy.sharding.sessions.base import RETRY_PAUSE_S, pause
from primacy.sharding.sessions.group import SessionGroup
from primacy.sharding.transactions.gates import gate_of
from primacy.sharding.transactions.gates.base import Reading

Stamps = dict[str, int | None]
"""By shard, the stamp of its gate, or None on an engine without stamps."""

SETTLE_S = 0.2
"""For how long the gates stay locked while a decided transaction is still prepared."""
POLL_S = 0.0005
CONCURRENT_MAX = 4
"""Barriers of one process at a time. Each needs a connection to every shard."""
SQLITE_TIMEOUT_S = 2.0
CLOCK_ERROR_S = 0.25
"""A margin for the delay between reading the client's clock and the shard's."""


class BarrierLost(Unavailable):
    """This attempt has failed. The next one waits, with all gates open, for the cause to pass."""

    def __init__(self, shard: str, why: str, prepared: Sequence[Branch] = ()) -> None:
        super().__init__(f"shard {shard}: {why}", hint="Try again, and see `primacy shard status`.")
        self.shard = shard
        self.prepared = prepared
        """The committed transactions that the shard still had prepared, if that was the cause."""


class Barrier:
    """The connections that lock the gates. Use it from one thread at a time."""

    def __init__(self, url: ShardedUrl, shard_map: ShardMap) -> None:
        self.gate = gate_of(url.engine)
        # A session must not reconnect by itself, which would hide the loss of its lock.
        self.sessions = SessionGroup(
            url, shard_map, SQLITE_TIMEOUT_S if url.engine == "sqlite" else 0.0
        )
        self.locked_s = 0.0
        """When the latest attempt began."""
        self.stamps: Stamps | None = None
        """Those of the latest attempt, if it succeeded and the engine has stamps."""
        self._locked: list[str] = []

    def run[T](
        self, work: Callable[[], T], deadline_s: float, stopped: threading.Event | None = None
    ) -> T:
        """Call `work` with the gates locked, and again until that succeeds. It must `settle`.

        `BarrierLost` leads to another attempt, and is raised only after the deadline or once
        `stopped` is set. Any other error is raised at once. The gates are open afterwards in every
        case.
        """
        lost: BarrierLost | None = None
        while True:
            try:
                if lost is not None:
                    self._check_recovered(lost)
                self.lock()
                try:
                    result = work()
                except BaseException:
                    self.abandon()
                    raise
                self.unlock()
            except BarrierLost as error:
                if monotonic_s() > deadline_s or (stopped is not None and stopped.is_set()):
                    raise
                if lost is not None:
                    pause(RETRY_PAUSE_S)
                lost = error
            else:
                return result

    def _check_recovered(self, lost: BarrierLost) -> None:
        """Raise `BarrierLost` again if the cause of `lost` has not passed.

        Only the failing shard is tried, so that the commits of the others are not held up.
        """
        with self.using(lost.shard) as session:
            if not lost.prepared:
                self.gate.lock(session)
                self.gate.unlock(session)
            elif set(lost.prepared) & set(session.prepared()):
                raise lost

    def lock(self) -> None:
        """Lock the gates, in name order so that barriers cannot deadlock."""
        names = sorted(self.sessions.map.shards)
        self.stamps = None
        self.locked_s = monotonic_s()
        try:
            self.connect()
            for name in names:
                with self.using(name) as session:
                    self.gate.lock(session)
                self._locked.append(name)
        except BaseException:
            self.abandon()
            raise

    def connect(self) -> None:
        """Connect to each shard that has no connection, unless that would hide a lost lock."""
        sessions = self.sessions
        new = [name for name in sessions.map.shards if not sessions[name].is_configured]
        if new and self._locked:
            raise BarrierLost(new[0], "the connection was lost")
        sessions.in_parallel(self._connect, new)

    def _connect(self, name: str) -> None:
        """Connect to a shard, and create its gate if it has none yet."""
        with self.using(name) as session:
            if self.gate.is_installed(session):
                return
            try:
                self.gate.install(session)
            except Rejected as error:
                raise NotSupportedError(
                    f"shard {name} is not set up for consistent reads: {error.what}",
                    hint=self.gate.install_hint,
                ) from error

    def unlock(self) -> None:
        """Open the gates, and keep the stamps that they report.

        Raises `BarrierLost` if a gate has opened early, and `StaleMap` after a cutover.
        """

        def unlock(name: str) -> Reading:
            if not self.sessions[name].is_configured:
                raise BarrierLost(name, "the connection was lost")
            with self.using(name) as session:
                return self.gate.unlock(session)

        readings = {}
        try:
            while self._locked:
                name = self._locked.pop()
                readings[name] = unlock(name)
        finally:
            self.abandon()
        stamps = self._stamps_of(readings)
        self.stamps = stamps if stamps and self.gate.has_stamps else None

    def peek(self) -> Stamps:
        """Read the stamps, and leave the gates as they are. Raises as `unlock` does."""

        def peek(name: str) -> Reading:
            with self.using(name) as session:
                return self.gate.peek(session)

        names = list(self.sessions.map.shards)
        self.connect()
        return self._stamps_of(
            dict(zip(names, self.sessions.in_parallel(peek, names), strict=True))
        )

    def _stamps_of(self, readings: dict[str, Reading]) -> Stamps:
        """Return the stamps of the gates' readings, or raise `StaleMap`.

        A reading's `fence` is the lowest version of the shard map that its shard still serves.
        """
        for name, reading in readings.items():
            if reading.fence > self.sessions.map.version:
                stale = StaleMap()
                stale.shard = name
                raise stale
        return {name: each.stamp for name, each in readings.items()}

    def abandon(self) -> None:
        """Open the gates that are still locked."""
        while self._locked:
            session = self.sessions[self._locked.pop()]
            try:
                # Without a connection, the gate is open already.
                if session.is_configured:
                    self.gate.unlock(session)
            except Error:
                session.close()

    def settle(self, observe: Callable[[Sequence[str]], list[list[Branch]]] | None = None) -> None:
        """Wait until no transaction that has a commit row is still prepared.

        `observe` lists the prepared transactions of some shards. It is called again for those that
        are not ready, so it may also take a snapshot after each list. While the gates are open,
        the result holds only for the transactions that were decided before the call.
        """
        has_commit_row: dict[Branch, bool] = {}
        unsettled_shards = sorted(self.sessions.map.shards)
        deadline_s = 0.0  # It is set once there is something to wait for.
        while True:
            prepared_by_shard = (observe or self._prepared)(unsettled_shards)
            # No commit row is added while the gates are locked, so each is looked up only once.
            new = {branch for each in prepared_by_shard for branch in each} - has_commit_row.keys()
            has_commit_row |= self._look_up_commit_rows(new)
            unfinished = {
                name: decided
                for name, each in zip(unsettled_shards, prepared_by_shard, strict=True)
                if (decided := [branch for branch in each if has_commit_row[branch]])
            }
            if not (unsettled_shards := list(unfinished)):
                return
            deadline_s = deadline_s or monotonic_s() + SETTLE_S
            if monotonic_s() > deadline_s:
                branches = unfinished[unsettled_shards[0]]
                why = f"the committed transaction {branches[0].id} is still prepared"
                raise BarrierLost(unsettled_shards[0], why, branches)
            pause(POLL_S)

    def _prepared(self, names: Sequence[str]) -> list[list[Branch]]:
        def ask(name: str) -> list[Branch]:
            with self.using(name) as session:
                return session.prepared()

        return self.sessions.in_parallel(ask, names)

    def _look_up_commit_rows(self, new: set[Branch]) -> dict[Branch, bool]:
        """Ask the deciding shards which of these transactions have a commit row."""
        has_commit_row = dict.fromkeys(new, False)
        for decider in {branch.decider for branch in new} & self.sessions.map.shards.keys():
            ids = ", ".join(f"'{branch.id}'" for branch in new if branch.decider == decider)
            with self.using(decider) as session:
                table = session.decisions_table
                rows = session.query(
                    f"SELECT id FROM {table} WHERE committed = 1 AND id IN ({ids})"
                )
            has_commit_row |= {Branch(each, decider): True for (each,) in rows}
        return has_commit_row

    def watch(self, ignored: str, own_ticks: Counter[str]) -> Callable[[Barrier], bool]:
        """Once settled, return a test of whether anything has been committed since.

        Without stamps, `ignored` is as below, and `own_ticks` counts the caller's `Gate.tick`.
        """
        if self.gate.has_stamps:
            stamps = self.peek()
            return lambda barrier: barrier.peek() != stamps
        began_s, ticks = self.locked_s, self.ticks_of_others(own_ticks)
        return lambda barrier: (
            barrier.ticks_of_others(own_ticks) != ticks
            or barrier.has_decided_since(began_s, ignored)
        )

    def ticks_of_others(self, own_ticks: Counter[str]) -> Stamps:
        ticks: Stamps = {}
        for name in self.sessions.map.shards:
            with self.using(name) as session:
                ticks[name] = self.gate.tick(session) - own_ticks[name]
            own_ticks[name] += 1
        return ticks

    def has_decided_since(self, began_s: float, ignored: str) -> bool:
        """Whether a commit row may have been added since `began_s`, on the monotonic clock.

        The rows of the coordinator named `ignored` do not count. Its name is characters 13 to 24 of
        its transactions' ids. The gates need not be locked.
        """
        for name in self.sessions.map.shards:
            with self.using(name) as session:
                # Connect first, so that the login does not delay the query after the age is
                # computed.
                session.query("SELECT 1")
                # Rows are dated in whole seconds by the shard's clock, so subtract the age from
                # that.
                since = f"floor({self.gate.clock} - {monotonic_s() - began_s + CLOCK_ERROR_S:f})"
                if session.query(
                    f"SELECT 1 FROM {session.decisions_table} WHERE committed = 1"
                    f" AND decided_s >= (SELECT {since}) AND substr(id, 13, 12) <> '{ignored}'"
                    " ORDER BY id DESC LIMIT 1"
                ):
                    return True
        return False

    @contextmanager
    def using(self, name: str) -> Iterator[ShardSession]:
        """The gate's session. After any error it is closed, which opens the gate."""
        session = self.sessions[name]
        try:
            yield session
        except BarrierLost:
            raise
        except BaseException as error:
            session.close()
            if isinstance(error, Error):
                raise self.explained(error, name) from error.__cause__
            raise

    def explained(self, error: Error, shard: str) -> Error:
        """Return the error to raise for a shard's `error`: `BarrierLost` if a retry may succeed."""
        if isinstance(error, StaleMap):
            error.shard = shard
        elif isinstance(error, LockTimeout):
            return BarrierLost(shard, "commits in progress did not finish in time")
        elif isinstance(error, InterfaceError | NotSupportedError):
            pass
        elif isinstance(error, Rejected):
            what = f"shard {shard} refused the commit barrier: {error.what}"
            return NotSupportedError(what, hint=self.gate.privileges_hint)
        else:
            return BarrierLost(shard, error.what)
        return error


class BarrierPool:
    """Shares barriers among the connections of a process that log in alike. Thread-safe."""

    def __init__(self, url: ShardedUrl) -> None:
        self.quiet: Stamps | None = None
        """The stamps of the last two barriers if they were equal, and otherwise None.

        While it is set, quick queries skip the barrier and only compare the stamps afterwards.
        """
        self.aligns_early_until_s = 0.0
        """Until this time, transactions take all their snapshots at their first read.

        `snapshots.py` sets it after one has failed because it took them later.
        """
        self._stamps: Stamps | None = None
        self._url = url
        self._idle: list[Barrier] = []
        self._slots = threading.Semaphore(CONCURRENT_MAX)
        finalize(self, _close, self._idle, os.getpid())

    def note(self, stamps: Stamps | None) -> None:
        """Record the stamps of a barrier, or None once they are known to have changed."""
        self.quiet = stamps if stamps == self._stamps else None
        self._stamps = stamps

    @contextmanager
    def barrier(self, shard_map: ShardMap, timeout_s: float) -> Iterator[Barrier]:
        """Lend out a barrier with its gates open, waiting up to `timeout_s` for a free one."""
        if not self._slots.acquire(timeout=timeout_s):
            raise Unavailable(
                f"the commit barrier was not free within {timeout_s:g} s",
                hint="Try again, and see `primacy shard status`.",
            )
        try:
            barrier = None
            with suppress(IndexError):
                barrier = self._idle.pop()
            barrier = barrier or Barrier(self._url, shard_map)
            try:
                if barrier.sessions.map is not shard_map:
                    barrier.sessions.adopt(shard_map)
                yield barrier
            finally:
                barrier.abandon()
                self._idle.append(barrier)
        finally:
            self._slots.release()


def _close(barriers: list[Barrier], pid: int) -> None:
    while barriers and pid == os.getpid():  # A forked child must leave the sockets alone.
        barriers.pop().sessions.close()


_pools: WeakValueDictionary[tuple[int, str], BarrierPool] = WeakValueDictionary()


def pool_for(url: ShardedUrl) -> BarrierPool:
    """The pool lasts for as long as a connection refers to it."""
    key = os.getpid(), url.render()
    return _pools.get(key) or _pools.setdefault(key, BarrierPool(url))
