"""Random sequences of valid engine calls, while servers are killed or frozen and agents crash.

    python -m tests.conformance.engine.random_faults --engine sqlite --seed 1 --rounds 30

Checks that later primaries have every acknowledged row and no rejected row, that a node never falls
below its sealed position unless it is truncated or rewound, and that all nodes end up equal. By
construction, only one node enables writes in each epoch. The modelled durability record requires
one acknowledgement from `members`. Rule numbers refer to docs/contributors/protocols/failover.md.
"""

import argparse
import asyncio
import random
import sys
import time
import traceback
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any

from tests.conformance.engine.cluster import EngineCluster
from tests.conformance.engine.conftest import MAKERS
from tests.conformance.engine.harness import MEMBERS, Answer
from tests.integration.mariadb.conftest import folder_for_all

from primacy.engines.api import ServerState
from primacy.errors import Conflict, PrimacyError
from primacy.model import ORIGIN, Incarnation, NodeId, Position

WRITERS = 3
ROUND_S = 90.0
GIVES_UP_S = 2.0
"""How long a client waits for a response."""


class Breaker:
    """One cluster, from its first epoch to the comparison at the end."""

    def __init__(self, cluster: EngineCluster, rng: random.Random) -> None:
        self._cluster = cluster
        self._rng = rng
        self.acked: set[int] = set()
        self.refused: set[int] = set()
        self.unknown_count = 0
        self.done: list[str] = []
        """The steps taken so far, for diagnosing a failure."""
        self._primary: NodeId | None = None
        self._record: NodeId | None = None
        """The primary of the durability record."""
        self._members: dict[NodeId, Incarnation | None] = {}
        self._sealed: dict[NodeId, Position] = {}
        self._sleeper: NodeId | None = None
        self._is_over = False
        self._began_s = time.monotonic()

    def _note(self, what: str) -> None:
        self.done.append(f"{time.monotonic() - self._began_s:7.2f}  {what}")

    # -- clients

    async def write(self) -> None:
        """Keep writing to the primary or to a random node. Acknowledged rows must survive."""
        while not self._is_over:
            node = self._primary
            if node is None or self._rng.random() < 0.1:
                node = self._sleeper or self._rng.choice(MEMBERS)
            row = self._cluster.row()
            answer = await self._cluster.harness.write(node, row, within_s=GIVES_UP_S)
            if answer is Answer.ACKNOWLEDGED:
                self.acked.add(row)
            elif answer is Answer.REFUSED:
                self.refused.add(row)
                await asyncio.sleep(0.02)
            else:
                self.unknown_count += 1

    # -- rounds

    async def play(self, rounds: int) -> None:
        """Run the rounds with short health timeouts, because servers are frozen only briefly."""
        await self._cluster.ready()
        async with self._cluster.impatient(*MEMBERS):
            try:
                await self._play(rounds)
            except Exception as error:
                error.add_note("\n".join(self.done))
                raise

    async def _play(self, rounds: int) -> None:
        cluster = self._cluster
        self._primary = self._record = MEMBERS[0]
        await self._name(MEMBERS[1:])
        async with asyncio.TaskGroup() as tasks:
            for _ in range(WRITERS):
                tasks.create_task(self.write())
            for number in range(rounds):
                self._note(f"-- round {number}, epoch {cluster.epoch}")
                async with asyncio.timeout(ROUND_S):
                    await self._round()
            self._is_over = True
        async with asyncio.timeout(ROUND_S):
            await self._until_whole()
            await self._check(self._led())
            for node in MEMBERS:
                if node != self._led():
                    await cluster.caught_up(self._led(), node)
                    assert list(await cluster.harness.read(node)) == list(
                        await cluster.harness.read(self._led())
                    ), f"{node} differs from {self._led()}"

    async def _round(self) -> None:
        """Start one agent action, inject a fault, and let the action finish or cancel it."""
        act = self._rng.choice(
            [self._whole, self._whole, self._switch_over, self._rejoin_all, self._leave]
        )
        happens = self._rng.choice([self._crash, self._crash, self._freeze, self._nothing])
        delay_s = self._rng.choice([0.0, 0.01, 0.05, 0.2, 0.5])
        self._note(f"{act.__name__} and, after {delay_s} s, {happens.__name__}")
        acting = asyncio.create_task(self._tried(act()))
        await asyncio.sleep(delay_s)
        await happens()
        does_agent_die = self._rng.random() < 0.3
        if does_agent_die or self._rng.random() < 0.3:
            acting.cancel()
        await asyncio.wait([acting])
        if not acting.cancelled():
            acting.result()
        if does_agent_die:
            await self._new_agents()
        if self._rng.random() < 0.2:
            await self._stale()
        await self._until_led()

    async def _tried(self, act: Coroutine[Any, Any, None]) -> None:
        try:
            await act
        except (PrimacyError, TimeoutError) as error:
            self._note(f"  given up: {type(error).__name__}: {error}"[:300])

    async def _nothing(self) -> None:
        await asyncio.sleep(0.1)

    # -- faults

    async def _crash(self) -> None:
        for node in self._rng.sample(MEMBERS, self._rng.choice([1, 1, 1, 2, 3])):
            if self._cluster[node].guardian is not None:
                self._note(f"  kill -9 {node}")
                with suppress(ProcessLookupError):  # The action has just stopped it.
                    await self._cluster.crash(node)

    async def _freeze(self) -> None:
        node = self._rng.choice(MEMBERS)
        if self._cluster[node].guardian is not None:
            self._note(f"  freeze {node}")
            for_s = self._rng.choice([0.05, 0.2, 1.5])
            with suppress(ProcessLookupError):  # The action has just stopped it.
                async with self._cluster.frozen(node):
                    await asyncio.sleep(for_s)

    async def _new_agents(self) -> None:
        for node in self._rng.sample(MEMBERS, self._rng.choice([1, 3])):
            self._note(f"  another agent of {node}")
            await patiently_a_while(partial(self._cluster.new_agent, node))

    async def _stale(self) -> None:
        """Freeze the primary during a failover, then let it run unmanaged with its clients."""
        node = self._primary
        if node is None or self._cluster[node].guardian is None:
            return
        self._note(f"  {node} sleeps through a failover")
        async with self._cluster.frozen(node):
            await asyncio.sleep(0.1)
            await self._tried(self._fail_over(but=node))
        self._sleeper = node
        await asyncio.sleep(0.5)
        self._sleeper = None

    # -- sync set changes

    async def _leave(self) -> None:
        """Remove a member from the durability record, following rule 2."""
        primary = self._primary
        if primary is None or len(self._members) < 2:
            return
        node = self._rng.choice(sorted(self._members))
        self._note(f"  {node} leaves the record")
        await self._take_out(primary, node)

    async def _take_out(self, primary: NodeId, node: NodeId) -> None:
        cluster = self._cluster
        await cluster[primary].exclude(node)
        marker = await cluster[primary].write_marker()
        rest = [each for each in sorted(self._members) if each != node]
        async with asyncio.timeout(3.0):
            while not any([(await cluster.end(each)).sequence >= marker for each in rest]):
                await asyncio.sleep(0.02)
        if self._primary == primary:
            del self._members[node]

    # -- recovery from faults

    async def _until_led(self) -> None:
        while not await self._is_led():
            self._primary = None
            await self._tried(self._fail_over())

    async def _is_led(self) -> bool:
        primary = self._primary
        if primary is None:
            return False
        seen = await self._cluster.seen(primary)
        return seen.state is ServerState.RUNNING and not seen.is_read_only

    def _led(self) -> NodeId:
        if self._primary is None:
            raise Conflict("nobody leads", hint="Let somebody.")
        return self._primary

    async def _fail_over(self, *, but: NodeId | None = None) -> None:
        """Elect a primary by rules 4 and 5, then apply rule 3."""
        cluster, self._primary = self._cluster, None  # The old lease has expired.
        epoch = cluster.next_epoch()
        found: dict[NodeId, Position] = {}
        for node in self._rng.sample(MEMBERS, len(MEMBERS)):
            if node != but:
                position = await self._seal(node)
                if position is not None:
                    found[node] = position
        named = {node for node in found if await self._counts(node)}
        needed = len(self._members)  # n - k + 1 with one acknowledgement.
        record = self._record
        candidates = [max(named, key=lambda node: found[node])] if len(named) >= needed else []
        if record in found and not (await cluster.seen(record)).is_cut:
            candidates.append(record)
        self._note(f"  epoch {epoch}: sealed {found}, of the record {sorted(named)}")
        if not candidates:
            return
        winner = self._rng.choice(candidates)
        self._note(f"  {winner} wins epoch {epoch}")
        await cluster.up(winner)
        first = await self._twice(lambda: cluster.begin(winner))
        torn = [node for node in MEMBERS if (await cluster.seen(node)).is_torn]  # Cannot be sealed.
        others = [node for node in (*found, *torn) if node not in (winner, but)]
        await self._open(winner, first, others)

    async def _seal(self, node: NodeId) -> Position | None:
        cluster = self._cluster
        try:
            seen = await self._twice(lambda: cluster[node].seal(cluster.epoch))
        except PrimacyError as error:
            self._note(f"  no seal of {node}: {error}"[:300])
            return None
        assert seen.received >= self._sealed.get(node, ORIGIN), (
            f"{node} sealed at {seen.received}, and before at {self._sealed[node]}"
        )
        self._sealed[node] = seen.received
        return seen.received

    async def _twice[T](self, call: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Make the call, sometimes after a first attempt that is cancelled."""
        if self._rng.random() < 0.3:
            task = asyncio.create_task(call())
            await asyncio.wait([task], timeout=self._rng.choice([0.0, 0.01, 0.05]))
            task.cancel()
            await asyncio.wait([task])
            if not task.cancelled():
                return task.result()
        return await patiently_a_while(call)

    async def _counts(self, node: NodeId) -> bool:
        """Return whether the record lists the node with its current incarnation."""
        return (
            node in self._members
            and (await self._cluster.seen(node)).incarnation == self._members[node]
        )

    async def _open(self, winner: NodeId, first: int, others: list[NodeId]) -> None:
        cluster = self._cluster
        attached: list[NodeId] = []
        torn = [node for node in others if (await cluster.seen(node)).is_torn]
        for node in sorted(others, key=lambda each: each in torn):
            if node in torn and attached:
                continue  # A listed incarnation may end only after the record is replaced.
            try:
                await self._rejoin(node, winner, acknowledge=True)
                await cluster.until(
                    node, lambda seen: seen.received >= Position(cluster.epoch, first), within_s=5.0
                )
            except (PrimacyError, TimeoutError) as error:
                self._note(f"  {node} does not follow: {error}"[:300])
                await self._silence(node)
            else:
                attached.append(node)
        if not attached:
            raise Conflict(f"nobody holds the row of epoch {cluster.epoch}", hint="Another epoch.")
        self._record = winner
        await self._name(attached)
        await cluster.open_at_once(winner)
        self._primary = winner
        await self._check(winner)

    async def _silence(self, node: NodeId) -> None:
        """Stop acknowledgements from a node that may have the row but will not be listed."""
        await self._cluster[node].kill()

    async def _name(self, members: Any) -> None:
        self._members = {node: (await self._cluster.seen(node)).incarnation for node in members}

    async def _check(self, primary: NodeId) -> None:
        acked, refused = set(self.acked), set(self.refused)
        rows = set(await self._cluster.harness.read(primary))
        assert acked <= rows, f"acknowledged and lost: {sorted(acked - rows)}"
        assert not refused & rows, f"refused and there: {sorted(refused & rows)}"

    # -- actions of an operator or the planner on a healthy cluster

    async def _switch_over(self) -> None:
        primary, cluster = self._led(), self._cluster
        target = self._rng.choice(sorted(self._members))
        self._note(f"  switchover from {primary} to {target}")
        await cluster.step_down(primary)
        self._primary = None
        last = await cluster.end(primary)
        await cluster.until(target, lambda seen: seen.received >= last, within_s=5.0)
        await self._fail_over()

    async def _until_whole(self) -> None:
        """Repair the cluster, retrying unavailable operations as an agent would."""
        while True:
            try:
                return await self._whole()
            except (PrimacyError, TimeoutError) as error:
                self._note(f"  not whole yet: {type(error).__name__}: {error}"[:300])

    async def _whole(self) -> None:
        await self._until_led()
        await self._rejoin_all()
        for node in MEMBERS:
            kept_out = (await self._cluster.seen(self._led())).sending.excluded
            if node != self._led() and (node not in self._members or node in kept_out):
                # The node may still be listed if its removal was interrupted.
                await self._take_in(node)

    async def _rejoin_all(self) -> None:
        """Reattach detached replicas without acknowledgements.

        Excluded nodes are left to `_take_in`, which admits them first.
        """
        for node in self._rng.sample(MEMBERS, len(MEMBERS)):
            kept_out = (await self._cluster.seen(self._led())).sending.excluded
            if node == self._primary or node in kept_out:
                continue
            seen = await self._cluster.seen(node)
            if seen.state is ServerState.HUNG:
                await self._cluster[node].kill()
            if not seen.replication.is_receiving or seen.following_epoch != self._cluster.epoch:
                await self._rejoin(node, self._led(), acknowledge=await self._counts(node))

    async def _rejoin(self, node: NodeId, primary: NodeId, *, acknowledge: bool) -> None:
        """Make the node follow `primary`, truncating, rewinding or cloning it if necessary."""
        cluster, seen = self._cluster, await self._cluster.seen(node)
        if seen.is_torn:
            await self._clone(node, primary)
            seen = await cluster.seen(node)
        if seen.state is ServerState.RUNNING:
            try:
                await cluster.attach(primary, node, acknowledge=acknowledge)
            except Conflict as error:
                self._note(f"  {node} is killed, to be read: {error}"[:300])
                await cluster[node].kill()
            else:
                return
        found = await cluster.save_diverged(node)
        if found.count:
            self._note(f"  {node} has {found.count} of its own: {found}"[:300])
            self._sealed.pop(node, None)
        await cluster[node].start(as_primary=found.count == 0)
        try:
            await cluster.attach(primary, node, acknowledge=acknowledge)
        except Conflict as error:
            self._note(f"  {node} is {error}"[:300])
            if found.count and cluster.can_rewind:
                async with cluster.harness.serving(primary):
                    await cluster[node].rewind(found, primary, cluster.epoch)
            else:  # A count of zero means that it has epochs that were begun but never recorded.
                await self._clone(node, primary)
                await cluster[node].start(as_primary=True)
            await cluster.attach(primary, node, acknowledge=acknowledge)

    async def _clone(self, node: NodeId, donor: NodeId) -> None:
        self._note(f"  {node} is cloned")
        self._sealed.pop(node, None)
        async with self._cluster.harness.serving(donor):
            copying = asyncio.create_task(self._cluster[node].clone(donor, lambda _: None))
            try:
                while not (await asyncio.wait([copying], timeout=1.0))[0]:
                    if await self._blocks_copies(donor):
                        raise Conflict(f"commits wait on {donor}", hint="Attach a member first.")
                await copying
            finally:
                copying.cancel()
                await asyncio.wait([copying])

    async def _blocks_copies(self, donor: NodeId) -> bool:
        """A copy of MariaDB or MySQL waits for commits, and so for a replica to confirm them."""
        sending = (await self._cluster.seen(donor)).sending
        is_unconfirmed = not sending.repeats_acks and self._members.keys().isdisjoint(
            sending.receivers
        )
        return is_unconfirmed and sending.waiting_commits > 0

    async def _take_in(self, node: NodeId) -> None:
        primary, cluster = self._led(), self._cluster
        await cluster[primary].admit(node)
        await patiently_a_while(lambda: self._rejoin(node, primary, acknowledge=False))
        end = await cluster.end(primary)
        seen = await cluster.until(
            node, lambda seen: seen.applied >= end or seen.replication.is_diverged
        )
        if seen.replication.is_diverged:  # A primary that was cloned has no log from before then.
            self._note(f"  {primary} lacks the log that {node} needs")
            await self._clone(node, primary)
            await self._rejoin(node, primary, acknowledge=False)
            await cluster.caught_up(primary, node)
        if self._primary == primary:
            self._members[node] = (await cluster.seen(node)).incarnation
            self._note(f"  {node} is in the record")
            await cluster.attach(primary, node)


async def patiently_a_while[T](call: Callable[[], Awaitable[T]]) -> T:
    """Retry the call for a few seconds, as an agent would."""
    for _ in range(40):
        try:
            return await call()
        except PrimacyError, TimeoutError:
            await asyncio.sleep(0.05)
    return await call()


async def break_it(engine: str, seed: int, rounds: int) -> str:
    """Return the failure and the steps that led to it, or an empty string on success."""
    with folder_for_all() as root:
        harness = await MAKERS[engine](root)
        breaker = Breaker(EngineCluster(harness), random.Random(seed))
        try:
            await breaker.play(rounds)
        except (AssertionError, ExceptionGroup, TimeoutError, PrimacyError) as error:
            trace = "".join(traceback.format_exception(error))
            return "\n".join([trace, f"seed {seed} failed"])
        finally:
            await harness.close()
    counts = f"{len(breaker.acked)} acknowledged, {breaker.unknown_count} unknown"
    sys.stdout.write(f"seed {seed}: {rounds} rounds, {counts}, nothing lost\n")
    sys.stdout.flush()
    return ""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--engine", default="sqlite", choices=sorted(MAKERS))
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--seeds", type=int, default=1)
    parser.add_argument("--rounds", type=int, default=20)
    told = parser.parse_args()
    for seed in range(told.seed, told.seed + told.seeds):
        problem = asyncio.run(break_it(told.engine, seed, told.rounds))
        if problem:
            sys.exit(problem)


if __name__ == "__main__":
    main()
