"""Blocking access to the map and the shards, for operations that change the map.

Shard sessions block and the store does not. An operation therefore runs in a thread, and hands its
store requests back to the event loop, which stays free to renew leases.

A shard's *fence* is the lowest map version that it serves, and raising it waits for the
transactions that have passed it. The order of the two steps matters. `publish` stores the map
first, and suits a change under which both maps are right. `switch` raises the fences first, so that
no client can write by the old map once the new one exists.
"""

import asyncio
import threading
from collections.abc import Callable, Coroutine, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from primacy.clock import SystemClock
from primacy.coordination.api import Compare, Store
from primacy.driver import exceptions
from primacy.errors import Compacted, Conflict, OutcomeUnknown, PrimacyError, Rejected, Unavailable
from primacy.model import Revision
from primacy.sharding.engines import DIALECTS
from primacy.sharding.map import storage
from primacy.sharding.map.model import Shard, ShardMap
from primacy.sharding.map.url import ShardedUrl
from primacy.sharding.query.catalog import Catalog, load_catalog
from primacy.sharding.sessions import LockTimeout, ShardSession, open_session

LOCK_WAIT_S = 0.5
EVICT_AFTER_S = 5.0
"""How long open transactions may hold up an operation before their clients are disconnected."""
RETRY_FOR_S = 90.0
RETRY_PAUSE_S = 0.25


