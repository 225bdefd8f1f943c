"""Rebuilds the agent's HTTP application when the node list changes, without closing its port."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass

from starlette.types import ASGIApp, Receive, Scope, Send

from primacy.config import Config


@dataclass(eq=False)
class _Generation:
    nodes_version: int
    app: ASGIApp
    resources: AsyncExitStack
    open_requests: int = 0


@asynccontextmanager
async def following_nodes(
    config: Config, build: Callable[[], AbstractAsyncContextManager[ASGIApp]]
) -> AsyncIterator[ASGIApp]:
    """Serve each request with an application for the current nodes.

    An outdated application is closed once it has no open requests.
    """
    generations: list[_Generation] = []
    lock = asyncio.Lock()

    async def current() -> _Generation:
        async with lock:
            version = config.cluster.nodes_version
            if not generations or generations[-1].nodes_version != version:
                resources = AsyncExitStack()
                app = await resources.enter_async_context(build())
                generations.append(_Generation(version, app, resources))
            for idle in [each for each in generations[:-1] if not each.open_requests]:
                generations.remove(idle)
                await idle.resources.aclose()
            return generations[-1]

    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        generation = await current()
        generation.open_requests += 1
        try:
            await generation.app(scope, receive, send)
        finally:
            generation.open_requests -= 1

    await current()
    try:
        yield serve
    finally:
        for generation in generations:
            await generation.resources.aclose()
