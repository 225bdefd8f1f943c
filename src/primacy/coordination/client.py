"""`primacy.lock` and `primacy.election`, for both blocking and asyncio programs.

Entering a lock first waits for other threads and tasks that use the same object (`turns.py`), and
then opens the backend and acquires the lock there (`holding.py`). `async with` does this on the
caller's event loop. `with` runs the same code on a separate thread (`loop_thread.py`).
"""

import asyncio
import errno
import os
import sys
import threading
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

from primacy.clock import SystemClock
from primacy.coordination.acquisition import AlreadyHeld, Caller
from primacy.coordination.connect import open_locks
from primacy.coordination.contexts import owned_context
from primacy.coordination.decorating import decorated
from primacy.coordination.holding import HeldLock, LockOptions, hold_for
from primacy.coordination.lock_backend import Holder
from primacy.coordination.loop_thread import LoopThread, may_block
from primacy.coordination.loss_notice import LossNotice, ThreadLost
from primacy.coordination.store_locks import Kind
from primacy.coordination.turns import Turn
from primacy.coordination.url import StoreUrl, parse_url
from primacy.errors import Conflict, Unavailable

# A held lock, and the means by which its holder is told of a loss.
_Holding = tuple[HeldLock[asyncio.Event], LossNotice]

FILES_PER_LOCK = 3
"""How many file descriptors a lock needs."""
SHORTEST_WAIT_S = 1.0
"""With less of its timeout left after waiting for other threads, a caller asks the store once."""


def lock(  # noqa: PLR0913 - the public arguments.
    url: str,
    name: str,
    ttl_s: float = 10,
    timeout_s: float | None = None,
    *,
    value: str | None = None,
    on_lost: Callable[[str], object] | None = None,
    thread_safe: bool = False,
) -> LockContext:
    """Hold the lock `name` during a `with` or `async with` block, which receives a `HeldLock`.

    As a decorator, it holds the lock during each call of a function.

    Args:
        url: The store, such as "etcd://10.0.0.1:2379".
        name: The name that all contenders use.
        ttl_s: How long the lock outlives a dead holder, adjusted to what the service supports.
        timeout_s: How long to wait for the lock. None is no limit, and 0 does not wait.
        value: Text that identifies the holder in listings. The default is HOST:PID.
        on_lost: Called in the background, with the reason, if the lock is lost.
        thread_safe: Let several threads and tasks enter this one object, and wait for each other.

    Entering raises `Conflict` if the lock is still taken after `timeout_s` or the caller already
    holds it, `Unavailable` if the store cannot be reached, and `Rejected` for invalid arguments or
    credentials. Leaving raises `LeaseLost` if the lock was lost during the block. Cancellation and
    Ctrl-C release the lock.
    """
    options = LockOptions(name, ttl_s, timeout_s, value, on_lost)
    return LockContext(url, "locks", options, thread_safe=thread_safe)


def election(  # noqa: PLR0913 - the public arguments.
    url: str,
    name: str,
    ttl_s: float = 10,
    timeout_s: float | None = None,
    *,
    value: str | None = None,
    on_lost: Callable[[str], object] | None = None,
    thread_safe: bool = False,
) -> LockContext:
    """Wait to become the leader of `name`, and resign when the block ends.

    The arguments and errors are those of `lock`. Other processes read the leader's `value` with
    `election(url, name).leader()`.
    """
    options = LockOptions(name, ttl_s, timeout_s, value, on_lost)
    return LockContext(url, "elections", options, thread_safe=thread_safe)


