"""Restart a cluster one node at a time: witnesses, replicas, then the primary after a switchover.

Each node must be healthy and back in the sync set before the next is restarted, and the first
failure stops the procedure. A restart that would block writes is refused, unless the policy is to
degrade. So is one whose switchover would be refused, unless it is forced. An unhealthy replica that
the restart may cure, as after a bad setting, goes first.

A node's *parts* are its agent and its database, each restarted by a task of its own. A *witness*
has only an agent. The `roster` lists the configured nodes by kind. The *held* replica is the one
that stays stopped at the old version after an upgrade, until `primacy upgrade --finish`.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial

from primacy.cluster.control import requests, tasks
from primacy.cluster.control.answers import RestartAnswer, RestartedAnswer
from primacy.cluster.control.health import (
    DEGRADED,
    expected_members,
    has_reported,
    health_problems,
    held_node,
)
from primacy.cluster.control.requests import ControlContext, Report, ignore_progress
from primacy.cluster.control.status_reader import read_statuses
from primacy.cluster.control.switchover_check import check_switchover
from primacy.cluster.policy import DEGRADE_ADVICE
from primacy.cluster.view import StoreView
from primacy.cluster.view_builder import Records
from primacy.coordination.api import Store
from primacy.coordination.pagination import read_all
from primacy.errors import Compacted, Conflict, PrimacyError, Rejected, Unavailable
from primacy.model import NodeId, Revision
from primacy.replication.records import PREFIX, PRIMARY_KEY

PARTS: tuple[tasks.Kind, ...] = ("restart-agent", "restart-database")
"""The agent restarts first, because it writes the settings that the restarted server reads."""

ALL_HEALTHY = "all nodes are healthy"

HEALTH_EVERY_S = 1.0
"""The polling interval. A node that stops reporting causes no change for the watch to deliver."""


MEMBERS_EVERY_S = 0.2
"""The interval for polling the store's members."""


@dataclass(frozen=True, slots=True)
class Restarted:
    node: NodeId
    parts: tuple[tasks.Kind, ...]
    took_s: float


@dataclass(slots=True)
class Progress:
    """The steps completed so far, which remain available if the restart fails."""

    done: list[Restarted] = field(default_factory=list)
    switched_to: NodeId | None = None

    def answer(self, *, is_done: bool, detail: str) -> RestartAnswer:
        return RestartAnswer(
            restarted=[
                RestartedAnswer(node=each.node, parts=list(each.parts), took_s=each.took_s)
                for each in self.done
            ],
            switched_to=self.switched_to,
            is_done=is_done,
            detail=detail,
        )


def parts_of(*, databases: bool, agents: bool) -> tuple[tasks.Kind, ...]:
    wanted = {"restart-agent": agents, "restart-database": databases}
    return tuple(part for part in PARTS if wanted.get(part))


async def restart(  # noqa: PLR0913  # All but one are keywords.
    context: ControlContext,
    *,
    parts: Sequence[tasks.Kind],
    progress: Progress,
    only: NodeId | None = None,
    timeout_s: float = tasks.RESTART_WITHIN_S,
    report: Report = ignore_progress,
    servers: Collection[NodeId] | None = None,
    in_place: bool = False,
    may_cure: bool = False,
    force: bool = False,
) -> None:
    """Restart the replicas and then, after a switchover, the primary; or `only` one node.

    `progress` records the completed nodes, even after an error. `servers` limits the nodes whose
    databases restart. `in_place` omits the switchover unless the primary's database is among them.
    With `may_cure`, unhealthy replicas whose agents report do not prevent the restart. `force` is
    that of the switchover. Raises `Conflict` if the restart may not begin, and otherwise the error
    of the failed step.
    """
    wanted = tuple(part for part in PARTS if part in parts)
    if not wanted:
        raise Rejected("nothing to restart", hint="Use --databases, --agents, or both.")
    if len(context.roster.data_nodes) < 2:
        raise Rejected(
            "this command keeps the database available, and so needs at least two data nodes",
            hint="Run `primacy stop`, and start the node again with systemctl or `primacy up`.",
        )
    failure: BaseException | None = None
    try:
        async with watch_records(context) as watch:
            expected = expected_members(watch.view()) - context.roster.cascaded
            procedure = _RollingRestart(
                context,
                watch,
                wanted,
                expected,
                progress,
                timeout_s,
                report,
                force,
                servers=servers,
            )
            procedure.excuse(context.roster.data_nodes if may_cure else [only] if only else ())
            if only is None:
                await procedure.restart_all(in_place=in_place)
            else:
                await procedure.restart_one(only)
    except* PrimacyError as group:
        failure = group.exceptions[0]
    if failure is not None:
        raise failure


