"""The agent's side of a change of nodes.

The agent adopts new node lists while it runs. It ends when its own node has been removed or
replaced, or was left behind by a recovery, and restarts when its own address has changed.

The configuration file is published in the store, and its `nodes_version` rises with each change of
nodes. A *recovery* rebuilds a cluster from one node under a new cluster id. Here an `incarnation`
identifies the disk of this node's store member.
"""

import asyncio
import contextlib
import signal
from collections.abc import Callable
from pathlib import Path

import msgspec

from primacy.clock import SystemClock
from primacy.config import Config
from primacy.config.changes import changes, digest, is_moved
from primacy.config.live import adopt_nodes
from primacy.consensus.membership import Target
from primacy.coordination.api import Put, Store, Txn, absent, unchanged
from primacy.coordination.embedded.member import TARGET_KEY
from primacy.coordination.embedded.server import StoreServer
from primacy.coordination.jobs import ACTIVE_PREFIX
from primacy.coordination.records import read
from primacy.errors import PrimacyError
from primacy.node.components import Components
from primacy.node.lifecycle import ProcessLifecycle, RunningProcess, read_pid_file
from primacy.node.store.access import singles_of
from primacy.operations.config_sync import is_node_change, parsed, take_over
from primacy.operations.membership import records
from primacy.operations.membership.change import JOB_GROUP, REMOVED_PREFIX
from primacy.replication.records import CONFIG_KEY, ConfigRecord, decoded, encoded
from primacy.runtime.files import replace_file
from primacy.runtime.processes import ProcessName, find_processes, watch
from primacy.telemetry import Event
from primacy.textfile import read_text

CHECK_EVERY_S = 2.0
ASK_PEERS_EVERY = 15
"""While the store has a leader, the other nodes are asked only on every so many checks."""
STOP_WITHIN_S = 30.0
EXEC_WITHIN_S = 0.2
"""A process shows no arguments for a moment after it was started."""


def removal_file(config: Config, node: str) -> Path:
    """Holds the reason why this state directory may not take part any more."""
    return config.state_dir(node) / "store" / "removed"


