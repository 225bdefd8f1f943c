"""Group membership, and the assignment of partitions to the members.

Every member computes the same assignment from the member list. It starts a partition only after
creating the partition's owner key, which the previous owner deletes once its worker has stopped.
"""

import asyncio
import hashlib
from collections import Counter
from collections.abc import Awaitable, Callable, Collection
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial

from primacy.coordination.api import Compare, Delete, Field, KeyValue, Store, Test, Txn
from primacy.coordination.contention import line_prefix
from primacy.coordination.pagination import read_all
from primacy.coordination.recipes.cache import WatchedConfig, snapshots
from primacy.coordination.recipes.keys import DEFAULT_TTL_S, HeldKey, create, ephemeral_key, lost
from primacy.coordination.recipes.operations import background, next_change, retried
from primacy.errors import Conflict, Rejected

PARTITIONS_MAX = 512

Worker = Callable[[int, int], Awaitable[None]]
"""Called with a partition number and its fencing token."""


def assign(members: Collection[str], partitions: int) -> list[str]:
    """Return each partition's member, by rendezvous hashing. Shares differ by at most one."""
    share, spare = divmod(partitions, len(members))
    counts: Counter[str] = Counter()
    owners = []
    for partition in range(partitions):
        # `spare` members can still get one partition more than `share`.
        free = (each for each in members if counts[each] < share + (spare > 0))
        owner = min(free, key=lambda name: hashlib.sha256(f"{partition}/{name}".encode()).digest())
        counts[owner] += 1
        spare -= counts[owner] > share
        owners.append(owner)
    return owners


class Group:
    """A set of live members, each with a unique name."""

    def __init__(self, store: Store, name: str, *, ttl_s: float = DEFAULT_TTL_S) -> None:
        self._store = store
        self._ttl_s = ttl_s
        self._members = line_prefix("groups", name) + "members/"
        self._owners = line_prefix("groups", name) + "owners/"

    def join(self, member: str, data: bytes = b"") -> AbstractAsyncContextManager[HeldKey]:
        """Be a member during the block. Raises `Conflict` if the name is taken."""
        return ephemeral_key(self._store, self._members + member, data, ttl_s=self._ttl_s)

    async def members(self) -> dict[str, bytes]:
        """Return the name and data of each member."""
        found = await read_all(self._store, self._members)
        return {item.key.removeprefix(self._members): item.value for item in found.items}

    def watch(self) -> WatchedConfig:
        """Return a cache of `members()`, to enter with `async with`."""
        return WatchedConfig(self._store, self._members)

    async def work(self, member: str, partitions: int, worker: Worker) -> None:
        """Join, and run `worker(partition, token)` for this member's share until cancelled.

        A worker is cancelled when its partition moves. If one raises, the member leaves and the
        error is raised here. `LeaseLost` means that the membership expired.
        """
        if not 1 <= partitions <= PARTITIONS_MAX:
            hint = f"Use 1 to {PARTITIONS_MAX}."
            raise Rejected(f"a group cannot have {partitions} partitions", hint=hint)
        await self._wait_for_name(member)
        async with self.join(member, b"partitions=%d" % partitions) as own:
            try:
                await self._run(own, partitions, worker)
            except ExceptionGroup as group:
                raise group.exceptions[0] from None

    async def _wait_for_name(self, member: str) -> None:
        """Wait for a while if the name is taken, since a killed process may still have it.

        That process's lease ends within one TTL, which a store can delay.
        """
        key = self._members + member
        with suppress(TimeoutError):
            async with asyncio.timeout(2 * self._ttl_s):
                while (found := await self._store.range(key)).items:
                    await next_change(self._store, key, found.revision, is_prefix=False)

    async def _run(self, own: HeldKey, partitions: int, worker: Worker) -> None:
        """Start and stop workers as the members change, giving up the owner keys of moved ones."""
        running: dict[int, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as tasks, snapshots(self._store, self._members) as states:
            async for items in states:
                share = _share(items, own, partitions)
                moved = {each: running.pop(each) for each in running.keys() - share}
                for task in moved.values():
                    task.cancel()
                for partition, task in moved.items():
                    await asyncio.wait([task])
                    key = f"{self._owners}{partition}/"
                    is_own = Compare(key, Field.LEASE, Test.EQUAL, own.lease)
                    await retried(partial(self._store.txn, Txn((is_own,), (Delete(key),))))
                for partition in share - running.keys():
                    running[partition] = tasks.create_task(self._own(own, partition, worker))

    async def _own(self, own: HeldKey, partition: int, worker: Worker) -> None:
        """Create the partition's owner key once it is free, and then run the worker."""
        store = self._store
        key = f"{self._owners}{partition}/"
        name = own.key.removeprefix(self._members).encode()
        while True:
            async with background(create(store, key, name, own.lease)) as creation:
                try:
                    held = await asyncio.shield(creation)
                finally:  # The key's deletion must not overtake its creation.
                    await asyncio.wait([creation], timeout=self._ttl_s)
            if held is not None:
                return await _cancelled_once(partial(worker, partition, held.token))
            if (found := await retried(partial(store.range, key))).items:
                await next_change(store, key, found.revision)


async def _cancelled_once(work: Callable[[], Awaitable[None]]) -> None:
    """Pass on only the first cancellation, so that a second does not interrupt the clean-up."""

    async def run() -> None:
        await work()

    task = asyncio.get_running_loop().create_task(run())
    was_cancelled = False
    while not task.done():
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError:
            was_cancelled = was_cancelled or task.cancel()
    task.result()


def _share(items: dict[str, KeyValue], own: HeldKey, partitions: int) -> set[int]:
    """Return this member's partitions, given the keys of all members."""
    if own.key not in items:
        raise lost(own.key)
    value = items[own.key].value
    workers = [each for each in items.values() if each.value.startswith(b"partitions=")]
    if any(each.value != value and each.create < own.token for each in workers):
        raise Conflict("the group has another number of partitions", hint="Use the same number.")
    owners = assign([each.key for each in workers if each.value == value], partitions)
    return {partition for partition, owner in enumerate(owners) if owner == own.key}
