"""A real cluster on this machine, for `primacy up` and for testing applications against failovers.

`Cluster` adds URLs, waiting and faults to the process handling of `nodes.LocalCluster`. Its methods
block, and may be called with or without a running event loop. It is not thread-safe.
"""

import asyncio
import signal
import tempfile
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from primacy.clock import SystemClock
from primacy.cluster.control import requests
from primacy.cluster.view import StoreView
from primacy.config import Config, load
from primacy.errors import Conflict, NotFound, OutcomeUnknown, Rejected, Unavailable
from primacy.local.backups import wait_for_archive
from primacy.local.engines import local_engine, prepare_login
from primacy.local.forwarder import UNREACHABLE_FILE, replace_outdated, stable_address
from primacy.local.nodes import LocalCluster
from primacy.local.options import ClusterOptions
from primacy.local.processes import kill_all, send
from primacy.local.readiness import cluster_problems, primary_problems, read_view
from primacy.local.relay_network import RelayNetwork
from primacy.local.resize import resize
from primacy.local.setup import prepared
from primacy.local.start_failures import check_starts
from primacy.local.watchdog import watched
from primacy.model import NodeId
from primacy.node.adapter import adapter_for
from primacy.node.store.access import roster, store_of, store_url
from primacy.node.tags import tag_url, tags
from primacy.runtime.files import replace_file

TIMEOUT_S = 180.0
POLL_S = 0.1


