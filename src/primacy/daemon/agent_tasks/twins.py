"""Refuses a second machine with this node's identity, such as a copy of its virtual machine.

Such a copy has the node's incarnations, so it could vote and acknowledge in the node's name. It is
recognised at once if the node's address leads to the original, and otherwise within seconds,
because both publish the node's status or the original leads the store. The machine whose
agent has just started gives way.
"""

import asyncio
from collections import defaultdict
from contextlib import suppress

from primacy.coordination.api import Store, StoreStatus
from primacy.engines.layout import Layout
from primacy.engines.node_state import NodeStateFile
from primacy.errors import PrimacyError
from primacy.model import NodeId, Revision
from primacy.net.names import known
from primacy.node.components import Components
from primacy.node.lifecycle import Halt, ProcessLifecycle
from primacy.node.store.access import singles_of
from primacy.replication.records import NODES_PREFIX, NodeStatus, decoded, node_key

ANSWER_WITHIN_S = 0.3
"""Waiting longer for an address that drops packets could cost a restarted agent its lease."""

NEW_FOR_S = 4.0
"""An agent gives way only to one that publishes this soon after its own start."""
CONFIRMED_WITHIN_S = 15.0
STATUSES_MIN = 3
"""One or two statuses of another agent may be late writes of this one's predecessor."""
COMMITS_MIN = 3
"""A member that reports this many commit indexes in one term, seconds apart, has a live leader."""


async def refuse_if_answered(parts: Components) -> None:
    """Raise `Halt` if another agent answers at this node's address. Call it before any port opens.

    This applies only to a node with a separate `listen` address, since an address that the node
    binds itself cannot lead to another machine.
    """
    config, node = parts.config, parts.config.node(parts.node)
    if config.store.url or node.listen in (None, "", node.host):
        return
    answer = None
    with suppress(PrimacyError, TimeoutError):
        async with asyncio.timeout(ANSWER_WITHIN_S), singles_of(config) as singles:
            answer = await singles[parts.node].status()
    is_current = known(node.host).is_fresh  # A kept address may be that of another cluster now.
    if answer is not None and answer.node == parts.node and is_current:
        raise _twin(parts, f"answers at {node.host}")


async def refuse_if_published(parts: Components, store: Store, lifecycle: ProcessLifecycle) -> None:
    """Raise `Halt` if another agent keeps publishing this node's status just after its start.

    A server that was started meanwhile stops with the agent, or it would go on acknowledging.
    """
    starts = _server_starts(parts)
    key = node_key(NODES_PREFIX, parts.node)
    commit_indexes: dict[tuple[NodeId, int], set[int]] = defaultdict(set)
    while True:
        with suppress(PrimacyError):
            if not await _is_contested(store, key, lifecycle.name):
                return
            evidence = "publishes its status"
            break
        # The store cannot be read, which may be because the original leads it.
        for each in await _followers_of_another(parts):
            commit_indexes[each.node, each.term].add(each.commit_index)
        if any(len(each) >= COMMITS_MIN for each in commit_indexes.values()):
            evidence = "leads the store in its name"
            break
        await parts.clock.sleep(1.0)
    lifecycle.is_leaving = _server_starts(parts) != starts
    raise _twin(parts, evidence)


async def _followers_of_another(parts: Components) -> list[StoreStatus]:
    """Return the members that take this node for their leader, although its member does not lead.

    A copy cannot read statuses while the original leads the store. The members send its requests
    to the leader by name, and that name leads back to the copy.
    """
    if parts.config.store.url:
        return []
    answers: dict[NodeId, StoreStatus] = {}
    with suppress(PrimacyError):
        async with singles_of(parts.config) as singles:
            for name, member in singles.items():
                with suppress(PrimacyError):
                    answers[name] = await member.status()
    if parts.node not in answers or answers[parts.node].leader == parts.node:
        return []
    return [each for each in answers.values() if each.leader == parts.node]


def _server_starts(parts: Components) -> int:
    """Return how often this node's database server has been started."""
    notes = Layout(parts.config.state_dir(parts.node)).notes
    return NodeStateFile(notes, on_damage=lambda _: None).notes.starts


async def _is_contested(store: Store, key: str, agent: str) -> bool:
    """Whether an agent other than `agent` keeps writing the status at `key`."""
    foreign_count, after = 0, Revision((await store.range(key)).revision + 1)
    with suppress(TimeoutError):
        async with (
            asyncio.timeout(NEW_FOR_S) as limit,
            store.watch(key, from_revision=after) as batches,
        ):
            confirmed_by_s = asyncio.get_running_loop().time() + CONFIRMED_WITHIN_S
            async for batch in batches:
                written = (each.after.value for each in batch.changes if each.after)
                foreign_count += sum(decoded(NodeStatus, value).agent != agent for value in written)
                if foreign_count >= STATUSES_MIN:
                    return True
                if foreign_count:
                    limit.reschedule(confirmed_by_s)
    return False


def _twin(parts: Components, evidence: str) -> Halt:
    return Halt(
        f"node {parts.node} is already running: another agent {evidence}",
        hint="Stop one of the two for good. To add this machine, empty its state directory and"
        " give it a name of its own with `primacy node add`.",
    )
