"""Runs one seed, a batch of seeds, or a replay.

In the first phase of a run, faults are injected and no invariant may be violated. In the second,
all faults are repaired and the cluster must recover within `CONVERGE_WITHIN_S`.

`Run` builds the hosts, the clients and the fault injector from the seed's `Setup`. An `Assembly`
chooses the classes to use. Tests pass one with a *mutant*, a component with a deliberate bug, to
show that the checks find it. `Choices` are a run's recorded random decisions, for a replay.

`World` has the virtual time and the random streams. The `Chooser` records those decisions or
repeats them, and may leave a client out of a replay. A *routed* writer goes through the routers,
and a *direct* one to one server. The `Contest` is a set of store clients whose overlapping requests
are checked for linearizability.
"""

import asyncio
import gc
import multiprocessing
import os
import time
import traceback
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from math import inf

import msgspec

from primacy.cluster.features import LEVEL_KEY
from primacy.consensus.interface import Algorithm
from primacy.coordination.api import NO_LEASE, Op, Put, Txn
from primacy.errors import InvariantBroken, PrimacyError
from primacy.model import NodeId
from primacy.replication.records import SWITCHOVER_KEY, SwitchoverRequest, encoded
from primacy.sim.checks.invariants import Invariants
from primacy.sim.checks.windows import Histories
from primacy.sim.core.choices import Choices, Chooser, Luck
from primacy.sim.core.loop import SimClock, new_loop
from primacy.sim.core.network import Network
from primacy.sim.core.trace import Trace
from primacy.sim.core.world import NodeClock, Process, World
from primacy.sim.drains import report_drains
from primacy.sim.engines.checking_model import CheckingModel
from primacy.sim.engines.engine_model import ModelEngine
from primacy.sim.engines.forking_model import ForkingModel
from primacy.sim.engines.sqlite_model import SqliteModel
from primacy.sim.engines.stopping_model import StoppingModel
from primacy.sim.engines.upgrading_model import UpgradingModel
from primacy.sim.faults.context import Client, FaultContext
from primacy.sim.faults.injector import FaultInjector
from primacy.sim.liveness import LivenessCheck
from primacy.sim.node import Node, Parts
from primacy.sim.parameters import EngineName, Setup
from primacy.sim.report import DURATION_S, Break, Report, Verdict
from primacy.sim.settings import draw, narrowed
from primacy.sim.store.contention import Contest
from primacy.sim.store.member_host import StoreParts
from primacy.sim.store.store_client import SimStore
from primacy.sim.workload import CLIENT_HOST, DirectWriter, Uids, Writer, write_in_order, write_once

FAULT_SHARE = 0.75
"""The fraction of a run during which faults are injected."""

CONVERGE_WITHIN_S = 150.0
"""The time allowed for recovery: the longest back-off of 60 s, a clone and several elections."""

CONVERGE_LOOK_S = 0.5

REQUEST_TTL_S = 5.0
"""The TTL of the lease that an operator's request is bound to."""

GARBAGE_AFTER = 100_000
"""The number of new objects between two garbage collections."""

ROUTED_WRITERS = 3

CONTESTED_NODES = 3
"""The number of nodes that host a contending store client. One more client runs outside."""

NUMBERS = "numbers"
"""The client that writes numbered keys into the store, each once."""

NUMBERS_EVERY_S = 0.45

Assembly = Callable[[Setup], Parts]


ENGINES: dict[EngineName, type[ModelEngine]] = {"mariadb": ModelEngine, "sqlite": SqliteModel}


def genuine(setup: Setup) -> Parts:
    """Return the real components, without any mutant."""
    return Parts(
        store=StoreParts(
            timing=setup.timing,
            limits=setup.limits,
            member_limits=setup.member_limits,
            consensus=setup.consensus,
        ),
        engine=_model(setup),
    )


