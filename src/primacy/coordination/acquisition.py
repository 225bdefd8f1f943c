"""Waits for a lock on any backend, and gives up the place in its queue or the lock itself.

`holding.py` creates an `Acquisition` for each wait. It repeats the backend's single attempts and
rides out short outages. Locks are not re-entrant, so this module also records which `Caller` holds
each lock, and raises `AlreadyHeld` if a caller would wait for itself.

A `Candidate` is the backend's side of one wait: its `acquire` makes a single attempt and returns
the fencing *token* or None, and its `wait` returns when another attempt is worthwhile. A
`timeout_s` of None waits without limit, and 0 does not wait for another holder.
"""

import asyncio
import logging
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass

from primacy.clock import Clock
from primacy.coordination.cleanup import HURRIED_S, finish, stop
from primacy.coordination.lease_state import LeaseState
from primacy.coordination.lock_backend import POLL_S, Busy, Candidate, Holder, LockBackend
from primacy.errors import Conflict, LeaseLost, OutcomeUnknown, PrimacyError, Rejected, Unavailable

FIRST_CONTACT_S = 4.0
"""How long to retry a service that has never answered, unless there is a timeout."""
OUTAGE_S = 60.0
"""How long a waiter retries a service that has stopped answering or is busy."""
RECOVERY_S = 10.0
"""How long after an outage a refusal is retried. A restarted service loads its accounts late."""
NESTED_WAIT_S = 2.0
"""How long a task on an open store waits for a lock that it holds, before it gets `AlreadyHeld`.

The limit of such a wait is an enclosing `asyncio.timeout`, which cannot be seen from inside.
"""


class AlreadyHeld(Conflict, Rejected):
    """The caller would wait for itself."""


@dataclass(frozen=True, slots=True, eq=False)
class Caller:
    """The thread or greenlet that enters a lock, and its task."""

    thread: int
    task: asyncio.Task[object] | None
    is_blocking: bool
    enclosing: frozenset[Caller]
    """The callers that hold a lock in the same `contextvars` context.

    The thread alone does not show nesting, since a web framework lends one thread to many contexts.
    """

    @classmethod
    def current(cls, *, is_blocking: bool) -> Caller:
        """Describe the caller. `is_blocking` is true for `with`, and false for `async with`."""
        try:
            task = asyncio.current_task()
        except RuntimeError:
            task = None
        enclosing = frozenset(each for each, _ in _HELD_LOCKS.copy().values()) & _ENTERED.get()
        caller = cls(threading.get_ident(), task, is_blocking, enclosing)
        _ENTERED.set(enclosing | {caller})
        return caller

    def suspends(self, holder: Caller) -> bool:
        """Whether `holder` cannot go on while this caller waits."""
        if self.thread != holder.thread:
            return False
        if holder.task is None:
            return holder in self.enclosing
        return self.is_blocking or self.task is holder.task


_HELD_LOCKS: dict[LeaseState, tuple[Caller, Holder]] = {}
"""The locks that this process holds."""
_ENTERED: ContextVar[frozenset[Caller]] = ContextVar("entered", default=frozenset())
"""The callers that have entered a lock in the current context."""


@contextmanager
def registered(caller: Caller, holder: Holder, state: LeaseState) -> Iterator[None]:
    """Record a held lock, so that a nested attempt to acquire it is recognised."""
    _HELD_LOCKS[state] = caller, holder
    try:
        yield
    finally:
        del _HELD_LOCKS[state]


