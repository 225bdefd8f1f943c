"""The agent task that publishes its host's measurements and, on the primary, the findings.

The measurements are the node's `Vitals`. Some are taken in each round, such as the free space, the
round trip to the store and the clock's offset. Others are collected from the agent's events, such
as stalls, elections and restarts. The primary then runs the checks of `checks.py` on the evidence
of all nodes, and stores the results.

A *stall* is a pause of the agent's event loop or of the store's disk. `snapshots` shares the latest
view, vitals and findings with the agent's other tasks.
"""

import asyncio
import shutil
from collections import deque
from collections.abc import Callable
from contextlib import suppress

from primacy.cluster.causes import DELAYS
from primacy.cluster.diagnostics import (
    REPORT_KEY,
    SHARD_CLIENT,
    VITALS_PREFIX,
    Outdated,
    Report,
    Usage,
    Vitals,
)
from primacy.cluster.snapshot import SnapshotSlot
from primacy.coordination.api import Put, Store, Txn
from primacy.coordination.records import read
from primacy.engines.api import Engine, ServerState
from primacy.engines.layout import Layout
from primacy.engines.upgrading import Upgrades
from primacy.errors import PrimacyError
from primacy.health.doctor.checks import examine
from primacy.health.doctor.releases import outdated_processes
from primacy.health.doctor.restarts import Restarts
from primacy.health.doctor.results import HOUR_S
from primacy.health.doctor.usage import UsageMeter, own_version
from primacy.model import NodeId, Revision
from primacy.net import names
from primacy.node.components import Components, router_socket
from primacy.node.start_watch import StartWatch
from primacy.node.store.access import hosts_of
from primacy.node.task_failures import TaskFailures, noted_failures
from primacy.operations.config_sync import untrusted_code
from primacy.operations.evidence import read_evidence
from primacy.replication.records import (
    NODES_PREFIX,
    PRIMARY_KEY,
    NodeStatus,
    PrimaryRecord,
    decoded,
    encoded,
)
from primacy.routing.status_socket import read_router_status
from primacy.runtime.cgroups import usable_cores
from primacy.security.inspection import expiry_times, load_error, shares_key
from primacy.telemetry import Event

FIRST_PAUSE_S = 1.0
PAUSE_S = 30.0
"""The pause doubles after each round, so that a new cluster has measurements early."""
ROUNDS_KEPT = 20
OFFSETS_KEPT = 3
REPORT_WITHIN_S = 3.0
PROCESSES_EVERY_S = 2.0


