"""`primacy demo`: inject faults into a local cluster and report their effect on clients.

Four clients write through the routers, and one writes directly to each server. Acknowledged writes
are recorded in a ledger outside the cluster. After each fault, every row in the ledger must exist
on the primary.

A write is *late* if a primary acknowledged it after being replaced. A *round* injects one fault and
measures its effect.
"""

import asyncio
import random
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
import textwrap
import tomllib
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import msgspec
from rich.console import Console
from rich.table import Table

from primacy.clock import SystemClock
from primacy.config import PROFILES
from primacy.demo.database import DemoDatabase, database_of
from primacy.demo.faults import regions
from primacy.demo.faults.catalogue import DISK, NETWORK, REGION, FaultSchedule, build_schedule
from primacy.demo.faults.context import FaultContext
from primacy.demo.rounds import FaultResult, Rounds
from primacy.demo.writers import WritersSpec
from primacy.errors import PrimacyError, Rejected, Unavailable
from primacy.local.disks import SmallDisk, enter_namespace, needs_namespace
from primacy.local.external_store import StoreRelayNetwork, check_store
from primacy.local.network import LOOPBACK, CuttableNetwork, Loopback, Namespaces, Network
from primacy.local.nodes import LocalCluster
from primacy.local.observer import ClusterObserver
from primacy.local.options import Settings, merged
from primacy.local.relay_network import RelayNetwork, partitionable_network
from primacy.model import NodeId
from primacy.runtime.wait import wait_until

NODES = ("a", "b", "c")
EXTERNAL_STORE_FAULTS = ("crash", "host", "freeze", "partition", "switchover")
READY_WITHIN_S = 120.0
EQUAL_WITHIN_S = 60.0
DIFFERENCES_SHOWN = 10


@dataclass(frozen=True, slots=True, kw_only=True)
class DemoOptions:
    engine: str = "sqlite"
    fault: str = "all"
    profile: str = "default"
    consensus: str = "raft"
    store: str = ""
    """The URL of an external store, or empty for the built-in one."""
    rounds: int = 1
    is_verbose: bool = False
    is_json: bool = False
    is_kept: bool = False
    """Whether to keep the data and the logs afterwards."""
    acks: int = 1
    promote_laggard: bool = False
    """The negative control: deliberately promote a replica that lacks acknowledged writes."""
    seed: int | None = None
    is_relayed: bool = False
    """Whether to partition with a relay even if network namespaces are available."""


class DemoResult(msgspec.Struct, frozen=True):
    engine: str
    profile: str
    ok: bool
    results: tuple[FaultResult, ...]


def run_demo(options: DemoOptions) -> int:
    """Run the demo. Return 0 only if no write was lost or late and all nodes recover and agree."""
    database_of(options.engine)  # Reject an unknown engine before starting anything.
    rng = random.Random(options.seed)
    plan = build_schedule(options.fault, engine=options.engine, rounds=options.rounds, rng=rng)
    if options.store:
        if not set(options.fault.split(",")).issubset(EXTERNAL_STORE_FAULTS):
            raise Rejected(
                f"--fault {options.fault} is not available with --store",
                hint=f"Choose from {','.join(EXTERNAL_STORE_FAULTS)}.",
            )
        asyncio.run(check_store(options.store))
    if plan.needs(DISK) and needs_namespace():
        # Start again in a user namespace, where a small disk can be mounted without root.
        enter_namespace([sys.executable, *sys.orig_argv[1:], "--relay"])
    root = Path(tempfile.mkdtemp(prefix="primacy-demo-"))
    root.chmod(0o755)  # The server runs as another user and must reach its own directory.
    return asyncio.run(_until_signal(Demo(options, plan, rng).run(root)))


async def _until_signal(play: Coroutine[None, None, int]) -> int:
    """Run the demo until it ends, or until SIGTERM or SIGINT cancels it and its processes."""
    running = asyncio.current_task()
    if running is not None:
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, running.cancel)
    try:
        return await play
    except asyncio.CancelledError:
        return 130  # The shell's exit code for an interrupted command.


