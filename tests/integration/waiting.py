"""Writes that reach the primary's log and wait for an acknowledgement."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Protocol

from primacy.engines.api import Observation


class Watched(Protocol):
    """A node of either engine's tests."""

    async def until(self, is_so: Callable[[Observation], bool]) -> Observation: ...


async def until_it_waits[R](node: Watched, write: Coroutine[object, object, R]) -> asyncio.Task[R]:
    """Start the write and return its task once it is waiting.

    Give the write a timeout longer than the test, or it may expire before the statement arrives.
    """
    writing = asyncio.create_task(write)
    await node.until(lambda seen: seen.sending.waiting_commits == 1)
    assert not writing.done()
    return writing
