"""The gate of a shard, which keeps its commits from becoming visible.

A client that reads several shards needs snapshots of one moment. It locks the gates of all shards,
opens its snapshots, and unlocks them.

The gate admits either any number of such *holders* (`lock`, `unlock`) or the writer's commit
(`passing`). When both are waiting they take turns. A holder waits for at most `GATE_WAIT_S`, and
loses the gate after `GATE_HOLD_S`.

Call everything from the event loop.
"""

import asyncio
import secrets
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from primacy.sqlwire.gate import GATE_HOLD_S, GATE_WAIT_S


class Gate:
    """Belongs to one epoch of a primary."""

    def __init__(self) -> None:
        self._holders: dict[object, asyncio.TimerHandle] = {}
        """Each with the timer that takes the gate away from it."""
        self._waiting_holders: dict[object, tuple[Callable[[bool], None], asyncio.TimerHandle]] = {}
        """Each with its `answer` callback, and the timer that ends its wait."""
        self.stamp = secrets.randbits(62)
        """A number that changes with each commit, and differs from that of any other gate."""
        self._has_commit = False
        """A commit is passing, or waits to."""
        self._holders_have_left = asyncio.Event()

    def lock(self, owner: object, answer: Callable[[bool], None]) -> None:
        """Call `answer` with whether `owner` has got the gate within `GATE_WAIT_S`."""
        self.unlock(owner)
        if self._has_commit:
            timer = asyncio.get_running_loop().call_later(GATE_WAIT_S, self.unlock, owner)
            self._waiting_holders[owner] = answer, timer
        else:
            self._grant(owner, answer)

    def _grant(self, owner: object, answer: Callable[[bool], None]) -> None:
        loop = asyncio.get_running_loop()
        self._holders[owner] = loop.call_later(GATE_HOLD_S, self.unlock, owner)
        self._holders_have_left.clear()
        answer(True)  # noqa: FBT003 - a callback has no keywords.

    def unlock(self, owner: object) -> bool:
        """Give up the gate or the wait for it. Returns whether `owner` still held it."""
        if waiting := self._waiting_holders.pop(owner, None):
            waiting[1].cancel()
            waiting[0](False)  # noqa: FBT003 - as above.
        if timer := self._holders.pop(owner, None):
            timer.cancel()
        if not self._holders:
            self._holders_have_left.set()
        return timer is not None

    @asynccontextmanager
    async def passing(self) -> AsyncIterator[None]:
        """Enclose the step that makes a commit visible."""
        self._has_commit = True
        try:
            if self._holders:
                await self._holders_have_left.wait()
            self.stamp += 1
            yield
        finally:
            self._has_commit = False
            waiting, self._waiting_holders = self._waiting_holders, {}
            for owner, (answer, timer) in waiting.items():
                timer.cancel()
                self._grant(owner, answer)
