"""Compares the members of the embedded store by a digest of their state at one revision.

A member that applies a write to `DIGEST_KEY` keeps a frozen view of its keys and leases. Its agent
hashes that view and stores the result.

The primary makes that write, and the hashing is done in small steps. A digest that more than half
of the members have is the right one.
"""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import suppress
from hashlib import sha256
from itertools import islice

import msgspec

from primacy.clock import Clock
from primacy.config import Config
from primacy.coordination.api import Delete, Put, Store, Txn, unchanged
from primacy.coordination.embedded.kv import DIGEST_KEY
from primacy.coordination.embedded.server import StoreServer
from primacy.errors import PrimacyError
from primacy.model import NodeId, Revision
from primacy.replication.records import decoded, encoded
from primacy.verification.progress import member_results
from primacy.verification.records import STORE_DIGESTS_PREFIX, StoreDigest, Summary, read_summary

POLL_S = 0.5
ANSWER_WITHIN_S = 60.0
OTHERS_WITHIN_S = 10.0
"""How much longer than the latest answer the other members may take."""
ITEMS_AT_ONCE = 200


async def with_members(
    config: Config, store: Store, clock: Clock, summary: Summary | None
) -> Summary:
    """Compare the members, and add their results to the summary of a comparison of the data."""
    summary = summary or Summary(started_at_s=clock.wall_s(), finished_at_s=clock.wall_s())
    if config.store.url or len(config.members) < 2:
        return summary
    revision, digests = await _collect(store, config.members)
    members = member_results(digests, await read_summary(store), clock.wall_s())
    return msgspec.structs.replace(summary, members=members, store_revision=revision)


async def _collect(
    store: Store, members: Sequence[NodeId]
) -> tuple[Revision, dict[NodeId, StoreDigest | None]]:
    """Ask all members for a digest, and return its revision and their answers."""
    revision = (await store.txn(Txn(then=(Put(DIGEST_KEY, b""),)))).revision
    digests: dict[NodeId, StoreDigest] = {}
    watch = store.watch(STORE_DIGESTS_PREFIX, is_prefix=True, from_revision=revision)
    with suppress(TimeoutError):
        async with asyncio.timeout(ANSWER_WITHIN_S) as limit, watch as batches:
            async for batch in batches:
                for item in filter(None, (change.after for change in batch.changes)):
                    node = NodeId(item.key.removeprefix(STORE_DIGESTS_PREFIX))
                    digests[node] = decoded(StoreDigest, item.value)
                    limit.reschedule(asyncio.get_running_loop().time() + OTHERS_WITHIN_S)
                if digests.keys() >= set(members):
                    break
    await store.txn(Txn(then=(Delete(DIGEST_KEY), Delete(STORE_DIGESTS_PREFIX, is_prefix=True))))
    return revision, {node: digests.get(node) for node in members}


async def publish_digests(server: StoreServer, store: Store, node: NodeId, clock: Clock) -> None:
    """Answer for this agent's member until cancelled."""
    while True:
        await clock.sleep(POLL_S)
        if server.member is None or (frozen := server.member.kv.take_frozen()) is None:
            continue
        revision, items = frozen
        digest = await digest_of(revision, items, clock)
        answer = Put(STORE_DIGESTS_PREFIX + node, encoded(digest))
        with suppress(PrimacyError):  # The member is then reported as not compared.
            await store.txn(Txn((unchanged(DIGEST_KEY, revision),), (answer,)))


async def digest_of(revision: Revision, items: Iterator[object], clock: Clock) -> StoreDigest:
    """Hash in small steps, since the event loop also renews the lease."""
    state = sha256()
    count = 0
    while batch := list(islice(items, ITEMS_AT_ONCE)):
        for item in batch:
            state.update(data := msgspec.msgpack.encode(item))
            if len(data) > 1 << 16:  # Yield to the event loop after each item above 64 KiB.
                await clock.sleep(0)
        count += len(batch)
        await clock.sleep(0)
    return StoreDigest(revision=revision, items=count, hash=state.hexdigest()[:32])
