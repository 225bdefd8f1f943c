"""The simulator's scheduler: virtual time, seeded random streams and processes.

Events run in one thread, ordered by time and then by creation. Processes can be started, paused and
killed. To keep a run deterministic, draw random numbers only from `stream` and never iterate over a
set.
"""

import heapq
import random
from collections.abc import Callable

from primacy.sim.core.choices import Luck
from primacy.sim.core.trace import Trace

EVENTS_MAX = 1_000_000
"""A run with more events is stuck in a loop that takes no virtual time."""

CLOCK_SKEW_MAX = 0.025
"""Clock rates are within 2.5% of true time, the drift that leases are guaranteed to tolerate."""

UPTIME_AT_START_S = 10.0
"""The reading of a host's monotonic clocks, which restart at each boot, when its agent starts."""


type Due = tuple[float, int, Process | None, int, Callable[..., None], tuple[object, ...]]
"""A scheduled event: true time, number, owner, the owner's instance, action and arguments.

An event without an owner always runs. This is a plain tuple because there are millions.
"""


class NodeClock:
    """A clock that is wrong by an offset and a rate: `local = offset + rate * true`."""

    __slots__ = ("offset_s", "rate", "wall_offset_s", "wall_rate")

    def __init__(self, *, offset_s: float, rate: float, wall_rate: float = 1.0) -> None:
        self.offset_s = offset_s
        self.rate = rate
        self.wall_rate = wall_rate
        """The wall clock may run fast, so that timeouts of minutes expire within a run."""
        self.wall_offset_s = 0.0

    def restart(self, true_s: float) -> None:
        """Restart the monotonic clocks after a reboot."""
        self.offset_s = UPTIME_AT_START_S - self.rate * true_s

    def local_s(self, true_s: float) -> float:
        return self.offset_s + self.rate * true_s

    def true_s(self, local_s: float) -> float:
        return (local_s - self.offset_s) / self.rate


class Process:
    """A simulated process, which can be paused or killed independently of the others.

    Timers and messages belong to one instance of the process, and are dropped when it dies.
    """

    __slots__ = ("backlog", "clock", "generation", "host", "is_paused", "is_up", "name", "number")

    def __init__(self, name: str, host: str, clock: NodeClock, number: int) -> None:
        self.name = name
        self.host = host
        self.clock = clock
        self.number = number
        self.generation = 0
        """Rises at each start and kill, so that the events of an earlier instance are dropped."""
        self.is_up = False
        self.is_paused = False
        self.backlog: list[Due] = []
        """The events that became due while the process was paused."""

    @property
    def is_running(self) -> bool:
        return self.is_up and not self.is_paused


class World:
    """The clock, random streams and event queue of one run."""

    def __init__(self, seed: int, *, trace: Trace, salt: int = 0, luck: Luck | None = None) -> None:
        """A different `salt` gives different random streams for the same seed."""
        self.seed = seed
        self.luck = luck or Luck()
        """Decides whether a message is lost or an fsync stalls, and records that for a replay."""
        self._stream_prefix = f"{seed}+{salt}" if salt else str(seed)
        self.now_s = 0.0
        self.trace = trace
        self.events_count = 0
        self.is_stopped = False
        self.after_step: Callable[[], None] | None = None
        self._heap: list[Due] = []
        self._number = 0
        self._processes_count = 0
        self._streams: dict[str, random.Random] = {}

    # ---- randomness

    def stream(self, concern: str) -> random.Random:
        """Return a concern's own generator, so that a new kind of fault does not shift others."""
        rng = self._streams.get(concern)
        if rng is None:
            rng = self._streams[concern] = random.Random(f"{self._stream_prefix}/{concern}")
        return rng

    # ---- processes

    def process(self, name: str, host: str, clock: NodeClock) -> Process:
        self._processes_count += 1
        return Process(name, host, clock, self._processes_count)

    def start(self, process: Process) -> None:
        process.generation += 1
        process.is_up = True
        process.is_paused = False
        process.backlog.clear()

    def kill(self, process: Process) -> None:
        """Kill the process, which drops all of its pending events."""
        process.generation += 1
        process.is_up = False
        process.is_paused = False
        process.backlog.clear()

    def pause(self, process: Process) -> None:
        """Pause the process, like SIGSTOP. Its events queue up while time passes."""
        if process.is_up:
            process.is_paused = True

    def resume(self, process: Process) -> None:
        if not process.is_paused:
            return
        process.is_paused = False
        for _, _, owner, _, action, arguments in process.backlog:
            self.after(0.0, owner, action, *arguments)
        process.backlog.clear()

    # ---- the queue

    def after(
        self, delay_s: float, owner: Process | None, action: Callable[..., None], *arguments: object
    ) -> None:
        """Run `action` after `delay_s` true seconds, unless its owner dies or restarts first."""
        self._number += 1
        generation = 0 if owner is None else owner.generation
        due = (self.now_s + delay_s, self._number, owner, generation, action, arguments)
        heapq.heappush(self._heap, due)

    def at(
        self, time_s: float, owner: Process | None, action: Callable[..., None], *arguments: object
    ) -> None:
        """Like `after`, but at an absolute time, so that a replay has no rounding error."""
        self._number += 1
        generation = 0 if owner is None else owner.generation
        due = (max(time_s, self.now_s), self._number, owner, generation, action, arguments)
        heapq.heappush(self._heap, due)

    def run(self, *, until_s: float) -> None:
        """Run all events that are due by `until_s`, or until the run is stopped."""
        heap, trace = self._heap, self.trace
        while heap and not self.is_stopped and heap[0][0] <= until_s:
            due = heapq.heappop(heap)
            time_s, number, owner, generation, action, arguments = due
            if owner is not None:
                if owner.generation != generation or not owner.is_up:
                    continue
                if owner.is_paused:
                    owner.backlog.append(due)
                    continue
            self.now_s = time_s
            self.events_count += 1
            trace.step(time_s, number)
            action(*arguments)
            if self.after_step is not None:
                self.after_step()
            if self.events_count > EVENTS_MAX:
                raise RuntimeError(f"seed {self.seed}: more than {EVENTS_MAX} events")
        if not self.is_stopped:
            self.now_s = max(self.now_s, until_s)

    # ---- tracing

    def note(self, who: str, name: str, detail: str = "") -> None:
        if self.trace.is_on:
            self.trace.line(self.now_s, who, name, detail)