class Cluster:
    """A local cluster. Methods that wait raise `Unavailable` after `timeout_s` seconds."""

    def __init__(
        self,
        processes: LocalCluster,
        *,
        timeout_s: float = TIMEOUT_S,
        progress: Callable[[str], None] = lambda _: None,
    ) -> None:
        self.processes = processes
        """The nodes' individual processes, ports and log files."""
        self.directory = processes.root
        self.config_path = processes.config_path
        self.timeout_s = timeout_s
        self._progress = progress
        self._clock = SystemClock()
        self._frozen: set[NodeId] = set()
        self._partitioned: set[NodeId] = set()
        self._changed_s = self._clock.wall_s()
        """When the last start, fault or switchover was. Earlier reports of nodes do not count."""

    @property
    def config(self) -> Config:
        """The parsed configuration file."""
        return load(self.config_path)

    @property
    def nodes(self) -> list[str]:
        """The names of all nodes, running or not."""
        return list(self.processes.nodes)

    @property
    def url(self) -> str:
        """The URL for writes. It stays valid across failovers."""
        return local_engine(self.config.cluster.engine).url(self.config, is_read=False)

    @property
    def read_url(self) -> str:
        """The URL for reads from replicas."""
        return local_engine(self.config.cluster.engine).url(self.config, is_read=True)

    @property
    def tag_urls(self) -> dict[str, str]:
        """The URL of the replicas with each purpose, such as `analytics`."""
        return {tag: tag_url(self.config, tag, self.read_url) for tag in tags(self.config)}

    @property
    def store_url(self) -> str:
        """The URL for locks, elections and keys."""
        return store_url(self.config)

    @property
    def http_url(self) -> str | None:
        """The URL for libSQL clients, on SQLite. It stays valid when any node fails."""
        config = self.config
        scheme = "https" if config.tls.mode == "require" else "http"
        return f"{scheme}://{stable_address(config, port='http')}" if config.serves_http else None

    @property
    def primary(self) -> str:
        """The name of the primary. During a failover, this waits for the new one."""
        if self.config.store.only:
            raise NotFound("a store-only cluster has no primary", hint="Name a node.")
        return self._wait(lambda view: primary_problems(view, self._reachable(), self._changed_s))

    @property
    def replicas(self) -> list[str]:
        """The names of the data nodes other than the primary, running or not."""
        primary = self.primary
        return [name for name in self.config.data_nodes if name != primary]

    @property
    def dashboard_url(self) -> str | None:
        """The dashboard's address, on a replica so that it can show the primary failing."""
        config = self.config
        primary = self.primary
        if not config.api.enabled:
            return None
        node = next((name for name in self._reachable() if name != primary), primary)
        scheme = "https" if config.tls.mode == "require" else "http"
        return f"{scheme}://{config.api_address(node)}/dashboard/"

    @property
    def etcd_endpoints(self) -> list[str]:
        """The URL of each node's etcd v3 API, if it is enabled."""
        config = self.config
        return [config.etcd_url(name) for name in config.members if config.etcd.enabled]

    @property
    def etcd_url(self) -> str | None:
        """The URL of the etcd v3 API, if it is enabled. It stays valid when any node fails."""
        config = self.config
        scheme = "https" if config.tls.mode == "require" else "http"
        return f"{scheme}://{stable_address(config, port='etcd')}" if config.etcd.enabled else None

    def describe(self) -> dict[str, Any]:
        """Return what `primacy up --json` prints."""
        etcd_url = self.etcd_url
        etcd = {"etcd_url": etcd_url, "etcd_endpoints": self.etcd_endpoints} if etcd_url else {}
        if self.config.store.only:
            path = str(self.config_path)
            return {"store_url": self.store_url, **etcd, "config": path, "nodes": self.nodes}
        return {
            "url": self.url,
            "read_url": self.read_url,
            **({"tag_urls": self.tag_urls} if self.tag_urls else {}),
            "store_url": self.store_url,
            **({"http_url": self.http_url} if self.config.serves_http else {}),
            **etcd,
            **({"backup_url": backup_url} if (backup_url := self.config.backup.url) else {}),
            "config": str(self.config_path),
            "primary": self.primary,
            "dashboard_url": self.dashboard_url,
            "engine": self.config.cluster.engine,
            "nodes": self.nodes,
        }

    def start(self, node: str | None = None, *, wait: bool = True) -> None:
        """Start a node, or all nodes that are down, and wait until they are in sync."""
        run_blocking(asyncio.to_thread(replace_outdated, self.config))
        for name in self.nodes if node is None else [node]:
            self.processes.start(self._node(name))
        self._changed()

        def problems(view: StoreView) -> list[str]:
            data_nodes = (name for name in self._reachable() if name in config.data_nodes)
            logs = {name: self.processes.nodes[name].log for name in data_nodes}
            check_starts(view, logs, self._changed_s)
            return self._unready(config, view)

        if wait:
            config = self.config
            self._wait(problems)

    def resize(self, nodes: int | None) -> None:
        """Add or remove nodes, while the cluster runs, until it has this many."""
        if nodes is None or nodes == len(self.nodes):
            return
        if isinstance(self.processes.network, RelayNetwork):
            raise Rejected("this cluster cannot be resized", hint="Start it with partitions=False.")
        run_blocking(resize(self.processes, nodes, report=self._progress, timeout_s=self.timeout_s))
        self.start()

    def kill(self, node: str | None = None) -> str:
        """Crash all processes of a node, by default the primary. Return its name."""
        name = self._node(node)
        run_blocking(kill_all(lambda: self.processes.all_of(name), self._clock))
        self.processes.reap(name)
        self._frozen.discard(name)
        self._changed()
        return name

    def stop(self, node: str | None = None) -> str:
        """Shut down a node, by default the primary, without a switchover. Return its name."""
        name = self._node(node)
        run_blocking(self.processes.shut_down([name]))
        self._frozen.discard(name)
        self._changed()
        return name

    def freeze(self, node: str | None = None) -> str:
        """Suspend a node, by default the primary, until `heal()`. Return its name."""
        name = self._node(node)
        send(self.processes.all_of(name), signal.SIGSTOP)
        self._frozen.add(name)
        self._changed()
        return name

    def partition(self, node: str | None = None) -> str:
        """Cut a node, by default the primary, off from the others until `heal()`. Return its name.

        Clients can still reach the node.
        """
        network = self.processes.network
        if not isinstance(network, RelayNetwork):
            raise Rejected(
                "this cluster cannot be partitioned", hint="Start it with partitions=True."
            )
        name = self._node(node)
        for other in self.processes.nodes.keys() - {name}:
            network.cut(name, other)
            network.cut(other, name)
        self._partitioned.add(name)
        self._changed()
        return name

    def heal(self, *, wait: bool = True) -> None:
        """End all freezes and partitions, and wait until the running nodes are in sync."""
        for name in self._frozen:
            send(self.processes.all_of(name), signal.SIGCONT)
        if isinstance(self.processes.network, RelayNetwork):
            self.processes.network.heal()
        self._frozen.clear()
        self._partitioned.clear()
        self._changed()
        if wait:
            self.wait_until_ready()

    def switchover(self, to: str | None = None, *, force: bool = False) -> str:
        """Move the primary role to a replica, by default the best one. Return the new primary.

        `force` goes ahead even if replication slots or data would be left behind.
        """

        async def switch(config: Config) -> None:
            async with store_of(config) as store:
                context = requests.ControlContext(store, roster(config), self._clock)
                await requests.switchover(context, to=to, timeout_s=self.timeout_s, force=force)

        self.wait_until_ready()
        run_blocking(switch(self.config))
        self._changed()
        return self.wait_until_ready()

    def wait_until_ready(self) -> str:
        """Wait until `url` works and all reachable replicas are in sync. Return the primary."""
        return self._wait(partial(self._unready, self.config))

    def _unready(self, config: Config, view: StoreView) -> list[str]:
        unmet = cluster_problems(config, view, self._reachable(), self._changed_s)
        if not unmet and view.primary is not None:
            prepare_login(config, view.primary.node)
        return unmet

    def wait_until_archived(self) -> None:
        """If backups are on, wait until every write acknowledged so far can be restored."""
        if reason := run_blocking(wait_for_archive(self.config, self.timeout_s, self._progress)):
            raise Unavailable(reason.rstrip("."), hint="The newest writes are not backed up.")

    def close(self) -> None:
        """Kill every process of the cluster. Its files are kept."""
        try:
            run_blocking(self.processes.stop_all())
            config = self.config
            for name in config.data_nodes:
                adapter_for(config).page(config, name).unlink(missing_ok=True)
        finally:
            self.processes.network.close()

    def _node(self, name: str | None) -> NodeId:
        if name is not None and name not in self.nodes:
            raise NotFound(
                f"there is no node {name!r}", hint=f"The nodes are {', '.join(self.nodes)}."
            )
        return NodeId(name or self.primary)

    def _reachable(self) -> list[NodeId]:
        running = filter(self.processes.is_agent_alive, self.processes.nodes)
        return [name for name in running if name not in self._frozen | self._partitioned]

    def _changed(self) -> None:
        """Ignore the nodes' earlier reports, and tell the forwarder which nodes to avoid."""
        self._changed_s = self._clock.wall_s()
        unreachable = " ".join(self._frozen | self._partitioned)
        replace_file(self.directory / UNREACHABLE_FILE, [unreachable.encode()])

    def _wait(self, problems: Callable[[StoreView], list[str]]) -> str:
        """Wait until `problems` finds none. Return the primary, or an empty string without one."""
        return run_blocking(self._poll(problems))

    async def _poll(self, problems: Callable[[StoreView], list[str]]) -> str:
        deadline_s = self._clock.now_s() + self.timeout_s
        async with store_of(self.config) as store:
            while True:
                self.processes.check_agents()
                unmet = ["a majority of the nodes has not answered yet"]
                try:
                    view = await read_view(store, self._clock)
                    # The store has answered, so an error from here on is reported in its own words.
                    unmet = []
                    unmet = await asyncio.to_thread(problems, view)
                    if not unmet:
                        return view.primary.node if view.primary else ""
                except (Unavailable, OutcomeUnknown, Conflict) as error:
                    unmet = unmet or [error.what]
                if self._clock.now_s() > deadline_s:
                    raise Unavailable(
                        f"the cluster is not ready after {self.timeout_s:g} s: {'; '.join(unmet)}",
                        hint=f"See {self.directory}/*/agent.log.",
                    )
                self._progress("; ".join(unmet))
                await self._clock.sleep(POLL_S)


