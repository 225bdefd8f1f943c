"""Keeps the current shard map for all connections of a process, with one watch in one thread.

The watch only saves retries. Correctness rests on the fences, so statements keep working while the
store is down.

A shard's *fence* is the lowest map version that it serves. A connection whose map is too old is
refused by the shard, and then calls `wait_for`.

The *mover* is the process that moves rows between shards. For its cutover, it *closes* a shard by
raising the fence to the next version, and only then publishes that map. If it dies in between, no
client can use the shard. A waiting client therefore *reopens* it, by publishing the unchanged map
under that version. This is safe even if the mover is only slow: its own swap of the map then fails,
and it tries again.
"""

import asyncio
import os
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import suppress
from typing import Any
from weakref import WeakValueDictionary, finalize

from primacy import errors
from primacy.clock import SystemClock
from primacy.coordination.connect import open_cluster_store
from primacy.driver import exceptions
from primacy.runtime.features import NEWEST_LEVEL
from primacy.sharding.map.model import ShardMap
from primacy.sharding.map.storage import level_of_store, read_map, reopen, watch_map

REOPEN_AFTER_S = 2.0
"""How long a client waits for the mover's map before it reopens a closed shard."""
LEVEL_POLL_S = 5.0


class _Loop(asyncio.SelectorEventLoop):
    async def shutdown_default_executor(self, timeout: float | None = None) -> None:  # noqa: ASYNC109 - asyncio's signature.
        """Leave this to `close`, which needs no further thread.

        The watch often ends just as the program does, when no thread can be started.
        """


class MapWatcher:
    """Follows the map in an event loop of its own. Any thread may call its methods."""

    current: ShardMap
    feature_level = 0
    """That of the store's cluster. It is read before the first map."""

    def __init__(self, store_url: str) -> None:
        self._changed = threading.Condition()
        self._store: Future[Any] = Future()
        self._loop = _Loop()
        self._task = self._loop.create_task(self._watch(store_url))
        self._pid = os.getpid()
        threading.Thread(target=self._run, name="primacy-shard-map", daemon=True).start()

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(asyncio.wait([self._task]))

    async def _watch(self, store_url: str) -> None:
        try:
            async with open_cluster_store(store_url) as store:
                self._store.set_result(store)
                async with asyncio.TaskGroup() as tasks:
                    tasks.create_task(self._follow_level(store))
                    await self._follow_map(store)
        except Exception as error:
            if self._store.done():
                raise
            self._store.set_exception(error)

    async def _follow_map(self, store: Any) -> None:
        while True:
            with suppress(errors.PrimacyError):
                async for shard_map in watch_map(store):
                    self._offer(shard_map)
            await SystemClock().sleep(0.5)

    async def _follow_level(self, store: Any) -> None:
        while self.feature_level < NEWEST_LEVEL:
            await SystemClock().sleep(LEVEL_POLL_S)
            with suppress(errors.PrimacyError):
                self.feature_level = await level_of_store(store)

    def _offer(self, shard_map: ShardMap) -> None:
        """Make a map the current one if it is newer, or if the database has been replaced."""
        with self._changed:
            known = getattr(self, "current", None)
            if known is None or known.version < shard_map.version or known.id != shard_map.id:
                self.current = shard_map
                self._changed.notify_all()

    @property
    def is_running(self) -> bool:
        return self._pid == os.getpid() and not self._task.done()

    def stop(self) -> None:
        with suppress(RuntimeError):
            if self.is_running:
                self._loop.call_soon_threadsafe(self._task.cancel)

    def with_store[T](self, action: Callable[[Any], Awaitable[T]]) -> T:
        """Run `action` with the store in the watcher's loop, and block until it returns."""
        store = self._store.result()

        async def run() -> T:
            return await action(store)

        future = asyncio.run_coroutine_threadsafe(run(), self._loop)
        try:
            return future.result()
        finally:
            future.cancel()

    def refresh(self, timeout_s: float) -> ShardMap:
        reason = "no answer"

        async def read(store: Any) -> ShardMap:
            nonlocal reason
            while True:
                try:
                    self.feature_level = self.feature_level or await level_of_store(store)
                    return await read_map(store)
                except errors.Unavailable as error:
                    reason = error.what
                await SystemClock().sleep(0.1)

        async def read_in_time(store: Any) -> ShardMap:
            async with asyncio.timeout(timeout_s):
                return await read(store)

        try:
            self._offer(self.with_store(read_in_time))
        except TimeoutError:
            raise exceptions.Unavailable(
                f"the shard map could not be read in {timeout_s:g} s: {reason}",
                hint="Check the URL, and the cluster with `primacy status`.",
            ) from None
        return self.current

    def wait_for(self, version: int, timeout_s: float) -> None:
        """Wait for the map version that a shard demands, or else reopen the shard.

        After `REOPEN_AFTER_S`, this writes that version to the store. If the write fails, it only
        reads the map again, within `timeout_s`, so `current` may still be too old. Raises `Corrupt`
        if the store is more than one version behind.
        """
        with self._changed:
            if self._changed.wait_for(lambda: self.current.version >= version, REOPEN_AFTER_S):
                return
        try:
            self._offer(self.with_store(lambda store: reopen(store, version)))
        except errors.Corrupt:
            raise
        except errors.PrimacyError:  # This client may not be allowed to write to the store.
            self.refresh(timeout_s)


class Subscription:
    """Keeps a watcher running for as long as a connection refers to this object."""

    def __init__(self, store_url: str) -> None:
        self.watcher = MapWatcher(store_url)
        finalize(self, self.watcher.stop).atexit = False


_subscriptions: WeakValueDictionary[str, Subscription] = WeakValueDictionary()


def subscribe(store_url: str, timeout_s: float) -> Subscription:
    """Return a subscription that has a map. Threads that race may each get one of their own."""
    subscription = _subscriptions.get(store_url)
    if subscription is not None and subscription.watcher.is_running:
        with suppress(errors.Unavailable):
            subscription.watcher.refresh(min(timeout_s, REOPEN_AFTER_S))
        return subscription
    subscription = Subscription(store_url)
    subscription.watcher.refresh(timeout_s)
    _subscriptions[store_url] = subscription
    return subscription
