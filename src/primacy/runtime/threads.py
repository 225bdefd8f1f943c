"""Run blocking work in a thread and wait for it to finish even if the caller is cancelled."""

import asyncio
from collections.abc import Callable


async def to_its_end[**P, T](work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Like `asyncio.to_thread`, but delay cancellation until the thread has finished.

    Use it for work that changes files. A thread cannot be cancelled, so it would otherwise race
    with the next caller.
    """
    task = asyncio.get_running_loop().create_task(asyncio.to_thread(work, *args, **kwargs))
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        while not task.done():
            try:
                await asyncio.wait([task])
            except asyncio.CancelledError:
                continue  # Keep waiting despite repeated cancellation.
        if not task.cancelled():
            task.exception()  # Mark any exception as retrieved.
        raise