class NodeFollower:
    """Keeps one agent in step with the cluster's node list."""

    def __init__(
        self,
        parts: Components,
        lifecycle: ProcessLifecycle,
        store: Store,
        server: StoreServer | None,
    ) -> None:
        self._parts = parts
        self._lifecycle = lifecycle
        self._store = store
        self._server = server
        self._is_reconciled = False
        self.on_change: list[Callable[[], object]] = [server.update_peers] if server else []
        """Called after `parts.config` has been given new nodes."""

    async def follow(self, record: ConfigRecord) -> bool:
        """Act on a stored file. Return whether the agent now runs with exactly its settings."""
        config = self._parts.config
        node = self._parts.node
        newer = parsed(record.text, config.directory)[0]
        if newer is None:
            return False
        if is_node_change(config, record):
            if newer.cluster.id != config.cluster.id:
                await self._retire(f"the cluster was recovered without node {node}")
            elif node not in newer.nodes:
                await self._retire(f"node {node} was removed from the cluster")
            # `take_over` writes the file. Its second result is the reason for a refusal.
            elif not (await asyncio.to_thread(take_over, self._parts.path, record))[1]:
                await self._adopt(newer)
        # `adopt_nodes` has updated `config` in place. Version 0 means that no change was ever made.
        return config.cluster.nodes_version > 0 and not changes(config, newer)

    async def _adopt(self, newer: Config) -> None:
        """Take the new nodes into the running configuration, or restart if this one changes."""
        config = self._parts.config
        node = self._parts.node
        if is_moved(config, newer, node) or config.node(node).settings != newer.node(node).settings:
            await self._leave(self._lifecycle.restart)
        adopt_nodes(config, newer)
        self._parts.events(Event("nodes-changed", {"nodes": ",".join(config.members)}))
        for callback in self.on_change:
            callback()

    async def _retire(self, reason: str) -> None:
        """Record durably why this node may not take part any more, and end the agent."""
        path = removal_file(self._parts.config, self._parts.node)
        path.parent.mkdir(mode=0o700, exist_ok=True)
        replace_file(path, [reason.encode()])
        await self._leave(self._lifecycle.end)

    async def _leave(self, end: Callable[[], None]) -> None:
        """End the agent. This never returns: the calling task is cancelled with the others."""
        if not self._lifecycle.is_leaving:
            self._lifecycle.is_leaving = True
            end()
        await asyncio.Event().wait()

    async def run(self) -> None:
        """Keep looking for news of this node's removal, or of a newer node list.

        The other nodes are asked directly, since a node that was away may not know the leader.
        """
        if self._server is None:
            return
        await self._server.is_open.wait()
        checks_left = 0
        while True:
            member = self._server.member
            if checks_left <= 0 or member is None or member.raft.leader is None:
                checks_left = ASK_PEERS_EVERY
                async with singles_of(self._parts.config) as singles:
                    for peer in list(singles.values()):
                        await self._ask(peer, self._server.incarnation)
            elif not self._is_reconciled:
                with contextlib.suppress(PrimacyError, OSError, msgspec.DecodeError):
                    self._is_reconciled = await self._reconcile()
            checks_left -= 1
            await self._parts.clock.sleep(CHECK_EVERY_S)

    async def _ask(self, peer: Store, incarnation: str) -> None:
        """Read one peer's own copy of the store, and act on a removal or a newer file."""
        with contextlib.suppress(PrimacyError, OSError, msgspec.DecodeError):
            key = REMOVED_PREFIX + incarnation
            for item in (await peer.range(key, is_serializable=True)).items:
                await self._retire(item.value.decode(errors="replace"))
            for item in (await peer.range(CONFIG_KEY, is_serializable=True)).items:
                await self.follow(decoded(ConfigRecord, item.value))

    async def _reconcile(self) -> bool:
        """Bring the Raft configuration in line with a file that was edited on a stopped cluster.

        All nodes in the file must be running with it. Returns whether nothing is left to do.
        """
        config = self._parts.config
        # The target names the voters and learners that the Raft leader should establish.
        stored, mod = await read(self._store, TARGET_KEY, Target)
        wanted = records.target_of(config)
        if stored is None or stored == wanted:
            return True
        own = digest(await asyncio.to_thread(read_text, self._parts.path))
        seen = await records.files_seen(self._store)
        is_agreed = all(name in seen and seen[name].running == own for name in config.members)
        # A majority of the present voters must remain, or they could not commit the change.
        if is_agreed and 2 * len(set(stored.voters) & set(config.members)) > len(stored.voters):
            compares = (unchanged(TARGET_KEY, mod), absent(ACTIVE_PREFIX + JOB_GROUP))
            await self._store.txn(Txn(compares, (Put(TARGET_KEY, encoded(wanted)),)))
        return False


async def stop_services(config: Config, node: str) -> None:
    """Stop the node's router and database, which otherwise outlive the agent."""
    state_dir = config.state_dir(node)

    def is_service(arguments: list[str]) -> bool:
        """By its arguments, because a process that is still starting has no pid file."""
        folders = {Path(each).parent for each in arguments}
        programs = ({"primacy.cli.main", "router"}, {"primacy.daemon.services"})
        if node in arguments and any(each.issubset(arguments) for each in programs):
            return config.directory in folders
        return "primacy.engines.guard" in arguments and state_dir / "guard" in folders

    await SystemClock().sleep(EXEC_WITHIN_S)
    router = read_pid_file(state_dir / "run" / "router.pid", {"router", node}.issubset)
    database = read_pid_file(
        state_dir / "run" / "db.pid", lambda arguments: str(state_dir) in " ".join(arguments)
    )
    services: list[RunningProcess | ProcessName | None] = [
        router,
        database,
        *find_processes(is_service),
    ]
    for found in services:
        process = None if found is None else watch(found.pid, started=found.started)
        if process is not None:
            exited = process.exit_future(asyncio.get_running_loop())
            # SIGKILL matters only if the process has not ended in time after SIGTERM.
            for number in (signal.SIGTERM, signal.SIGKILL):
                process.kill(number)
                await asyncio.wait([exited], timeout=STOP_WITHIN_S)
            process.close()
