"""`primacy.lock` and `primacy.election`, for both blocking and asyncio programs."""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import Future
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import replace
from typing import Any

from primacy.clock import SystemClock
from primacy.coordination.connect import open_locks
from primacy.coordination.holding import HeldLock, LockOptions, hold
from primacy.coordination.lock_backend import Holder
from primacy.coordination.store_locks import Kind
from primacy.coordination.url import parse_url
from primacy.errors import Rejected


def lock(
    url: str,
    name: str,
    ttl_s: float = 10,
    timeout_s: float | None = None,
    *,
    value: str | None = None,
    on_lost: Callable[[str], object] | None = None,
) -> "LockContext":
    """Hold the lock `name` during a `with` or `async with` block, which receives a `HeldLock`.

    Args:
        url: The store, such as "etcd://10.0.0.1:2379".
        name: The name that all contenders use.
        ttl_s: How long the lock outlives a dead holder, adjusted to what the service supports.
        timeout_s: How long to wait for the lock. None is no limit, and 0 does not wait.
        value: Text that identifies the holder in listings. The default is HOST:PID.
        on_lost: Called in the background, with the reason, if the lock is lost.

    Entering raises `Conflict` if the lock is still taken after `timeout_s`, `Unavailable` if the
    store cannot be reached, and `Rejected` for invalid arguments or credentials. Leaving raises
    `LeaseLost` if the lock was lost during the block. Cancellation releases the lock.
    """
    return LockContext(url, "locks", LockOptions(name, ttl_s, timeout_s, value, on_lost))


def election(
    url: str,
    name: str,
    ttl_s: float = 10,
    timeout_s: float | None = None,
    *,
    value: str | None = None,
    on_lost: Callable[[str], object] | None = None,
) -> "LockContext":
    """Wait to become the leader of `name`, and resign when the block ends.

    The arguments and errors are those of `lock`. Other processes read the leader's `value` with
    `election(url, name).leader()`.
    """
    return LockContext(url, "elections", LockOptions(name, ttl_s, timeout_s, value, on_lost))


class LockContext:
    """A lock or election that one block at a time can enter."""

    def __init__(self, url: str, kind: Kind, options: LockOptions) -> None:
        self._url = parse_url(url)
        self._kind = kind
        self._options = options
        self._in_use = threading.Lock()
        self._stack = ExitStack()
        self._async_stack = AsyncExitStack()

    def __enter__(self) -> HeldLock[threading.Event]:
        return self._stack.enter_context(self._hold_on_thread())

    def __exit__(self, *error: Any) -> None:
        self._stack.pop_all().__exit__(*error)

    async def __aenter__(self) -> HeldLock[asyncio.Event]:
        return await self._async_stack.enter_async_context(self._hold(self._options))

    async def __aexit__(self, *error: Any) -> None:
        await self._async_stack.pop_all().__aexit__(*error)

    def leader(self) -> Holder | None:
        """Return the current leader or holder, without contending."""
        return asyncio.run(self.leader_async())

    async def leader_async(self) -> Holder | None:
        """The same as `leader`, for asyncio."""
        async with open_locks(self._url, self._kind) as backend:
            backend.check_name(self._options.name)
            return await backend.holder(self._options.name)

    @asynccontextmanager
    async def _hold(self, options: LockOptions) -> AsyncIterator[HeldLock[asyncio.Event]]:
        if not self._in_use.acquire(blocking=False):
            raise Rejected(
                f"this object is already being used to hold {options.name!r}",
                hint="Locks are not re-entrant. Create one for each thread or task.",
            )
        try:
            async with (
                open_locks(self._url, self._kind) as backend,
                hold(backend, options, SystemClock()) as held,
            ):
                yield held
                held.check()
        finally:
            self._in_use.release()

    @contextmanager
    def _hold_on_thread(self) -> Iterator[HeldLock[threading.Event]]:
        acquired: Future[HeldLock[threading.Event]] = Future()
        lost, finished = threading.Event(), asyncio.Event()

        def report(reason: str) -> None:
            lost.set()
            if self._options.on_lost is not None:
                self._options.on_lost(reason)

        async def keep() -> None:
            async with self._hold(replace(self._options, on_lost=report)) as held:
                acquired.set_result(HeldLock(held.name, held.token, lost, held.keeper))
                await finished.wait()

        def run() -> None:
            with asyncio.Runner(loop_factory=lambda: loop) as runner:
                runner.run(asyncio.wait([task]))
                if not task.cancelled() and (error := task.exception()) and not acquired.done():
                    acquired.set_exception(error)

        loop = asyncio.new_event_loop()
        task = loop.create_task(keep())
        thread = threading.Thread(target=run, name="primacy-lock", daemon=True)
        thread.start()
        try:
            yield acquired.result()
        finally:
            with suppress(RuntimeError):  # The loop is closed if acquiring failed.
                loop.call_soon_threadsafe(finished.set if acquired.done() else task.cancel)
            thread.join()
        task.result()
