"""Recognises a cluster that has lost the only copy of its restored data.

A restore in place builds the data on one node, and begins a new history at `first_epoch`. The other
nodes then discard their data, and need a while to clone that node. If it is lost meanwhile, no node
can be elected, and the restore has to be repeated.
"""

from collections.abc import Collection

from primacy.clock import Clock
from primacy.cluster.view import StoreView
from primacy.coordination.api import Store
from primacy.coordination.records import read_prefix
from primacy.model import NodeId
from primacy.replication.records import NODES_PREFIX, NodeStatus

REPORTS_WITHIN_S = 6.0
"""A running agent publishes its status more often than this."""


def lacks_history(status: NodeStatus, first_epoch: int) -> bool:
    """Whether the node has no data, or has not been part of any epoch since `first_epoch`."""
    has_current_data = status.state != "absent" and status.sealed_epoch >= first_epoch
    return not has_current_data


def is_stranded(running: Collection[NodeStatus], first_epoch: int) -> bool:
    """Whether no running node has data of the history that began at `first_epoch`."""
    return bool(first_epoch and running) and all(lacks_history(e, first_epoch) for e in running)


async def nodes_to_restore_on(
    store: Store, clock: Clock, view: StoreView, *, is_forward: bool
) -> list[NodeId]:
    """For a cluster without a primary: the running data nodes, if it may be restored like that.

    It must be stranded, or be rolling forward to an archive that is newer than all of them.
    """
    if not view.first_epoch and not is_forward:
        return []
    # A node is running if its status changes between two readings.
    before = await read_prefix(store, NODES_PREFIX, NodeStatus)
    await clock.sleep(REPORTS_WITHIN_S)
    after = await read_prefix(store, NODES_PREFIX, NodeStatus)
    running = [each for key, each in after.items() if each != before.get(key)]
    is_allowed = is_forward or is_stranded(running, view.first_epoch)
    return sorted(each.node for each in running) if is_allowed else []