class Demo:
    """One run of the demo, from starting the cluster to printing the results."""

    def __init__(self, options: DemoOptions, plan: FaultSchedule, rng: random.Random) -> None:
        """`rng` chooses the nodes that faults affect."""
        self._options = options
        self._plan = plan
        self._has_regions = options.fault == REGION.name
        self._rng = rng
        self._clock = SystemClock()
        self._console = Console(stderr=options.is_json, highlight=False)
        self._began_s = self._clock.now_s()
        self._results: list[FaultResult] = []
        # The network, if it is one that faults can partition.
        self._cut: CuttableNetwork | None = None

    async def run(self, root: Path) -> int:
        for fault, why in self._plan.skipped.items():
            self._narrate("demo", f"fault {fault} is skipped: {why}")
        is_equal: bool | None = None
        try:
            with self._network() as network:
                is_equal = await self._run_cluster(root, network)
        except* PrimacyError as errors:
            for error in errors.exceptions:
                self._narrate("demo", f"failed: {error}")
        if self._options.is_kept:
            self._narrate("demo", f"data and logs are kept in {root}")
        else:
            shutil.rmtree(root, ignore_errors=True)
        return self._report(is_equal=is_equal)

    @contextmanager
    def _network(self) -> Iterator[Network]:
        """Yield a network that can be partitioned if a fault needs one, and otherwise loopback."""
        network: Network = Loopback()
        if self._has_regions:
            network = self._cut = relay = RelayNetwork(list(regions.SITES), random.Random())
            self._narrate("demo", regions.delay_links(relay))
        elif self._plan.needs(NETWORK) and self._options.store:
            network = self._cut = StoreRelayNetwork(NODES, self._options.store)
        elif self._plan.needs(NETWORK):
            network, notice = partitionable_network(
                NODES, random.Random(), is_relayed=self._options.is_relayed
            )
            self._cut = network
            if notice:
                self._narrate("demo", notice)
        try:
            if isinstance(network, Namespaces):
                network.admit_only_root()
            yield network
        finally:
            network.close()

    async def _run_cluster(self, root: Path, network: Network) -> bool:
        """Start a cluster and run the faults. Return whether all nodes end with equal rows."""
        cluster = LocalCluster(
            root,
            clock=self._clock,
            names=list(regions.SITES) if self._has_regions else NODES,
            settings=self._settings(network.clients_host),
            network=network,
        )
        disk: SmallDisk | None = None
        try:
            if self._plan.needs(DISK):
                place = cluster.nodes[NodeId(NODES[-1])].state_dir
                place.mkdir()
                disk = SmallDisk(place, self._clock)
            return await self._run_faults(cluster, disk)
        finally:
            await cluster.stop_all()
            if disk is not None:
                disk.close(is_kept=self._options.is_kept)

    def _settings(self, clients_host: str) -> Settings:
        cluster = {
            "name": "demo",
            "engine": self._options.engine,
            "consensus": self._options.consensus,
            "profile": self._options.profile,
            "lease_ttl_s": PROFILES[self._options.profile],
            "failovers_before_back_off": 10_000,  # Failovers are caused on purpose here.
            "insecure": clients_host != LOOPBACK,  # The network exists only inside this machine.
        }
        if self._options.store:
            cluster["name"] = f"demo-{secrets.token_hex(4)}"
            del cluster["lease_ttl_s"]
        return merged(
            {"store": {"url": self._options.store}} if self._options.store else {},
            {"cluster": cluster, "durability": {"acks": self._options.acks}},
            # Some writers bypass the routers, to see whether a former primary confirms a write.
            {"router": {"direct_clients": [clients_host]}},
            regions.SETTINGS if self._has_regions else {},
            tomllib.loads(database_of(self._options.engine).settings),
        )

    def _narrate(self, source: str, what: str) -> None:
        at_s = self._clock.now_s() - self._began_s
        prefix = f"{at_s:7.2f}  {source:<6} "
        if not self._options.is_json:
            width = max(40, self._console.width - len(prefix))
            what = f"\n{' ' * len(prefix)}".join(textwrap.wrap(what, width, break_on_hyphens=False))
        gap = "\n" if what.startswith("---") else ""
        self._console.print(gap + prefix + what, markup=False, soft_wrap=True)

    def _narrate_observed(self, source: str, what: str) -> None:
        if source == "store" or self._options.is_verbose or self._options.is_json:
            self._narrate(source, what)

    # ---- running the faults

    async def _run_faults(self, cluster: LocalCluster, disk: SmallDisk | None) -> bool:
        """Start the nodes, play the rounds, and return whether all nodes end with equal rows."""
        self._narrate("demo", f"starting {len(cluster.nodes)} nodes in {cluster.root}")
        observer = ClusterObserver(cluster, clock=self._clock, narrate=self._narrate_observed)
        database = database_of(self._options.engine)(cluster)
        cluster.start_all()
        is_equal = False
        async with asyncio.TaskGroup() as tasks:
            watching = tasks.create_task(observer.run())

            def is_ready() -> bool:
                cluster.check_agents()
                return not observer.problems()

            await observer.wait_until(is_ready, "a primary and its replicas", READY_WITHIN_S)
            context = FaultContext(
                cluster=cluster,
                observer=observer,
                database=database,
                clock=self._clock,
                rng=self._rng,
                narrate=self._narrate,
                cut=self._cut,
                disk=disk,
                promote_laggard=self._options.promote_laggard,
            )
            await self._run_rounds(context)
            is_equal = await self._compare(observer, database)
            watching.cancel()
        return is_equal

    async def _run_rounds(self, context: FaultContext) -> None:
        spec = context.database.writers()
        rounds = Rounds(context, Path(spec.ledger))
        writers = await self._start_writers(context, spec)
        try:
            await rounds.written(len(spec.writers))
            self._narrate("demo", f"{len(spec.writers)} clients are writing")
            for round_ in self._plan.rounds:
                self._results.append(await rounds.play(round_))
        finally:
            if writers.stdin is not None:
                # This tells the clients' process to end.
                writers.stdin.close()
            await asyncio.to_thread(writers.wait)

    async def _start_writers(
        self, context: FaultContext, spec: WritersSpec
    ) -> subprocess.Popen[bytes]:
        primary = context.observer.primary
        if primary is None:
            raise Unavailable(
                "the primary failed before the first fault", hint="Run the demo again."
            )
        await asyncio.to_thread(context.database.prepare, primary)
        path = context.cluster.root / "writers.json"
        path.write_bytes(msgspec.json.encode(spec))
        return _start_writers(path)

    async def _compare(self, observer: ClusterObserver, database: DemoDatabase) -> bool:
        """Return whether all nodes have the same rows, allowing time for replicas to catch up."""
        checksums: dict[NodeId, tuple[int, int]] = {}

        async def are_equal() -> bool:
            checksums.update(await asyncio.to_thread(database.checksums))
            return len(checksums) == len(observer.nodes) and len(set(checksums.values())) == 1

        is_equal = await wait_until(are_equal, self._clock, within_s=EQUAL_WITHIN_S, every_s=0.2)
        self._narrate("demo", "--- comparing the nodes")
        for node, (rows, checksum) in checksums.items():
            self._narrate(node, f"{rows} rows, checksum {checksum}")
        if not is_equal:
            await self._print_differences(observer, database)
        return is_equal

    async def _print_differences(self, observer: ClusterObserver, database: DemoDatabase) -> None:
        """Print the rows that only some nodes have, with the clients that wrote them."""
        rows = {node: await asyncio.to_thread(database.rows, node) for node in observer.nodes}
        everywhere = set.intersection(*rows.values())
        for node, held in rows.items():
            only = sorted(held - everywhere)[:DIFFERENCES_SHOWN]
            # A row's ID has the client's number above its 40 lowest bits, which count its rows.
            shown = ", ".join(f"{row >> 40}:{row & (1 << 40) - 1}" for row in only)
            self._narrate(
                node, f"{len(held)} rows; missing elsewhere (client:row): {shown or 'none'}"
            )

    # ---- the report

    def _report(self, *, is_equal: bool | None) -> int:
        """Print the results and return the exit code. `is_equal` is None if not compared."""
        expected = len(self._plan.rounds)
        ok = (
            is_equal is True
            and len(self._results) == expected
            and all(each.healthy and not each.lost and not each.late for each in self._results)
        )
        result = DemoResult(self._options.engine, self._options.profile, ok, tuple(self._results))
        if self._options.is_json:
            sys.stdout.write(msgspec.json.encode(result).decode() + "\n")
        else:
            self._console.print(_table(result))
            if is_equal is not None:
                self._console.print(
                    "All nodes hold the same rows."
                    if is_equal
                    else "The nodes hold DIFFERENT rows."
                )
        return 0 if ok else 1


def _start_writers(spec: Path) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        [sys.executable, "-m", "primacy.demo.writers", str(spec)],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        start_new_session=True,
    )


def _table(result: DemoResult) -> Table:
    table = Table(
        title=f"{result.engine}, {result.profile} profile",
        caption="late: writes acknowledged by a primary that had been replaced",
    )
    for heading in ("fault", "outage", "acknowledged", "lost", "late", "primary", "healthy"):
        table.add_column(heading)
    for each in result.results:
        table.add_row(
            each.fault,
            f"{each.outage_s:.2f} s",
            str(each.acknowledged),
            str(each.lost),
            str(each.late),
            each.primary,
            "yes" if each.healthy else "NO",
        )
    return table
