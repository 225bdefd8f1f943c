"""Store clients that contend for a few keys, to produce histories for `checks.windows`.

Three run on cluster hosts and are partitioned with them, and one runs outside. They act on the same
clock ticks, so their reads, puts, swaps, deletes and two-key transactions overlap.
"""

import asyncio
import random
from collections.abc import Callable, Sequence
from functools import partial

from primacy.coordination.api import (
    Compare,
    Delete,
    Field,
    KeyValue,
    Put,
    Range,
    RangeResult,
    Test,
    Txn,
    absent,
    holds_value,
    unchanged,
)
from primacy.errors import OutcomeUnknown, PrimacyError
from primacy.model import NodeId
from primacy.sim.checks.store_model import StoreAnswer, StoreRequest
from primacy.sim.checks.windows import Histories
from primacy.sim.core.loop import SimClock, SimLoop, new_loop
from primacy.sim.core.world import NodeClock, Process, World
from primacy.sim.store.store_client import SimStore

EVERY_S = 1.5
"""The interval between ticks."""

BURST = 2
"""The number of consecutive operations of each client per tick."""

SPREAD_S = 0.01
"""The clients start within this time of a tick, which is a few network delays."""

TIMEOUT_S = 6.0
"""Longer than the store client's own timeout, because a cancelled call has an unknown outcome."""

OPENS_MAX = 3
CALLS_MAX = 400
"""A group's keys are replaced after this many lost responses or calls.

Each lost response can double the number of states in which a window may end.
"""


class Contender:
    """One client, which makes random requests based on the values that it last read."""

    def __init__(
        self, name: str, contest: Contest, rng: random.Random, store: SimStore, clock: SimClock
    ) -> None:
        self.name = name
        self._contest = contest
        self._rng = rng
        self._store = store
        self._clock = clock
        self._seen: dict[str, KeyValue | None] = {}
        self._number = 0

    async def run(self, start_s: float) -> None:
        await self._clock.sleep(start_s)
        while True:
            spread_s = SPREAD_S * self._rng.random()
            await self._clock.sleep(EVERY_S - self._clock.now_s() % EVERY_S + spread_s)
            for _ in range(BURST):
                kind = self._rng.choice(["solo", "pair"])
                group = self._contest.group(self._rng, kind)
                await self._ask(group, self._next_request(group, is_pair=kind == "pair"))

    async def _ask(self, group: str, request: StoreRequest) -> None:
        histories = self._contest.histories
        call = histories.call(group, self.name, request)
        try:
            async with asyncio.timeout(TIMEOUT_S):
                answer = await self._answer(request)
        except OutcomeUnknown, TimeoutError:
            histories.lose(call)
        except PrimacyError:
            histories.refuse(call)
        else:
            self._remember(request, answer)
            histories.answer(call, answer)

    async def _answer(self, request: StoreRequest) -> StoreAnswer:
        if isinstance(request, Range):
            return await self._store.range(request.key, is_prefix=request.is_prefix)
        return await self._store.txn(request)

    def _remember(self, request: StoreRequest, answer: StoreAnswer) -> None:
        """Remember the results of reads. The client sees its own writes only by reading."""
        asked = [request] if isinstance(request, Range) else request.otherwise
        shown = [answer] if isinstance(answer, RangeResult) else answer.results
        for op, result in zip(asked, shown, strict=False):
            if isinstance(op, Range) and isinstance(result, RangeResult):
                self._seen |= {op.key: None} | {each.key: each for each in result.items}

    # ---- random requests

    def _next_request(self, group: str, *, is_pair: bool) -> StoreRequest:
        keys = [f"{group}/x", f"{group}/y"] if is_pair else [f"{group}/x"]
        key = self._rng.choice(keys)
        # Each entry is a weight and a function that makes the request for a key.
        requests: list[tuple[int, Callable[[str], StoreRequest]]] = [
            (6, Range),
            (3, lambda key: Txn(then=(self._put(key),))),
            (6, self._swap),
            (2, lambda key: Txn(then=(Delete(key),))),
        ]
        if is_pair:
            requests += [
                (3, lambda _: Range(f"{group}/", is_prefix=True)),
                (3, lambda _: Txn(then=(self._put(keys[0]), self._put(keys[1])))),
                (2, lambda _: self._move(keys)),
            ]
        weights = [weight for weight, _ in requests]
        return self._rng.choices(requests, weights)[0][1](key)

    def _put(self, key: str) -> Put:
        self._number += 1
        return Put(key, f"{self.name}/{self._number}".encode())

    def _swap(self, key: str) -> Txn:
        """Write the key if it is unchanged since the last read, and otherwise read it."""
        return Txn((self._as_seen(key),), (self._put(key),), (Range(key),))

    def _as_seen(self, key: str) -> Compare:
        """Return a comparison that holds if the key is as this client last read it."""
        item = self._seen.get(key)
        if item is None:
            return absent(key)
        return self._rng.choice(
            [
                unchanged(key, item.mod),
                holds_value(key, item.value),
                Compare(key, Field.VERSION, Test.EQUAL, item.version),
            ]
        )

    def _move(self, keys: list[str]) -> Txn:
        """Delete one key and write the other if the first is unchanged, and read both."""
        source, target = keys
        return Txn(
            (self._as_seen(source),),
            (Delete(source), self._put(target), Range(source), Range(target)),
            (Range(source), Range(target)),
        )


class Contest:
    """The contending clients and the keys that they currently use."""

    def __init__(
        self,
        world: World,
        hosts: Sequence[NodeId],
        *,
        histories: Histories,
        new_store: Callable[[NodeId, Process], SimStore],
        on_end: Callable[[asyncio.Task[None]], None],
    ) -> None:
        """`on_end` is called if a client's task ends, which only an error causes."""
        self.histories = histories
        self.names = [f"store-{host}" for host in hosts]
        self._world = world
        self._hosts = hosts
        self._new_store = new_store
        self._on_end = on_end
        self._loops: list[SimLoop] = []
        self._round = 0

    def start(self, start_of: Callable[[str, float], float | None]) -> None:
        """Start the clients for which `start_of` returns a time."""
        for host, name in zip(self._hosts, self.names, strict=True):
            rng = self._world.stream(f"load/{name}")
            start_s = start_of(name, rng.random() * EVERY_S)
            if start_s is None:
                continue
            process = self._world.process(name, host, NodeClock(offset_s=0.0, rate=1.0))
            self._world.start(process)
            loop = new_loop(self._world, process)
            self._loops.append(loop)
            store = self._new_store(host, process)
            clock = SimClock(self._world, process)
            contender = Contender(name, self, rng, store, clock)
            loop.run_inside(partial(self._run, loop, contender, start_s))

    def _run(self, loop: SimLoop, contender: Contender, start_s: float) -> None:
        loop.create_task(contender.run(start_s)).add_done_callback(self._on_end)

    def abandon(self) -> None:
        for loop in self._loops:
            loop.abandon()

    def group(self, rng: random.Random, kind: str) -> str:
        """Return the prefix of the keys to use, which is a new one once the old group is used up.

        Sometimes it is the previous prefix, where a write with a lost response may still take
        effect.
        """
        group = self.histories.group(f"contest/{self._round}/{kind}")
        if len(group.opens) >= OPENS_MAX or group.calls_count >= CALLS_MAX:
            self._round += 1
        number = self._round - 1 if self._round and rng.random() < 0.1 else self._round
        return f"contest/{number}/{kind}"
