"""Agent shutdown does the slow work first, while the lease is still being renewed."""

import asyncio
from collections.abc import Awaitable, Callable

from primacy.node.lifecycle import ProcessLifecycle


def told(scenario: Callable[[ProcessLifecycle, list[str]], Awaitable[None]]) -> list[str]:
    happened: list[str] = []

    async def run() -> None:
        life = ProcessLifecycle()
        life.set_stop_callback(lambda: happened.append("the lease is let go"))
        async with asyncio.timeout(20):
            await scenario(life, happened)

    asyncio.run(run())
    return happened


def test_slow_components_stop_first() -> None:
    async def scenario(life: ProcessLifecycle, happened: list[str]) -> None:
        has_begun = asyncio.Event()

        async def api() -> None:
            has_begun.set()
            try:
                await asyncio.Event().wait()
            finally:
                await asyncio.sleep(0)
                happened.append("the API has ended")

        slow = asyncio.get_running_loop().create_task(api())
        life.stop_first(slow)
        await has_begun.wait()
        life.end()
        assert happened == []
        await asyncio.wait([slow])
        await asyncio.sleep(0)

    assert told(scenario) == ["the API has ended", "the lease is let go"]


def test_shutdown_does_not_wait_for_absent_or_stopped_api() -> None:
    async def scenario(life: ProcessLifecycle, happened: list[str]) -> None:
        life.end()
        assert happened == ["the lease is let go"]
        over = asyncio.get_running_loop().create_task(asyncio.sleep(0))
        await over
        life.stop_first(over)
        life.end()

    assert told(scenario) == ["the lease is let go"] * 2


def test_restart_request_triggers_shutdown() -> None:
    async def scenario(life: ProcessLifecycle, happened: list[str]) -> None:
        assert not life.should_restart
        life.restart()
        assert life.should_restart

    assert told(scenario) == ["the lease is let go"]
    assert ProcessLifecycle().name != ProcessLifecycle().name
