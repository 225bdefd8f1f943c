"""Starts a cluster from restored data: a new id, gaps in its counters, and the store's keys.

`primacy restore` writes a *companion* file beside the data, with the old store's keys, epoch and
revision. The new cluster counts on from well above both, so that it does not issue a number that
the old cluster may have used.
"""

import asyncio
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Any

from primacy.backup.keys import companion, read_companion
from primacy.cluster import lineage
from primacy.cluster.features import start_at_newest
from primacy.consensus.machine import SnapshotMeta
from primacy.coordination.api import Put, Store, Txn, absent
from primacy.coordination.embedded.snapshot_chunks import pieces_of
from primacy.coordination.recipes.operations import retried
from primacy.engines.seed import discard_seed
from primacy.errors import OutcomeUnknown, Rejected, Unavailable
from primacy.model import LogIndex, Revision, Term
from primacy.node.components import Components
from primacy.replication.records import EPOCH_KEY
from primacy.runtime.files import sync_directory
from primacy.runtime.member.storage import MemberStorage
lazy from primacy.engines.mariadb.variables import FOR_CLIENTS, trusted
lazy from primacy.engines.postgresql.backup.parameters import RECORDED
lazy from primacy.engines.postgresql.initial_settings import DECIDE_RESULTS

RETRY_S = 0.5
SHARDING_PREFIX = "sharding/"
"""These keys are restored under `restored/`. In their own place, they would make the new cluster
resolve transactions on the original cluster's shards."""


def restored_settings(source: str | Path | None) -> dict[str, Any]:
    """The `[cluster]` keys for a start from `source`. Empty unless `primacy restore` wrote it."""
    copy = None if source is None else read_companion(Path(source))
    if copy is None:
        return {}
    return {
        "engine": copy.engine,
        "id": lineage.new_cluster_id(),
        "epoch_floor": copy.epoch + lineage.EPOCH_GAP,
        "revision_floor": copy.revision + lineage.REVISION_GAP,
    }


def restored_tables(source: str | Path | None) -> dict[str, Any]:
    """The engine's settings on which restored data or query results depend, as TOML tables.

    The file could name any setting, so only those that an archive may record are taken.
    """
    copy = None if source is None else read_companion(Path(source))
    if copy is None or copy.engine == "sqlite":
        return {}
    if copy.engine == "postgresql":
        allowed = {*RECORDED, *DECIDE_RESULTS}
    else:
        allowed = {*trusted(copy.settings), *FOR_CLIENTS}
    settings = {name: text for name, text in copy.settings.items() if name in allowed}
    return {copy.engine: {"settings": settings}} if settings else {}


async def create_store(parts: Components) -> None:
    """Give a new member of a restored cluster an empty snapshot at `revision_floor`.

    The store's log begins there, so its revisions are above those of the old cluster.
    """
    cluster = parts.config.cluster
    directory = parts.config.state_dir(parts.node) / "store"
    if not cluster.revision_floor or directory.exists():
        return
    staging_directory = directory.with_suffix(".new")
    index = LogIndex(cluster.revision_floor)
    shutil.rmtree(staging_directory, ignore_errors=True)
    pieces = pieces_of(
        index=index, revision=Revision(index), keys=iter(()), leases=(), sessions=iter(())
    )
    with MemberStorage.open(
        staging_directory, cluster=cluster.name, node=parts.node, algorithm=cluster.consensus
    ) as storage:
        await storage.snapshots.save(SnapshotMeta(index=index, term=Term(0)), pieces, parts.clock)
    staging_directory.rename(directory)
    sync_directory(directory.parent)


async def load_keys(parts: Components, store: Store) -> None:
    """Write the restored keys. The first primary does this before it claims the first epoch."""
    seed = parts.config.seed_path
    if seed is None or not parts.config.cluster.epoch_floor:
        return
    # The seed is the restored data. Once the node has data of its own, the keys have been loaded.
    if (parts.config.state_dir(parts.node) / "data").exists():
        discard_seed(companion(seed))
        return
    if (copy := await asyncio.to_thread(read_companion, seed)) is None:
        if not seed.exists():
            return
        raise Rejected(
            f"{companion(seed)} is missing", hint=f"Copy it to this host along with {seed.name}."
        )
    # The store accepts the largest values only at the newest feature level, so raise it first.
    await retried(lambda: start_at_newest(store))
    for name, value in copy.keys:  # One at a time, which keeps their order of creation.
        key = f"restored/{name}" if name.startswith(SHARDING_PREFIX) else name
        while True:
            with suppress(Unavailable, OutcomeUnknown):
                await store.txn(Txn((absent(key), absent(EPOCH_KEY)), (Put(key, value),)))
                break
            await parts.clock.sleep(RETRY_S)
