"""The lock backend for the embedded store and etcd, built on the queue in `contention`.

`locks_of` finds the backend for an open store, so that every interface takes the same lock.
"""

import asyncio
from contextlib import suppress
from typing import Literal
from urllib.parse import unquote

from primacy.clock import Clock
from primacy.coordination.api import NO_LEASE, KeyValue
from primacy.coordination.contention import Contender, first_in_line, line_prefix
from primacy.coordination.guarantees import DeclaredStore
from primacy.coordination.lock_backend import (
    Candidate,
    Holder,
    LockBackend,
    LockGuarantee,
    LockRequest,
    by_name,
)
from primacy.coordination.pagination import read_all
from primacy.coordination.prefixed import PrefixedStore
from primacy.errors import LeaseLost, Rejected

Kind = Literal["locks", "elections"]


class NativeStoreLocks(LockBackend):
    """Locks with the keys that `etcdctl lock` and `etcdctl elect` use: NAME/LEASE."""

    guarantees = frozenset(LockGuarantee)
    _root = ""

    def __init__(self, store: DeclaredStore, clock: Clock) -> None:
        self._store = store
        self._clock = clock

    def prefix(self, name: str) -> str:
        """Return the prefix of a lock's queue. `_name` is the inverse, for a key's parent."""
        return f"{name}/"

    def _name(self, parent: str) -> str:
        return parent

    def candidate(self, request: LockRequest) -> Candidate:
        return _Candidate(request, self._clock, self._store, self.prefix(request.name))

    async def holder(self, name: str) -> Holder | None:
        first, _ = await first_in_line(self._store, self.prefix(name))
        return None if first is None else _holder(name, first)

    async def holders(self) -> list[Holder]:
        items = (await read_all(self._store, self._root)).items
        oldest_items: dict[str, KeyValue] = {}
        lock_paths = set()
        for item in sorted((each for each in items if each.lease), key=lambda each: each.create):
            parent = item.key.rpartition("/")[0]
            oldest_items.setdefault(parent, item)
            # Only a key that is named after its lease shows a lock. Others are ordinary data.
            if item.key == f"{parent}/{item.lease:x}":
                lock_paths.add(parent)
        return by_name(_holder(self._name(parent), oldest_items[parent]) for parent in lock_paths)

    async def break_lock(self, name: str) -> None:
        first, _ = await first_in_line(self._store, self.prefix(name))
        if first is not None:
            await self._store.revoke(first.lease)


class StoreLocks(NativeStoreLocks):
    """Locks and elections with primacy's own keys: primacy/KIND/NAME/LEASE."""

    def __init__(self, store: DeclaredStore, clock: Clock, kind: Kind) -> None:
        super().__init__(store, clock)
        self._kind = kind
        self._root = f"primacy/{kind}/"

    def prefix(self, name: str) -> str:
        return line_prefix(self._kind, name)

    def check_name(self, name: str) -> None:
        """Accept any name. It is percent-encoded, and the store limits the length of keys."""

    def supported_ttl_s(self, ttl_s: float) -> float:
        return ttl_s

    def _name(self, parent: str) -> str:
        return unquote(parent.removeprefix(self._root))


class ServiceStore(PrefixedStore):
    """The store of an outside service, with the locks in that service's own format."""

    def __init__(self, store: DeclaredStore, locks: LockBackend, prefix: str = "") -> None:
        super().__init__(store, prefix)
        self.locks = locks


def locks_of(store: DeclaredStore, kind: Kind, name: str, clock: Clock) -> LockBackend:
    """Return the backend in which `primacy.lock` or `primacy.election` keeps `name` on this store.

    They cannot hold a name that the service does not allow, so that is kept in the store's keys.
    """
    if isinstance(store, ServiceStore):
        with suppress(Rejected):
            store.locks.check_name(name)
            return store.locks
    return StoreLocks(store, clock, kind)


def _holder(name: str, first: KeyValue) -> Holder:
    return Holder(name, first.value.decode(errors="replace"), first.create)


class _Candidate(Candidate):
    def __init__(
        self, request: LockRequest, clock: Clock, store: DeclaredStore, prefix: str
    ) -> None:
        super().__init__(request, clock)
        self._store = store
        self._prefix = prefix
        self._lease = NO_LEASE
        self._contender = Contender(store, prefix, NO_LEASE)

    async def acquire(self) -> int | None:
        """Renew or take the lease, join the queue, and return the token if this key is first."""
        lease = None
        if self._lease:
            with suppress(LeaseLost):
                lease = await self._store.renew(self._lease)
        if lease is None:
            lease = await self._store.grant(self.request.ttl_s)
            self._lease = lease.lease
            self._contender = Contender(self._store, self._prefix, lease.lease)
        self.ttl_s = lease.ttl_s
        if await self._contender.has_predecessor():
            return None
        token = await self._contender.enter(self.request.value.encode())
        return token if await self._contender.is_first() else None

    async def wait(self) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(self.ttl_s / 4):  # `acquire` renews the waiter's lease.
                await self._contender.wait_for_predecessor()

    async def renew(self) -> None:
        try:
            await self._store.renew(self._lease)
        except LeaseLost as error:
            raise self.lost() from error
        if not (await self._store.range(self._contender.key)).items:
            raise self.lost()

    async def release(self) -> None:
        if self._lease:
            await self._store.revoke(self._lease)
