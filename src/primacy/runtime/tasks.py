"""Background tasks whose failure is reported at once.

A task that nobody awaits fails silently. `asyncio.TaskGroup` prevents that, but it also cancels
the caller and wraps the caller's own errors in an `ExceptionGroup`. Use this module where the
caller must go on, or must raise its errors unchanged.
"""

import asyncio
import traceback
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from pathlib import Path

from primacy.telemetry import Event, Sink

Work = Coroutine[object, None, None]


@asynccontextmanager
async def background(events: Sink, *work: Work) -> AsyncIterator[None]:
    """Run each coroutine as a task until the block ends, then cancel and await them all.

    A task that raises is reported as the event `task-failed`. The block and the other tasks go on.
    """
    tasks = [start_task(events, each) for each in work]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)


def start_task(events: Sink, work: Work) -> asyncio.Task[None]:
    """Start a task that outlives the call, and report its failure. The caller must keep it."""

    def report(task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            events(task_failed(task.get_name(), error))

    task = asyncio.get_running_loop().create_task(work, name=getattr(work, "__qualname__", None))
    task.add_done_callback(report)
    return task


async def watched(work: Coroutine[object, None, object], watch: Work) -> bool:
    """Run `work` until it or `watch` ends, and return whether it has finished.

    An error of either is raised as it is, not in a group.
    """
    loop = asyncio.get_running_loop()
    tasks = (loop.create_task(work), loop.create_task(watch))
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
    errors = [task.exception() for task in tasks if not task.cancelled()]
    if error := next(filter(None, errors), None):
        raise error
    return not tasks[0].cancelled()


def task_failed(name: str, error: BaseException) -> Event:
    """Describe an unexpected error in background work, with the line that raised it."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    frames = traceback.extract_tb(error.__traceback__)
    where = f"{Path(frames[-1].filename).name}:{frames[-1].lineno}" if frames else ""
    reason = f"{type(error).__name__}: {error}"
    return Event("task-failed", {"task": name, "reason": reason, "where": where})


async def in_own_task(work: Work, name: str | None = None) -> None:
    """Run work that has a task group, for a caller that goes on after the work has failed.

    A group that fails while it is being cancelled raises the failure. The caller gets the
    cancellation instead, so that it does not report or repair anything on its way out.
    """
    caller = asyncio.current_task()
    cancellations = caller.cancelling() if caller else 0
    try:
        await asyncio.get_running_loop().create_task(work, name=name)
    except Exception as error:
        if caller and caller.cancelling() > cancellations:
            raise asyncio.CancelledError from error
        raise