class Monitor:
    """An event sink that passes events on. `run` it in a task of the agent."""

    def __init__(self, parts: Components, snapshots: SnapshotSlot) -> None:
        self._parts = parts
        self._snapshots = snapshots
        self._trips_s: deque[float] = deque(maxlen=ROUNDS_KEPT)
        self._stalls_s: deque[float] = deque(maxlen=ROUNDS_KEPT)
        """The longest stall of each round. Startup comes before the first and is ignored."""
        self._offsets_s: deque[float] = deque(maxlen=OFFSETS_KEPT)
        self._elections_at_s: deque[float] = deque(maxlen=1000)
        self._term = 0
        """The store's last known term. It is 0 before the first election, which does not count."""
        self.meter: UsageMeter | None = None
        """Set on a data node once its engine exists."""
        self.old_shard_clients: Callable[[], list[str]] = list
        """Returns the hosts of the connected sharded drivers and gateways of release 0.8.0."""
        self._failures = TaskFailures(parts.events)
        self.start_watch = StartWatch(parts)
        """Finds out whether the node could start again."""
        self._restarts = Restarts(parts.node)

    def watch(self, engine: Engine) -> None:
        """Include the data and the server's programs, once a data node's engine exists."""
        data = Layout(self._parts.config.state_dir(self._parts.node)).data
        self.meter = UsageMeter(engine, data, self._parts.clock)
        if isinstance(engine, Upgrades):
            self.start_watch.programs = engine.upgrader.installed

    def __call__(self, event: Event) -> None:
        self._failures(event)
        self._restarts.note(event, self._parts.clock.now_s())
        match event.name, event.fields:
            case "store-leader", {"leader": str(), "term": int(term)}:
                if term > self._term > 0:
                    self._elections_at_s.append(self._parts.clock.now_s())
                self._term = term
            # For each event that reports a stall, `DELAYS` names the field with its duration.
            case name, fields if name in DELAYS and self._stalls_s:
                self._stalls_s[-1] = max(self._stalls_s[-1], float(fields[DELAYS[name][0]] or 0))
            case _:
                pass

    async def run(self, store: Store) -> None:
        pause_s = FIRST_PAUSE_S
        while True:
            try:
                await self._pause(pause_s)
                await self._round(store)
                pause_s = min(2 * pause_s, PAUSE_S)
            except PrimacyError, OSError:
                # Outages of the store and the disk are reported elsewhere.
                self._snapshots.vitals = None
            except Exception as error:  # noqa: BLE001 - a faulty check must not stop the agent.
                self._parts.events(Event("doctor-failed", {"why": repr(error)}))
                pause_s = PAUSE_S

    async def _pause(self, pause_s: float) -> None:
        """Wait for the next round, but only while the published faults of this node are current.

        When a process or a certificate has been repaired, the finding then disappears within
        seconds.
        """
        while pause_s > PROCESSES_EVERY_S:
            await self._parts.clock.sleep(PROCESSES_EVERY_S)
            pause_s -= PROCESSES_EVERY_S
            vitals = self._snapshots.vitals
            current = (await self._outdated(), self._failures.described(), await self._impaired())
            if vitals and current != (vitals.outdated, vitals.failed_tasks, vitals.impaired):
                return
            if vitals and vitals.start_problems != self.start_watch.problems:
                return
            tls = self._parts.config.network(self._parts.node).tls
            if vitals and vitals.certificates != await asyncio.to_thread(expiry_times, tls):
                return
            config, node = self._parts.config, self._parts.node
            if vitals and vitals.name_problems != names.problems(hosts_of(config)):
                return
            if (
                vitals
                and vitals.shares_key
                and not await asyncio.to_thread(shares_key, config, node)
            ):
                return
            if vitals and vitals.restarts != self._restarts.findings(self._parts.clock.now_s()):
                return
        await self._parts.clock.sleep(pause_s)

    async def _outdated(self) -> list[Outdated]:
        """Return the node's processes that do not run the installed release."""
        newest = self._snapshots.newest
        has_server = newest is not None and newest.view.engine.state is ServerState.RUNNING
        clients = [Outdated(process=f"{SHARD_CLIENT} {host}") for host in self.old_shard_clients()]
        return clients + await asyncio.to_thread(
            list, outdated_processes(self._parts, has_server=has_server)
        )

    async def _impaired(self) -> list[tuple[int, str]]:
        """Return the failed background tasks of the node's other processes, with process IDs."""
        run_dir = self._parts.config.state_dir(self._parts.node) / "run"
        return await asyncio.to_thread(noted_failures, run_dir)

    async def _round(self, store: Store) -> None:
        """Measure and publish the vitals.

        On the primary, also run the checks and store the results.
        """
        config = self._parts.config
        node = self._parts.node
        clock = self._parts.clock
        revision = (await store.range(PRIMARY_KEY)).revision  # This also opens the connection.
        sent_s = clock.now_s()
        primary, _ = await read(store, PRIMARY_KEY, PrimaryRecord)
        self._trips_s.append(clock.now_s() - sent_s)
        self._stalls_s.append(0.0)
        if primary is not None:
            await self._compare_clocks(store, primary.node, revision)
        disk = await asyncio.to_thread(shutil.disk_usage, config.state_dir(node))
        vitals = Vitals(
            node=node,
            free_bytes=disk.free,
            total_bytes=disk.total,
            round_trip_s=sorted(self._trips_s)[(len(self._trips_s) - 1) // 2],
            stall_s=max(self._stalls_s),
            clock_offset_s=min(self._offsets_s, default=None),  # Delays only increase a sample.
            store_elections=sum(at_s > sent_s - HOUR_S for at_s in self._elections_at_s),
            usage=await self._usage(),
            certificates=await asyncio.to_thread(expiry_times, config.network(node).tls),
            tls_error=await asyncio.to_thread(load_error, config.network(node).tls),
            shares_key=await asyncio.to_thread(shares_key, config, node),
            untrusted_code=list(map(str, await asyncio.to_thread(untrusted_code, None, config))),
            outdated=await self._outdated(),
            failed_tasks=self._failures.described(),
            impaired=await self._impaired(),
            start_problems=self.start_watch.problems,
            restarts=self._restarts.findings(clock.now_s()),
            saturated_router=await self._saturated_router(),
            name_problems=names.problems(hosts_of(config)),
        )
        self._snapshots.vitals = vitals
        await store.txn(Txn(then=(Put(VITALS_PREFIX + node, encoded(vitals)),)))
        is_primary = primary is not None and primary.node == node
        findings = examine(await read_evidence(config, store, clock)) if is_primary else []
        self._snapshots.findings = findings
        if findings:
            await store.txn(Txn(then=(Put(REPORT_KEY, encoded(Report(clock.wall_s(), findings))),)))

    async def _saturated_router(self) -> tuple[int, int] | None:
        """Return the numbers of router processes and of cores, if one has used a whole core."""
        router = await read_router_status(router_socket(self._parts.config, self._parts.node))
        if router is None or not router.was_saturated:
            return None
        return router.processes, await asyncio.to_thread(usable_cores)

    async def _usage(self) -> Usage:
        if self.meter is None:
            version = await asyncio.to_thread(own_version)
            return Usage(at_s=self._parts.clock.wall_s(), version=version)
        newest = self._snapshots.newest
        return await self.meter.read(newest.view.engine if newest else None)

    async def _compare_clocks(self, store: Store, primary: NodeId, after: Revision) -> None:
        """Compare the time on the primary's next report with the time of its arrival."""
        watch = store.watch(NODES_PREFIX + primary, from_revision=Revision(after + 1))
        with suppress(TimeoutError):
            async with asyncio.timeout(REPORT_WITHIN_S), watch as batches:
                async for batch in batches:
                    if batch.changes and (item := batch.changes[-1].after) is not None:
                        sent_s = decoded(NodeStatus, item.value).wall_s
                        self._offsets_s.append(self._parts.clock.wall_s() - sent_s)
                        return
