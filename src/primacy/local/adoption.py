"""Run an adoption from this host, creating and managing a local cluster where one is meant.

An adoption moves a running server, the *source*, into a new cluster. The nodes copy it and follow
it until the *cutover*, when its writes stop and the cluster takes over.

The steps that need no control of processes are in `primacy.operations.adoption.run`.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from primacy.clock import SystemClock
from primacy.config import Config, load
from primacy.engines.seed import Report
from primacy.errors import Rejected, Unavailable
from primacy.local.cluster import Cluster
from primacy.local.engines import USER_FILE
from primacy.local.options import ClusterOptions
from primacy.local.processes import node_parts
from primacy.local.readiness import primary_problems, read_view
from primacy.local.setup import existing, is_local, planned_config, prepared
from primacy.model import NodeId
from primacy.node.store.access import store_of
from primacy.operations.adoption import copying, run
from primacy.operations.adoption.api import Finding, SourceUrl, source_for
from primacy.operations.adoption.cutover import POLL_S
from primacy.operations.adoption.records import read_copy
from primacy.runtime.files import replace_file

LOCAL_USER = "local_app"
"""The account in a local cluster's URL. The usual name could clash with one of the source's."""


@dataclass(frozen=True, kw_only=True)
class Adoption:
    """The adoption of a server by one cluster. The methods block."""

    path: Path
    """The cluster's configuration file. If it is missing, a local cluster is created there."""
    node: str | None
    """The data node on this host, if not all of them are here."""
    timeout_s: float
    report: Report
    warn: Report
    clock = SystemClock()

    def check(
        self, url: SourceUrl, options: ClusterOptions, backup: Path | None
    ) -> tuple[list[NodeId], list[Finding]]:
        """Return the nodes on this host, and what must or should change before they can copy."""
        root = self.path.parent
        if not self.path.exists():
            config = planned_config(root, replace(options, engine=url.engine))
        elif is_local(root) or not (options.nodes or options.settings):
            config = load(self.path)
        else:
            raise Rejected("--nodes and --set are for a local cluster", hint=f"Edit {self.path}.")
        nodes = run.nodes_here(config, self.node)
        return nodes, copying.check(source_for(url, config, self.clock), nodes, backup)

    def begin(
        self, url: SourceUrl, options: ClusterOptions, backup: Path | None, nodes: list[NodeId]
    ) -> bool:
        """Copy the source to the `nodes` that lack a copy.

        A local cluster is then started and catches up. Return whether that was the case.
        """
        root = self.path.parent
        processes = None
        if not self.path.exists() or is_local(root):
            processes = prepared(root, replace(options, engine=url.engine), partitions=False)
        config = load(self.path)
        source = source_for(url, config, self.clock)
        if missing := [node for node in nodes if read_copy(config, node) is None]:
            _require_stopped(config, missing)
            self.warn(f"copying {url} to {', '.join(missing)}")
            asyncio.run(copying.make_copies(source, missing, backup, self.report))
        if processes is None:
            return False
        replace_file(root / USER_FILE, [LOCAL_USER.encode()], mode=None)
        processes.start_all()
        asyncio.run(run.catch_up(source, self.timeout_s, self.report))
        return True

    def cut_over(
        self,
        stop_command: str | None,
        max_pause_s: float,
        check: run.CheckFindings,
        *,
        is_promotion_excluded: bool = False,
    ) -> dict[str, Any]:
        """Cut over, wait until the cluster accepts writes, and describe the result."""
        config = run.adopting_config(self.path)
        options = run.CutoverOptions(
            stop_command=stop_command,
            is_promotion_excluded=is_promotion_excluded,
            max_pause_s=max_pause_s,
            timeout_s=self.timeout_s,
        )
        cutover = asyncio.run(
            run.cut_over(
                config, options, self.clock, check=check, report=self.report, warn=self.warn
            )
        )
        primary = asyncio.run(self._wait_for_primary(config))
        result: dict[str, Any] = {
            "state": "adopted",
            "pause_s": round(self.clock.now_s() - cutover.paused_at_s, 1) if cutover else None,
            "source_state": cutover.source_state if cutover else None,
            "primary": primary,
            "addresses": [str(config.node(node).rw) for node in config.members],
        }
        if is_local(self.path.parent):
            cluster = Cluster(existing(self.path.parent), timeout_s=self.timeout_s)
            cluster.wait_until_ready()
            result |= cluster.describe()
        return result

    def status(self) -> run.Status | None:
        """Return the nodes' progress, or None after the cutover."""
        return asyncio.run(run.read_status(run.adopting_config(self.path), self.clock, self.warn))

    def cancel(self) -> list[NodeId]:
        """Stop a local cluster and delete this host's copies. Return the nodes that had one."""
        config = run.adopting_config(self.path)
        source = run.current_source(config, self.clock)
        nodes = [node for node in run.nodes_here(config, self.node) if read_copy(config, node)]
        if is_local(self.path.parent):
            Cluster(existing(self.path.parent)).close()
        _require_stopped(config, nodes)
        run.discard(source, nodes, self.warn)
        return nodes

    async def _wait_for_primary(self, config: Config) -> NodeId:
        deadline_s = self.clock.now_s() + self.timeout_s
        async with store_of(config) as store:
            while self.clock.now_s() < deadline_s:
                with suppress(Unavailable):
                    view = await read_view(store, self.clock)
                    # With a time of 0, a report of any age counts.
                    if view.primary and not primary_problems(view, config.data_nodes, 0):
                        return view.primary.node
                self.report("the cutover is committed; waiting for the first primary")
                await self.clock.sleep(2 * POLL_S)
        raise Unavailable(
            "the cutover is committed, but the cluster does not accept writes yet",
            hint="Do not write to the source. Start all data nodes, and see `primacy status`.",
        )


def _require_stopped(config: Config, nodes: list[NodeId]) -> None:
    for node in nodes:
        if node_parts(config.state_dir(node), node):
            raise Rejected(f"node {node} is running", hint=f"Run `primacy stop --node {node}`.")
