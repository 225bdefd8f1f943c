"""Simulated clients: writers that use routers, writers that bypass them, and a store client.

A writer sends one write at a time, each with a unique id. After a timeout the outcome is unknown,
and it continues with a new id.
"""

import asyncio
import random
from collections.abc import Callable, Sequence

from primacy.clock import Clock
from primacy.coordination.api import Op, Put, Store, Txn
from primacy.errors import PrimacyError
from primacy.model import Epoch, NodeId
from primacy.sim.checks.invariants import ONCE_PREFIX, Invariants
from primacy.sim.core.loop import SimClock
from primacy.sim.core.network import Network
from primacy.sim.core.world import Process, World
from primacy.sim.engines.engine_log import Record
from primacy.sim.engines.engine_model import ModelEngine
from primacy.sim.engines.guard_model import Page
from primacy.sim.store.store_client import SimStore

GIVE_UP_S = 1.5
CLIENT_HOST = "client"


class RouterModel:
    """A host's read-write port, which checks the deadline page for each request and response."""

    def __init__(  # noqa: PLR0913  # One argument per dependency.
        self,
        node: NodeId,
        world: World,
        network: Network,
        *,
        process: Process,
        engine: ModelEngine,
        page: Page,
        witness: Invariants,
    ) -> None:
        self.node = node
        self.process = process
        self._world = world
        self._network = network
        self._engine = engine
        self._page = page
        self._witness = witness

    def on_write(self, uid: int, client: Process, answer: Callable[[bool], None]) -> None:
        """Forward a write. `answer` gets True on success, False on refusal, or is never called."""
        epoch = self._page.epoch
        if not self._passes(epoch):
            self._network.send(self.node, client, "answers", answer, False)  # noqa: FBT003 - a message
            return

        def replied(record: Record | None) -> None:
            if self.process.is_up:  # A paused router reads the reply when it resumes.
                self._world.after(
                    0.0001, self.process, self._on_reply, record, epoch, client, answer
                )

        if not self._engine.process.is_running or not self._engine.write(uid, replied):
            self._network.send(self.node, client, "answers", answer, False)  # noqa: FBT003 - a message

    def _on_reply(
        self, record: Record | None, epoch: Epoch, client: Process, answer: Callable[[bool], None]
    ) -> None:
        """Pass a commit on to the client, unless the deadline page no longer allows its epoch."""
        if record is None or not self._passes(epoch):
            return
        self._witness.on_passed(self.node, epoch)
        self._engine.witnesses.on_acknowledged(record.uid)
        self._network.send(self.node, client, "answers", answer, True)  # noqa: FBT003 - a message

    def _passes(self, epoch: Epoch) -> bool:
        return self._page.passes(epoch, self.process.clock.local_s(self._world.now_s))


class Uids:
    """Generates unique identifiers for writes."""

    def __init__(self) -> None:
        self.last = 0

    def next(self) -> int:
        self.last += 1
        return self.last


class Writer:
    """A client that writes through a router, and moves to the next one after a failure."""

    def __init__(  # noqa: PLR0913  # One argument per dependency.
        self,
        name: str,
        world: World,
        network: Network,
        *,
        client: Process,
        routers: Sequence[RouterModel],
        uids: Uids,
        every_s: float,
    ) -> None:
        self.name = name
        self.ok_count = 0
        self.ok_at_s = 0.0
        self._world = world
        self._network = network
        self._client = client
        self._routers = routers
        self._uids = uids
        self._every_s = every_s
        self._rng: random.Random = world.stream(f"load/{name}")
        self._router_index = 0
        self._pending_uid = 0
        """The id of the write that awaits its answer, or 0."""

    def start_s(self) -> float:
        """Draw a random start time."""
        return self._rng.random() * self._every_s

    def start(self, at_s: float) -> None:
        self._world.at(at_s, self._client, self._send)

    def _send(self) -> None:
        uid = self._pending_uid = self._uids.next()
        router = self._routers[self._router_index]

        def answered(is_ok: bool) -> None:  # noqa: FBT001 - a message
            if self._pending_uid != uid:
                return
            self._pending_uid = 0
            if is_ok:
                self.ok_count += 1
                self.ok_at_s = self._world.now_s
            else:
                self._router_index = (self._router_index + 1) % len(self._routers)
            self._schedule_next()

        def give_up() -> None:
            if self._pending_uid == uid:
                self._router_index = (self._router_index + 1) % len(self._routers)
                self._send()

        self._network.send(
            CLIENT_HOST, router.process, "writes", router.on_write, uid, self._client, answered
        )
        self._world.after(GIVE_UP_S, self._client, give_up)

    def _schedule_next(self) -> None:
        delay_s = self._every_s * (0.5 + self._rng.random())
        self._world.after(delay_s, self._client, self._send)


class DirectWriter:
    """A client that keeps writing directly to one server, bypassing the router's fencing."""

    def __init__(
        self,
        name: str,
        world: World,
        *,
        client: Process,
        engine: ModelEngine,
        uids: Uids,
        every_s: float,
    ) -> None:
        self.name = name
        self.ok_count = 0
        self._world = world
        self._client = client
        self._engine = engine
        self._uids = uids
        self._every_s = every_s
        self._rng: random.Random = world.stream(f"load/{name}")
        self._pending_uid = 0
        """The id of the write that awaits its answer, or 0."""

    def start_s(self) -> float:
        """Draw a random start time."""
        return self._rng.random() * self._every_s

    def start(self, at_s: float) -> None:
        self._world.at(at_s, self._client, self._send)

    def _send(self) -> None:
        delay_s = self._every_s * (0.5 + self._rng.random())
        self._world.after(delay_s, self._client, self._send)
        if not self._engine.process.is_running or self._pending_uid:
            return
        uid = self._uids.next()

        def replied(record: Record | None) -> None:
            self._pending_uid = 0
            if record is not None:
                self.ok_count += 1
                self._engine.witnesses.on_acknowledged(record.uid)

        if self._engine.write(uid, replied):
            self._pending_uid = uid


AGAIN_S = 0.2
"""The delay before an operator retries a failed store write."""


async def write_once(store: SimStore, clock: SimClock, name: str, every_s: float) -> None:
    """Keep writing numbered keys to the store, sending each only once, and read some back.

    The checks fail if one of these keys gets a second version.
    """
    number = 0
    while True:
        number += 1
        try:
            async with asyncio.timeout(10.0):
                await store.txn(Txn(then=(Put(f"{ONCE_PREFIX}{name}/{number}", b"x"),)))
                if number % 4 == 0:
                    await store.range(f"{ONCE_PREFIX}{name}/{number}")
        except PrimacyError, TimeoutError:
            await clock.sleep(every_s)
        await clock.sleep(every_s)


async def write_in_order(store: Store, clock: Clock, requests: asyncio.Queue[Op]) -> None:
    """Apply queued writes in order, retrying each until it succeeds, as an operator would.

    The store refuses an abandoned attempt once a later write has been applied.
    """
    while True:
        op = await requests.get()
        while True:
            try:
                await store.txn(Txn(then=(op,)))
                break
            except PrimacyError:
                await clock.sleep(AGAIN_S)
