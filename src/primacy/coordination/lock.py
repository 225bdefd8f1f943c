"""A lock with a fencing token on an open `Store`. `primacy.lock` takes a URL instead.

The store admits one holder at a time, and the token increases with each. The lock expires when its
holder dies. A paused holder can outlive its lease, so the protected resource must check the token.
Each waiter uses one lease, and locks are not re-entrant.
"""

import asyncio
from contextlib import AbstractAsyncContextManager, suppress
from types import TracebackType

from primacy.clock import Clock
from primacy.coordination.contention import Contender, line_prefix
from primacy.coordination.guarantees import EXCLUSION, DeclaredStore, require
from primacy.coordination.lease_keeper import LeaseKeeper
from primacy.errors import (
    Conflict,
    LeaseLost,
    OutcomeUnknown,
    PrimacyError,
    Rejected,
    Unavailable,
)
from primacy.model import Revision

DEFAULT_TTL_S = 5.0

RELEASE_WITHIN_S = 1.0
"""How long a cancelled holder tries to release, so that the next one need not wait a whole TTL."""


class Claim:
    """A place in a queue and the lease that keeps it. Locks and elections are built on it."""

    def __init__(
        self, store: DeclaredStore, prefix: str, *, clock: Clock, ttl_s: float, value: bytes
    ) -> None:
        require(store, EXCLUSION, what="a lock or election")
        self._store = store
        self._prefix = prefix
        self._clock = clock
        self._ttl_s = ttl_s
        self._value = value
        self._is_in_use = False
        self._tasks: asyncio.TaskGroup | None = None
        self._keeper: LeaseKeeper | None = None
        self._contender: Contender | None = None
        self._token: Revision | None = None
        self._is_won = False
        """A place in line is no right: its token is higher than that of whoever holds now."""

    @property
    def keeper(self) -> LeaseKeeper:
        """`Conflict` before our turn has come, as for the token."""
        if self._keeper is None or not self._is_won:
            raise self._not_yet()
        return self._keeper

    @property
    def token(self) -> Revision:
        if self._token is None or not self._is_won:
            raise self._not_yet()
        return self._token

    @property
    def is_held(self) -> bool:
        return self._is_won and self.keeper.is_held

    async def take(self, *, is_patient: bool = True) -> None:
        """Returns when it is ours. `Unavailable` where the store did not answer: nobody holds
        anything then. `Rejected` while it is in use: the second lease would take the place of the
        first, which nobody could give up then."""
        if self._is_in_use:
            raise Rejected(
                f"this claim on {self._prefix} is already in use",
                hint="Locks are not re-entrant. Create one for each task.",
            )
        self._is_in_use = True
        self._is_won = False
        try:
            while not self._is_won:
                with suppress(LeaseLost):  # A place in line, no right: we stand at its end again.
                    await self._wait_in_line(is_patient=is_patient)
                    self._is_won = True
        except BaseException:
            self._is_in_use = False
            raise

    async def _wait_in_line(self, *, is_patient: bool) -> None:
        self._token = None
        keeper = await self._new_keeper()
        contender = Contender(self._store, self._prefix, keeper.lease)
        self._keeper, self._contender = keeper, contender
        self._tasks = await asyncio.TaskGroup().__aenter__()
        self._tasks.create_task(keeper.run(), name=f"keep-{self._prefix}")
        try:
            async with keeper.guarding():
                self._token = await contender.enter(self._value)
                await contender.wait_turn(is_patient=is_patient)
        except BaseException:
            await self._leave()
            raise

    async def _new_keeper(self) -> LeaseKeeper:
        """Cancelled, it ends the lease that it may have got: without a key it is of no use, takes
        one of the store's 10,000 places from everybody, and may have a ttl of a day."""
        async with asyncio.TaskGroup() as tasks:
            acquiring = tasks.create_task(self._keeper_or_error())
            try:
                found = await asyncio.shield(acquiring)
            except asyncio.CancelledError:
                await asyncio.wait([acquiring], timeout=RELEASE_WITHIN_S)
                if acquiring.done() and isinstance(late := acquiring.result(), LeaseKeeper):
                    await _release_quickly(late)
                raise
        if isinstance(found, PrimacyError):
            raise found
        return found

    async def _keeper_or_error(self) -> LeaseKeeper | PrimacyError:
        """An error as a value: raised, it would come out of the group of tasks as one of many."""
        try:
            return await LeaseKeeper.acquire(self._store, self._ttl_s, self._clock)
        except OutcomeUnknown as error:  # At worst of a lease without a key, which ends by itself.
            return Unavailable(error.what, hint="The lock was not acquired. Try again.")
        except PrimacyError as error:
            return error

    async def give_up(self) -> None:
        """Leave the line and end the lease. Where the store cannot be reached it ends by itself."""
        try:
            await self._leave()
        finally:
            self._is_in_use = False

    async def _leave(self) -> None:
        tasks, self._tasks = self._tasks, None
        keeper, contender = self._keeper, self._contender
        if tasks is None or keeper is None:
            return  # Given up already.
        keeper.abandon()
        try:
            if keeper.lost.is_set() or _cancel_count() > 0:
                await _release_quickly(keeper)
                return
            if contender is not None and self._token is not None:
                await contender.leave(self._token)
            await keeper.release()
        except (Unavailable, OutcomeUnknown):
            pass  # Nobody renews it any more: it ends after its ttl, and its key with it.
        except asyncio.CancelledError:
            await _release_quickly(keeper)
            raise
        finally:
            await tasks.__aexit__(None, None, None)

    def _not_yet(self) -> Conflict:
        return Conflict(f"{self._prefix} is not held yet", hint="Enter it with `async with` first.")


