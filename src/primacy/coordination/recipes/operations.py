"""The store operations and task handling that several recipes share."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from primacy.clock import SystemClock
from primacy.coordination.api import KeyValue, Store
from primacy.coordination.cleanup import in_background
from primacy.errors import Compacted, OutcomeUnknown, Rejected, Unavailable
from primacy.model import Revision

CLOCK = SystemClock()
RETRY_S = 0.2

background = in_background


def checked_bytes(value: bytes) -> bytes:
    if not isinstance(value, bytes | bytearray | memoryview):
        raise Rejected(f"a value must be bytes, not {type(value).__name__}", hint="Encode it.")
    return value


async def get(store: Store, key: str) -> KeyValue | None:
    return next(iter((await store.range(key)).items), None)


async def retried[T](call: Callable[[], Awaitable[T]]) -> T:
    """Repeat an idempotent call until the store answers."""
    while True:
        with suppress(Unavailable, OutcomeUnknown, Compacted):
            return await call()
        await CLOCK.sleep(RETRY_S)


async def next_change(store: Store, key: str, after: int, *, is_prefix: bool = True) -> None:
    """Wait until `key`, or a key under it, may have changed since revision `after`."""
    with suppress(Compacted):
        async with store.watch(
            key, is_prefix=is_prefix, from_revision=Revision(after + 1)
        ) as watch:
            async for batch in watch:
                if batch.changes:
                    return


async def change_within(store: Store, key: str, after: int, within_s: float) -> None:
    """Like `next_change`, but return after `within_s` at the latest."""
    with suppress(TimeoutError):
        async with asyncio.timeout(within_s):
            await next_change(store, key, after)
