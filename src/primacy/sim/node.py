"""One simulated host.

The agent, planner, executor and store member are the real code. The database, guard, deadline page
and router are models.

Each process can crash or pause by itself. The store member runs in the agent's process. The
argument `witness` is the checker of the invariants, and has nothing to do with a witness node.
"""

from dataclasses import dataclass

from primacy.cluster.agent import Agent
from primacy.cluster.policy import Policy
from primacy.cluster.primary_lease import PrimaryLease
from primacy.errors import Corrupt, InvariantBroken
from primacy.model import NodeId
from primacy.runtime.features import NEWEST_LEVEL
from primacy.sim.checks.invariants import Invariants
from primacy.sim.core.disk import Disk
from primacy.sim.core.loop import SimClock, SimLoop, new_loop
from primacy.sim.core.network import STORE_FLOWS, Network
from primacy.sim.core.world import NodeClock, World
from primacy.sim.engines.engine_model import ModelEngine
from primacy.sim.engines.guard_model import Page, SimGuard
from primacy.sim.parameters import Setup
from primacy.sim.store.member_host import MemberHost, StoreParts
from primacy.sim.store.store_client import SimStore
from primacy.sim.workload import RouterModel
from primacy.telemetry import Event


@dataclass(frozen=True, slots=True, kw_only=True)
class Parts:
    """The classes that a host is built from. A test may replace one by a faulty *mutant*."""

    store: StoreParts
    agent: type[Agent] = Agent
    engine: type[ModelEngine] = ModelEngine
    disk: type[Disk] = Disk
    page: type[Page] = Page
    guard: type[SimGuard] = SimGuard
    holding: type[PrimaryLease] = PrimaryLease  # Keeps the primary's lease for the agent.
    client: type[SimStore] = SimStore
    level: int = NEWEST_LEVEL
    """The cluster's feature level."""


LATE_START_S = 2.0
"""Services start in any order after a boot, so a router may run this long before its agent."""

RESTART_AFTER_S = 1.0
"""How soon the service manager restarts an agent that exited."""


