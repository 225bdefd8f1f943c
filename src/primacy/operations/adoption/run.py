"""The steps of `primacy adopt` that talk to the source and to the cluster's store.

The *source* is the running server that is being moved into the cluster. The nodes replicate from it
until the *cutover*, which stops its writes and makes their copies the cluster's data.
`primacy.local.adoption` adds the steps that start, stop and watch the processes on this host.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from primacy.clock import Clock
from primacy.config import Config, load
from primacy.engines.seed import Report
from primacy.errors import NotFound, PrimacyError, Rejected, Unavailable
from primacy.model import NodeId
from primacy.node.store.access import store_of
from primacy.operations.adoption import copying
from primacy.operations.adoption.api import Finding, Source, SourceUrl, about_replicas, source_for
from primacy.operations.adoption.cutover import POLL_S, Coordinator
from primacy.operations.adoption.records import NodeReport, read_copy, read_reports, read_request
from primacy.runtime.threads import to_its_end

CheckFindings = Callable[[SourceUrl, list[Finding]], object]
"""Shows the findings about a source, and raises `Rejected` if one of them blocks the adoption."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CutoverOptions:
    stop_command: str | None
    """Stops a PostgreSQL source."""
    is_promotion_excluded: bool
    """The owner has confirmed that nothing will promote a replica of the source."""
    max_pause_s: float
    timeout_s: float
    """The limit of each wait for the nodes."""


@dataclass(frozen=True, slots=True)
class Cutover:
    """A cutover that this process has committed."""

    paused_at_s: float
    """When writes stopped, on the monotonic clock."""
    source_state: str


@dataclass(frozen=True, slots=True)
class Status:
    """How far the nodes have followed the source."""

    url: SourceUrl
    position: str | None
    """The source's position, or None if it does not answer."""
    nodes: dict[str, NodeReport]


def nodes_here(config: Config, node: str | None) -> list[NodeId]:
    """Return the data nodes on this host: `node`, or all of them if they share one host."""
    if node in config.data_nodes:
        return [NodeId(str(node))]
    if node is None and len({config.node(each).host for each in config.data_nodes}) == 1:
        return list(config.data_nodes)
    raise Rejected(
        "--node must name the data node on this host",
        hint=f"The data nodes are {', '.join(config.data_nodes)}.",
    )


def adopting_config(path: Path) -> Config:
    """Load the configuration of an adoption that has begun. Raises `NotFound` without one."""
    if not path.exists():
        raise _not_begun()
    return load(path)


def current_source(config: Config, clock: Clock) -> Source:
    """Return the server that the nodes on this host have copied, or raise `NotFound`."""
    for node in config.data_nodes:
        if copy := read_copy(config, node):
            return source_for(copy.url, config, clock)
    raise _not_begun()


async def catch_up(source: Source, timeout_s: float, report: Report) -> None:
    """Wait until the nodes have started and are close behind the source."""
    await _wait_for_store(source.config, source.clock, timeout_s, report)
    async with store_of(source.config) as store:
        coordinator = Coordinator(source, store, report)
        async with coordinator.locked():
            await coordinator.catch_up(timeout_s)


async def cut_over(
    config: Config,
    options: CutoverOptions,
    clock: Clock,
    *,
    check: CheckFindings,
    report: Report,
    warn: Report,
) -> Cutover | None:
    """End writes on the source and commit the cutover. Return None if it was committed before."""
    if any(read_copy(config, node) for node in config.data_nodes):
        await _wait_for_store(config, clock, options.timeout_s, report)
    if await _is_committed(config):
        return None
    source = current_source(config, clock)
    obstacles = [each for each in source.findings() if each.is_blocking]
    if not (obstacles or options.is_promotion_excluded):
        obstacles = about_replicas(_known_replicas(source), is_cutover=True)
    check(source.url, obstacles)
    async with store_of(config) as store:
        coordinator = Coordinator(source, store, report)
        async with coordinator.locked():
            await to_its_end(source.prepare_cutover, options.stop_command)
            await coordinator.catch_up(options.timeout_s)
            await coordinator.cut_over(options.max_pause_s, warn)
    return Cutover(coordinator.paused_at_s, source.fenced_state)


async def read_status(config: Config, clock: Clock, warn: Report) -> Status | None:
    """Return the progress of the adoption, or None after the cutover."""
    if await _is_committed(config):
        return None
    source = current_source(config, clock)
    async with store_of(config) as store:
        reports = await read_reports(store, config)
    try:
        return Status(source.url, source.position(), reports)
    except PrimacyError as error:
        warn(error.what)
        return Status(source.url, None, reports)


def discard(source: Source, nodes: list[NodeId], warn: Report) -> None:
    """Delete the copies of stopped nodes, and free what they hold on the source."""
    copying.discard_copies(source.config, nodes)
    try:
        source.release(nodes)
    except PrimacyError as error:
        warn(f"drop the source's slots named primacy_adopt_* by hand: {error.what}")


def _known_replicas(source: Source) -> list[str]:
    """Return the source's present replicas, and those that it had when this host copied it."""
    copies = (read_copy(source.config, node) for node in source.config.data_nodes)
    earlier = [replica for copy in copies if copy for replica in copy.replicas]
    return list(dict.fromkeys([*source.replicas(), *earlier]))


async def _wait_for_store(config: Config, clock: Clock, timeout_s: float, report: Report) -> None:
    """Return once the store answers or the time is up. The next read then reports the error."""
    deadline_s = clock.now_s() + timeout_s
    while clock.now_s() < deadline_s:
        with suppress(Unavailable):
            await _is_committed(config)
            return
        report("waiting for a majority of the nodes to start")
        await clock.sleep(POLL_S)


async def _is_committed(config: Config) -> bool:
    async with store_of(config) as store:
        request = await read_request(store)
    return request is not None and request.phase == "commit"


def _not_begun() -> NotFound:
    return NotFound("no node on this host is adopting a server", hint="Run `primacy adopt URL`.")
