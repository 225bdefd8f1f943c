"""Finds the objects that are not replicated, and whose only copy an operation would discard.

Each node lists such objects, for example replication slots, as `local_objects` in its status.
Global variables are ignored, since a restart would discard them too. Unarchived WAL lies outside
the data, so it survives a new copy and is lost only with its node.
"""

from collections.abc import Collection

from primacy.cluster.left_behind import named
from primacy.coordination.api import Store
from primacy.coordination.records import read_prefix
from primacy.errors import Conflict
from primacy.replication.records import (
    ARCHIVE_QUEUE,
    GLOBAL_VARIABLE,
    NODES_PREFIX,
    UNARCHIVED_WAL,
    LocalObject,
    NodeStatus,
)


async def _last_copies(store: Store, discarded: Collection[str]) -> list[LocalObject]:
    statuses = (await read_prefix(store, NODES_PREFIX, NodeStatus)).values()
    objects = [(status.node, each) for status in statuses for each in status.local_objects]
    # Each node's unarchived WAL is its own, even if the directories have the same path.
    kept = {str(it) for node, it in objects if node not in discarded and it.kind != UNARCHIVED_WAL}
    return [it for node, it in objects if node in discarded and str(it) not in kept]


async def last_copy_warnings(store: Store, discarded: Collection[str]) -> list[str]:
    """Name what only the data of the `discarded` nodes has. The result has at most one item."""
    ignored = (GLOBAL_VARIABLE, UNARCHIVED_WAL, ARCHIVE_QUEUE)
    lost = {str(each) for each in await _last_copies(store, discarded) if each.kind not in ignored}
    return [f"this discards the last copy of {named(lost)}"] if lost else []


async def refuse_last_copies(
    store: Store, leaving: Collection[str], kinds: Collection[str]
) -> None:
    """Raise `Conflict` if only the `leaving` nodes have an object of one of these kinds."""
    if lost := {str(each) for each in await _last_copies(store, leaving) if each.kind in kinds}:
        raise Conflict(
            f"no other node has {named(lost)}",
            hint="Save what you need and delete the rest. To accept the loss, add --force.",
        )
