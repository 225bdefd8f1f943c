"""A lock with a fencing token on an open `Store`. `primacy.lock` takes a URL instead.

The store admits one holder at a time, and the token increases with each. The lock expires when its
holder dies. A paused holder can outlive its lease, so the protected resource must check the token.
Each waiter uses one lease, and locks are not re-entrant.

Each waiter creates a key under the lock's prefix, which lives as long as its lease. The oldest key
holds the lock, and the revision that created it is the token. A `Contender` manages that key, and a
`LeaseKeeper` renews the lease. That is a `Claim`. ZooKeeper, Consul and Kubernetes have locks of
their own, which `primacy.lock` uses, so there a `ServiceClaim` takes those instead.
"""

import asyncio
from contextlib import AbstractAsyncContextManager, AsyncExitStack, suppress
from dataclasses import replace
from types import TracebackType
from weakref import WeakValueDictionary

from primacy.clock import Clock
from primacy.coordination.acquisition import NESTED_WAIT_S, AlreadyHeld
from primacy.coordination.contention import Contender
from primacy.coordination.guarantees import EXCLUSION, DeclaredStore, require
from primacy.coordination.holding import HeldLock, LockOptions, hold
from primacy.coordination.lease_keeper import LeaseKeeper
from primacy.coordination.lock_backend import LockBackend
from primacy.coordination.store_locks import NativeStoreLocks, locks_of
from primacy.errors import (
    Conflict,
    LeaseLost,
    OutcomeUnknown,
    PrimacyError,
    Unavailable,
)
from primacy.model import Revision

DEFAULT_TTL_S = 5.0

RELEASE_WITHIN_S = 1.0
"""How long a cancelled holder tries to release, so that the next one need not wait a whole TTL."""

_Owner = tuple[int, str, "asyncio.Task[object] | None"]
"""The id of a store, a prefix in it, and a task."""
_WON_CLAIMS: WeakValueDictionary[_Owner, Claim] = WeakValueDictionary()
"""The claims that this process has won, by which a task that waits for itself is recognised."""


class Claim:
    """A place in a queue and the lease that keeps it. Locks and elections are built on it."""

    def __init__(
        self,
        store: DeclaredStore,
        prefix: str,
        *,
        clock: Clock,
        ttl_s: float,
        value: bytes,
        name: str = "",
    ) -> None:
        require(store, EXCLUSION, what="a lock or election")
        self._store = store
        self._prefix = prefix
        self._name = name or prefix
        self._clock = clock
        self._ttl_s = ttl_s
        self._value = value
        self._is_in_use = False
        self._tasks: asyncio.TaskGroup | None = None
        self._keeper: LeaseKeeper | None = None
        self._contender: Contender | None = None
        self._token: Revision | None = None
        self._owner: _Owner = (id(store), prefix, None)
        self._is_won = False
        """Whether the claim is first in the queue.

        A waiter must not use its token, which is already higher than the holder's.
        """

    @property
    def keeper(self) -> LeaseKeeper:
        """The lease keeper. Like `token`, it raises `Conflict` until the claim is won."""
        if self._keeper is None or not self._is_won:
            raise _not_held_error(self._name)
        return self._keeper

    @property
    def token(self) -> Revision:
        if self._token is None or not self._is_won:
            raise _not_held_error(self._name)
        return self._token

    @property
    def is_held(self) -> bool:
        return self._is_won and self.keeper.is_held

    async def take(self, *, is_patient: bool = True) -> None:
        """Wait until the claim is won.

        Raises `Unavailable`, with nothing held, if the store does not respond. Raises `Conflict` if
        the claim is already in use, since replacing its lease would leak the first one.

        Unless `is_patient`, it raises `Conflict` instead of waiting for another holder.
        """
        if self._is_in_use:
            raise _in_use_error(self._name)
        self._owner = (id(self._store), self._prefix, asyncio.current_task())
        self._is_in_use = True
        self._is_won = False
        try:
            if is_patient:
                await self._refuse_nesting()
            while not self._is_won:
                with suppress(LeaseLost):  # Only a place in the queue was lost. Queue again.
                    await self._wait_in_line(is_patient=is_patient)
                    self._is_won = True
        except BaseException:
            self._is_in_use = False
            raise
        _WON_CLAIMS[self._owner] = self

    async def _refuse_nesting(self) -> None:
        """Raise `AlreadyHeld` if this task holds the lock, and still does after a short wait."""
        if (outer_claim := _WON_CLAIMS.get(self._owner)) is not None and outer_claim.is_held:
            await self._clock.sleep(NESTED_WAIT_S)
            if outer_claim.is_held:
                hint = "Locks are not re-entrant."
                raise AlreadyHeld(f"this task already holds {self._name}", hint=hint)

    async def _wait_in_line(self, *, is_patient: bool) -> None:
        """Join the queue under a new lease, and wait to be first. Any failure leaves it again."""
        self._token = None
        keeper = await self._new_keeper()
        contender = Contender(self._store, self._prefix, keeper.lease)
        self._keeper = keeper
        self._contender = contender
        # The renewals outlive this call, so `_leave` closes the group.
        self._tasks = await asyncio.TaskGroup().__aenter__()
        self._tasks.create_task(keeper.run(), name=f"keep-{self._prefix}")
        try:
            async with keeper.guarding():
                self._token = await contender.enter(self._value)
                if is_patient:
                    await contender.wait_turn()
                elif not await contender.is_first():
                    raise Conflict(f"another process holds {self._name}", hint="Try again later.")
        except BaseException:
            await self._leave()
            raise

    async def _new_keeper(self) -> LeaseKeeper:
        """Acquire a lease, and try to release it if the caller is cancelled meanwhile.

        A leaked lease counts against the store's limit for up to a day.
        """
        async with asyncio.TaskGroup() as tasks:
            acquiring = tasks.create_task(self._keeper_or_error())
            try:
                result = await asyncio.shield(acquiring)
            except asyncio.CancelledError:
                await asyncio.wait([acquiring], timeout=RELEASE_WITHIN_S)
                if acquiring.done() and isinstance(late_keeper := acquiring.result(), LeaseKeeper):
                    await _release_quickly(late_keeper)
                raise
        if isinstance(result, PrimacyError):
            raise result
        return result

    async def _keeper_or_error(self) -> LeaseKeeper | PrimacyError:
        """Return errors instead of raising them, so that the task group does not wrap them."""
        try:
            return await LeaseKeeper.acquire(self._store, self._ttl_s, self._clock)
        except OutcomeUnknown as error:  # At worst an unused lease is left to expire.
            return Unavailable(error.what, hint="The lock was not acquired. Try again.")
        except PrimacyError as error:
            return error

    async def give_up(self) -> None:
        """Leave the queue and revoke the lease, or let it expire if the store is unreachable."""
        if _WON_CLAIMS.get(self._owner) is self:
            del _WON_CLAIMS[self._owner]
        try:
            await self._leave()
        finally:
            self._is_in_use = False

    async def _leave(self) -> None:
        """Stop the renewals, delete the key and revoke the lease.

        A task that is being cancelled, or whose lease is lost, makes only one brief attempt to
        revoke.
        """
        tasks, self._tasks = self._tasks, None
        keeper, contender = self._keeper, self._contender
        if tasks is None or keeper is None:
            return  # Already released.
        keeper.abandon()
        try:
            if keeper.lost.is_set() or _cancel_count() > 0:
                await _release_quickly(keeper)
                return
            if contender is not None and self._token is not None:
                await contender.leave(self._token)
            await keeper.release()
        except Unavailable, OutcomeUnknown:
            pass  # The lease is no longer renewed, so it will expire along with its key.
        except asyncio.CancelledError:
            await _release_quickly(keeper)
            raise
        finally:
            await tasks.__aexit__(None, None, None)