async def restart_with(
    context: ControlContext,
    node: NodeId,
    perform: Callable[[], Awaitable[None]],
    *,
    timeout_s: float,
    report: Report,
    force: bool = False,
) -> None:
    """Take one step of a rolling restart, in which `perform` restarts all processes of `node`.

    `perform` returns once the node has reported again. The node may be unhealthy before.
    """
    failure: BaseException | None = None
    try:
        async with watch_records(context) as watch:
            expected = expected_members(watch.view()) - context.roster.cascaded
            procedure = _RollingRestart(
                context, watch, PARTS, expected, Progress(), timeout_s, report, force, {node}
            )
            await procedure.make_way(node)
            await perform()
            procedure.excused.clear()
            await procedure.wait_until_healthy()
    except* PrimacyError as group:
        failure = group.exceptions[0]
    if failure is not None:
        raise failure


@dataclass(frozen=True, slots=True)
class _RollingRestart:
    context: ControlContext
    watch: RecordWatch
    parts: tuple[tasks.Kind, ...]
    expected: frozenset[NodeId]
    """The nodes that must be back in the sync set, or be the primary, after each restart."""
    progress: Progress
    timeout_s: float
    report: Report
    force: bool
    excused: set[NodeId] = field(default_factory=set)
    """The replicas that were unhealthy at the beginning and have not been restarted yet."""
    servers: Collection[NodeId] | None = None

    def parts_on(self, node: NodeId) -> tuple[tasks.Kind, ...]:
        is_spared = self.servers is not None and node not in self.servers
        return tuple(each for each in self.parts if not (is_spared and each == "restart-database"))

    def stops_server(self, node: NodeId) -> bool:
        return "restart-database" in self.parts_on(node)

    def excuse(self, nodes: Sequence[NodeId]) -> None:
        """Add to `excused` those of `nodes` that are unhealthy replicas with a reporting agent."""
        view = self.watch.view()
        sites = self.context.roster.ack_sites
        self.excused.update(
            node
            for node in nodes
            if view.primary is not None
            and node != view.primary.node
            and has_reported(view, node)
            and health_problems(view, (node,), self.expected, sites)
        )

    async def restart_all(self, *, in_place: bool) -> None:
        """Restart every node, leaving the current primary for last even if it changes."""
        is_moving = self.stops_server(self.check_safe()) or not in_place
        if is_moving and not self.force:
            await check_switchover(self.context.store, self.context.roster, self.context.clock)
        if "restart-agent" in self.parts:
            for witness in sorted(self.context.roster.witnesses):
                await self.restart_witness(witness)
        nodes = filter(self.parts_on, self.context.roster.data_nodes)
        left = sorted(nodes, key=lambda node: node not in self.excused)
        while left:
            primary = self.watch.view().primary
            node = next((each for each in left if primary is None or each != primary.node), None)
            if node is None:
                node = left[0]
                if self.stops_server(node) or not in_place:
                    await self.switch_away_from(node)
            await self.restart_data_node(node)
            left.remove(node)

    async def restart_one(self, node: NodeId) -> None:
        if self.check_safe() == node:
            raise Conflict(
                f"{node} is the primary: a restart would be an outage",
                hint="Run `primacy switchover` first, or `primacy restart --rolling`.",
            )
        if node not in self.context.roster.witnesses:
            await self.restart_data_node(node)
        elif "restart-agent" in self.parts:
            await self.restart_witness(node)
        else:
            raise Rejected(
                f"{node} is a witness and has no database to restart",
                hint="Use --agents to restart its agent.",
            )

    async def make_way(self, node: NodeId) -> None:
        """Wait until the cluster can do without `node`, moving the primary role if necessary."""
        await self.wait_until_healthy()
        is_data_node = node in self.context.roster.data_nodes
        if is_data_node and not health_problems(self.watch.view(), (node,), ()):
            self.check_safe()
        if await tasks.primary_of(self.context) == node:
            await self.switch_away_from(node)
        await self.wait_for_majority_without(node)

    def problems(self, view: StoreView) -> list[str]:
        """List what is unhealthy, ignoring the excused replicas and the degradation they cause."""
        roster = self.context.roster
        nodes = [node for node in roster.data_nodes if node not in self.excused]
        found = health_problems(view, nodes, self.expected, roster.ack_sites)
        return [each for each in found if not (self.excused and each == DEGRADED)]

    def check_safe(self) -> NodeId:
        """Return the primary, or raise `Conflict` if a restart is not safe now."""
        view = self.watch.view()
        problems = self.problems(view)
        if problems or view.primary is None:
            raise Conflict(
                f"cannot start the restart: {'; '.join(problems)}",
                hint="Fix these problems first. See `primacy status`.",
            )
        held = held_node(view)
        # Count the replicas that can acknowledge while one restarts. A replica that is held at the
        # old version after an upgrade is stopped too.
        # `acks_max` is their number while all are running.
        left = max(0, self.context.roster.acks_max - 1 - (held is not None))
        acks = 0 if view.durability is None else view.durability.acks
        policy = view.policy or self.context.roster.durability
        may_degrade = policy is not None and policy.on_timeout == "degrade"
        if any(map(self.stops_server, self.expected)) and acks > left and not may_degrade:
            first = "Run `primacy upgrade --finish`, or" if held else "To let writes go on,"
            raise Conflict(
                f"cannot start the restart: writes need {acks} acknowledgement(s), but only {left}"
                " replica(s) would be running",
                hint=f"{first} {DEGRADE_ADVICE}",
            )
        return view.primary.node

    async def restart_witness(self, node: NodeId) -> None:
        """Restart a witness's agent once the store has a majority without it."""
        began_s = self.context.clock.now_s()
        await self.wait_for_majority_without(node)
        self.report(f"{node}: restarting its agent")
        await tasks.perform(self.context, node, "restart-agent", timeout_s=self.timeout_s)
        await self.wait_until_healthy()
        took_s = round(self.context.clock.now_s() - began_s, 3)
        self.progress.done.append(Restarted(node, ("restart-agent",), took_s))

    async def restart_data_node(self, node: NodeId) -> None:
        began_s = self.context.clock.now_s()
        for part in self.parts_on(node):
            if part == "restart-agent":
                await self.wait_for_majority_without(node)
            elif node == held_node(self.watch.view()):
                continue  # Its server reads the settings when it is released.
            elif node in self.excused and self.watch.view().nodes[node].state != "running":
                continue  # Its agent starts it.
            self.report(f"{node}: restarting its {part.removeprefix('restart-')}")
            await tasks.perform(
                self.context, node, part, timeout_s=self.timeout_s, report=ignore_progress
            )
            await self.wait_until_healthy()
        if node in self.excused:
            self.excused.remove(node)
            await self.wait_until_healthy()
        took_s = round(self.context.clock.now_s() - began_s, 3)
        self.progress.done.append(Restarted(node, self.parts_on(node), took_s))
        self.report(f"{node}: healthy again after {took_s:.1f} s")

    async def wait_for_majority_without(self, node: NodeId) -> None:
        """Wait until the store has a majority without `node`, so the primary keeps its lease.

        A restarted agent cannot vote immediately, and a witness may be down.
        """
        non_voters = self.context.roster.non_voters
        clock = self.context.clock
        singles = {
            name: each for name, each in self.context.singles.items() if name not in non_voters
        }
        deadline_s = clock.now_s() + self.timeout_s
        while unavailable := await _majority_obstacle(node, singles):
            if clock.now_s() >= deadline_s:
                raise Unavailable(
                    f"without {node} the store would have no majority (unavailable: {unavailable})",
                    hint="Nothing more was restarted. See `primacy status`.",
                )
            await clock.sleep(MEMBERS_EVERY_S)

    async def switch_away_from(self, primary: NodeId) -> None:
        """Switch over to the best replica and wait for the others to follow it."""
        self.report(f"{primary} is the primary: switching over")
        switch = partial(
            requests.switchover, self.context, to=None, timeout_s=self.timeout_s, force=self.force
        )
        try:
            outcome = await switch()
        except Conflict:  # The replica restarted last can still drop out of the sync set briefly.
            await self.wait_until_healthy()
            if await tasks.primary_of(self.context) != primary:
                raise
            outcome = await switch()
        new = await tasks.primary_of(self.context)
        self.progress.switched_to = new
        self.report(outcome.detail)
        await self.wait_until_healthy()

    async def wait_until_healthy(self) -> None:
        """Wait until all nodes are healthy, after letting the watch catch up with the store."""
        await self.watch.caught_up(self.timeout_s)
        await self.watch.until(
            lambda view: "; ".join(self.problems(view)),
            self.timeout_s,
        )


