"""Tells a site when it must take a new origin id.

Other sites may hold writes that this one has lost. If it continued under the same origin, two
different histories would share one position. The lineage is a text that changes with each restore,
recovery and failover that may lose writes, and the database takes a new origin when it does.
"""

import asyncio
from pathlib import Path

from primacy.coordination.api import Put, Store, Txn
from primacy.coordination.records import read
from primacy.model import Epoch
from primacy.multiprimary.records import LOSS_KEY
from primacy.replication.records import DURABILITY_KEY, FAILOVER_KEY, DurabilityRecord, encoded
from primacy.runtime.files import replace_file
from primacy.sqlwire.feed import BLOCKED_FILE, LINEAGE_FILE


async def current_lineage(store: Store, cluster_id: str) -> str:
    """Return the cluster's id, with the last epoch that may have lost writes or else 0."""
    return f"{cluster_id}/{(await read(store, LOSS_KEY, int))[0] or 0}"


async def prepare_epoch(
    store: Store, cluster_id: str, node: str, state_dir: Path, epoch: Epoch
) -> None:
    """Give the server of a linked site its lineage, before it can write in a new epoch."""
    # Only the nodes of a linked site have this file.
    if not (state_dir / BLOCKED_FILE).exists():
        return
    before, _ = await read(store, DURABILITY_KEY, DurabilityRecord)
    # Writes may be lost if another node was primary without waiting for replicas, or if an operator
    # has requested this failover.
    was_asynchronous = before is not None and before.acks == 0 and before.primary.node != node
    if was_asynchronous or (await store.range(FAILOVER_KEY)).items:
        await store.txn(Txn(then=(Put(LOSS_KEY, encoded(epoch)),)))
    lineage = await current_lineage(store, cluster_id)
    await asyncio.to_thread(replace_file, state_dir / LINEAGE_FILE, [lineage.encode()], mode=0o644)