class LockContext:
    """A lock or election that one block at a time is inside."""

    _is_finalizing = staticmethod(sys.is_finalizing)  # Module globals are gone by then.

    def __init__(
        self, url: str | StoreUrl, kind: Kind, options: LockOptions, *, thread_safe: bool = False
    ) -> None:
        self._url = parse_url(url) if isinstance(url, str) else url
        self._kind = kind
        self._options = options
        self._is_thread_safe = thread_safe
        # The callers that wait for this object, and the one that is inside it with its hold on the
        # lock. Both are kept by process id, because a forked child inherits its parent's.
        self._queues: dict[int, deque[Turn]] = {}
        self._entries: dict[
            int, tuple[Turn, _HoldingThread | AbstractAsyncContextManager[Any]]
        ] = {}
        self._held: HeldLock[Any] | None = None

    def __enter__(self) -> HeldLock[threading.Event]:
        caller = Caller.current(is_blocking=True)
        with self._entering(caller) as turn:
            options = self._options
            if not turn.is_first:
                began_s = SystemClock().now_s()
                options = self._options_after_wait(began_s, has_turn=turn.wait(options.timeout_s))
            holding = _HoldingThread(partial(self._hold, caller, options))
            self._held = held = holding.acquire()
            self._entries[os.getpid()] = turn, holding
            return held

    def __exit__(self, *error: Any) -> None:
        # `error[0]` is the type of the block's exception, or None if it raised none.
        if self._is_finalizing():
            return  # The thread that could release the lock has been stopped, so it expires.
        turn, holding = self._entries.pop(os.getpid(), (None, None))
        if turn is None or not isinstance(holding, _HoldingThread):
            self._leave_inherited(error[0])
            return
        try:
            holding.release(reports_loss=error[0] is None)
        finally:
            turn.leave()

    async def __aenter__(self) -> HeldLock[asyncio.Event]:
        caller = Caller.current(is_blocking=False)
        with self._entering(caller) as turn:
            options = self._options
            if not turn.is_first:
                began_s = SystemClock().now_s()
                has_turn = await turn.wait_async(options.timeout_s)
                options = self._options_after_wait(began_s, has_turn=has_turn)
            holding = self._hold(caller, options)
            held, _ = await holding.__aenter__()
            self._held = held
            self._entries[os.getpid()] = turn, holding
            return held

    async def __aexit__(self, *error: Any) -> None:
        turn, holding = self._entries.pop(os.getpid(), (None, None))
        if turn is None or not isinstance(holding, AbstractAsyncContextManager):
            self._leave_inherited(error[0])
            return
        try:
            await holding.__aexit__(*error)
        finally:
            turn.leave()

    def __call__[F: Callable[..., Any]](self, function: F) -> F:
        """Hold the lock during each call, and while a resulting generator or context is in use."""
        thread_safe_lock = LockContext(self._url, self._kind, self._options, thread_safe=True)
        return decorated(function, thread_safe_lock)

    def leader(self) -> Holder | None:
        """Return the current leader or holder, without contending. Blocks the calling thread."""
        with _explaining_file_limit(), LoopThread(self.leader_async) as reading:
            return reading.result()

    async def leader_async(self) -> Holder | None:
        """The same as `leader`, for asyncio."""
        async with open_locks(self._url, self._kind) as backend:
            backend.check_name(self._options.name)
            return await backend.holder(self._options.name)

    @contextmanager
    def _entering(self, caller: Caller) -> Iterator[Turn]:
        """Join this object's queue, and leave it again if the lock is not acquired."""
        name = self._options.name
        turn = Turn(self._queues.setdefault(os.getpid(), deque()), caller)
        try:
            if not turn.is_first and turn.would_wait_for_itself():
                raise AlreadyHeld(
                    f"this object is already being used to hold {name!r} in this thread or task",
                    hint="Locks are not re-entrant. Pass the held lock on instead.",
                )
            if not turn.is_first and not self._is_thread_safe:
                raise AlreadyHeld(
                    f"this object is already being used to hold {name!r}",
                    hint="Pass thread_safe=True, or create one for each thread or task.",
                )
            with _explaining_file_limit():
                yield turn
        except BaseException:
            turn.leave()
            raise

    def _options_after_wait(self, began_s: float, *, has_turn: bool) -> LockOptions:
        """Return the options with the timeout that is left after waiting for other threads.

        Raise `Conflict` if that wait has timed out.
        """
        options = self._options
        if options.timeout_s is None:
            return options
        if not has_turn:
            what = f"the lock {options.name} was not free within {options.timeout_s} s"
            raise Conflict(what, hint="Try again later.")
        left_s = options.timeout_s - (SystemClock().now_s() - began_s)
        return replace(options, timeout_s=left_s if left_s >= SHORTEST_WAIT_S else 0)

    def _leave_inherited(self, error_type: type[BaseException] | None) -> None:
        """Leave the block in a forked child, without releasing the lock, which is the parent's.

        Raise `LeaseLost` if the lock is no longer held and the block has raised nothing itself.
        """
        held = self._held
        if error_type is None and held is not None and held.keeper.state.is_inherited:
            held.check()

    @owned_context
    async def _hold(self, caller: Caller, options: LockOptions) -> AsyncIterator[_Holding]:
        async with (
            open_locks(self._url, self._kind) as backend,
            hold_for(caller, backend, options, SystemClock()) as (held, notice),
        ):
            yield held, notice
            held.check()


class _HoldingThread:
    """Holds a lock for a blocking caller.

    This is a class because the garbage collector could close a generator, releasing the lock.
    """

    def __init__(self, hold: Callable[[], AbstractAsyncContextManager[_Holding]]) -> None:
        self._hold = hold
        self._acquired: list[_Holding] = []
        self._thread = LoopThread(self._keep)

    async def _keep(self) -> None:
        """Acquire the lock in the thread, and hold it until `release` resumes the thread."""
        async with self._hold() as holding:
            self._acquired.append(holding)
            await self._thread.pause()

    def acquire(self) -> HeldLock[threading.Event]:
        """Start the thread, and wait until it has the lock. Raises the error if it fails."""
        self._thread.__enter__()
        try:
            self._thread.wait_for_pause()
        except BaseException:
            self._thread.__exit__()
            raise
        held, notice = self._acquired[0]
        return HeldLock(held.name, held.token, ThreadLost(notice), held.keeper)

    def release(self, *, reports_loss: bool) -> None:
        """Let the thread release the lock. With `reports_loss`, raise if it had been lost."""
        held, notice = self._acquired[0]
        self._thread.resume()
        if may_block():
            notice.await_delivery()
        self._thread.__exit__()
        if reports_loss and self._thread.has_ended:
            self._thread.result()
        elif reports_loss and held.lost_reason is not None:
            held.check()


@contextmanager
def _explaining_file_limit() -> Iterator[None]:
    """Raise a clear error if the process cannot open the files that a lock needs.

    They are tried first, because client libraries report the limit as a failed connection.
    """
    try:
        with ExitStack() as files:
            for _ in range(FILES_PER_LOCK):
                files.callback(os.close, os.open(os.devnull, os.O_RDONLY))
        yield
    except OSError as error:
        if error.errno not in (errno.EMFILE, errno.ENFILE):
            raise
        raise Unavailable(
            f"this process cannot open the {FILES_PER_LOCK} files that a lock needs",
            hint="Raise `ulimit -n`, or hold many locks on one `primacy.open_store` connection.",
        ) from error
