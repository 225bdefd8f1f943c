"""The cluster shared by the tests, and the planner's steps: promotion, switchover and repair."""

import asyncio
import os
import signal
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress

from tests.conformance.engine.harness import MEMBERS, SPARES, A, Answer, B, C, Harness
from tests.freezing import freeze

from primacy.engines.api import Branch, Diverged, Engine, Guardian, Observation, ServerState
from primacy.engines.mariadb import stalled_receiver
from primacy.engines.mariadb.base_engine import BinlogEngine
from primacy.errors import Conflict, PrimacyError, Unavailable
from primacy.model import Epoch, NodeId, Position

UNTIL_S = 20.0
LEASE_S = 3600.0
"""Long enough that only deadlines set by a test itself expire."""


class EngineCluster:
    """Three nodes of one engine with `a` as primary, and two spare nodes without data."""

    def __init__(self, harness: Harness) -> None:
        self.harness = harness
        self.epoch = Epoch(0)
        """The highest epoch that has been begun or sealed."""
        self.branches: list[Branch] = []
        self._leader: NodeId | None = None
        self._pages: dict[NodeId, tuple[Guardian, Epoch]] = {}
        self._row = 0
        self._promised: set[int] = set()

    def __getitem__(self, node: NodeId) -> Engine:
        return self.harness.engine(node)

    @property
    def is_physical(self) -> bool:
        """The log holds page changes: it also grows without commits, and demotion is a restart."""
        return self[A].capabilities.position_unit == "bytes"

    def is_level(self, now: Position, before: Position) -> bool:
        """Whether a log has not grown, except for the records that a server writes by itself."""
        slack = self[A].capabilities.distance(8) if self.is_physical else 0
        return before <= now <= Position(before.epoch, before.sequence + slack)

    # -- observation

    async def seen(self, node: NodeId) -> Observation:
        return await self[node].observe()

    async def until(
        self, node: NodeId, holds: Callable[[Observation], object], *, within_s: float = UNTIL_S
    ) -> Observation:
        """Observe the node until the condition holds."""
        seen = await self.seen(node)
        try:
            async with asyncio.timeout(within_s):
                while not holds(seen):
                    await asyncio.sleep(0.01)
                    seen = await self.seen(node)
        except TimeoutError as error:
            raise TimeoutError(f"not within {within_s} s. {node} shows {seen}") from error
        return seen

    async def end(self, node: NodeId) -> Position:
        return (await self.seen(node)).received

    async def caught_up(self, source: NodeId, *replicas: NodeId) -> None:
        end = await self.end(source)
        for node in replicas:
            await self.until(node, lambda seen: seen.applied >= end)

    async def equal(self, source: NodeId, *replicas: NodeId) -> list[int]:
        """Assert that the nodes have the same rows, including all that must survive."""
        await self.caught_up(source, *replicas)
        rows = list(await self.harness.read(source))
        assert self._promised <= set(rows), "an acknowledged row is lost"
        for node in replicas:
            assert list(await self.harness.read(node)) == rows, node
        return rows

    # -- clients

    def row(self) -> int:
        """Return an unused row number."""
        self._row += 1
        return self._row

    async def write(self, node: NodeId, *, is_promised: bool = True) -> int:
        """Write an acknowledged row. If `is_promised`, it must survive every failover."""
        row = self.row()
        assert await self.harness.write(node, row, within_s=10.0) is Answer.ACKNOWLEDGED
        if is_promised:
            self._promised.add(row)
        return row

    @asynccontextmanager
    async def writing(self, node: NodeId) -> AsyncIterator[tuple[int, asyncio.Task[Answer]]]:
        """Start a write that waits for an acknowledgement, and yield its row and task.

        The write is abandoned if it is still waiting on exit.
        """
        row = self.row()
        task = asyncio.create_task(self.harness.write(node, row, within_s=30.0))
        try:
            await self.until(node, lambda seen: seen.sending.waiting_commits == 1)
            assert not task.done()
            yield row, task
        finally:
            task.cancel()
            await asyncio.wait([task])

    async def released(self, answer: asyncio.Task[Answer]) -> None:
        """Wait for the acknowledgement of a write on `a`, after a replica has been admitted.

        A replica of MariaDB or MySQL does not acknowledge on a new connection what it received on
        one that timed out. In a cluster, the agent's next heartbeat then releases the commit.
        """
        if isinstance(self[A], BinlogEngine):
            await asyncio.wait([answer], timeout=2 * stalled_receiver.TIMEOUT_S)
            if not answer.done():
                with suppress(PrimacyError):
                    await self[A].beat()
        assert await answer is Answer.ACKNOWLEDGED, [await self.seen(each) for each in MEMBERS]

    # -- servers

    def signal(self, node: NodeId, number: int) -> None:
        os.kill(self.harness.pid(node), number)

    async def crash(self, node: NodeId) -> Observation:
        """Kill the server without going through the engine."""
        self.signal(node, signal.SIGKILL)
        return await self.until(node, lambda seen: seen.state is ServerState.STOPPED)

    @asynccontextmanager
    async def frozen(self, node: NodeId) -> AsyncIterator[None]:
        pid = self.harness.pid(node)
        await freeze(pid)
        try:
            yield
        finally:
            with suppress(ProcessLookupError):  # It may have been killed while it was frozen.
                os.kill(pid, signal.SIGCONT)

    async def new_agent(self, node: NodeId) -> bool:
        """Restart the agent and let it attach to the server."""
        self.harness.restart_agent(node)
        return await self[node].attach()

    @asynccontextmanager
    async def impatient(self, *nodes: NodeId) -> AsyncIterator[None]:
        """Give these nodes a short health timeout within the context.

        The others keep the long one, because a busy machine can stall any server for seconds.
        """
        await self._relieve(nodes, is_patient=False)
        try:
            yield
        finally:
            await self._relieve(nodes, is_patient=True)

    async def _relieve(self, nodes: Sequence[NodeId], *, is_patient: bool) -> None:
        for node in nodes:
            self.harness.be_patient(node, is_patient=is_patient)
            if await self.new_agent(node) and node in self._pages:
                self._pages[node] = self._guardian(node), self._pages[node][1]

    async def fresh(self, node: NodeId, *, as_primary: bool = False) -> None:
        """Wipe the node and start a server with empty data."""
        await self.harness.wipe(node)
        await self.harness.make(node)
        await self[node].start(as_primary=as_primary)

    async def up(self, node: NodeId) -> None:
        """Start the server if it is stopped, as it may be after a seal."""
        if (await self.seen(node)).state is ServerState.STOPPED:
            await self[node].start(as_primary=True)

    def _guardian(self, node: NodeId) -> Guardian:
        guardian = self[node].guardian
        if guardian is None:
            raise Conflict("the database has no guard", hint="Start it.")
        return guardian

    # -- the planner's steps

    def next_epoch(self) -> Epoch:
        self.epoch = Epoch(self.epoch + 1)
        return self.epoch

    async def begin(self, primary: NodeId, *, acks: int = 1) -> int:
        """Begin the epoch with writes disabled, as the executor does.

        `primary` must be sealed for the epoch, be primary already, or be ready for promotion.
        """
        epoch, engine = self.epoch, self[primary]
        await engine.drain()
        await self.arm(primary)
        first = await engine.begin_epoch(epoch, primary)
        self.branches.append(Branch(epoch=epoch, node=primary, first_sequence=first))
        await engine.set_acks(acks, may_release=True)
        return first

    async def arm(self, primary: NodeId) -> None:
        guardian = self._guardian(primary)
        _, earlier = self._pages.pop(primary, (None, self.epoch))
        if earlier < self.epoch:
            with suppress(Conflict):  # The epoch was on an earlier server's page.
                await guardian.close(earlier)
        await guardian.arm(self.epoch, time.clock_gettime(time.CLOCK_BOOTTIME) + LEASE_S)
        self._pages[primary] = guardian, self.epoch

    async def open(self, primary: NodeId) -> None:
        """Enable writes once enough replicas are acknowledging.

        MariaDB also waits for them, but only briefly, and relies on the agent to retry.
        """
        await self.until(
            primary, lambda seen: not seen.sending.acks or seen.sending.acknowledging_count
        )
        await self.open_at_once(primary)

    async def open_at_once(self, primary: NodeId) -> None:
        guardian = self._guardian(primary)
        await self[primary].enable_writes()
        await guardian.open(self.epoch)
        self._leader = primary

    async def lead(self, primary: NodeId, *followers: NodeId, acks: int = 1) -> int:
        """Seal the nodes and promote `primary`, demoting it first if it is already primary."""
        if primary == self._leader:
            await self.step_down(primary)
        epoch = self.next_epoch()
        for node in (primary, *followers):
            await self[node].seal(epoch)
        for node in (primary, *followers) if self.is_physical else (primary,):
            await self.up(node)
        first = await self.begin(primary, acks=acks)
        await self.attach(primary, *followers, acknowledge=acks > 0)
        for node in followers:
            await self.until(node, lambda seen: seen.received >= Position(epoch, first))
        await self.open(primary)
        return first

    async def attach(self, primary: NodeId, *nodes: NodeId, acknowledge: bool = True) -> None:
        for node in nodes:
            await self[node].follow(primary, self.epoch, acknowledge=acknowledge)

    async def is_parted(self, primary: NodeId, node: NodeId, *, acknowledge: bool = True) -> bool:
        """Make `node` follow `primary`, and return whether their logs have diverged.

        The engine may report this at once or only when the primary responds.
        """
        try:
            await self.attach(primary, node, acknowledge=acknowledge)
        except Conflict:
            return True
        seen = await self.until(
            node, lambda seen: seen.replication.is_receiving or seen.replication.is_diverged
        )
        return seen.replication.is_diverged

    async def step_down(self, node: NodeId) -> None:
        """Demote the node if it accepts writes. No commit may be waiting."""
        self._leader = None
        if not (await self.seen(node)).is_read_only:
            await self[node].disable_writes()
            if self.is_physical:
                await self.caught_up(node, *(await self.seen(node)).sending.receivers)
            await self[node].demote()
            guardian, epoch = self._pages.pop(node)
            if self[node].guardian is not None:
                await guardian.close(epoch)
            await self.up(node)

    async def hand_over(self, source: NodeId, target: NodeId, *others: NodeId) -> None:
        """Switch over from `source` to `target`."""
        await self.step_down(source)
        last = await self.end(source)
        await self.until(target, lambda seen: seen.received >= last)
        await self.lead(target, source, *others)

    async def seal_replicas(self, successor: NodeId, other: NodeId) -> None:
        """Seal both for a new epoch. A primary writes by itself, so `other` is sealed first."""
        epoch = self.next_epoch()
        sealed = await self[other].seal(epoch)
        await self.until(successor, lambda seen: seen.received >= sealed.received)
        await self[successor].seal(epoch)

    async def fail_over(self, target: NodeId, *others: NodeId, acks: int = 1) -> None:
        """Promote `target` without involving the old primary."""
        self._leader = None
        await self.lead(target, *others, acks=acks)

    async def save_diverged(self, node: NodeId) -> Diverged:
        """Save the stopped node's transactions that are not in the current history."""
        return await self[node].save_diverged(self.branches)

    async def rejoin(self, node: NodeId, found: Diverged) -> None:
        """Make a stopped node follow again, truncating or rewinding as the engine requires."""
        leader = self.leader
        await self[node].start(as_primary=found.count == 0)
        if await self.is_parted(leader, node):
            assert (await self.seen(node)).replication.is_diverged
            if self.can_rewind:
                await self[node].rewind(found, leader, self.epoch)
            else:
                await self[node].clone(leader, lambda _: None)
                await self[node].start(as_primary=False)
            await self.attach(leader, node)

    @property
    def can_rewind(self) -> bool:
        """MySQL can neither truncate nor reverse its log, so a diverged node is cloned."""
        return self[A].capabilities.name != "mysql"

    @property
    def leader(self) -> NodeId:
        assert self._leader is not None
        return self._leader

    # -- between two tests

    async def ready(self, *, but: NodeId | None = None) -> None:
        """Make `a` a writable primary with b and c acknowledging.

        All spare nodes except `but` are wiped.
        """
        for node in SPARES:
            if node != but:
                await self.harness.wipe(node)
        if not await self._is_whole():
            await self._mend()
        await self.caught_up(A, B, C)
        rows = set(await self.harness.read(A))
        assert self._promised <= rows, "an acknowledged row is lost"

    async def _is_whole(self) -> bool:
        of_a = await self.seen(A)
        guardian = self[A].guardian
        is_leading = (
            guardian is not None
            and self._leader == A
            and self._pages.get(A) == (guardian, self.epoch)
            and not of_a.is_read_only
            and of_a.sending.acks == 1
            and of_a.sending.receivers == {B, C}
            and of_a.sending.acknowledging_count == 2
            and not of_a.sending.excluded
            and not of_a.sending.waiting_commits
        )
        return is_leading and all([self._follows(await self.seen(node)) for node in (B, C)])

    def _follows(self, seen: Observation) -> bool:
        replication = seen.replication
        return (
            replication.upstream == A
            and replication.is_receiving
            and replication.is_applying
            and replication.acknowledges
            and replication.error is None
            and seen.sealed_epoch == seen.following_epoch == self.epoch
            and not seen.has_old_data
        )

    async def _mend(self) -> None:
        """Fail over to the most advanced node and back to `a`, or else rebuild the cluster."""
        try:
            await self._gather()
            if self.leader != A:
                others = [node for node in (B, C) if node != self.leader]
                await self.hand_over(self.leader, A, *others)
        except PrimacyError, TimeoutError:
            await self._rebuild()
        await self._settled()

    async def _gather(self) -> None:
        self._leader = None
        epoch, sealed = self.next_epoch(), dict[NodeId, Position]()
        for node in MEMBERS:
            seen = await self.seen(node)
            if seen.is_torn or seen.has_old_data:
                await self.fresh(node)
            sealed[node] = (await self[node].seal(epoch)).received
            await self.up(node)
        winner = max(MEMBERS, key=lambda node: sealed[node])
        followers = [node for node in MEMBERS if node != winner]
        first = await self.begin(winner)
        for node in followers:
            try:
                if (await self.seen(node)).is_cut:
                    await self.fresh(node)
                await self.attach(winner, node)
            except PrimacyError:
                await self.fresh(node)
                await self.attach(winner, node)
            seen = await self.until(
                node,
                lambda seen: seen.received >= Position(epoch, first) or seen.replication.error,
            )
            if seen.replication.error:  # The winner is a clone and lacks the start of the log.
                raise Conflict(seen.replication.error, hint="Make all of them anew.")
        await self.open(winner)

    async def _rebuild(self) -> None:
        self._leader = None
        self._promised.clear()
        self.branches.clear()
        async with asyncio.TaskGroup() as tasks:
            for node in MEMBERS:
                tasks.create_task(self.fresh(node))
        await self.lead(A, B, C)
        await self.harness.define(A)
        await self.caught_up(A, B, C)

    async def _settled(self) -> None:
        async with asyncio.timeout(UNTIL_S):
            while not await self._is_whole():
                await asyncio.sleep(0.01)


async def patiently[T](call: Callable[[], Awaitable[T]]) -> T:
    """Retry the call, because work started by a cancelled call may still be running."""
    async with asyncio.timeout(UNTIL_S):
        while True:
            try:
                return await call()
            except Unavailable, Conflict:
                await asyncio.sleep(0.05)


async def cancelled(call: Callable[[], Awaitable[object]], after_s: float) -> None:
    """Make the call and cancel it after `after_s` unless it has finished.

    An immediate retry may fail, because the peer may not have noticed the cancellation yet.
    """

    async def answered() -> None:
        await call()

    task = asyncio.create_task(answered())
    await asyncio.wait([task], timeout=after_s)
    task.cancel()
    await asyncio.wait([task])
    if not task.cancelled() and not isinstance(task.exception(), Unavailable | None):
        raise task.exception() or AssertionError