class Node:
    """A host, across reboots. A witness runs only a store member."""

    def __init__(  # noqa: PLR0913  # One argument per dependency.
        self,
        name: NodeId,
        world: World,
        network: Network,
        *,
        setup: Setup,
        parts: Parts,
        clock: NodeClock,
        witness: Invariants,
    ) -> None:
        self.name = name
        self.has_data = name in setup.data_nodes
        self.is_up = False
        self.processes = [
            world.process(f"{name}/{what}", name, clock)
            for what in ("agent", "engine", "guard", "router")
        ]
        self.agent_process, self.engine_process = self.processes[:2]
        self.guard_process, self.router_process = self.processes[2:]
        self.page = parts.page()
        self.member = MemberHost(
            name,
            setup.nodes,
            world,
            network,
            process=self.agent_process,
            disk=parts.disk(world, self.agent_process, setup.disk),
            parts=parts.store,
            witness=witness,
        )
        self.engine = parts.engine(
            name,
            world,
            network,
            process=self.engine_process,
            agent=self.agent_process,
            disk=parts.disk(world, self.engine_process, setup.disk),
            witnesses=witness.ledger,
        )
        self.guard = parts.guard(
            world,
            process=self.guard_process,
            agent=self.agent_process,
            engine=self.engine,
            page=self.page,
        )
        self.engine.guard = self.guard
        self.engine.ack_on = setup.ack_on
        self.engine.follow_s = setup.follow_s
        self._world = world
        self._network = network
        self._setup = setup
        self._parts = parts
        self._witness = witness
        self._loops: list[SimLoop] = []
        self._has_booted = False
        self._agent: Agent | None = None
        self.policy = setup.policy
        self.member.disk.on_failure = self._store_disk_failed
        self.router = self._new_router()

    def _new_router(self) -> RouterModel:
        return RouterModel(
            self.name,
            self._world,
            self._network,
            process=self.router_process,
            engine=self.engine,
            page=self.page,
            witness=self._witness,
        )

    def connect(self, nodes: dict[NodeId, Node]) -> None:
        self.member.peers = {name: node.member for name, node in nodes.items()}
        self.engine.fleet = {name: node.engine for name, node in nodes.items()}

    # ---- lifecycle

    def boot(self) -> None:
        """Start the router and the agent. The agent's planner later starts the database."""
        self.is_up = True
        if self._has_booted:
            self.agent_process.clock.restart(self._world.now_s)
        self._has_booted = True
        self._world.start(self.router_process)
        rng = self._world.stream(f"boot/{self.name}")
        delay_s = LATE_START_S * rng.random() if rng.random() < 0.5 else 0.0
        self._world.after(delay_s, None, self._restart_agent)

    def crash(self) -> None:
        """Cut the power: kill all processes at once, and lose the page and unsynced data."""
        self._world.note(self.name, "host-crash")
        self.is_up = False
        self.engine.guard = None
        self.engine.crash()
        self.engine.guard = self.guard
        self._world.kill(self.guard_process)
        self._world.kill(self.router_process)
        self.crash_agent()
        self.page.clear()
        self._network.forget_flows(self.name)

    def start_agent(self) -> None:
        """Start the agent, which exits at once if its store disk is corrupt."""
        self._world.start(self.agent_process)
        try:
            self.member.boot()
        except Corrupt as refusal:
            self._world.note(self.name, "store-refused", refusal.what)
            self._world.trace.sometimes("damaged log refused")
            self._world.kill(self.agent_process)
            return
        loop = new_loop(self._world, self.agent_process)
        self._loops.append(loop)
        if self.has_data:
            self._world.after(0.0, self.agent_process, self._run_agent, loop)

    def _store_disk_failed(self, why: str) -> None:
        """Stop the store member and its agent after a disk error, and restart them later."""
        self._world.note(self.name, "store-stops", why)
        self.crash_agent()
        self._world.after(RESTART_AFTER_S, None, self._restart_agent)

    def _restart_agent(self) -> None:
        if self.is_up and not self.agent_process.is_up:
            self.start_agent()

    def crash_agent(self) -> None:
        self._world.kill(self.agent_process)
        self.member.crash()
        self._agent = None
        self._network.forget_flows(self.name, STORE_FLOWS)

    def abandon(self) -> None:
        """Close the tasks of all the host's event loops, at the end of a run."""
        for loop in self._loops:
            loop.abandon()

    # ---- the agent

    def set_policy(self, policy: Policy) -> None:
        """Change the configuration under the running agent, as a change of nodes does."""
        self.policy = policy
        if self._agent is not None:
            self._agent.set_policy(policy)

    def _run_agent(self, loop: SimLoop) -> None:
        loop.run_inside(self._assemble)

    def _assemble(self) -> None:
        """Build the real agent with a simulated store client, and start it on the newest loop."""
        world, process = self._world, self.agent_process
        loop = self._loops[-1]
        clock = SimClock(world, process)
        store = self._parts.client(
            self.name,
            world,
            self._network,
            self.member.peers,
            process=process,
            history=self._witness.store,
            on_asked=self._witness.on_asked,
            on_watched=self._witness.on_watched,
            timeout_s=self._setup.store_patience_s,
        )

        def emit(event: Event) -> None:
            if world.trace.is_on:
                fields = " ".join(f"{key}={value}" for key, value in event.fields.items())
                world.note(self.name, event.name, fields)

        lease = self._parts.holding(
            node=self.name, store=store, engine=self.engine, clock=clock, events=emit
        )
        self._agent = agent = self._parts.agent(
            node=self.name,
            store=store,
            engine=self.engine,
            lease=lease,
            policy=self.policy,
            clock=clock,
            read_page=self.page.view,
            read_host=self.engine.host_view,
            events=emit,
            may_idle=True,
        )
        task = loop.create_task(agent.run(), name=f"agent-{self.name}")
        task.add_done_callback(lambda done: self._agent_ended(done.exception()))

    def _agent_ended(self, error: BaseException | None) -> None:
        """Fail the run, because an agent's main task must never end."""
        if isinstance(error, InvariantBroken):
            self._witness.stop(error)
        else:
            self._witness.fail("agent-goes-on", f"the agent of {self.name} ended: {error!r}")
