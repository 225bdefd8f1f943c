"""Orders through the store: a command or a job asks a node to do some work, and the node answers.

The node writes its progress and then its answer into the order's own key. An order is withdrawn
when that key is deleted, as happens when the lease of the asking process ends.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Protocol

import msgspec

from primacy.clock import Clock
from primacy.cluster.control.requests import cluster_lease
from primacy.coordination.api import Put, Store, Txn, absent, unchanged
from primacy.coordination.records import read
from primacy.errors import Conflict, OutcomeUnknown, PrimacyError, Rejected, Unavailable
from primacy.model import NodeId, Revision

TTL_S = 15.0
POLL_S = 0.2
SILENT_S = 30.0
REPORT_EVERY_S = 1.0


class Order(Protocol):
    """A MessagePack record. Each feature defines its own fields and its own key."""

    @property
    def key(self) -> str: ...

    @property
    def node(self) -> NodeId: ...

    @property
    def is_answered(self) -> bool: ...


async def ask[OrderT: Order](
    store: Store,
    clock: Clock,
    orders: Sequence[OrderT],
    *,
    report: Callable[[OrderT], Awaitable[None]] | None = None,
    silent_s: float = SILENT_S,
) -> dict[NodeId, OrderT]:
    """Give the orders at once, and return the answered ones. A node that is silent is left out.

    `report` is called repeatedly with each order that is still open.
    """
    lease = (await cluster_lease(store, TTL_S)).lease
    answered: dict[NodeId, OrderT] = {}
    revisions = {order.node: Revision(0) for order in orders}
    last_change_s = dict.fromkeys(revisions, clock.now_s())

    async def poll(order: OrderT) -> None:
        stored, revision = await read(store, order.key, type(order))
        if revision != revisions[order.node]:
            revisions[order.node] = revision
            last_change_s[order.node] = clock.now_s()
        if stored is None:
            put = Put(order.key, msgspec.msgpack.encode(order), lease)
            await store.txn(Txn((absent(order.key),), (put,)))
        elif stored.is_answered:
            answered[order.node] = stored
        elif report is not None:
            await report(stored)

    def is_awaited(order: OrderT) -> bool:
        return order.node not in answered and clock.now_s() - last_change_s[order.node] <= silent_s

    try:
        while orders:
            with suppress(Unavailable, OutcomeUnknown):
                await store.renew(lease)
                for order in orders:
                    await poll(order)
            if orders := list(filter(is_awaited, orders)):
                await clock.sleep(POLL_S)
    finally:
        with suppress(PrimacyError):
            await store.revoke(lease)
    return answered


async def serve[OrderT: Order](
    store: Store,
    clock: Clock,
    work: Coroutine[object, None, OrderT],
    *,
    in_progress: Callable[[], OrderT],
    failed: Callable[[Exception], OrderT],
    on_withdrawn: Callable[[], None] | None = None,
) -> None:
    """Run `work`, publish `in_progress()` every second, and finally publish the work's result.

    If that result cannot be stored, `failed(error)` ends the order, so that the work does not
    repeat. Withdrawn work is cancelled, unless `on_withdrawn` is given to ask it to end by itself.
    """
    task = asyncio.get_running_loop().create_task(work)
    try:
        while not task.done():
            with suppress(Unavailable, OutcomeUnknown, Conflict):
                if not await publish(store, in_progress()):
                    if on_withdrawn is None:
                        return
                    on_withdrawn()
            await asyncio.wait([task], timeout=REPORT_EVERY_S)
        try:
            await _deliver(store, clock, task.result())
        except (Rejected, ValueError) as error:
            await _deliver(store, clock, failed(error))
    finally:
        task.cancel()
        await asyncio.wait([task])


async def publish(store: Store, order: Order) -> bool:
    """Rewrite an order under its lease. Return False if it has been withdrawn."""
    while items := (await store.range(order.key)).items:
        put = Put(order.key, msgspec.msgpack.encode(order), items[0].lease)
        if (await store.txn(Txn((unchanged(put.key, items[0].mod),), (put,)))).is_success:
            return True
    return False


async def _deliver(store: Store, clock: Clock, answered: Order) -> None:
    while True:
        with suppress(Unavailable, OutcomeUnknown, Conflict):
            await publish(store, answered)
            return
        await clock.sleep(REPORT_EVERY_S)
