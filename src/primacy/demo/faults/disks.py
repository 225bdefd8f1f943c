"""The fault that fills a node's disk."""

from primacy.demo.faults.context import HOST_DOWN_S, FaultContext
from primacy.demo.faults.primary import hand_over
from primacy.errors import Rejected
from primacy.local.disks import SmallDisk
from primacy.model import NodeId


async def disk_full(context: FaultContext, primary: NodeId) -> None:
    """Fill a node's data disk while it is primary and, after recovery, while it is a replica."""
    disk = context.disk
    if disk is None:
        raise Rejected("no node of this cluster has a small disk", hint="Run the demo as root.")
    # The disk is mounted on a node's state directory, which is named after the node.
    owner = NodeId(disk.place.name)
    if owner != primary:
        await hand_over(context, primary, owner)
        await context.healed()
    context.begin()
    await _fill(context, disk, owner)
    await context.healed()
    if context.observer.primary == owner:
        await hand_over(context, owner, context.any_replica(owner))
        await context.healed()
    await _fill(context, disk, owner)


async def _fill(context: FaultContext, disk: SmallDisk, owner: NodeId) -> None:
    """Fill the disk, wait for a failover if its node is the primary, and free it again."""
    epoch = context.epoch
    was_primary = context.observer.primary == owner
    try:
        used_bytes = await disk.fill()
        context.narrate("demo", f"{owner}'s disk is full: {used_bytes / 2**20:.1f} MB")
        if was_primary:
            await context.replaced(epoch)
        await context.pause(HOST_DOWN_S)
    finally:
        disk.free()
        context.narrate("demo", f"{owner}'s disk has space again")