def _model(setup: Setup) -> type[ModelEngine]:
    if setup.upgrades:
        return UpgradingModel
    if setup.has_forks:
        return ForkingModel
    if setup.has_statements:
        return CheckingModel
    return StoppingModel if setup.stops_for_handover else ENGINES[setup.engine]


class Run:
    """The cluster, clients and faults of one seed."""

    def __init__(
        self,
        seed: int,
        *,
        engine: EngineName = "mariadb",
        consensus: Algorithm = "raft",
        assembly: Assembly = genuine,
        listener: Callable[[str], None] | None = None,
        choices: Choices | None = None,
    ) -> None:
        """If `choices` is given, it overrides `engine` and `consensus`."""
        if choices is not None:
            engine, consensus = choices.engine, choices.consensus
        drawn = draw(seed, engine, consensus)
        self.setup = setup = drawn if choices is None else narrowed(drawn, choices)
        self.trace = Trace(listener=listener)
        self.world = world = world_of(seed, choices, self.trace)
        self._chooser = Chooser(seed, choices)
        self.network = Network(world, setup.network)
        self.invariants = Invariants(world, setup.nodes, setup.policy, consensus)
        clocks = self._clocks()
        parts = assembly(setup)
        if choices is not None:
            parts = replace(parts, level=choices.level)
        self._level = parts.level
        self.nodes = {
            name: Node(
                name,
                world,
                self.network,
                setup=setup,
                parts=parts,
                clock=clocks[name],
                witness=self.invariants,
            )
            for name in setup.nodes
        }
        for node in self.nodes.values():
            node.connect(self.nodes)
        data = [self.nodes[name] for name in setup.data_nodes]
        self._observe(data)
        self.client = world.process(CLIENT_HOST, CLIENT_HOST, NodeClock(offset_s=0.0, rate=1.0))
        self._loop = new_loop(world, self.client)
        self._uids = Uids()
        self._add_writers(data)
        self._context = self._fault_context()
        self.faults = FaultInjector(
            self._context,
            weights=setup.faults,
            every_s=setup.fault_every_s,
            chooser=self._chooser,
            are_disks_returned=setup.are_disks_returned,
        )
        self._requests = 0
        self._operator: asyncio.Queue[Op] | None = None
        """The queue of an operator's store writes, created on first use."""
        self._add_contest()

    def _observe(self, data: list[Node]) -> None:
        """Give the checks access to the data nodes' servers and guards."""
        self.invariants.ledger.engines = {node.name: node.engine for node in data}
        self.invariants.ledger.ack_on = self.setup.ack_on
        self.invariants.guards = {node.name: node.guard for node in data}

    def _fault_context(self) -> FaultContext:
        return FaultContext(
            self.world,
            self.network,
            self.nodes,
            ttl_s=self.setup.policy.lease_ttl_s,
            timeout_s=self.setup.store_patience_s,
            offer_s=self.setup.policy.handover_timeout_s,
            primary=self._primary,
            ask_switchover=self._ask_switchover,
            write=self._write,
            spawn=self._spawn,
            moments=self.invariants.moments,
            ledger=self.invariants.ledger,
        )

    def _clocks(self) -> dict[NodeId, NodeClock]:
        setup = self.setup
        rng = self.world.stream("clocks")
        return {
            name: NodeClock(
                offset_s=100.0 + 1000.0 * rng.random(), rate=rate, wall_rate=setup.wall_rate
            )
            for name, rate in zip(setup.nodes, setup.clock_rates, strict=True)
        }

    def _add_writers(self, data: list[Node]) -> None:
        setup, world = self.setup, self.world
        self.writers = [
            Writer(
                f"writer-{number}",
                world,
                self.network,
                client=self.client,
                routers=[node.router for node in data],
                uids=self._uids,
                every_s=setup.write_every_s,
            )
            for number in range(1, ROUTED_WRITERS + 1)
        ]
        self.direct_writers = [
            DirectWriter(
                f"direct-{node.name}",
                world,
                client=self.client,
                engine=node.engine,
                uids=self._uids,
                every_s=setup.write_every_s * 2,
            )
            for node in data
        ]

    def _add_contest(self) -> None:
        """Add the store clients whose overlapping requests are checked for linearizability."""
        setup, world = self.setup, self.world
        self._contest = Contest(
            world,
            [*setup.nodes[:CONTESTED_NODES], NodeId(CLIENT_HOST)],
            histories=Histories(lambda: world.now_s, self.trace.sometimes),
            new_store=self._new_store,
            on_end=self._client_ended,
        )
        writers = [each.name for each in self._all_writers()]
        self._chooser.check_clients([*writers, NUMBERS, *self._contest.names])

    def go(self, duration_s: float, *, until_s: float | None = None) -> Verdict:
        """Run both phases, or stop at `until_s`. Replayed choices override `duration_s`."""
        replayed = self._chooser.replayed
        duration_s = duration_s if replayed is None else replayed.duration_s
        heal_at_s = duration_s * FAULT_SHARE if replayed is None else replayed.heal_at_s
        end_s = duration_s if until_s is None else min(duration_s, until_s)
        try:
            self._start()
            self._advance(min(heal_at_s, end_s))
            if end_s > heal_at_s:
                self.faults.heal()
                self._advance(end_s)
            if until_s is None and (replayed is None or replayed.is_converging):
                self._converge(heal_at_s)
            self._contest.histories.close()
        except InvariantBroken as broken:
            self.invariants.stop(broken)
        except Exception as error:  # noqa: BLE001  # Any error fails this seed.
            where = traceback.extract_tb(error.__traceback__)[-1]
            self.invariants.fail("no-exception", f"{error!r} at {where.filename}:{where.lineno}")
        verdict = self._verdict(duration_s, heal_at_s)
        for node in self.nodes.values():
            node.abandon()
        self._contest.abandon()
        self._loop.abandon()
        return verdict

    def _all_writers(self) -> list[Writer | DirectWriter]:
        return [*self.writers, *self.direct_writers]

    def _verdict(self, duration_s: float, heal_at_s: float) -> Verdict:
        world, broken = self.world, self.invariants.broken
        choices = self._chooser.record(
            self.setup,
            duration_s,
            heal_at_s,
            broken=broken.name if broken else None,
            luck=world.luck,
        )
        return Verdict(
            seed=world.seed,
            setup=self.setup,
            broken=None if broken is None else Break(broken.name, str(broken)),
            at_s=world.now_s,
            digest=self.trace.digest,
            events_count=world.events_count,
            commits_count=self.invariants.ledger.commits_count,
            checked_count=self.invariants.store.checked_count,
            lost_count=self.invariants.ledger.lost_count,
            counters=self.trace.counters,
            choices=msgspec.structs.replace(choices, level=self._level),
        )

    def _start(self) -> None:
        self.world.start(self.client)
        for node in self.nodes.values():
            self.world.after(self.world.stream("clocks").random(), None, node.boot)
        for writer in self._all_writers():
            start_s = self._chooser.start_of(writer.name, writer.start_s())
            if start_s is not None:
                writer.start(start_s)
        self._loop = new_loop(self.world, self.client)
        self._store = self._new_store(NodeId(CLIENT_HOST), self.client)
        if self._chooser.start_of(NUMBERS, 0.0) is not None:
            self._loop.run_inside(self._start_numbers)
        self._contest.start(self._chooser.start_of)
        if self.setup.policy.drain_s:
            self._spawn(partial(report_drains, self.world, self.setup))
        self._write(Put(LEVEL_KEY, msgspec.msgpack.encode(self._level)))
        self.faults.start()

    def _new_store(self, node: NodeId, process: Process) -> SimStore:
        return SimStore(
            node,
            self.world,
            self.network,
            {name: each.member for name, each in self.nodes.items()},
            process=process,
            history=self.invariants.store,
            on_asked=self.invariants.on_asked,
            on_watched=self.invariants.on_watched,
            timeout_s=self.setup.store_patience_s,
        )

    def _start_numbers(self) -> None:
        clock = SimClock(self.world, self.client)
        task = self._loop.create_task(write_once(self._store, clock, "client", NUMBERS_EVERY_S))
        task.add_done_callback(self._client_ended)

    def _client_ended(self, task: asyncio.Task[None]) -> None:
        """Fail the run if a client ended with a violation or another error."""
        error = task.exception()
        if isinstance(error, InvariantBroken):
            self.invariants.stop(error)
        elif error is not None:
            self.invariants.fail("no-exception", f"a client ended: {error!r}")

    def _advance(self, until_s: float) -> None:
        self.world.run(until_s=until_s)
        if self.invariants.broken is not None:
            raise self.invariants.broken

    def _converge(self, healed_at_s: float) -> None:
        """Check `no-dead-end`: the cluster recovers and a write through a router succeeds."""
        started = {each.name for each in self._chooser.clients}
        writers = [writer for writer in self.writers if writer.name in started]
        healing = LivenessCheck(
            self.nodes, self.setup.policy, self.invariants, spoiled=self._context.spoiled
        )
        deadline_s = self.world.now_s + CONVERGE_WITHIN_S
        while lacking := healing.lacking() or self._unserved(writers, healed_at_s):
            if self.world.now_s >= deadline_s:
                self.invariants.fail(
                    "no-dead-end",
                    f"{CONVERGE_WITHIN_S:.0f} s after all faults were healed: {lacking}",
                )
                return
            self._advance(self.world.now_s + CONVERGE_LOOK_S)
        healing.check_whole()

    def _unserved(self, writers: list[Writer], healed_at_s: float) -> str:
        """Say what keeps a recovered cluster from counting as done, or return an empty string."""
        if self.faults.restores.is_running:
            return "a restore in place has not finished"
        if self.faults.upgrades.is_running:
            return "an upgrade has not finished"
        if self.faults.partial.has_crash_loop:
            return "a server keeps crashing"
        if damaged := self.faults.damaged_disks.unrepaired() or self.faults.statements.unrepaired():
            return damaged
        # The time of the last acknowledged write. A replay without writers needs none.
        ok_at_s = max((writer.ok_at_s for writer in writers), default=inf)
        return "" if ok_at_s > healed_at_s + 1.0 else "no write was acknowledged through a router"

    # ---- operator requests

    def _primary(self) -> NodeId | None:
        record = self.invariants.primary
        return None if record is None else record.node

    def _ask_switchover(self, target: NodeId | None) -> None:
        self._requests += 1
        request = SwitchoverRequest(request_id=f"s{self._requests}", target=target)

        def ask() -> None:
            task = self._loop.create_task(self._ask(SWITCHOVER_KEY, encoded(request)))
            task.add_done_callback(self._client_ended)

        self._loop.run_inside(ask)

    def _write(self, op: Op) -> None:
        """Queue an operator's write to the store. The first one starts the task that sends them."""
        if self._operator is None:
            self._operator = asyncio.Queue()
            requests = self._operator
            self._spawn(lambda store, clock: write_in_order(store, clock, requests))
        self._loop.run_inside(partial(self._operator.put_nowait, op))

    def _spawn(self, client: Client) -> None:
        """Run a coroutine on the clients' host, with a store client of its own."""
        store = self._new_store(NodeId(CLIENT_HOST), self.client)
        self._loop.run_inside(
            lambda: self._loop.create_task(
                client(store, SimClock(self.world, self.client))
            ).add_done_callback(self._client_ended)
        )

    async def _ask(self, key: str, value: bytes) -> None:
        """Write a request. Its lease, if any, may outlast it and overlap the next request."""
        lease = NO_LEASE
        try:
            if self.setup.are_requests_bound:
                lease = (await self._store.grant(REQUEST_TTL_S)).lease
            await self._store.txn(Txn(then=(Put(key, value, lease),)))
        except PrimacyError as error:
            self.world.note(CLIENT_HOST, "request-failed", error.what)


