"""Tells the agents when idle sessions have left this node's database ahead of a switchover.

A switchover is first *announced*, while writes go on, and idle sessions use that time to save their
state and disconnect. Only a session's own router knows whether it is idle, so the router beside the
database waits until the number of connections is small or has stopped falling.

A request is identified by its revision in the store. The router writes that number, negated, to its
key under `DRAINED_PREFIX` while it wants more time, and the number itself once it is ready.

A router may consist of several processes, its *siblings*, which publish their counts in *slots* of
shared memory. Only the first process writes to the store.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import msgspec

from primacy.coordination.api import Put, Store, Txn, unchanged
from primacy.errors import PrimacyError
from primacy.model import Revision
from primacy.replication.records import DRAINED_PREFIX, SWITCHOVER_KEY
from primacy.routing.route import draining_nodes
from primacy.routing.session import SessionContext
from primacy.routing.siblings import Siblings

FEW_SESSIONS = 32
"""A switchover does not wait for this many to leave first. They add little to its pause."""
SETTLED_S = 1.0
"""If no session has left for this long, the remaining ones are in use."""
POLL_S = 0.05


async def report_departures(
    context: SessionContext, store: Store, announced: asyncio.Event, count: Callable[[], int]
) -> None:
    """Report on each announced switchover, until cancelled.

    The router sets `announced` when it sees a new request. `count` returns how many of this
    process's sessions are connected to the node's database and can move to another.
    """
    while True:
        await announced.wait()
        announced.clear()
        # The revision is 0 if the switchover has already begun or been withdrawn.
        revision = context.view().announced_mod
        count_all = partial(_publish_and_sum, context.siblings, revision, count)
        # The other processes only keep their counts up to date, for the first one to add up.
        if not context.siblings.is_first:
            while revision and context.view().announced_mod == revision:
                count_all()
                await context.clock.sleep(POLL_S)
            continue
        if count_all() > FEW_SESSIONS:
            await _report(context, store, revision, -revision)
            await _until_settled(context, revision, count_all)
        await _report(context, store, revision, revision)


def _publish_and_sum(siblings: Siblings, revision: Revision, count: Callable[[], int]) -> int:
    """Publish this process's count of movable sessions, and return the sum of all processes.

    If a process has not published its count for this request yet, all its sessions are counted.
    """
    siblings.own.movable, siblings.own.announced = count(), revision
    return sum(
        slot.movable if slot.announced == revision else slot.sessions for slot in siblings.slots
    )


async def _report(context: SessionContext, store: Store, revision: Revision, value: int) -> None:
    """Write `value` to this router's key, unless the request has changed.

    Nothing is written while the node is being drained, because the drain reports in the same key.
    """
    now_s = context.clock.boottime_s()
    if context.here not in draining_nodes(context.view(), context.policy, now_s=now_s):
        put = Put(DRAINED_PREFIX + context.here, msgspec.msgpack.encode(value))
        with suppress(PrimacyError):
            await store.txn(Txn(compares=(unchanged(SWITCHOVER_KEY, revision),), then=(put,)))


async def _until_settled(
    context: SessionContext, revision: Revision, count: Callable[[], int]
) -> None:
    """Wait until few sessions remain, their number stops falling, or the request changes."""
    clock = context.clock
    fewest, since_s = count(), clock.now_s()
    while fewest > FEW_SESSIONS and context.view().announced_mod == revision:
        await clock.sleep(POLL_S)
        if (remaining := count()) < fewest:
            fewest, since_s = remaining, clock.now_s()
        elif clock.now_s() - since_s >= SETTLED_S:
            return