class Control:
    """What an operation works with. Use it only from the thread that `operate` starts."""

    def __init__(self, store: Store, url: ShardedUrl, current: ShardMap) -> None:
        self.store = store
        self.url = url
        self.clock = SystemClock()
        self.map = current
        """The map as last read or written."""
        self.conditions: tuple[Compare, ...] = ()
        """What must hold in the store for the map to be written, such as a job's lock."""
        self.stopped = threading.Event()
        self._loop = asyncio.get_running_loop()
        self.sessions: dict[str, ShardSession] = {}
        self._connected: dict[str, Shard] = {}
        self._blocked_since_s: dict[str, float] = {}
        """By shard, since when every attempt in `locking` has timed out."""
        self._failing_since_s: float | None = None

    def call[T](self, request: Coroutine[Any, Any, T]) -> T:
        """Run a request to the store in the event loop, and wait for its result."""
        return asyncio.run_coroutine_threadsafe(request, self._loop).result()

    def connect(self, shard: Shard, timeout_s: float = 30.0) -> ShardSession:
        """Open the session of a shard, which need not be in the map yet."""
        self._connected[shard.name] = shard
        if shard.name in self.sessions:
            self.sessions[shard.name].close()
        self.sessions[shard.name] = open_session(self.url.shard_url(shard), timeout_s=timeout_s)
        return self.sessions[shard.name]

    def shard(self, name: str) -> Shard:
        """A shard of the map, or one that has been given to `connect`."""
        return self._connected.get(name) or self.map.shard(name)

    def session(self, shard: str) -> ShardSession:
        return self.sessions.get(shard) or self.connect(self.map.shard(shard))

    def catalog(self, shard: str) -> Catalog:
        return load_catalog(self.map.engine, self.session(shard).query)

    def refresh(self) -> ShardMap:
        self.map = self.call(storage.read_map(self.store))
        return self.map

    def publish(self, change: Callable[[ShardMap], ShardMap], shards: Iterable[str] = ()) -> None:
        """Change the map, then make `shards` refuse all earlier versions."""
        self.map = self.call(storage.update_map(self.store, change, *self.conditions))
        for name in shards:
            self.retry(partial(self.raise_fence, name, self.map.version))

    def publish_schema_change(self, change: Callable[[ShardMap], ShardMap]) -> None:
        """Change the map in a way that moves no rows, so that open transactions can go on.

        It raises the *schema fence*, which is checked only when a transaction starts to use a
        shard. SQLite uses the ordinary fence instead.
        """
        if DIALECTS[self.map.engine].locks_whole_shard:
            self.publish(change, self.map.shards)
            return
        self.publish(change)
        for name in self.map.shards:
            self.retry(partial(self.session(name).raise_schema_fence, self.map.version))

    def switch(
        self,
        shards: Iterable[str],
        change: Callable[[ShardMap], ShardMap],
        wait_s: float = LOCK_WAIT_S,
    ) -> float:
        """Close `shards`, compute the next map and store it. Return the pause in seconds.

        A shard is closed by raising its fence to a version that does not exist yet. It reopens
        when any map of that version is stored, and if that is not ours, our swap fails.

        `wait_s` limits each shard's wait for its open transactions. After a failure, the shards are
        reopened under an unchanged map.
        """
        self.map, revision = self.call(storage.read_for_swap(self.store))
        version = self.map.version + 1
        stored = None
        began_s = self.clock.now_s()
        try:
            for name in shards:
                self.raise_fence(name, version, wait_s)
            swap = storage.swap_map(self.store, change(self.map), revision, *self.conditions)
            if (stored := self.call(swap)) is None:
                raise Unavailable("the shard map changed during the cutover", hint="Try again.")
        finally:
            if stored is None:
                with suppress(PrimacyError):  # Routers and agents reopen it too.
                    self.call(storage.reopen(self.store, version))
        self.map = stored
        return self.clock.now_s() - began_s

    def raise_fence(self, shard: str, version: int, wait_s: float = LOCK_WAIT_S) -> None:
        with self.locking(shard) as session:
            session.raise_fence(version, wait_s=wait_s)

    @contextmanager
    def locking(self, shard: str) -> Iterator[ShardSession]:
        """Run a block that waits for transactions, ending old ones if it keeps timing out."""
        session = self.session(shard)
        now_s = self.clock.now_s()
        since_s = self._blocked_since_s.pop(shard, now_s)
        try:
            if now_s - since_s > EVICT_AFTER_S:
                # Version 0 leaves the fence as it is, so this only disconnects the old
                # transactions.
                session.raise_fence(0, wait_s=LOCK_WAIT_S, evict=True)
            yield session
        except LockTimeout as error:
            self._blocked_since_s[shard] = since_s
            hint = "End the shard's long transactions, and see `primacy shard status`."
            raise Unavailable(f"shard {shard}: {error.what}", hint=hint) from error

    def retry[T](self, work: Callable[[], T], report: Callable[[str], None] = lambda _: None) -> T:
        """Repeat idempotent work until it succeeds or has made no progress for `RETRY_FOR_S`."""
        is_outer_failing = self._failing_since_s is not None
        while True:
            try:
                result = work()
            except (Unavailable, OutcomeUnknown, exceptions.Conflict) as error:
                self._failing_since_s = self._failing_since_s or self.clock.now_s()
                is_late = self.clock.now_s() - self._failing_since_s > RETRY_FOR_S
                if is_late or self.stopped.wait(RETRY_PAUSE_S):
                    raise
                with suppress(Unavailable, OutcomeUnknown):
                    report(f"retrying: {error.what}")
            else:
                if not is_outer_failing:  # Work that an outer retry repeats is no progress.
                    self.made_progress()
                return result

    def require_no_ddl(self) -> None:
        if self.call(self.store.range(f"{storage.PREFIX}ddl/pending")).items:
            hint = "Wait for it, or see `primacy shard schema`."
            raise Rejected("a schema change has not finished", hint=hint)

    def made_progress(self) -> None:
        """Start the period of `RETRY_FOR_S` again."""
        self._failing_since_s = None

    def check_running(self) -> None:
        if self.stopped.is_set():
            raise Conflict("the operation was interrupted", hint="Run it again.")


def close_sessions(sessions: dict[str, ShardSession]) -> None:
    while sessions:
        sessions.popitem()[1].close()


async def operate[T](
    store: Store, url: ShardedUrl, work: Callable[[Control], T], initial: ShardMap | None = None
) -> T:
    """Run `work` in a thread. After a cancellation it ends at its next `check_running`."""
    control = Control(store, url, initial or await storage.read_map(store))

    def run() -> T:
        try:
            return work(control)
        finally:
            close_sessions(control.sessions)

    try:
        return await asyncio.to_thread(run)
    finally:
        control.stopped.set()


async def wait_for_change(store: Store, key: str, revision: Revision, timeout_s: float) -> None:
    """Return when `key` has changed after `revision`, or else after `timeout_s`."""
    with suppress(TimeoutError, Compacted):
        watch = store.watch(key, from_revision=Revision(revision + 1))
        async with asyncio.timeout(timeout_s), watch as batches:
            async for batch in batches:
                if batch.changes:
                    return


def require_idle(current: ShardMap) -> None:
    if current.job:
        raise Conflict(
            f"job {current.job} is moving rows",
            hint=f"Wait for it, or run `primacy jobs cancel {current.job}`.",
        )