async def _majority_obstacle(node: NodeId, singles: Mapping[NodeId, Store]) -> str:
    """Name the unavailable members if there would be no majority without `node`, or return "".

    `singles` has a connection to each individual voter of the store.
    """
    if len(singles) < 3:
        return ""  # Every member is needed, so waiting would not help.
    stores = await read_statuses(singles)
    others = [each for each in singles if each != node]
    unavailable = [each for each in others if each not in stores or stores[each].leader is None]
    return "" if len(others) - len(unavailable) > len(singles) // 2 else ", ".join(unavailable)


# ---- watching the store


class RecordWatch:
    """A copy of the cluster's records that a watch keeps up to date."""

    def __init__(self, context: ControlContext) -> None:
        self._context = context
        # The copy belongs to no node, so the name is empty.
        self._records = Records(NodeId(""), context.clock.now_s())
        self._changed = asyncio.Event()
        self._error: PrimacyError | None = None

    def view(self) -> StoreView:
        clock = self._context.clock
        return self._records.view(clock.now_s(), clock.wall_s())

    async def load(self) -> Revision:
        """Read all records, and return the revision from which to watch."""
        found = await read_all(self._context.store, PREFIX)
        self._records.load(found.items, found.revision, self._context.clock.now_s())
        return Revision(found.revision + 1)

    async def run(self, revision: Revision) -> None:
        """Watch until cancelled. If the watch fails, `until` raises its error."""
        try:
            while True:
                try:
                    await self._follow(revision)
                except Compacted:  # A restarted member has no older history.
                    revision = await self.load()
                    self._changed.set()
        except PrimacyError as error:
            self._error = error
            self._changed.set()

    async def _follow(self, revision: Revision) -> None:
        async with self._context.store.watch(
            PREFIX, is_prefix=True, from_revision=revision
        ) as batches:
            async for batch in batches:
                now_s = self._context.clock.now_s()
                self._records.apply(batch.changes, batch.revision, now_s)
                self._changed.set()

    async def caught_up(self, within_s: float) -> None:
        """Wait until the records reach the store's current revision."""
        now = (await self._context.store.range(PRIMARY_KEY)).revision
        await self.until(
            lambda _: "" if self._records.revision >= now else "waiting for updates from the store",
            within_s,
        )

    async def until(self, missing: Callable[[StoreView], str], within_s: float) -> None:
        """Wait until `missing` returns an empty string. Raises `Unavailable` on timeout."""
        deadline_s = self._context.clock.now_s() + within_s
        while obstacle := missing(self.view()):
            if self._error is not None:
                raise self._error
            left_s = deadline_s - self._context.clock.now_s()
            if left_s <= 0:
                raise Unavailable(
                    f"the cluster did not become healthy within {within_s:.0f} s: {obstacle}",
                    hint="Nothing more was restarted. See `primacy status` and `primacy why`.",
                )
            self._changed.clear()
            try:
                async with asyncio.timeout(min(left_s, HEALTH_EVERY_S)):
                    await self._changed.wait()
            except TimeoutError:
                continue


@asynccontextmanager
async def watch_records(context: ControlContext) -> AsyncIterator[RecordWatch]:
    watch = RecordWatch(context)
    revision = await watch.load()
    async with asyncio.TaskGroup() as group:
        watching = group.create_task(watch.run(revision), name="rolling-watch")
        try:
            yield watch
        finally:
            watching.cancel()