def _cancel_count() -> int:
    """Above 0 also where a timeout around the lock has passed, until that has been left."""
    task = asyncio.current_task()
    return 0 if task is None else task.cancelling()


async def _release_quickly(keeper: LeaseKeeper) -> None:
    cancel_count = _cancel_count()
    try:
        async with asyncio.timeout(RELEASE_WITHIN_S):
            await keeper.release()
    except (Unavailable, OutcomeUnknown, TimeoutError):
        return  # It ends by itself.
    except asyncio.CancelledError:
        if _cancel_count() > cancel_count:
            raise
        # Before Python 3.11.4 a timeout says so where its task had been cancelled already.


class Lock:
    """An async context manager that holds the lock `name`. Create one for each task."""

    def __init__(
        self,
        store: DeclaredStore,
        name: str,
        *,
        clock: Clock,
        ttl_s: float = DEFAULT_TTL_S,
        is_patient: bool = True,
    ) -> None:
        """With `is_patient=False`, entering raises `Conflict` instead of waiting."""
        prefix = line_prefix("locks", name)
        self._claim = Claim(store, prefix, clock=clock, ttl_s=ttl_s, value=b"")
        self._is_patient = is_patient
        self.name = name

    @property
    def token(self) -> Revision:
        """The fencing token: hand it to whatever the lock protects, with every write."""
        return self._claim.token

    @property
    def lost(self) -> asyncio.Event:
        """Set at once when the lock is lost, before anybody else can hold it."""
        return self._claim.keeper.lost

    @property
    def is_held(self) -> bool:
        """Whether its holder may act at this moment. Any task may ask, also while one waits."""
        return self._claim.is_held

    @property
    def deadline_boottime_s(self) -> float:
        return self._claim.keeper.deadline_boottime_s

    def guarding(self) -> AbstractAsyncContextManager[None]:
        """Cancels its block, and raises `LeaseLost`, when the lock is lost, or given up outside."""
        return self._claim.keeper.guarding()

    async def __aenter__(self) -> "Lock":
        """Waits for its turn; bound the wait with `asyncio.timeout`."""
        await self._claim.take(is_patient=self._is_patient)
        return self

    async def __aexit__(
        self,
        _kind: type[BaseException] | None,
        _error: BaseException | None,
        _trace: TracebackType | None,
    ) -> None:
        await self._claim.give_up()
