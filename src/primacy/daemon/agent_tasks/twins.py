"""Refuses a second machine with this node's identity, such as a copy of its virtual machine.

Such a copy has the node's incarnations, so it could vote and acknowledge in the node's name. It is
recognised at once if the node's address leads to the original, and otherwise within seconds,
because both publish the node's status. The machine whose agent has just started gives way.
"""

import asyncio
from contextlib import suppress

from primacy.coordination.api import Store
from primacy.daemon.components import Components
from primacy.daemon.lifecycle import Halt, ProcessLifecycle
from primacy.daemon.store.access import singles_of
from primacy.engines.layout import Layout
from primacy.engines.node_state import NodeStateFile
from primacy.errors import PrimacyError
from primacy.model import Revision
from primacy.replication.records import NODES_PREFIX, NodeStatus, decoded, node_key

ANSWER_WITHIN_S = 0.3
"""Waiting longer for an address that drops packets could cost a restarted agent its lease."""

NEW_FOR_S = 4.0
"""An agent gives way only to one that publishes this soon after its own start."""
CONFIRMED_WITHIN_S = 15.0
STATUSES_MIN = 3
"""One or two statuses of another agent may be the last words of this one's predecessor."""


async def refuse_if_answered(parts: Components) -> None:
    """Call before the node's ports are open. An address that it binds cannot lead elsewhere."""
    config, node = parts.config, parts.config.node(parts.node)
    if config.store.url or node.listen in (None, "", node.host):
        return
    answer = None
    with suppress(PrimacyError, TimeoutError):
        async with asyncio.timeout(ANSWER_WITHIN_S), singles_of(config) as singles:
            answer = await singles[parts.node].status()
    if answer is not None and answer.node == parts.node:
        raise _twin(parts, f"answers at {node.host}")


async def refuse_if_published(parts: Components, store: Store, lifecycle: ProcessLifecycle) -> None:
    """Raise `Halt` if another agent keeps publishing this node's status just after its start.

    A server that was started meanwhile stops with the agent, or it would go on acknowledging.
    """
    starts = _server_starts(parts)
    key = node_key(NODES_PREFIX, parts.node)
    while True:
        with suppress(PrimacyError):
            if await _is_contested(store, key, lifecycle.name):
                break
            return
        await parts.clock.sleep(1.0)
    lifecycle.is_leaving = _server_starts(parts) != starts
    raise _twin(parts, "publishes its status")


def _server_starts(parts: Components) -> int:
    notes = Layout(parts.config.state_dir(parts.node)).notes
    return NodeStateFile(notes, on_damage=lambda _: None).notes.starts


async def _is_contested(store: Store, key: str, agent: str) -> bool:
    count, after = 0, Revision((await store.range(key)).revision + 1)
    with suppress(TimeoutError):
        async with (
            asyncio.timeout(NEW_FOR_S) as limit,
            store.watch(key, from_revision=after) as batches,
        ):
            confirmed_by_s = asyncio.get_running_loop().time() + CONFIRMED_WITHIN_S
            async for batch in batches:
                written = (each.after.value for each in batch.changes if each.after)
                count += sum(decoded(NodeStatus, value).agent != agent for value in written)
                if count >= STATUSES_MIN:
                    return True
                if count:
                    limit.reschedule(confirmed_by_s)
    return False


def _twin(parts: Components, sign: str) -> Halt:
    return Halt(
        f"node {parts.node} is already running: another agent {sign}",
        hint="Stop one of the two for good. To add this machine, empty its state directory and"
        " give it a name of its own with `primacy node add`.",
    )