@contextmanager
def local_cluster(
    *,
    directory: str | Path | None = None,
    partitions: bool = True,
    timeout_s: float = TIMEOUT_S,
    **options: Any,
) -> Iterator[Cluster]:
    """Start a cluster, wait until it is ready, and stop it when the block ends.

    Args:
        directory: Where the data is kept, and found again later. By default a temporary
            directory is used and removed.
        partitions: Pass traffic between nodes through a relay, which `partition()` needs. Turn it
            off to measure speed, or to change the configuration or the set of nodes.
        timeout_s: How long to wait for the cluster, at the start and in each later call.
        **options: The fields of `ClusterOptions`, such as `engine`, `nodes` and `settings`.

    Raises `Rejected` for invalid options and `Unavailable` if the cluster does not become ready.
    """
    cluster_options = ClusterOptions(**options)
    with ExitStack() as stack:
        is_temporary = directory is None
        if directory is None:
            directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="primacy-"))
            Path(directory).chmod(0o755)  # Under root, database servers run as another user.
        processes = prepared(Path(directory).resolve(), cluster_options, partitions=partitions)
        cluster = Cluster(processes, timeout_s=timeout_s)
        stack.enter_context(watched(Path(directory).resolve(), is_temporary=is_temporary))
        stack.callback(cluster.close)
        cluster.start()
        cluster.resize(cluster_options.nodes)
        cluster.wait_until_archived()
        yield cluster


def run_blocking[T](work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine on a private event loop, leaving the caller's own loop untouched."""

    def run() -> T:
        with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
            return runner.run(work)

    try:
        asyncio.get_running_loop()
    except RuntimeError:
        has_loop = False
    else:
        has_loop = True
    if not has_loop:
        return run()
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(run).result()