def world_of(seed: int, choices: Choices | None, trace: Trace) -> World:
    """Create the world, with the salt and mishaps of `choices` if they are given.

    The salt varies the delays and timeouts. Mishaps are lost, repeated or slow messages, and
    stalled syncs of a disk.
    """
    if choices is None:
        return World(seed, trace=trace)
    return World(seed, trace=trace, salt=choices.salt, luck=Luck(choices.mishaps))


def run_seed(  # noqa: PLR0913  # One argument per input.
    seed: int,
    duration_s: float,
    *,
    engine: EngineName = "mariadb",
    consensus: Algorithm = "raft",
    assembly: Assembly = genuine,
    listener: Callable[[str], None] | None = None,
    until_s: float | None = None,
    choices: Choices | None = None,
) -> Verdict:
    """Run one seed and return its verdict. `choices` replaces the seed's own random choices."""
    with _garbage_seldom_collected():
        run = Run(
            seed,
            engine=engine,
            consensus=consensus,
            assembly=assembly,
            listener=listener,
            choices=choices,
        )
        return run.go(duration_s, until_s=until_s)


@contextmanager
def _garbage_seldom_collected() -> Iterator[None]:
    """Collect garbage less often. At Python's default threshold it takes a sixth of a run."""
    before = gc.get_threshold()
    gc.set_threshold(GARBAGE_AFTER)
    try:
        yield
    finally:
        gc.set_threshold(*before)


