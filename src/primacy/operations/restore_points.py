"""Records restore points of a sharded database in the archive of the cluster that holds its map.

A *restore point* has a log position for each shard, read while no transaction was partly committed.
One data node at a time records them: every minute, and when a command asks for one through the
store.
"""

import asyncio
from contextlib import closing, suppress

import msgspec

from primacy.backup.archive import Archive
from primacy.backup.location import beside
from primacy.clock import SystemClock
from primacy.config import Config
from primacy.coordination.api import Put, Store, Txn
from primacy.coordination.guarantees import DeclaredStore
from primacy.coordination.lock import Claim
from primacy.engines.seed import Report
from primacy.errors import NotFound, PrimacyError, Rejected, Unavailable
from primacy.model import Revision
from primacy.node.components import Components
from primacy.node.store.access import store_of
from primacy.operations.backup.access import in_thread, open_archive, own_archive, reason_of
from primacy.pauses import doubling
from primacy.sharding import MAP_KEY
from primacy.sharding.control import operate, wait_for_change
from primacy.sharding.map.url import ShardedUrl
from primacy.sharding.restore.points import RestorePoint, prune_points, save_point
from primacy.sharding.restore.recording import take_point
from primacy.sharding.restore.state import REQUEST_KEY, STATE_KEY, PointState, read_point_state
from primacy.telemetry import Event

EVERY_S = 60.0
RETRY_S = 1.0
RETRY_MAX_S = 15.0
LOCK_TTL_S = 10.0
PRUNE_EVERY_S = 3600.0
ARCHIVED_WITHIN_S = 20.0
POLL_S = 0.1
DAY_S = 86_400


async def serve(parts: Components, store: DeclaredStore, url: ShardedUrl) -> None:
    """Stand for election, and record points while elected. Runs until it is cancelled."""
    clock = parts.clock
    while True:
        with suppress(PrimacyError):
            claim = Claim(store, f"{STATE_KEY}-lock/", clock=clock, ttl_s=LOCK_TTL_S, value=b"")
            await claim.take()
            try:
                async with claim.keeper.guarding():
                    await _record_points(parts, store, url)
            finally:
                await claim.give_up()
        await clock.sleep(RETRY_S)


async def _record_points(parts: Components, store: DeclaredStore, url: ShardedUrl) -> None:
    """Record a point in each round, and publish the outcome. A failed round is retried sooner."""
    clock = parts.clock
    state = await read_point_state(store) or PointState(since_s=clock.wall_s())
    retries = doubling(RETRY_S, RETRY_MAX_S)
    pruned_s = -PRUNE_EVERY_S
    while True:
        began_s = clock.now_s()
        revision = (await store.range(REQUEST_KEY)).revision
        is_pruning = began_s - pruned_s >= PRUNE_EVERY_S
        try:
            point = await _record(parts, store, url, is_pruning=is_pruning)
            warning = await _wait_for_archives(parts.config, point)
        except (PrimacyError, OSError) as error:
            if (reason := reason_of(error)) != state.error:
                parts.events(Event("restore-point-failed", {"why": reason}))
            state = msgspec.structs.replace(state, error=reason)
            pause_s = next(retries)
        else:
            at_s = point.time_s
            state = PointState(since_s=at_s, time_s=at_s, revision=revision, warning=warning)
            pruned_s = began_s if is_pruning else pruned_s
            pause_s, retries = began_s + EVERY_S - clock.now_s(), doubling(RETRY_S, RETRY_MAX_S)
        await store.txn(Txn(then=(Put(STATE_KEY, msgspec.json.encode(state)),)))
        await wait_for_change(store, REQUEST_KEY, revision, pause_s)


async def _record(
    parts: Components, store: DeclaredStore, url: ShardedUrl, *, is_pruning: bool
) -> RestorePoint:
    archive = await own_archive(parts.config, parts.node, store)
    with closing(archive.storage):
        point = await operate(store, url, take_point)
        await in_thread(save_point, archive, point)
        if is_pruning:
            cutoff_s = point.time_s - parts.config.backup.retention_days * DAY_S
            await in_thread(prune_points, archive, cutoff_s)
    return point


async def _wait_for_archives(config: Config, point: RestorePoint) -> str:
    """Return why the point may not be restorable, or an empty string once it is."""
    clock = SystemClock()
    deadline_s = clock.now_s() + ARCHIVED_WITHIN_S + config.backup.log_every_s
    for shard, sequence in point.positions.items():
        settings = config.backup.model_copy(update={"url": beside(config.backup.url, shard)})
        try:
            archive = await in_thread(open_archive, settings, config.directory)
        except Rejected as error:
            return f"the archive of shard {shard} was not checked: {error.what}"
        with closing(archive.storage):
            while not await in_thread(_has_reached, archive, sequence):
                if clock.now_s() > deadline_s:
                    raise Unavailable(f"the archive of shard {shard} is behind", hint="")
                await clock.sleep(2 * POLL_S)
    return ""


def _has_reached(archive: Archive, sequence: int) -> bool:
    with suppress(NotFound):
        return archive.tail().end.sequence >= sequence
    return False


async def request_point(config: Config, timeout_s: float, report: Report) -> PointState | None:
    """Have a point recorded that covers all commits so far, or raise `Unavailable`.

    Returns None unless the cluster has backups and holds a shard map.
    """
    if config.backup.url:
        async with store_of(config) as store:
            if (await store.range(MAP_KEY)).items:
                return await _request(store, timeout_s, report)
    return None


async def _request(store: Store, timeout_s: float, report: Report) -> PointState:
    revision = Revision((await store.txn(Txn(then=(Put(REQUEST_KEY, b""),)))).revision)
    reason = "no node has finished an attempt"
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            while True:
                with suppress(Unavailable):
                    if (state := await read_point_state(store)) and state.revision >= revision:
                        return state
                    reason = (state and state.error) or reason
                report("waiting for a restore point of all shards")
                await SystemClock().sleep(POLL_S)
    raise Unavailable(
        f"no restore point of all shards was recorded in {timeout_s:g} s: {reason}",
        hint="The nodes keep trying; see `primacy shard status`.",
    )