class Acquisition:
    """One wait for a lock. Call `release` afterwards, however `acquire` ended."""

    def __init__(
        self, backend: LockBackend, candidate: Candidate, caller: Caller, clock: Clock
    ) -> None:
        self._backend = backend
        self._candidate = candidate
        self._caller = caller
        self._clock = clock
        self._name = candidate.request.name
        self._task: asyncio.Task[tuple[int, float]] | None = None
        self._is_idle = asyncio.Event()
        """Set unless a request that could take the lock is in flight."""
        self._is_idle.set()
        self._is_abandoned = self._is_won = False
        self._pid = os.getpid()
        self._failure: PrimacyError = Unavailable(
            "the store did not answer in time", hint="Try again."
        )
        """The error that is raised if the time runs out now."""

    async def acquire(self, timeout_s: float | None) -> tuple[int, float]:
        """Return the token and the time from which its lease counts.

        The attempts run in another task, so that no client library can hold up a timeout or a
        cancellation.
        """
        loop = asyncio.get_running_loop()
        until_s = loop.time() + timeout_s if timeout_s else None
        while self._task is None or self._task.cancelled():  # The program may cancel any task.
            self._task = loop.create_task(self._try_until_won(timeout_s))
            # Without `until_s`, there is no limit. A timeout of 0 is handled by `_wait_for_turn`.
            await asyncio.wait([self._task], timeout=until_s and until_s - loop.time())
        if not self._task.done():
            raise self._failure
        return self._task.result()

    async def release(self, *, within_s: float) -> None:
        """Release the lock or leave the queue. What cannot be released in time expires."""
        if os.getpid() != self._pid:
            return  # A forked child must leave its parent's lock alone.
        self._is_abandoned = True
        try:
            if not self._is_idle.is_set():  # The request in flight could overtake the release.
                await finish(self._until_idle, within_s=HURRIED_S)
        finally:
            try:
                await self._stop_attempts()
            finally:
                await finish(self._release, within_s=within_s)

    async def _until_idle(self) -> None:
        await self._is_idle.wait()

    async def _stop_attempts(self) -> None:
        if self._task is not None:
            await stop(self._task)
            if not self._task.cancelled():
                self._task.exception()  # It was raised already, or came too late to matter.

    async def _release(self) -> None:
        try:
            while True:
                with suppress(Unavailable, OutcomeUnknown):
                    return await self._candidate.release()
                await self._clock.sleep(POLL_S)
        except (Rejected, Conflict) as error:
            if self._is_won and isinstance(error, Rejected):
                message = "%s was not released, and stays locked until it expires: %s"
                logging.getLogger("primacy").warning(message, self._name, error)

    async def _try_until_won(self, timeout_s: float | None) -> tuple[int, float]:
        """Try until the lock is won. Return the token and when the winning request was sent.

        A success that took half the TTL or more is repeated, since too little of the lease is left.
        """
        clock = self._clock
        give_up_s = clock.now_s() + (timeout_s or FIRST_CONTACT_S)
        # For a while after an outage, a service may still refuse valid credentials.
        has_answered, retry_refusals_until_s = False, 0.0
        while clock.now_s() < give_up_s and not self._is_abandoned:
            sent_at_s = clock.boottime_s()
            try:
                if (token := await self._attempt()) is None:
                    await self._wait_for_turn(timeout_s)
                elif clock.boottime_s() - sent_at_s < self._candidate.ttl_s / 2:
                    self._is_won = True
                    return token, sent_at_s
                has_answered, give_up_s = True, max(give_up_s, clock.now_s() + OUTAGE_S)
                continue
            except (Unavailable, OutcomeUnknown, LeaseLost) as error:
                self._failure = Unavailable(
                    error.what, hint="The lock was not acquired. Try again."
                )
                # A busy service has answered, so it gets the longer limit.
                if isinstance(error, Busy) and timeout_s is None and not has_answered:
                    has_answered = True
                    give_up_s = clock.now_s() + OUTAGE_S
                retry_refusals_until_s = clock.now_s() + RECOVERY_S if has_answered else 0.0
            except Rejected as error:
                if isinstance(error, AlreadyHeld) or clock.now_s() >= retry_refusals_until_s:
                    raise
            await clock.sleep(POLL_S)
        raise self._failure

    async def _attempt(self) -> int | None:
        self._is_idle.clear()
        try:
            return await self._candidate.acquire()
        finally:
            self._is_idle.set()

    async def _wait_for_turn(self, timeout_s: float | None) -> None:
        """Wait until another attempt is worthwhile, or raise if the caller must not wait."""
        name, hint = self._name, "Try again later."
        # A holder is unconfirmed while the backend needs more time to tell whether it is alive.
        if timeout_s == 0 and not self._candidate.is_holder_unconfirmed:
            raise Conflict(f"another process holds {name}", hint=hint)
        if timeout_s is None:
            await self._refuse_nesting()
        self._failure = Conflict(f"the lock {name} was not free within {timeout_s} s", hint=hint)
        with suppress(Unavailable, OutcomeUnknown, LeaseLost):
            await self._candidate.wait()

    async def _refuse_nesting(self) -> None:
        """Raise `AlreadyHeld` if the lock's holder cannot go on while this caller waits.

        The service is asked who holds the lock, because different URLs can lead to the same one.
        """
        blocked_holders = [
            holder
            for state, (caller, holder) in _HELD_LOCKS.copy().items()
            if holder.name == self._name and self._caller.suspends(caller)
            if state.is_held and not state.is_inherited
        ]
        if blocked_holders and await self._backend.holder(self._name) in blocked_holders:
            raise AlreadyHeld(
                f"this thread or task already holds {self._name}",
                hint="Locks are not re-entrant. Pass the held lock on instead, or give a timeout if"
                " another thread or task will release it.",
            )
