"""Creates the gates of new and upgraded shards, for clients that lack the privileges to.

A *gate* is the lock by which a consistent read holds back commits on a shard (`base.py`).
"""

from contextlib import suppress

from primacy.clock import Clock
from primacy.coordination.api import Store
from primacy.errors import PrimacyError
from primacy.sharding.control import Control, operate, wait_for_change
from primacy.sharding.map.storage import MAP_KEY
from primacy.sharding.map.url import ShardedUrl
from primacy.sharding.transactions.gates import gate_of

CHECK_EVERY_S = 60.0
RETRY_S = 5.0


def install_gates(control: Control) -> bool:
    """Create the gate on each shard that lacks one, and return whether all have theirs."""
    installed_count = 0
    for shard in control.map.shards.values():
        with suppress(PrimacyError):
            gate_of(control.map.engine).install(control.connect(shard, RETRY_S))
            installed_count += 1
    return installed_count == len(control.map.shards)


async def keep_gates(store: Store, url: ShardedUrl, clock: Clock) -> None:
    """Install the gates after each change of the map, and at intervals, until cancelled.

    Any number of processes may do so at once.
    """
    while True:
        try:
            revision = (await store.range(MAP_KEY)).revision
            pause_s = CHECK_EVERY_S if await operate(store, url, install_gates) else RETRY_S
            await wait_for_change(store, MAP_KEY, revision, pause_s)
        except PrimacyError:
            await clock.sleep(RETRY_S)
        await clock.sleep(1.0)
