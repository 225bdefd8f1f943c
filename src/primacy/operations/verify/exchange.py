"""Carries orders from the primary to the replicas, and their answers back, through the store.

During a comparison of the copies, an *order* asks the replicas for something about their data, such
as the hashes of some ranges of rows. There is one key for the current order, and one for each
node's answer. The primary uses `StoreReplicas`, and each replica runs `answer_orders`. A replica
that is still at work writes an empty reply at intervals, so that it is not taken for dead.
"""

import asyncio
import secrets
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import suppress
from functools import partial

import msgspec

from primacy.coordination.api import Compare, Put, Store, Txn, unchanged
from primacy.errors import Compacted, LeaseLost
from primacy.model import NodeId, Revision
from primacy.replication.records import decoded, encoded
from primacy.runtime.worker import Worker
from primacy.verification.orders import Answer, Copy, Order
from primacy.verification.records import ANSWERS_PREFIX, ORDER_KEY

SIGN_OF_LIFE_S = 5.0
SILENCE_MAX_S = 30.0
"""A node that is at work says so regularly. This also allows for the start of its process."""
SNAPSHOT_IDLE_S = 120.0
"""A replica closes its snapshot after this long without an order, in case the primary has gone."""


class Request(msgspec.Struct, frozen=True, kw_only=True):
    """An order for some nodes. It replaces the one before."""

    id: str
    nodes: tuple[NodeId, ...]
    order: Order
    protects_authors: bool = True
    """A MariaDB node of release 0.8.0 refuses an order without it."""


class Reply(msgspec.Struct, frozen=True, kw_only=True):
    """A node's answer to a request, or None while it is still at work."""

    id: str
    answer: Answer | None = None


class StoreReplicas:
    """Sends orders to the replicas. `fences` are the conditions under which this node may lead."""

    def __init__(self, store: Store, fences: Sequence[Compare]) -> None:
        self._store = store
        self._fences = tuple(fences)

    async def ask(self, nodes: Sequence[NodeId], order: Order) -> Mapping[NodeId, Answer]:
        """Send the order, and return an answer for each node. That of a silent node has an error.

        Raises `LeaseLost` if this node no longer leads the comparison.
        """
        request = Request(id=secrets.token_hex(8), nodes=tuple(nodes), order=order)
        result = await self._store.txn(Txn(self._fences, (Put(ORDER_KEY, encoded(request)),)))
        if not result.is_success:
            raise LeaseLost("this node no longer leads the comparison", hint="See `primacy jobs`.")
        answers: dict[NodeId, Answer] = {}
        watch = self._store.watch(ANSWERS_PREFIX, is_prefix=True, from_revision=result.revision)
        with suppress(TimeoutError):
            async with asyncio.timeout(SILENCE_MAX_S) as silence, watch as batches:
                async for batch in batches:
                    for item in filter(None, (change.after for change in batch.changes)):
                        reply = decoded(Reply, item.value)
                        if reply.id == request.id and reply.answer is not None:
                            answers[NodeId(item.key.removeprefix(ANSWERS_PREFIX))] = reply.answer
                        silence.reschedule(asyncio.get_running_loop().time() + SILENCE_MAX_S)
                    if len(answers) == len(nodes):
                        break
        return {node: answers.get(node, Answer(error="it does not answer")) for node in nodes}


async def answer_orders(store: Store, node: NodeId, copy: Copy) -> None:
    """Carry out this node's orders until cancelled."""

    async def reply(request: Request, revision: Revision, answer: Answer | None) -> None:
        put = Put(ANSWERS_PREFIX + node, encoded(Reply(id=request.id, answer=answer)))
        await store.txn(Txn((unchanged(ORDER_KEY, revision),), (put,)))

    thread = Worker("orders")
    loop = asyncio.get_running_loop()
    release_timer: asyncio.TimerHandle | None = None
    async for request, revision in _requests(store):
        if node not in request.nodes:
            continue
        if release_timer is not None:
            release_timer.cancel()
        work = thread.run(partial(copy.carry_out, request.order))
        answer = None
        while answer is None:
            await asyncio.wait([work], timeout=SIGN_OF_LIFE_S)
            answer = work.result() if work.done() else None
            await reply(request, revision, answer)
        release_timer = loop.call_later(SNAPSHOT_IDLE_S, thread.run, copy.release)


async def _requests(store: Store) -> AsyncIterator[tuple[Request, Revision]]:
    """Yield the current request and each later one."""
    while True:
        current = await store.range(ORDER_KEY)
        for item in current.items:
            yield decoded(Request, item.value), item.mod
        with suppress(Compacted):
            following = Revision(current.revision + 1)
            async with store.watch(ORDER_KEY, from_revision=following) as batches:
                async for batch in batches:
                    if batch.changes and (latest := batch.changes[-1].after) is not None:
                        yield decoded(Request, latest.value), latest.mod
