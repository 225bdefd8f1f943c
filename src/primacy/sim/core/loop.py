"""An asyncio event loop in virtual time, on which the real agent runs unchanged.

Each simulated process has its own loop and clock. Callbacks run in the order scheduled, wait while
the process is paused, and are dropped when it dies. There are no sockets, threads, signals or
subprocesses; code that needs them is modelled.
"""

import asyncio
from asyncio import events
from collections.abc import Callable, Coroutine
from contextvars import Context
from typing import Any, TypeVarTuple

from primacy.sim.core.world import Process, World

CLOSE_ATTEMPTS_MAX = 20
"""The limit on nested `finally` blocks that await while an abandoned task is closed."""

RESOLUTION_S = 1e-6
"""The shortest timer delay. Without it, rounding could keep virtual time from advancing."""

Ts = TypeVarTuple("Ts")


class SimTask[T](asyncio.Task[T]):
    """A task hashed by its number, so that sets of tasks iterate in the same order in every run."""

    def __init__(
        self,
        coro: Coroutine[Any, Any, T],  # Any: the yielded values are internal to asyncio.
        *,
        number: int,
        loop: SimLoop,
        name: str,
        context: Context | None,
    ) -> None:
        # Set first, because the base class adds the task to a set and so needs its hash.
        self._number = number
        super().__init__(coro, loop=loop, name=name, context=context)

    def __hash__(self) -> int:
        return self._number

    def __eq__(self, other: object) -> bool:
        return self is other


class SimLoop(asyncio.AbstractEventLoop):
    """The event loop of one process instance. Nothing runs after the process has died."""

    def __init__(self, world: World, process: Process) -> None:
        self._world = world
        self._process = process
        self._generation = process.generation
        """The instance of the process to which this loop belongs. A kill or a start changes it."""
        self._numbers = 0
        self.tasks: list[asyncio.Task[Any]] = []  # Any: the result types differ.
        """Keeps a dead process's tasks from being collected, which would run `finally` blocks."""

    # ---- the asyncio interface

    def call_soon(
        self,
        callback: Callable[[*Ts], object],
        *args: *Ts,
        context: Context | None = None,
    ) -> asyncio.Handle:
        handle = asyncio.Handle(callback, args, self, context)
        if self._process.generation == self._generation:
            self._world.after(0.0, self._process, self._run, handle)
        return handle

    def call_later(
        self,
        delay: float,
        callback: Callable[[*Ts], object],
        *args: *Ts,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(
        self,
        when: float,
        callback: Callable[[*Ts], object],
        *args: *Ts,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        delay_s = max(RESOLUTION_S, self._process.clock.true_s(when) - self._world.now_s)
        if self._process.generation == self._generation:
            self._world.after(delay_s, self._process, self._run, handle)
        return handle

    def time(self) -> float:
        return self._process.clock.local_s(self._world.now_s)

    def create_future(self) -> asyncio.Future[Any]:  # Any: as in the base class.
        return asyncio.Future(loop=self)

    def create_task[T](  # type: ignore[override]  # Coroutines only.
        self,
        coro: Coroutine[Any, Any, T],  # Any: the yielded values are internal to asyncio.
        *,
        name: str | None = None,
        context: Context | None = None,
    ) -> asyncio.Task[T]:
        self._numbers += 1
        task = SimTask(coro, number=self._numbers, loop=self, name=name or "task", context=context)
        # Drop the finished tasks now and then, so that the list stays short.
        if len(self.tasks) > 64:
            self.tasks = [each for each in self.tasks if not each.done()]
        self.tasks.append(task)
        return task

    def call_exception_handler(self, context: dict[str, Any]) -> None:  # Any: asyncio's own type.
        """Raise a callback's error, which fails the run, unless the process has died."""
        error = context.get("exception")
        if error is not None and self._generation == self._process.generation:
            raise error

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return True

    def is_closed(self) -> bool:
        return False

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """A cancelled timer stays on the heap and is ignored when it is due."""

    # ---- the simulator's interface

    def abandon(self) -> None:
        """Close all pending tasks without warnings, at the end of a run."""
        self.run_inside(self._close_all)
        self.tasks.clear()

    def _close_all(self) -> None:
        for task in self.tasks:
            if task.done():
                continue
            task._log_destroy_pending = False  # type: ignore[attr-defined]  # noqa: SLF001 - no public way
            coroutine = task.get_coro()
            assert coroutine is not None  # Only an eager task has none.
            for _ in range(CLOSE_ATTEMPTS_MAX):
                try:
                    coroutine.close()
                except RuntimeError:
                    continue  # It awaited during cleanup, so close it again.
                break

    def run_inside(self, action: Callable[[], None]) -> None:
        """Call `action` with this as the running loop, for example to create the first task."""
        outer = events._get_running_loop()  # noqa: SLF001 - the documented hook for other loops
        events._set_running_loop(self)  # noqa: SLF001 - the documented hook for other loops
        try:
            action()
        finally:
            events._set_running_loop(outer)  # noqa: SLF001 - the documented hook for other loops

    def _run(self, handle: asyncio.Handle) -> None:
        if handle.cancelled():
            return
        outer = events._get_running_loop()  # noqa: SLF001 - the documented hook for other loops
        events._set_running_loop(self)  # noqa: SLF001 - the documented hook for other loops
        try:
            handle._run()  # noqa: SLF001 - what every loop does with a handle
        finally:
            events._set_running_loop(outer)  # noqa: SLF001 - the documented hook for other loops


class SimClock:
    """The clock of one simulated process. A sleep never returns if the process dies."""

    def __init__(self, world: World, process: Process) -> None:
        self._world = world
        self._process = process

    def now_s(self) -> float:
        return self._process.clock.local_s(self._world.now_s)

    def boottime_s(self) -> float:
        return self._process.clock.local_s(self._world.now_s)

    def wall_s(self) -> float:
        clock = self._process.clock
        # Every run begins at the same arbitrary date.
        return 1_700_000_000.0 + clock.wall_rate * self._world.now_s + clock.wall_offset_s

    async def sleep(self, delay_s: float) -> None:
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        true_s = max(0.0, delay_s) / self._process.clock.rate
        self._world.after(true_s, self._process, resolve, done)
        await done


def resolve(future: asyncio.Future[None]) -> None:
    """Complete the future unless it is already done."""
    if not future.done():
        future.set_result(None)


def fail(future: asyncio.Future[None], error: Exception) -> None:
    if not future.done():
        future.set_exception(error)


def new_loop(world: World, process: Process) -> SimLoop:
    return SimLoop(world, process)  # type: ignore[abstract]  # Sockets and threads are not offered.
