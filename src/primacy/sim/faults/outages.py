"""Process and host faults: crashes, pauses and failures to start.

Each fault gets the node that was drawn for it. `FaultContext` ends a crash or a pause after a
random time.
"""

from collections.abc import Callable, Mapping

from primacy.model import NodeId
from primacy.sim.faults.context import FaultContext

FREEZE_TTLS = 7.0
"""Long enough for a failover, a rejoin of the others, and a few more writes."""

STAYS_DOWN_TTLS = 6.0
"""The longest time for which a server fails to start, in leases."""


class Outages:
    """The process and host faults, by name."""

    def __init__(self, context: FaultContext) -> None:
        self._context = context
        self.kinds: Mapping[str, Callable[[NodeId], None]] = {
            "crash-host": context.crash_host,
            "crash-engine": context.crash_engine,
            "crash-agent": context.crash_agent,
            "crash-guard": context.crash_guard,
            "crash-two": self._crash_two,
            "crash-leader": self._crash_leader,
            "restart-agents": self._restart_agents,
            "blackout": self._blackout,
            "no-restart": self.no_restart,
            "pause-host": self._pause_host,
            "freeze": self._freeze,
            "pause-agent": self._pause_agent,
            "pause-engine": self._pause_engine,
            "pause-guard": self._pause_guard,
            "pause-router": self._pause_router,
            "wall-clock-jump": self._wall_clock_jump,
        }

    def _crash_two(self, name: NodeId) -> None:
        other = self._context.other_than(name)
        self._context.crash_host(name)
        self._context.crash_host(other)

    def _crash_leader(self, name: NodeId) -> None:
        """Crash the agent that leads the store, whether or not its node is primary."""
        self._context.crash_agent(self._context.leader() or name)

    def _restart_agents(self, name: NodeId) -> None:
        """Restart all agents at once, as in a careless upgrade. The databases keep running."""
        del name
        for each in self._context.names:
            self._context.crash_agent(each, self._context.ttl_s / 2)

    def _blackout(self, name: NodeId) -> None:
        """Crash all hosts. They restart in a random order."""
        del name
        for each in self._context.names:
            self._context.crash_host(each)

    def no_restart(self, name: NodeId, low_s: float = 1.0) -> None:
        """Crash the database and make it fail at startup until it is repaired."""
        engine = self._context.nodes[name].engine
        engine.cannot_start = "its system tablespace cannot be opened"
        engine.crash()
        longest_s = STAYS_DOWN_TTLS * self._context.ttl_s
        self._context.later(low_s, longest_s, setattr, engine, "cannot_start", None)

    def _pause_host(self, name: NodeId) -> None:
        self._context.pause(name, self._context.nodes[name].processes)

    def _freeze(self, name: NodeId) -> None:
        """Pause a host, possibly for long enough that the cluster moves on without it."""
        self._context.pause(
            name, self._context.nodes[name].processes, FREEZE_TTLS * self._context.ttl_s
        )

    def _pause_agent(self, name: NodeId) -> None:
        self._context.pause(name, [self._context.nodes[name].agent_process])

    def _pause_engine(self, name: NodeId) -> None:
        self._context.pause(name, [self._context.nodes[name].engine_process])

    def _pause_guard(self, name: NodeId) -> None:
        self._context.pause(name, [self._context.nodes[name].guard_process])

    def _pause_router(self, name: NodeId) -> None:
        self._context.pause(name, [self._context.nodes[name].router_process])

    def _wall_clock_jump(self, name: NodeId) -> None:
        """Step the wall clock, as an operator or a faulty time server might."""
        clock = self._context.nodes[name].agent_process.clock
        clock.wall_offset_s += self._context.rng.choice([-7200.0, -60.0, 60.0, 7200.0])
