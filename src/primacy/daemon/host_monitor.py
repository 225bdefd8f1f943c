"""Measures a data node's disk and its links to the replicas, and reports a fatal disk error.

The planner reads the measurements as a `HostView`. The disk is tested by probes that write and sync
in the background. The links are judged, on the primary only, by the kernel's TCP statistics for the
connections from each replica's host.
"""

import asyncio
import errno
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import msgspec

from primacy.cluster.fault_findings import agent_out_of_descriptors, agent_stopped
from primacy.cluster.link_quality import SAMPLE_EVERY_S, LinkMeter
from primacy.cluster.snapshot import SnapshotSlot
from primacy.cluster.transactions import status_txn
from primacy.cluster.view import DiskView, HostView
from primacy.coordination.api import Store
from primacy.engines.layout import Layout
from primacy.errors import PrimacyError
from primacy.model import Finding, NodeId
from primacy.net.names import known
from primacy.node.components import Components
from primacy.runtime.disk_probe import SLOW_SYNC_S, DiskProbe
from primacy.runtime.files import DISK_ERRORS, is_full
from primacy.runtime.tcp_statistics import TcpStatistics, accepted_connections, host_key

REPORT_WITHIN_S = 3.0
"""Long enough for the other members of the store to elect a leader."""


class HostMonitor:
    """Run it in a task. `view` never blocks."""

    def __init__(self, parts: Components, snapshots: SnapshotSlot) -> None:
        self._parts = parts
        self._snapshots = snapshots
        layout = Layout(parts.config.state_dir(parts.node))
        self._probes = (
            DiskProbe(layout.root, parts.clock),
            # In the database's own directory, the probe uses only unnamed files.
            DiskProbe(layout.data, parts.clock, may_name_files=False),
        )
        self._links: defaultdict[NodeId, LinkMeter] = defaultdict(LinkMeter)

    def view(self) -> HostView:
        now_s = self._parts.clock.now_s()
        links = {node: meter.view(now_s) for node, meter in self._links.items()}
        return HostView(disk=self._disk(), links=links)

    def _disk(self) -> DiskView:
        for probe in self._probes:
            if (error := probe.error) is not None:
                message = f"cannot write a file in {probe.directory}: {error.strerror}"
                return DiskView(error=message, is_full=is_full(error))
        is_slow = any(probe.is_slow for probe in self._probes)
        return DiskView(
            stalled_s=max(probe.stalled_s for probe in self._probes),
            slowness=f"every sync takes more than {SLOW_SYNC_S} s" if is_slow else "",
        )

    async def run(self) -> None:
        for probe in self._probes:
            probe.start()
        try:
            while True:
                await self._parts.clock.sleep(SAMPLE_EVERY_S)
                await self._sample_links()
        finally:
            for probe in self._probes:
                probe.stop()

    async def _sample_links(self) -> None:
        newest = self._snapshots.newest
        if newest is None or not newest.view.is_primary:
            self._links.clear()
            return
        config = self._parts.config
        hosts = {node: config.node(node).host for node in config.data_nodes}
        if hosts.pop(self._parts.node, None) is None:
            return  # This node is being removed.
        own_node = config.node(self._parts.node)
        # The port from which replicas receive the log.
        port = own_node.pull_port if config.engine.is_builtin else own_node.database_port
        with suppress(OSError):  # Without the counters, the planner goes by the replicas' reports.
            by_node = await asyncio.to_thread(self._connections, port, hosts)
            for node, connections in by_node.items():
                self._links[node].sample(connections, self._parts.clock.now_s())

    def _connections(
        self, port: int, hosts: dict[NodeId, str]
    ) -> dict[NodeId, list[TcpStatistics]]:
        addresses = {node: {*map(host_key, known(host).addresses)} for node, host in hosts.items()}
        connections = accepted_connections(port)
        return {
            node: [each for each in connections if each.peer in addresses[node]] for node in hosts
        }


@asynccontextmanager
async def reporting_host_errors(store: Store, snapshots: SnapshotSlot) -> AsyncIterator[None]:
    """If a disk error or a lack of descriptors ends the agent, leave that in the node's status."""
    try:
        yield
    except Exception as error:
        status = snapshots.newest.view.status if snapshots.newest else None
        if status is not None and (finding := _finding_for(error)) is not None:
            last = msgspec.structs.replace(status, findings=(finding,))
            with suppress(PrimacyError, TimeoutError):
                async with asyncio.timeout(REPORT_WITHIN_S):
                    await store.txn(status_txn(last))
        raise


def _finding_for(error: BaseException | None) -> Finding | None:
    """Return the finding for a disk error or a lack of descriptors among the error's causes."""
    if error is None:
        return None
    if isinstance(error, OSError) and error.errno in DISK_ERRORS:
        return agent_stopped(str(error))
    if isinstance(error, OSError) and error.errno in (errno.EMFILE, errno.ENFILE):
        return agent_out_of_descriptors()
    causes = error.exceptions if isinstance(error, BaseExceptionGroup) else (error.__cause__,)
    return next(filter(None, map(_finding_for, causes)), None)
