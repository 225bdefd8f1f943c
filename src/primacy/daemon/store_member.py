"""Runs this node's member of the embedded store, through a full disk and damaged files.

While the member is stopped, the agent uses the other members, because it may have to step down and
record why. Damaged files are set aside once those members prove that the store works without them.
The member then starts with an empty disk, and `status` asks for `primacy node replace`.
"""

import asyncio
import secrets
from contextlib import suppress

from primacy.cluster.features import cluster_level
from primacy.cluster.transactions import diverged_txn
from primacy.consensus.raft.node import Raft
from primacy.coordination.api import Store
from primacy.coordination.embedded.server import StoreServer
from primacy.engines.layout import Layout
from primacy.errors import Corrupt, PrimacyError
from primacy.model import Epoch
from primacy.node.components import Components
from primacy.node.lifecycle import Halt
from primacy.replication.records import DivergedRecord
from primacy.runtime.files import DiskFull, sync_directory
from primacy.runtime.tasks import in_own_task
from primacy.telemetry import Event

RESTART_DELAY_S = 1.0
FORGETTING_SHOWS_WITHIN_S = 60
"""A member learns of an older disk from the first leader that it hears."""


async def run_member(server: StoreServer, parts: Components, store: Store) -> None:
    """Run this node's member of the store, and start it again after a full or damaged disk."""
    while True:
        damage: BaseException | None = None
        try:
            await in_own_task(server.run(), "store-life")
        except* DiskFull as full:
            reason = str(first_error(full))
            parts.events(Event("store-stopped", {"node": parts.node, "reason": reason}))
        except* Corrupt as errors:
            damage = first_error(errors)
        if isinstance(damage, Corrupt):
            await _start_over(damage, parts, store)
        await parts.clock.sleep(RESTART_DELAY_S)


async def _start_over(damage: Corrupt, parts: Components, store: Store) -> None:
    """Set the damaged store aside, once the other members answer without it.

    Raises `Halt` if they have no majority of their own, or use an algorithm with fixed members.
    """
    config = parts.config
    other_voters = set(config.voters) - {parts.node}
    if 2 * len(other_voters) <= len(config.voters) or config.cluster.consensus != "raft":
        raise Halt(
            damage.what,
            hint="Nothing was changed, and the other members cannot replace this one. See"
            ' "When an agent stops" in docs/manual/damage.md.',
        )
    parts.events(Event("store-stopped", {"node": parts.node, "reason": damage.what}))
    while not await _is_store_answering(store):
        await parts.clock.sleep(RESTART_DELAY_S)
    ident = f"{parts.node}-store-{secrets.token_hex(4)}"
    layout = Layout(config.state_dir(parts.node))
    await asyncio.to_thread(_set_aside, layout, ident)
    why = f"its store was damaged: {damage.what}"
    await _report(parts, store, ident, why, path=str(layout.kept / ident))


async def _is_store_answering(store: Store) -> bool:
    """Whether the store answers a read. The feature level is only a convenient key."""
    with suppress(PrimacyError):
        await cluster_level(store)
        return True
    return False


def _set_aside(layout: Layout, name: str) -> None:
    layout.kept.mkdir(mode=0o700, exist_ok=True)
    (layout.root / "store").rename(layout.kept / name)
    sync_directory(layout.root)


async def report_older_disk(server: StoreServer, parts: Components, store: Store) -> None:
    """Tell the operator if the member had forgotten entries. It has recovered them by itself."""
    await server.is_open.wait()
    for _ in range(FORGETTING_SHOWS_WITHIN_S):
        await parts.clock.sleep(1.0)
        raft = None if server.member is None else server.member.raft
        if isinstance(raft, Raft) and (index := raft.forgotten_index):
            why = f"its store was an older copy, which lacked the acknowledged entry {index}"
            await _report(parts, store, f"{parts.node}-store-{index}", why)
            return


async def _report(parts: Components, store: Store, ident: str, why: str, *, path: str = "") -> None:
    """Log that the member's files were replaced, and record it as replaced data of this node."""
    parts.events(Event("data-suspected", {"nodes": parts.node, "reason": why}))
    # No transactions have diverged, so there is no epoch and no count.
    record = DivergedRecord(
        ident=ident,
        node=parts.node,
        epoch=Epoch(0),
        count=0,
        path=path,
        ended="cloned",
        why_replaced=why,
        wall_s=parts.clock.wall_s(),
    )
    while True:
        with suppress(PrimacyError):
            await store.txn(diverged_txn(record))
            return
        await parts.clock.sleep(RESTART_DELAY_S)


def first_error(error: BaseException) -> BaseException:
    """Return the first error inside nested exception groups."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error