def run_seeds(  # noqa: PLR0913  # One argument per input.
    first_seed: int,
    count: int,
    duration_s: float = DURATION_S,
    *,
    engine: EngineName = "mariadb",
    consensus: Algorithm = "raft",
    on_verdict: Callable[[Verdict], None] | None = None,
    failures_max: int = 10,
    workers: int | None = None,
) -> Report:
    """Run consecutive seeds in parallel, by default with one worker per processor.

    Verdicts are reported in seed order. Stops early once `failures_max` seeds have failed.
    """
    report = Report(engine=engine)
    context = multiprocessing.get_context("spawn")
    workers = workers or len(os.sched_getaffinity(0))
    seeds = range(first_seed, first_seed + count)
    with ProcessPoolExecutor(min(workers, count), mp_context=context) as pool:
        waiting = deque(pool.submit(_timed, seed, duration_s, engine, consensus) for seed in seeds)
        while waiting and len(report.failures) < failures_max:
            verdict, cpu_s = waiting.popleft().result()
            report.add(verdict)
            report.cpu_s += cpu_s
            if on_verdict is not None:
                on_verdict(verdict)
        for future in waiting:
            future.cancel()
    return report


def _timed(
    seed: int, duration_s: float, engine: EngineName, consensus: Algorithm
) -> tuple[Verdict, float]:
    """Run a seed in a worker process, and return its verdict and CPU seconds."""
    began_s = time.process_time()
    verdict = run_seed(seed, duration_s, engine=engine, consensus=consensus)
    return verdict, time.process_time() - began_s


def replay(  # noqa: PLR0913 - one keyword for each input of a run
    seed: int,
    *,
    duration_s: float = DURATION_S,
    engine: EngineName = "mariadb",
    consensus: Algorithm = "raft",
    until_s: float | None = None,
    listener: Callable[[str], None] | None = None,
    choices: Choices | None = None,
) -> Verdict:
    """Run a seed again, passing each line of its trace to `listener`."""
    return run_seed(
        seed,
        duration_s,
        engine=engine,
        consensus=consensus,
        listener=listener,
        until_s=until_s,
        choices=choices,
    )


def is_deterministic(seed: int, duration_s: float) -> bool:
    """Run the seed twice and compare the digests."""
    return run_seed(seed, duration_s).digest == run_seed(seed, duration_s).digest
