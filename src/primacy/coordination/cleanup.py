"""Ends tasks and finishes cleanup, even if the caller is cancelled or a library ignores that."""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Any

CANCEL_AGAIN_S = 0.05
HURRIED_S = 1.0
"""How long cleanup may continue once its caller has been cancelled."""


async def stop(task: asyncio.Task[Any]) -> None:
    """Cancel a task repeatedly until it ends. A cancellation of the caller is raised after that.

    Once is not enough, because an application's code or a library can swallow a cancellation.
    """
    cancellation = None
    while task.cancel():
        try:
            await asyncio.wait([task], timeout=CANCEL_AGAIN_S)
        except asyncio.CancelledError as error:
            cancellation = error
    if cancellation is not None:
        raise cancellation


async def finish(work: Callable[[], Coroutine[Any, Any, None]], *, within_s: float) -> None:
    """Run cleanup for up to `within_s`, starting it again if something cancels its task.

    If the caller is cancelled, the cleanup gets at most `HURRIED_S` more, and the cancellation is
    raised afterwards.
    """
    loop = asyncio.get_running_loop()
    until_s = loop.time() + within_s
    task = loop.create_task(work())
    cancellation = None
    while (task.cancelled() or not task.done()) and loop.time() < until_s:
        if task.cancelled():  # Programs cancel all tasks when they shut down.
            task = loop.create_task(work())
        try:
            await asyncio.wait([task], timeout=until_s - loop.time())
        except asyncio.CancelledError as error:
            until_s, cancellation = min(until_s, loop.time() + HURRIED_S), error
    await stop(task)
    if cancellation is not None:
        raise cancellation
    if not task.cancelled():
        task.result()


@asynccontextmanager
async def in_background[T](work: Coroutine[Any, Any, T]) -> AsyncIterator[asyncio.Task[T]]:
    """Run a task during a block. Unlike a task group, this does not wrap the block's errors."""
    task = asyncio.get_running_loop().create_task(work)
    try:
        yield task
    finally:
        await stop(task)
        if not task.cancelled():
            task.result()
