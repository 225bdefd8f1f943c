"""Warns before an operation discards the only copy of an object that is not replicated.

Each node lists such objects, for example replication slots, as `local_objects` in its status.
Global variables are ignored, since a restart would discard them too.
"""

from collections.abc import Collection

from primacy.cluster.left_behind import named
from primacy.coordination.api import Store
from primacy.coordination.records import read_prefix
from primacy.replication.records import GLOBAL_VARIABLE, NODES_PREFIX, NodeStatus


async def last_copy_warnings(store: Store, discarded: Collection[str]) -> list[str]:
    """Name the objects that only the `discarded` nodes have. The result has at most one item."""
    statuses = (await read_prefix(store, NODES_PREFIX, NodeStatus)).values()
    objects_with_node = [
        (status.node, str(each))
        for status in statuses
        for each in status.local_objects
        if each.kind != GLOBAL_VARIABLE
    ]
    kept_objects = {description for node, description in objects_with_node if node not in discarded}
    lost_objects = {description for _, description in objects_with_node} - kept_objects
    return [f"this discards the last copy of {named(lost_objects)}"] if lost_objects else []
