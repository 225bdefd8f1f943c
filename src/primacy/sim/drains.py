"""Stands in for the routers that report when sessions have left a server before a switchover."""

import random
from contextlib import suppress

import msgspec

from primacy.clock import Clock
from primacy.coordination.api import Put, Store, Txn
from primacy.coordination.records import read
from primacy.errors import PrimacyError
from primacy.replication.records import DRAINED_PREFIX, SWITCHOVER_KEY, SwitchoverRequest
from primacy.sim.core.world import World
from primacy.sim.parameters import Setup

POLL_S = 0.05
SILENT_SHARE = 0.15
"""The fraction of reports that never come."""
LATE_SHARE = 0.15
"""The fraction that come so late that they may meet the next request."""


async def report_drains(world: World, setup: Setup, store: Store, clock: Clock) -> None:
    """Answer each switchover request for the data nodes' routers, some late and some never.

    A report consists of the request's revision, written under the node's name.
    """
    rng: random.Random = world.stream("drains")
    reported_mod = 0
    while True:
        await clock.sleep(POLL_S)
        with suppress(PrimacyError):
            request, mod = await read(store, SWITCHOVER_KEY, SwitchoverRequest)
            if request is None or mod == reported_mod:
                continue
            reported_mod = mod
            if rng.random() < LATE_SHARE:
                await clock.sleep(rng.uniform(0, 3 * setup.policy.drain_s))
            nodes = [node for node in setup.data_nodes if rng.random() >= SILENT_SHARE]
            value = msgspec.msgpack.encode(mod)
            if nodes:
                await store.txn(Txn(then=tuple(Put(DRAINED_PREFIX + n, value) for n in nodes)))
            is_complete = len(nodes) == len(setup.data_nodes)
            world.trace.sometimes("routers drained" if is_complete else "a router did not drain")