class ServiceClaim:
    """Has the interface of a `Claim`, but holds a lock of the service itself."""

    def __init__(self, locks: LockBackend, options: LockOptions, clock: Clock) -> None:
        self._locks = locks
        self._options = options
        self._clock = clock
        self._holding: AsyncExitStack | None = None
        self._held: HeldLock[asyncio.Event] | None = None

    @property
    def keeper(self) -> LeaseKeeper:
        return self._won().keeper

    @property
    def token(self) -> Revision:
        return Revision(self._won().token)

    @property
    def is_held(self) -> bool:
        return self._held is not None and self._held.is_held

    async def take(self, *, is_patient: bool = True) -> None:
        if self._holding is not None:
            raise _in_use_error(self._options.name)
        self._holding, self._held = AsyncExitStack(), None
        options = replace(self._options, timeout_s=None if is_patient else 0)
        try:
            self._held = await self._holding.enter_async_context(
                hold(self._locks, options, self._clock)
            )
        except BaseException:
            self._holding = None
            raise

    async def give_up(self) -> None:
        holding, self._holding = self._holding, None
        if holding is not None:
            await holding.aclose()

    def _won(self) -> HeldLock[asyncio.Event]:
        if self._held is None:
            raise _not_held_error(self._options.name)
        return self._held


def _in_use_error(name: str) -> AlreadyHeld:
    hint = "Locks are not re-entrant. Create one for each task."
    return AlreadyHeld(f"this claim on {name} is already in use", hint=hint)


def _not_held_error(name: str) -> Conflict:
    return Conflict(f"{name} is not held yet", hint="Enter it with `async with` first.")


def _cancel_count() -> int:
    """Count this task's pending cancellations, including that of an expired enclosing timeout."""
    task = asyncio.current_task()
    return 0 if task is None else task.cancelling()


async def _release_quickly(keeper: LeaseKeeper) -> None:
    """Try for `RELEASE_WITHIN_S` to revoke the lease, which otherwise expires."""
    try:
        async with asyncio.timeout(RELEASE_WITHIN_S):
            await keeper.release()
    except Unavailable, OutcomeUnknown, TimeoutError:
        return  # The lease will expire.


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
        locks = locks_of(store, "locks", name, clock)
        self._claim = (
            Claim(store, locks.prefix(name), clock=clock, ttl_s=ttl_s, value=b"", name=name)
            if isinstance(locks, NativeStoreLocks)
            else ServiceClaim(locks, LockOptions(name, ttl_s), clock)
        )
        self._is_patient = is_patient
        self.name = name

    @property
    def token(self) -> Revision:
        """The fencing token. Pass it to the protected resource with every write."""
        return self._claim.token

    @property
    def lost(self) -> asyncio.Event:
        """An event that is set as soon as this process detects the loss of the lock."""
        return self._claim.keeper.lost

    @property
    def is_held(self) -> bool:
        """Whether the holder may act now. Any task may read this, even during acquisition."""
        return self._claim.is_held

    @property
    def deadline_boottime_s(self) -> float:
        return self._claim.keeper.deadline_boottime_s

    def guarding(self) -> AbstractAsyncContextManager[None]:
        """Cancel the block and raise `LeaseLost` if the lock is lost or released elsewhere."""
        return self._claim.keeper.guarding()

    async def __aenter__(self) -> Lock:
        """Wait for the lock. Use `asyncio.timeout` to limit the wait."""
        await self._claim.take(is_patient=self._is_patient)
        return self

    async def __aexit__(
        self,
        _kind: type[BaseException] | None,
        _error: BaseException | None,
        _trace: TracebackType | None,
    ) -> None:
        await self._claim.give_up()
